//! Waits for the output of a read-only command.

use std::process::{Command, Stdio};

use serde_json::Value as Json;

use crate::poll::Poll;

/// The result of a command.
#[derive(Debug)]
pub struct Printed {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Printed {
    /// Whether standard output or standard error contains `text`.
    pub fn contains(&self, text: &str) -> bool {
        self.stdout.contains(text) || self.stderr.contains(text)
    }

    /// Standard output as JSON, or `null` if it is not JSON.
    pub fn json(&self) -> Json {
        serde_json::from_str(&self.stdout).unwrap_or_default()
    }

    /// The finding with this name in the output of `status -o json`.
    pub fn finding(&self, name: &str) -> Option<Json> {
        self.json()["findings"].as_array()?.iter().find(|it| it["name"] == name).cloned()
    }
}

/// Repeats a read-only command until its result is accepted. On timeout, panics with the last
/// result.
///
/// An assertion about the status after a fault belongs in `accept`, because members notice a fault
/// at different times.
pub async fn until_output(command: &mut Command, accept: impl Fn(&Printed) -> bool) -> Printed {
    let mut poll = Poll::start();
    loop {
        let output = command.stdin(Stdio::null()).output().unwrap();
        let printed = Printed {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        };
        if accept(&printed) {
            return printed;
        }
        assert!(!poll.has_timed_out(), "{command:?}: timed out: {printed:#?}");
        tokio::time::sleep(poll.next_pause()).await;
    }
}
