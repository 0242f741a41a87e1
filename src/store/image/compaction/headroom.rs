//! Estimates the memory that a compaction needs, and the memory that is available for it.
//!
//! The shards, a compaction's copy and the replaced shards that readers still hold must together
//! fit in [`Options::split_bytes_max`](crate::store::Options::split_bytes_max).

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::store::Store;
use crate::store::keys::tree::Tree;

impl Store {
    /// The memory of replaced shards and discarded copies that is yet to be freed.
    pub fn retired_bytes(&self) -> u64 {
        self.retired_bytes
    }

    /// Updates [`Store::retired_bytes`]. Extents that a live shard shares are not included.
    pub(crate) fn measure_retired(&mut self) {
        let extents = self.retired.iter().flat_map(|arena| arena.extents().iter());
        let mut extents: BTreeMap<_, _> = extents
            .filter(|it| !it.is_evicted())
            .map(|it| (Arc::as_ptr(it), it.len() as u64))
            .collect();
        if !extents.is_empty() {
            let live = self.space.trees().iter().flat_map(|tree| tree.arena().extents().iter());
            live.for_each(|extent| _ = extents.remove(&Arc::as_ptr(extent)));
        }
        let arenas = self.retired.iter().map(|arena| arena.used_bytes());
        self.retired_bytes = arenas.chain(extents.into_values()).sum();
    }

    /// The memory that is available for a compaction.
    pub(super) fn headroom(&self) -> u64 {
        self.options
            .split_bytes_max
            .saturating_sub(self.memory_bytes() + self.unsaved_bytes() + self.retired_bytes)
    }

    /// Like [`Store::headroom`], but enough for one shard even in a store that is above its limit,
    /// which could otherwise never shrink.
    pub(super) fn compaction_headroom(&self) -> u64 {
        self.headroom().max(self.memory_bytes() / 8)
    }

    /// An upper bound on the memory needed to copy a shard's readable history.
    pub(super) fn history_copy_bytes(&self, tree: &Tree) -> u64 {
        let revisions = self.revision.0.saturating_sub(self.space.shards().oldest());
        revisions.saturating_mul(REVISION_BYTES).min(arena_copy_bytes_max(tree))
    }

    /// Estimates the memory needed to copy a shard without its long values.
    pub(super) fn arena_copy_bytes(&self, tree: &Tree) -> u64 {
        let live = tree.bytes().saturating_sub(tree.compactable_bytes());
        // One revision can hold many changes, so assume at least a shard of the usual size.
        let estimate = (live + self.history_copy_bytes(tree)).max(self.bytes() / 6);
        estimate.min(arena_copy_bytes_max(tree))
    }
}

/// The memory needed to copy a shard's arena if all of it is readable. Sorting the copied changes
/// takes up to half as much as the arena.
pub(super) fn arena_copy_bytes_max(tree: &Tree) -> u64 {
    tree.arena().used_bytes() / 2 * 3
}

/// The memory needed to copy one revision: a version with a short value, and its list entries.
const REVISION_BYTES: u64 = 192;
