//! Checkpoints: the store frozen at one log index, to be written as a snapshot.
//!
//! [`Store::checkpoint`] runs on the writer thread, and [`Checkpoint::write`] on any thread. A
//! checkpoint does not copy the keys, but reads them from the store's live arenas during concurrent
//! writes (see `frozen`).
//!
//! The snapshot therefore includes dead versions, unless a memory compaction has removed them
//! first.

use std::sync::Arc;

use super::content::{self, Image};
use super::{Copies, Dir, SnapshotInfo, SnapshotMeta};
use crate::proto::command::{Level, Revision};
use crate::raft::Index;
use crate::store::image::files::Pace;
use crate::store::image::format::header::Header;
use crate::store::image::format::sections::Tag;
use crate::store::keys::count::SizeCounts;
use crate::store::keys::extents::EXTENT_BYTES;
use crate::store::keys::frozen::FrozenKeys;
use crate::store::state::authors::FrozenStamps;
use crate::store::state::history::History;
use crate::store::state::leases::Leases;
use crate::store::state::once::DedupTable;
use crate::store::state::session::Sessions;
use crate::store::{ClusterMetadata, Dictionaries, Error, Store};

/// A point-in-time view of the store after one log entry.
pub struct Checkpoint {
    frozen: FrozenKeys,
    sessions: Sessions,
    once: DedupTable,
    leases: Leases,
    users: Arc<ClusterMetadata>,
    history: History,
    stamps: FrozenStamps,
    dictionaries: Dictionaries,
    level: Level,
    applied: Index,
    revision: Revision,
    state_hash: u64,
    counts: SizeCounts,
    /// The oldest revision for which the store still has every key version in memory.
    retained_from: Revision,
    chunk_bytes: u32,
    /// The size of the extents that may stay in memory. If it is limited, all of them are sealed.
    cache_bytes: u64,
    /// Whether to verify all files reused from earlier snapshots. Set after corruption is found.
    pub verify_all: bool,
    pub copies: Copies,
}

impl Store {
    /// The size of everything except the long values, which a snapshot may have to write again.
    pub fn mutable_bytes(&self) -> u64 {
        self.space.sum(|tree| tree.arena().used_bytes()) + self.metadata_bytes()
    }

    /// A store that far exceeds its cache gains little from a full one, so a snapshot leaves space
    /// in the cache for the values that are written until the next snapshot.
    fn cached_bytes_after_snapshot(&self) -> u64 {
        let cache_bytes = self.options.cache_bytes;
        let space_max = cache_bytes.min(4 * EXTENT_BYTES as u64) / 4 * 3;
        cache_bytes - space_max.min(self.uncached_bytes() / 2)
    }

    /// Freezes the store. The sessions and the lease table are copied, but the keys are shared.
    ///
    /// # Panics
    /// If an earlier checkpoint has not been written or dropped yet.
    pub fn checkpoint(&mut self) -> Checkpoint {
        let evicts = self.uncached_bytes() > 0;
        // A sealed extent keeps its unused address space, which is scarce if sharding is disabled.
        if evicts || self.options.shard_bytes < u64::MAX {
            self.space.trees_mut().iter_mut().for_each(|tree| tree.seal_extent(evicts));
        }
        Checkpoint {
            frozen: self.space.freeze(),
            sessions: self.sessions.clone(),
            once: self.once.clone(),
            leases: self.leases.clone(),
            users: Arc::clone(&self.users),
            history: self.history.clone(),
            stamps: self.freeze_stamps(),
            dictionaries: self.space.dictionaries().clone(),
            level: self.level,
            applied: self.applied,
            revision: self.revision,
            state_hash: self.state_hash,
            counts: self.space.counts(),
            retained_from: Revision(self.space.shards().retained_from()),
            chunk_bytes: self.options.chunk_bytes,
            cache_bytes: if evicts { self.cached_bytes_after_snapshot() } else { u64::MAX },
            verify_all: false,
            copies: Copies::Two,
        }
    }
}

impl Checkpoint {
    /// The index of the last log entry included in the checkpoint.
    pub fn index(&self) -> Index {
        self.applied
    }

    /// The size of the live keys and values, which is a lower bound on the snapshot's size.
    pub fn live_bytes(&self) -> u64 {
        self.counts.live_bytes
    }

    /// Durably writes the snapshot `{index:016x}.snap` in `dir`, and verifies it by reading it
    /// back. This is slow, so `on_progress` is called periodically.
    ///
    /// # Errors
    /// [`Error::Disk`], or [`Error::Cancelled`] if `pace` is cancelled. No files are left behind.
    ///
    /// # Panics
    /// If `meta.index` is not [`Checkpoint::index`], or the membership is longer than
    /// [`MEMBERSHIP_BYTES_MAX`](super::MEMBERSHIP_BYTES_MAX).
    pub fn write(
        self,
        dir: &Dir,
        meta: &SnapshotMeta,
        pace: &Pace,
        on_progress: &mut dyn FnMut(),
    ) -> Result<SnapshotInfo, Error> {
        assert_eq!(meta.index, self.applied, "the metadata matches the checkpoint's index");
        let Checkpoint { sessions, once, leases, users, history, level, .. } = &self;
        let mut small = content::state(*level, sessions, once, leases, users, history);
        small.extend(self.stamps.encode().map(|section| (Tag::STAMPS, section)));
        small.extend(self.dictionaries.encode().map(|section| (Tag::DICTIONARIES, section)));
        let savings: Vec<u64> = self.frozen.shards.iter().map(|it| it.saved_bytes).collect();
        if savings.iter().any(|&bytes| bytes > 0) {
            small.push((Tag::SAVINGS, content::encode(&savings)));
        }
        if self.retained_from > history.oldest() {
            small.push((Tag::RETAINED, content::encode(&self.retained_from.0)));
        }
        let header = Header {
            meta: meta.clone(),
            state_hash: self.state_hash,
            counts: self.counts,
            revision: self.revision,
            oldest: self.history.oldest(),
            sections: Vec::new(),
            has_files: false,
        };
        let Checkpoint {
            frozen, level, chunk_bytes, cache_bytes, verify_all, copies, stamps, ..
        } = self;
        // Let a history compaction free the chunks while the snapshot is written.
        drop(stamps);
        Image { header, small, frozen, level, chunk_bytes, cache_bytes, verify_all, copies }.write(
            dir,
            pace,
            on_progress,
        )
    }
}
