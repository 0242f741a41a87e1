//! Selects the next memory compaction: split an oversized shard, merge two small adjacent shards,
//! or copy the shard with the most dead bytes.

use super::{Compaction, DEAD_BYTES_MIN, SHARD_SHARE};
use crate::proto::level;
use crate::store::Store;
use crate::store::keys::tree::Tree;

impl Store {
    /// Whether compacting some shard is likely to free enough memory for the copy to be adopted.
    pub fn is_worth_compacting(&self) -> bool {
        self.space.trees().iter().any(is_worth_compacting)
    }

    /// Whether a shard is large enough to be split, or the store has several shards although it
    /// should have only one.
    pub fn needs_resharding(&self) -> bool {
        self.oversized_shard().is_some() || self.shard_bytes_max() == u64::MAX && self.shards() > 1
    }

    fn oversized_shard(&self) -> Option<usize> {
        let headroom = self.options.split_bytes_max.saturating_sub(self.bytes());
        self.space
            .trees()
            .iter()
            .position(|tree| self.should_split(tree) && tree.bytes() <= headroom)
    }

    fn should_split(&self, tree: &Tree) -> bool {
        tree.is_large(self.shard_bytes_max()) && self.shards() < SHARDS_MAX / 8 * 7
    }

    fn plan_split(&self, number: usize) -> Compaction {
        let bytes = self.space.trees()[number].bytes();
        let outputs_max = SHARDS_MAX - self.shards();
        let split_bytes =
            (self.shard_bytes_max() / SPLIT_FACTOR).max(bytes / outputs_max as u64 + 1);
        self.compaction(number..number + 1, Some(split_bytes))
    }

    /// The size above which a shard is split.
    fn shard_bytes_max(&self) -> u64 {
        let is_sharded = self.level >= level::SHARDS;
        if is_sharded { self.options.shard_bytes.max(self.bytes() / SHARD_SHARE) } else { u64::MAX }
    }

    /// Plans the most useful compaction, if any. Except for splits and merges, it skips shards
    /// compacted after compaction number `compactions`. If `is_full`, any gain is worthwhile. An
    /// `aggressive` compaction, for a nearly full store, copies more to free more.
    pub fn next_compaction(
        &self,
        is_full: bool,
        aggressive: bool,
        compactions: u64,
    ) -> Option<Compaction> {
        let trees = self.space.trees();
        let split_bytes = self.shard_bytes_max() / SPLIT_FACTOR;
        if let Some(number) = self.oversized_shard() {
            return Some(self.plan_split(number));
        }
        let is_small = |pair: &[Tree]| pair[0].bytes() + pair[1].bytes() < split_bytes;
        if let Some(number) = trees.windows(2).position(is_small) {
            return Some(self.compaction(number..number + 2, None));
        }
        let worth = trees.iter().enumerate().filter(|(_, tree)| {
            tree.compaction <= compactions && (is_full || is_worth_compacting(tree))
        });
        let (number, tree) = worth.max_by_key(|(_, tree)| tree.compactable_bytes())?;
        // Split despite the memory limit, since a plain compaction needs almost as much memory.
        if self.should_split(tree) && tree.values().bytes() <= tree.bytes() / 4 {
            return Some(self.plan_split(number));
        }
        let compaction = self.compaction(number..number + 1, None);
        Some(Compaction { aggressive, ..compaction })
    }
}

/// Whether compacting this shard is likely to free enough memory for the copy to be adopted.
fn is_worth_compacting(tree: &Tree) -> bool {
    let dead = tree.compactable_bytes();
    dead >= DEAD_BYTES_MIN && dead >= tree.bytes() / DEAD_SHARE
}

/// A split produces shards of 1/3 of the maximum shard size.
const SPLIT_FACTOR: u64 = 3;
/// The maximum number of shards, limited by the number of sections in a snapshot.
const SHARDS_MAX: usize = 48;
/// A shard is worth compacting if 1/16 of it is dead.
const DEAD_SHARE: u64 = 16;
