//! Lets an administrator change the log level temporarily.
//!
//! The configured level is restored automatically, even if the node's thread hangs. A newer change
//! replaces an older one.

use std::io;
use std::sync::{Condvar, PoisonError};
use std::thread;
use std::time::Duration;

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::{Registry, reload};

use super::{AUDIT_TARGET, Diagnostics};
use crate::lock::Mutex;

/// The reloadable log filter and its configured level.
pub(super) struct Level {
    configured: LevelFilter,
    filter: reload::Handle<Targets, Registry>,
    /// The number of log level changes so far. Also locked while the filter is updated, so that a
    /// new change cannot race with restoring the configured level.
    changes: Mutex<u64>,
    changed: Condvar,
}

impl Level {
    /// Returns the filter layer for the subscriber, and the handle that controls it.
    pub(super) fn new(configured: LevelFilter) -> (reload::Layer<Targets, Registry>, Level) {
        let (layer, filter) =
            reload::Layer::new(with_audit(Targets::new().with_default(configured), configured));
        (layer, Level { configured, filter, changes: Mutex::new(0), changed: Condvar::new() })
    }

    fn apply(&self, targets: Targets) {
        // Reloading fails only if the tracing subscriber is gone, and then nothing is logged.
        let _ = self.filter.reload(with_audit(targets, self.configured));
    }

    /// Applies a log filter, cancels any pending reset, and returns the change's sequence number.
    fn change(&self, targets: Targets) -> u64 {
        let mut changes = self.changes.lock();
        *changes += 1;
        self.changed.notify_all();
        self.apply(targets);
        *changes
    }

    /// Waits for `time`, then restores the configured level. Returns false if another change
    /// superseded this one.
    fn restore(&self, change: u64, time: Duration) -> bool {
        let is_last = |changes: &mut u64| *changes == change;
        let waited = self.changed.wait_timeout_while(self.changes.lock(), time, is_last);
        let (changes, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let is_due = *changes == change;
        if is_due {
            self.apply(Targets::new().with_default(self.configured));
        }
        is_due
    }
}

/// Enables audit records at every level, unless the configuration turns all logging off.
fn with_audit(targets: Targets, configured: LevelFilter) -> Targets {
    if configured == LevelFilter::OFF {
        targets
    } else {
        targets.with_target(AUDIT_TARGET, LevelFilter::INFO)
    }
}

/// A filter for the targets that start with `target`, with or without the crate's name.
fn for_target(target: &str, level: LevelFilter) -> Targets {
    let qualified = format!("quicraft::{target}");
    Targets::new().with_target(target, level).with_target(&qualified, level)
}

impl Diagnostics {
    /// Temporarily sets the log level on behalf of `who`, either for all messages or for targets
    /// that start with `target`. The `quicraft::` prefix may be omitted.
    ///
    /// # Errors
    /// If the thread that restores the level cannot be spawned.
    pub fn set_level(
        &'static self,
        who: &str,
        target: Option<&str>,
        level: LevelFilter,
        time: Duration,
    ) -> io::Result<()> {
        let configured = self.level.configured;
        let targets = match target {
            None => Targets::new().with_default(level),
            Some(target) => for_target(target, level).with_default(configured),
        };
        let log_change = || {
            let of = target.map(|target| format!(" for {target}")).unwrap_or_default();
            let time = humantime::format_duration(time);
            tracing::info!("{who} set the log level{of} to {level} for {time}");
        };
        // Log before lowering the verbosity, so that the new level does not hide this message.
        let logs_first = level < configured;
        if logs_first {
            log_change();
        }
        let change = self.level.change(targets);
        let restore = move || {
            if self.level.restore(change, time) {
                tracing::info!("restored log level {configured}");
            }
        };
        let restorer = thread::Builder::new().name("log-level".to_owned()).spawn(restore);
        if let Err(error) = restorer {
            self.level.change(Targets::new().with_default(configured));
            return Err(error);
        }
        if !logs_first {
            log_change();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_change_restores_the_configured_level() {
        let (_layer, level) = Level::new(LevelFilter::INFO);
        let shown = || level.filter.with_current(Targets::default_level).unwrap();
        let to = |filter: LevelFilter| level.change(Targets::new().with_default(filter));
        let older = to(LevelFilter::TRACE);
        let newer = to(LevelFilter::DEBUG);
        assert!(!level.restore(older, Duration::ZERO));
        assert_eq!(shown(), Some(LevelFilter::DEBUG));
        assert!(level.restore(newer, Duration::ZERO));
        assert_eq!(shown(), Some(LevelFilter::INFO));
    }
}
