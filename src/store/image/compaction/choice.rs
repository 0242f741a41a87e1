//! Selects the next memory compaction: split an oversized shard, merge two small adjacent shards,
//! or copy the shard with the most dead bytes.

use super::{Compaction, DEAD_BYTES_MIN, PART_SHARE};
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
    pub fn has_unfit_parts(&self) -> bool {
        self.large_part().is_some() || self.part_bytes_max() == u64::MAX && self.parts() > 1
    }

    fn large_part(&self) -> Option<usize> {
        let room = self.options.division_bytes_max.saturating_sub(self.bytes());
        self.space.trees().iter().position(|tree| self.should_divide(tree) && tree.bytes() <= room)
    }

    fn should_divide(&self, tree: &Tree) -> bool {
        tree.is_large(self.part_bytes_max()) && self.parts() < PARTS_MAX / 8 * 7
    }

    fn division(&self, number: usize) -> Compaction {
        let (bytes, pieces_max) = (self.space.trees()[number].bytes(), PARTS_MAX - self.parts());
        let piece_bytes = (self.part_bytes_max() / PIECES).max(bytes / pieces_max as u64 + 1);
        self.compaction(number..number + 1, Some(piece_bytes))
    }

    /// The size above which a shard is split.
    fn part_bytes_max(&self) -> u64 {
        let has_parts = self.level >= level::SHARDS;
        if has_parts { self.options.part_bytes.max(self.bytes() / PART_SHARE) } else { u64::MAX }
    }

    /// Plans the most useful compaction, if any. Except for splits and merges, it skips shards
    /// compacted after compaction number `compactions`. If `is_full`, any gain is worthwhile. An
    /// `aggressive` compaction, for a nearly full store, copies more to free more.
    pub fn next_compaction(
        &self,
        is_full: bool,
        squeezes: bool,
        compactions: u64,
    ) -> Option<Compaction> {
        let trees = self.space.trees();
        let piece_bytes = self.part_bytes_max() / PIECES;
        if let Some(number) = self.large_part() {
            return Some(self.division(number));
        }
        let is_small = |pair: &[Tree]| pair[0].bytes() + pair[1].bytes() < piece_bytes;
        if let Some(number) = trees.windows(2).position(is_small) {
            return Some(self.compaction(number..number + 2, None));
        }
        let worth = trees.iter().enumerate().filter(|(_, tree)| {
            tree.compaction <= compactions && (is_full || is_worth_compacting(tree))
        });
        let (number, tree) = worth.max_by_key(|(_, tree)| tree.compactable_bytes())?;
        // Split despite the memory limit, since a plain compaction needs almost as much memory.
        if self.should_divide(tree) && tree.values().bytes() <= tree.bytes() / 4 {
            return Some(self.division(number));
        }
        let compaction = self.compaction(number..number + 1, None);
        Some(Compaction { squeezes, ..compaction })
    }
}

/// Whether compacting this shard is likely to free enough memory for the copy to be adopted.
fn is_worth_compacting(tree: &Tree) -> bool {
    let dead = tree.compactable_bytes();
    dead >= DEAD_BYTES_MIN && dead >= tree.bytes() / DEAD_SHARE
}

/// A split produces shards of 1/3 of the maximum shard size.
const PIECES: u64 = 3;
/// The maximum number of shards, limited by the number of sections in a snapshot.
const PARTS_MAX: usize = 48;
/// A shard is worth compacting if 1/16 of it is dead.
const DEAD_SHARE: u64 = 16;
