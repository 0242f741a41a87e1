//! Fault injection for the in-memory disk: power failures that lose or tear unsynced writes,
//! process kills, failing fsyncs and bit rot.

use std::io;
use std::path::Path;

use super::MemDisk;
use super::content::{Content, SECTOR_BYTES};

/// What happens to a modified, unsynced sector in a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SectorFate {
    /// The sector keeps its old content.
    Lost,
    /// The sector gets its new content.
    Kept,
    /// Only this many leading bytes of the sector get their new content.
    Torn(usize),
}

impl MemDisk {
    /// Simulates a power failure that loses all unsynced data and names, and releases all locks.
    pub fn crash(&self) {
        self.crash_keeping(|_, _| false);
    }

    /// Simulates a power failure. A modified 512-byte sector survives if `keep(path, sector)` is
    /// true. Unsynced names are lost, and scheduled faults are cancelled.
    pub fn crash_keeping(&self, mut keep: impl FnMut(&Path, usize) -> bool) {
        self.crash_with(false, |path, sector| match keep(path, sector) {
            true => SectorFate::Kept,
            false => SectorFate::Lost,
        });
    }

    /// Simulates a power failure in which `fate` decides the outcome of each modified sector.
    /// `keep_names` decides whether unsynced creations, renames and removals survive.
    pub fn crash_with(&self, keep_names: bool, mut fate: impl FnMut(&Path, usize) -> SectorFate) {
        let mut state = self.lock_state();
        let state = &mut *state;
        match keep_names {
            true => state.names_durable = state.names.clone(),
            false => state.names = state.names_durable.clone(),
        }
        state.names_changed.clear();
        state.locks.clear();
        (state.fail_sync_at, state.changes_left) = (None, None);
        for (path, id) in &state.names {
            let content = state.files.get_mut(id).expect("names only point to files that exist");
            let Content { current: now, durable, dropped, dirty } = content;
            (*dropped, *dirty) = (None, 0..0);
            for (sector, fresh) in now.chunks(SECTOR_BYTES).enumerate() {
                let start = sector * SECTOR_BYTES;
                let end = start + fresh.len();
                let is_same = durable.get(start..end).is_some_and(|old| old == fresh);
                let kept = match is_same {
                    true => 0,
                    false => match fate(path, sector) {
                        SectorFate::Lost => 0,
                        SectorFate::Kept => fresh.len(),
                        SectorFate::Torn(bytes) => bytes.min(fresh.len()),
                    },
                };
                if kept > 0 {
                    durable.resize(durable.len().max(end), 0);
                    durable[start..start + kept].copy_from_slice(&fresh[..kept]);
                }
            }
            *now = durable.clone();
        }
    }

    /// Simulates a process kill, which releases the locks but loses no data.
    pub fn kill(&self) {
        self.lock_state().locks.clear();
    }

    /// Lets `changes` more modifications (writes, fsyncs, directory changes) succeed, then fails
    /// all of them until the next crash, as if the power had failed.
    pub fn cut_power_after(&self, changes: u64) {
        self.lock_state().changes_left = Some(changes);
    }

    /// Lets `reads` more reads succeed, then fails all of them with EMFILE. Opening, reading or
    /// mapping a file and listing a directory count as reads. `None` clears the fault.
    pub fn fail_reads_after(&self, reads: Option<u64>) {
        self.lock_state().reads_left = reads;
    }

    /// Makes the `nth` file fsync from now fail once (1 is the next one).
    pub fn fail_sync(&self, nth: u64) {
        self.fail_sync_with(nth, io::ErrorKind::Other);
    }

    /// Makes the `nth` file fsync from now fail once, with error `kind`.
    pub fn fail_sync_with(&self, nth: u64, kind: io::ErrorKind) {
        let mut state = self.lock_state();
        state.fail_sync_at = Some((state.syncs + nth, kind));
    }

    /// Whether a scheduled fsync failure is still pending.
    pub fn is_sync_failure_pending(&self) -> bool {
        let state = self.lock_state();
        state.fail_sync_at.is_some_and(|(at, _)| at > state.syncs)
    }

    /// Durably changes a file's content without any I/O operation, to simulate media corruption.
    pub fn tamper(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.lock_state();
        let id = state.names[path];
        let content = state.files.get_mut(&id).expect("names only point to files that exist");
        change(&mut content.current);
        content.durable = content.current.clone();
    }
}
