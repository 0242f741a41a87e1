//! Decides whether this node's disk has space for new data.
//!
//! Deletes must succeed on a full disk, and they need space too: in the WAL, and for the snapshot
//! that allows the WAL to be purged. The disk is therefore considered full ([`DiskSpace::Low`])
//! before the WAL runs out of space: as soon as a large write would not fit in addition to the next
//! snapshot.

use super::Node;
use crate::raft::Index;
use crate::store::snapshot::Copies;
use crate::wal::{DiskSpace, Persisted};

/// What the node knows about the use of its disk.
#[derive(Debug)]
pub(super) struct DiskUsage {
    /// The state and headroom that the WAL last reported.
    wal: (DiskSpace, u64),
    /// The index of the newest snapshot when `snapshot_bytes` was updated.
    snapshot_index: Option<Index>,
    /// The estimated sizes of the older and the newest snapshot.
    snapshot_bytes: [u64; 2],
    /// The bytes of new data that the disk can take; 0 if it is full.
    pub(super) headroom_bytes: u64,
    /// The headroom before the snapshot in progress was started.
    before_snapshot_bytes: u64,
}

impl Default for DiskUsage {
    fn default() -> DiskUsage {
        DiskUsage {
            wal: (DiskSpace::Available, u64::MAX),
            snapshot_index: None,
            snapshot_bytes: [0; 2],
            headroom_bytes: u64::MAX,
            before_snapshot_bytes: u64::MAX,
        }
    }
}

impl Node {
    /// Records the disk space that the WAL reported.
    pub(super) fn on_disk_space(&mut self, persisted: &Persisted) {
        let wal = (persisted.space, persisted.headroom_bytes);
        if std::mem::replace(&mut self.disk_usage.wal, wal) != wal {
            self.update_disk_space();
        }
    }

    /// Reevaluates the disk space after the WAL, the store or the snapshots have changed.
    pub(super) fn update_disk_space(&mut self) {
        let copies = self.snapshot_copies();
        let usage = &mut self.disk_usage;
        let index = self.snapshots.newest_index();
        if usage.snapshot_index != Some(index) {
            let newest = if index > Index(0) { self.store.bytes() } else { 0 };
            let older = usage.snapshot_index.map_or(newest, |_| usage.snapshot_bytes[1]);
            (usage.snapshot_index, usage.snapshot_bytes) = (Some(index), [older, newest]);
        }
        let (wal_space, wal_bytes) = usage.wal;
        let headroom_bytes = if self.snapshots.is_writing() {
            // The snapshot has taken an unknown part of the space that was set aside for it.
            wal_bytes.min(usage.before_snapshot_bytes.saturating_sub(self.snapshots.log_bytes))
        } else {
            // After a compaction, the next snapshot may reuse only evicted values. It replaces the
            // older snapshot if necessary, which frees space only if that one has separate files.
            let older = if copies == Copies::Two {
                usage.snapshot_bytes[0]
            } else {
                self.store.evicted_bytes()
            };
            let next = self.store.live_bytes() + self.store.keys() * KEY_OVERHEAD_BYTES;
            wal_bytes.saturating_sub(next.saturating_sub(older))
        };
        // `snapshot_log_bytes` scales with the disk, so a small disk is not full from the start.
        let least = (self.settings.value_bytes_max as u64).min(self.settings.snapshot_log_bytes);
        self.disk_space = match wal_space {
            DiskSpace::Available if headroom_bytes < least => DiskSpace::Low,
            space => space,
        };
        let is_available = self.disk_space == DiskSpace::Available;
        usage.headroom_bytes = if is_available { headroom_bytes } else { 0 };
        if !self.snapshots.is_writing() {
            usage.before_snapshot_bytes = usage.headroom_bytes;
        }
    }

    /// Whether a new snapshot would free disk space: by allowing a WAL segment to be purged, or by
    /// replacing a snapshot that was taken when the store was larger.
    pub(super) fn would_snapshot_free_space(&self) -> bool {
        let [older, newest] = self.disk_usage.snapshot_bytes;
        self.log.is_freed_by(self.store.applied_index())
            || self.store.bytes() < older.max(newest) / 8 * 7
    }
}

/// The approximate size of a key in a snapshot, in addition to its name and value.
const KEY_OVERHEAD_BYTES: u64 = 50;
