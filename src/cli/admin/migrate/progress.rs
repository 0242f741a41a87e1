//! Prints the progress of a migration, at most one line per second in each phase.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::cli::console::{Format, counted, human_bytes, print_line};

pub(super) struct Progress {
    format: Format,
    /// The last line, and when it was printed.
    last: Option<(Value, Instant)>,
}

impl Progress {
    pub(super) fn new(format: Format) -> Progress {
        Progress { format, last: None }
    }

    pub(super) fn downloading(&mut self, bytes: u64, total_bytes: u64) {
        let json = json!({ "phase": "downloading", "bytes": bytes, "total_bytes": total_bytes });
        self.print(json, || format!("{} of {}", human_bytes(bytes), human_bytes(total_bytes)));
    }

    pub(super) fn loading(&mut self, revision: u64, bytes: u64) {
        let json = json!({ "phase": "loading", "revision": revision, "bytes": bytes });
        self.print(json, || format!("revision {revision}, {} copied", human_bytes(bytes)));
    }

    /// `verified` is the number of keys that a cutover has compared so far.
    pub(super) fn following(&mut self, revision: u64, lag: u64, verified: Option<u64>) {
        let text = || format!("revision {revision}, lag {}", counted(lag, "revision"));
        let mut json = json!({ "phase": "following", "revision": revision, "lag": lag });
        let Some(verified) = verified else { return self.print(json, text) };
        json["phase"] = "verifying".into();
        json["keys"] = verified.into();
        self.print(json, || format!("{}, {} compared", text(), counted(verified, "key")));
    }

    fn print(&mut self, json: Value, text: impl FnOnce() -> String) {
        if let Some((last, at)) = &self.last
            && (*last == json || last["phase"] == json["phase"] && at.elapsed() < INTERVAL)
        {
            return;
        }
        // The migration continues even if nobody reads its progress.
        let _ = print_line(match self.format {
            Format::Text => format!("{}: {}", json["phase"].as_str().unwrap_or_default(), text()),
            Format::Json => json.to_string(),
        });
        self.last = Some((json, Instant::now()));
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
