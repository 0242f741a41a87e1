//! Paces the verification of snapshot files, which runs on the checkpoint thread between its jobs.

use std::time::Duration;

use crate::store::snapshot::{Dir, Scrub};

pub(super) struct Scrubber {
    pass: Option<Scrub>,
    /// The time from which the next file may be read.
    due_ns: u64,
}

impl Scrubber {
    /// The first pass starts after a pause, because loading the snapshot has verified its files.
    pub(super) fn new(now_ns: u64) -> Scrubber {
        Scrubber { pass: None, due_ns: now_ns + PAUSE_NS }
    }

    pub(super) fn due_in(&self, now_ns: u64) -> Duration {
        Duration::from_nanos(self.due_ns.saturating_sub(now_ns))
    }

    /// Verifies the next file if it is due. Returns true if the newest snapshot must be rewritten.
    pub(super) fn step(&mut self, dir: &Dir, now_ns: u64) -> bool {
        if now_ns < self.due_ns {
            return false;
        }
        let Some(step) = self.pass.get_or_insert_with(|| dir.scrub()).next() else {
            *self = Scrubber::new(now_ns);
            // Ignore errors: the next pass tries again.
            return dir.with_low_priority().scrub_main_file().unwrap_or(false);
        };
        self.due_ns = now_ns + step.bytes * 1_000_000_000 / BYTES_PER_SECOND;
        step.needs_snapshot
    }
}

const BYTES_PER_SECOND: u64 = 2 << 20;
/// The pause between two passes: 1 minute.
const PAUSE_NS: u64 = 60_000_000_000;
