//! Keeps recent warnings and errors for the status page.
//!
//! At most [`WARNINGS_MAX`] are kept, and the oldest are dropped. Each call site is rate-limited
//! ([`PER_CALLSITE_MAX`]), so a repeating warning does not evict the rest. Client keys are omitted.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::Context;

use crate::lock::Mutex;
use crate::metrics::LOG_LINES;
use crate::unix_time::unix_ms;

/// A warning or an error that was logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    /// Wall-clock time, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The message with its fields, on one line.
    pub text: String,
}

/// A bounded buffer of recent warnings, shared between clones.
#[derive(Clone, Default)]
pub(super) struct Warnings(Arc<Mutex<VecDeque<Entry>>>);

struct Entry {
    /// The call site that logged the warning.
    callsite: Identifier,
    /// Monotonic time of the warning.
    at: Instant,
    text: String,
}

/// A tracing layer that counts all events by level, and stores warnings formatted with `fields`.
pub(super) struct WarningLayer<F> {
    pub(super) warnings: Warnings,
    pub(super) fields: F,
}

impl Warnings {
    /// The warnings that are at most this old, oldest first.
    pub(super) fn last(&self, time: Duration) -> Vec<Warning> {
        let now_ms = unix_ms(SystemTime::now());
        let entries = self.0.lock();
        let ages = entries.iter().map(|one| (one.at.elapsed(), one));
        let recent = ages.filter(|(age, _)| *age <= time);
        let warning = |(age, one): (Duration, &Entry)| Warning {
            at_ms: now_ms.saturating_sub(age.as_millis() as u64),
            text: one.text.clone(),
        };
        recent.map(warning).collect()
    }

    fn add(&self, callsite: Identifier, text: String) {
        let at = Instant::now();
        let mut entries = self.0.lock();
        let is_repeated = |earlier: &&Entry| {
            earlier.callsite == callsite && at.duration_since(earlier.at) < RATE_WINDOW
        };
        if entries.iter().filter(is_repeated).count() >= PER_CALLSITE_MAX {
            return;
        }
        entries.push_back(Entry { callsite, at, text });
        if entries.len() > WARNINGS_MAX {
            entries.pop_front();
        }
    }
}

impl<S, F> Layer<S> for WarningLayer<F>
where
    S: Subscriber,
    F: for<'writer> FormatFields<'writer> + 'static,
{
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let about = event.metadata();
        let (level_index, is_warning) = match *about.level() {
            Level::ERROR => (0, true),
            Level::WARN => (1, true),
            Level::INFO => (2, false),
            _ => (3, false),
        };
        LOG_LINES[level_index].add_shared(1);
        if !is_warning {
            return;
        }
        let mut text = String::new();
        if self.fields.format_fields(Writer::new(&mut text), event).is_ok() {
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
            self.warnings.add(about.callsite(), text);
        }
    }
}

/// Maximum number of warnings kept; more than the status page shows.
const WARNINGS_MAX: usize = 200;
/// Maximum warnings kept per call site within [`RATE_WINDOW`].
const PER_CALLSITE_MAX: usize = 3;
const RATE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum length of a warning on the status page. A slow-request warning is about 200 bytes.
const TEXT_BYTES_MAX: usize = 250;

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;
    use crate::diagnostics::lines::fields_without_keys;

    #[test]
    fn a_repeating_warning_does_not_evict_others() {
        let warnings = Warnings::default();
        let layer = WarningLayer { warnings: warnings.clone(), fields: fields_without_keys() };
        let log = tracing_subscriber::registry().with(layer);
        tracing::subscriber::with_default(log, || {
            for _ in 0..2 * WARNINGS_MAX {
                tracing::warn!(key = "ann", "slow put");
            }
            tracing::info!("all is well");
            tracing::error!("the disk failed\n{}", "é".repeat(TEXT_BYTES_MAX));
        });
        let last: Vec<String> =
            warnings.last(Duration::from_secs(9)).into_iter().map(|it| it.text).collect();
        assert_eq!(last.len(), PER_CALLSITE_MAX + 1, "{last:?}");
        assert_eq!(last[0], "slow put key=…");
        assert!(last[PER_CALLSITE_MAX].starts_with(r"the disk failed\né"), "{last:?}");
        assert!(last[PER_CALLSITE_MAX].len() <= TEXT_BYTES_MAX);
    }
}
