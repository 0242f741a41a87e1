//! Rate-limited logging of rejected connections, so that repeated attempts cannot flood the logs.
//! Each cause and origin is logged once per minute, with a count of the suppressed repeats.

use std::collections::BTreeMap;

use std::time::{Duration, Instant};

use super::{common_name, describe};
use crate::lock::Mutex;
use crate::pki::chain::ChainError;

/// The time each kind of rejection was last logged, and the number of repeats since.
#[derive(Debug, Default)]
pub struct RejectionLog {
    recent: Mutex<BTreeMap<String, (Instant, u64)>>,
}

impl RejectionLog {
    /// Logs a rejection, unless one with the same `key` was logged within the last minute. `key`
    /// identifies the peer and the reason, and must not contain text that the peer can vary with
    /// each attempt.
    pub fn warn(&self, key: &str, text: String) {
        if let Some(line) = self.line(key.to_owned(), text, Instant::now()) {
            tracing::warn!("{line}");
        }
    }

    /// Logs why a certificate was rejected on `port`.
    pub(super) fn warn_of_certificate(&self, port: &str, certificate: &[u8], reason: &str) {
        // The name is not authenticated, so it is escaped, and is not part of the key.
        let name = common_name(certificate).unwrap_or_default();
        let name: String = name.chars().take(NAME_CHARS_MAX).collect();
        self.warn(reason, format!("rejected the certificate of {name:?} on the {port}: {reason}"));
    }

    /// Logs a defect of a chain for which TLS has no alert. QUIC reports only the alert.
    pub(super) fn warn_of_chain(&self, port: &str, certificate: &[u8], error: &rustls::Error) {
        if matches!(error, rustls::Error::InvalidCertificate(it) if ChainError::of(it).is_some()) {
            self.warn_of_certificate(port, certificate, &describe(error));
        }
    }

    /// Returns the line to log, or `None` if it is suppressed.
    fn line(&self, key: String, text: String, now: Instant) -> Option<String> {
        let mut recent = self.recent.lock();
        if let Some((since, count)) = recent.get_mut(&key) {
            if now.duration_since(*since) < LOG_INTERVAL {
                *count += 1;
                return None;
            }
            let times = std::mem::take(count);
            *since = now;
            return Some(match times {
                0 => text,
                1 => format!("{text} (repeated once since last logged)"),
                times => format!("{text} (repeated {times} times since last logged)"),
            });
        }
        if recent.len() >= KEYS_MAX {
            recent.retain(|_, (since, _)| now.duration_since(*since) < LOG_INTERVAL);
        }
        // When the table is full, new kinds of rejection are not logged.
        if recent.len() < KEYS_MAX {
            recent.insert(key, (now, 0));
            return Some(text);
        }
        None
    }
}

/// The minimum interval between log lines for the same rejection.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of tracked keys (certificate names × reasons).
const KEYS_MAX: usize = 256;
/// The length to which a common name is truncated in the logs.
const NAME_CHARS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_logged_once_a_minute_with_a_count() {
        let rejections = RejectionLog::default();
        let start = Instant::now();
        let say = |text: &str, seconds| {
            let text = format!("{text} with id {seconds}");
            rejections.line(text[..2].to_owned(), text, start + Duration::from_secs(seconds))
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
    fn the_table_is_bounded() {
        let rejections = RejectionLog::default();
        let now = Instant::now();
        for number in 0..10_000 {
            rejections.line(number.to_string(), String::new(), now);
        }
        assert!(rejections.recent.lock().len() <= KEYS_MAX);
        assert!(rejections.line("later".to_owned(), String::new(), now + LOG_INTERVAL).is_some());
    }
}
