//! Rate-limited logging of rejected connections, so that repeated attempts cannot flood the logs.
//! Each cause and origin is logged once per minute, with a count of the suppressed repeats.

use std::collections::BTreeMap;

use std::time::{Duration, Instant};

use crate::lock::Mutex;

/// The released log target, which differs from the module path.
const LOG_TARGET: &str = "quicraft::tls::refusals";

/// The time each kind of rejection was last logged, and the number of repeats since.
#[derive(Debug, Default)]
pub struct Refusals {
    lately: Mutex<BTreeMap<String, (Instant, u64)>>,
}

impl Refusals {
    /// Logs a rejection, unless one with the same `key` was logged within the last minute. `key`
    /// identifies the peer and the reason, and must not contain text that the peer can vary with
    /// each attempt.
    pub fn warn(&self, about: &str, text: String) {
        if let Some(line) = self.line(about.to_owned(), text, Instant::now()) {
            tracing::warn!(target: LOG_TARGET, "{line}");
        }
    }

    /// Returns the line to log, or `None` if it is suppressed.
    fn line(&self, about: String, text: String, now: Instant) -> Option<String> {
        let mut lately = self.lately.lock();
        if let Some((since, count)) = lately.get_mut(&about) {
            if now.duration_since(*since) < QUIET {
                *count += 1;
                return None;
            }
            let times = std::mem::take(count);
            *since = now;
            return Some(match times {
                0 => text,
                times => format!("{text} (repeated {times} times since last logged)"),
            });
        }
        if lately.len() >= TEXTS_MAX {
            lately.retain(|_, (since, _)| now.duration_since(*since) < QUIET);
        }
        // When the table is full, new kinds of rejection are not logged.
        if lately.len() < TEXTS_MAX {
            lately.insert(about, (now, 0));
            return Some(text);
        }
        None
    }
}

/// The minimum interval between log lines for the same rejection.
const QUIET: Duration = Duration::from_secs(60);
/// The maximum number of tracked keys (certificate names × reasons).
const TEXTS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_is_said_once_a_minute_with_a_count() {
        let (refusals, start) = (Refusals::default(), Instant::now());
        let say = |text: &str, seconds| {
            let text = format!("{text} with id {seconds}");
            refusals.line(text[..2].to_owned(), text, start + Duration::from_secs(seconds))
        };
        assert_eq!(say("n9", 0).as_deref(), Some("n9 with id 0"));
        assert_eq!(say("n9", 1), None);
        assert_eq!(say("n9", 59), None);
        assert_eq!(say("n8", 59).as_deref(), Some("n8 with id 59"));
        let again = say("n9", 61).unwrap();
        assert!(again.contains("repeated 2 times"), "{again}");
        assert_eq!(say("n9", 122).as_deref(), Some("n9 with id 122"));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let (refusals, now) = (Refusals::default(), Instant::now());
        for number in 0..10_000 {
            refusals.line(number.to_string(), String::new(), now);
        }
        assert!(refusals.lately.lock().len() <= TEXTS_MAX);
        assert!(refusals.line("later".to_owned(), String::new(), now + QUIET).is_some());
    }
}
