//! Selects the shards for the next memory compaction, and limits the memory that it may use.
//!
//! An oversized shard is split first, then small adjacent shards are merged, and otherwise the
//! shard with the most dead bytes is compacted. The shards, the copy and the retired arenas must
//! together fit in [`Options::split_bytes_max`](crate::store::Options::split_bytes_max).

use std::ops::Range;
use std::sync::Arc;

use super::copy::{CopyOptions, Sizing};
use super::sharing::{Budget, CopyReport, Effort};
use super::{Compaction, DEAD_BYTES_MIN, Source, counts};
use crate::proto::level;
use crate::store::Store;
use crate::store::image::format::header::SECTIONS_MAX;
use crate::store::image::format::sections::Tag;
use crate::store::keys::divided::DividedExtents;
use crate::store::keys::extents::EXTENT_BYTES;
use crate::store::keys::shard_writer::ShardWriter;

impl Store {
    /// Whether compacting some shard is likely to free enough memory for the copy to be adopted.
    pub fn is_worth_compacting(&self) -> bool {
        self.space.writers().iter().any(is_worth_compacting)
    }

    /// Whether a shard is large enough to be split, or the store has several shards although it
    /// should have only one.
    pub fn needs_resharding(&self) -> bool {
        self.oversized_shard().is_some() || self.shard_bytes_max() == u64::MAX && self.shards() > 1
    }

    /// Plans the most useful memory compaction, if any. Shards whose last compaction has a sequence
    /// number above `compactions` are only split or merged. If `is_full`, any gain is worthwhile.
    /// An `aggressive` compaction, for a nearly full store, copies more to free more.
    pub fn next_compaction(
        &self,
        is_full: bool,
        aggressive: bool,
        compactions: u64,
    ) -> Option<Compaction> {
        let effort = if aggressive { Effort::Aggressive } else { Effort::Normal };
        self.plan(effort, compactions, |writer| is_full || is_worth_compacting(writer))
    }

    /// Like [`Store::next_compaction`], but only if the freed memory justifies the snapshot writes
    /// that the compaction causes: the shard's whole arena, and the long values that it copies.
    pub fn next_profitable_compaction(&self, compactions: u64) -> Option<Compaction> {
        self.plan(Effort::Low, compactions, |writer| {
            let cost = writer.arena().used_bytes().min(writer.bytes() / PROFITABLE_DIVISOR);
            self.expired_bytes(writer)
                >= cost.max(writer.bytes() / DEAD_DIVISOR).max(DEAD_BYTES_MIN)
        })
    }

    /// Plans a compaction that frees garbage: in each shard in turn if `space_is_needed`, and
    /// otherwise in those that have much of it.
    pub fn next_reclaiming_compaction(
        &self,
        space_is_needed: bool,
        compactions: u64,
    ) -> Option<Compaction> {
        let due = self.space.writers().iter().enumerate().filter(|(_, writer)| {
            let has_much =
                self.shard_garbage_bytes(writer) + self.space.abandoned_bytes >= writer.bytes() / 8;
            writer.compaction <= compactions
                && self.can_copy(writer)
                && (space_is_needed || has_much)
        });
        let (number, _) = due.max_by_key(|(_, writer)| writer.compactable_bytes())?;
        Some(self.plan_shard(number, Effort::Reclaim { space_is_needed }))
    }

    /// A shard whose history is too long to copy waits until that history is compacted.
    fn can_copy(&self, writer: &ShardWriter) -> bool {
        self.history_copy_bytes(writer) <= self.compaction_headroom()
    }

    /// Plans a compaction that copies the values out of corrupt extents.
    pub fn next_repair_compaction(&self, compactions: u64) -> Option<Compaction> {
        let is_due =
            |it: &ShardWriter| it.compaction <= compactions && it.arena().extents().has_corrupt();
        let number = self.space.writers().iter().position(is_due)?;
        let mut compaction = self.plan_shard(number, Effort::Low);
        compaction.source.is_repair = true;
        Some(compaction)
    }

    fn plan(
        &self,
        effort: Effort,
        compactions: u64,
        is_due: impl Fn(&ShardWriter) -> bool,
    ) -> Option<Compaction> {
        let writers = self.space.writers();
        let split_bytes = self.shard_bytes_max() / SPLIT_FACTOR;
        if let Some(number) = self.oversized_shard() {
            return Some(self.plan_split(number));
        }
        let is_small = |pair: &[ShardWriter]| {
            self.sizing().of(&pair[0]) + self.sizing().of(&pair[1]) < split_bytes
        };
        if let Some(number) = writers.windows(2).position(is_small) {
            return Some(self.compaction(number..number + 2, None));
        }
        let worth = writers.iter().enumerate().filter(|(_, writer)| {
            self.can_copy(writer) && writer.compaction <= compactions && is_due(writer)
        });
        let (number, writer) = worth.max_by_key(|(_, writer)| writer.compactable_bytes())?;
        // Split even above `split_bytes_max`: compacting without a split needs almost as much.
        if self.should_split(writer) && self.split_value_bytes(writer) <= writer.bytes() / 4 {
            return Some(self.plan_split(number));
        }
        Some(self.plan_shard(number, effort))
    }

    fn plan_split(&self, number: usize) -> Compaction {
        let bytes = self.sizing().of(&self.space.writers()[number]);
        let outputs_max = SHARDS_MAX - self.shards();
        let split_bytes =
            (self.shard_bytes_max() / SPLIT_FACTOR).max(bytes / outputs_max as u64 + 1);
        self.compaction(number..number + 1, Some(split_bytes))
    }

    fn plan_shard(&self, number: usize, effort: Effort) -> Compaction {
        let mut compaction = self.compaction(number..number + 1, None);
        compaction.options.effort = effort;
        compaction
    }

    /// Plans a compaction of adjacent shards at the current revision. If `split_bytes` is given,
    /// the output is split into shards of that size.
    pub(crate) fn compaction(&self, range: Range<usize>, split_bytes: Option<u64>) -> Compaction {
        let writers = &self.space.writers()[range.clone()];
        let sum = |number: fn(&ShardWriter) -> u64| writers.iter().map(number).sum::<u64>();
        let bytes = sum(ShardWriter::bytes);

        let arena_copy: u64 = writers.iter().map(|writer| self.arena_copy_bytes(writer)).sum();
        let free = self.compaction_headroom().saturating_sub(arena_copy);

        let values = sum(|writer| writer.values().bytes());
        let sizing = self.sizing();
        let may_copy_all = sizing == Sizing::Total && (split_bytes.is_some() || writers.len() > 1);
        // Copying less than one extent would never free a sparse one.
        let value_bytes_max = (free / 2).max(EXTENT_BYTES as u64);
        let value_copy = if may_copy_all { values } else { values.min(value_bytes_max) };

        let is_only = range.len() == self.shards() && split_bytes.is_none();
        Compaction {
            source: Source {
                shards: Arc::clone(self.space.shards()),
                range,
                oldest: self.space.oldest(),
                newest: self.position(writers),
                bytes,
                keys: counts(writers).keys,
                is_repair: false,
            },
            options: CopyOptions {
                split_bytes,
                sizing,
                effort: Effort::Normal,
                arena_bytes: shard_address_bytes(self.options.arena_bytes, bytes, is_only),
                uses_extents: self.level >= level::EXTENTS,
            },
            budget: Budget {
                memory_bytes: if may_copy_all { values } else { value_bytes_max },
                disk_bytes: u64::MAX,
                divided: DividedExtents::of(self.space.writers()),
                report: CopyReport::default(),
            },
            unsplit_bytes: if let [only] = writers { only.unsplit_bytes } else { 0 },
            growth_bytes_max: (free.saturating_sub(value_copy) / 2).max(self.memory_bytes() / 64),
            spare: None,
        }
    }

    fn sizing(&self) -> Sizing {
        if self.uncached_bytes() > 0 { Sizing::Arena } else { Sizing::Total }
    }

    /// The size above which a shard is split.
    fn shard_bytes_max(&self) -> u64 {
        if self.level >= level::SHARDS {
            self.options.shard_bytes.max(self.memory_bytes() / SHARD_DIVISOR)
        } else {
            u64::MAX
        }
    }

    fn should_split(&self, writer: &ShardWriter) -> bool {
        self.sizing().of(writer)
            > self.shard_bytes_max().max(writer.unsplit_bytes.saturating_mul(2))
            && self.shards() < SHARDS_MAX / 8 * 7
    }

    fn oversized_shard(&self) -> Option<usize> {
        let fits = |writer: &ShardWriter| {
            arena_copy_bytes_max(writer) + self.split_value_bytes(writer) <= self.headroom()
        };
        self.space.writers().iter().position(|writer| self.should_split(writer) && fits(writer))
    }

    /// The most bytes of long values that splitting a shard copies.
    fn split_value_bytes(&self, writer: &ShardWriter) -> u64 {
        self.sizing().of(writer) - writer.arena().used_bytes()
    }

    /// Estimates the bytes that have become unreadable since the shard's last compaction, assuming
    /// that the obsolete versions are spread evenly over the revisions.
    pub(crate) fn expired_bytes(&self, writer: &ShardWriter) -> u64 {
        let values = writer.values();
        let known_garbage = values.known_garbage_bytes().saturating_sub(values.fragmented_bytes());
        let obsolete = writer.compactable_bytes().saturating_sub(known_garbage);
        let since = |revision: u64| u128::from(revision.saturating_sub(writer.compacted_below));
        let expired = u128::from(obsolete) * since(self.space.oldest().0);
        (expired / since(self.revision.0).max(1)) as u64
    }

    /// The memory that is available for a compaction.
    fn headroom(&self) -> u64 {
        self.options
            .split_bytes_max
            .saturating_sub(self.memory_bytes() + self.unevicted_bytes() + self.retired_bytes)
    }

    /// Like [`Store::headroom`], but enough for one shard even in a store that is above its limit,
    /// which could otherwise never shrink.
    fn compaction_headroom(&self) -> u64 {
        self.headroom().max(self.memory_bytes() / 8)
    }

    /// An upper bound on the memory needed to copy a shard's readable history.
    fn history_copy_bytes(&self, writer: &ShardWriter) -> u64 {
        let revisions = self.revision.0.saturating_sub(self.space.oldest().0);
        revisions.saturating_mul(REVISION_BYTES).min(arena_copy_bytes_max(writer))
    }

    /// Estimates the memory needed to copy a shard without its long values.
    fn arena_copy_bytes(&self, writer: &ShardWriter) -> u64 {
        let live = writer.bytes().saturating_sub(writer.compactable_bytes());
        // One revision can hold many changes, so assume at least a shard of the usual size.
        let estimate = (live + self.history_copy_bytes(writer)).max(self.bytes() / 6);
        estimate.min(arena_copy_bytes_max(writer))
    }
}

/// The memory needed to copy a shard's arena if all of it is readable. Sorting the copied changes
/// takes up to half as much as the arena.
fn arena_copy_bytes_max(writer: &ShardWriter) -> u64 {
    writer.arena().used_bytes() / 2 * 3
}

/// The address space to reserve for a shard of size `bytes`. A store's only shard gets `all` of it.
pub(crate) fn shard_address_bytes(all: u64, bytes: u64, is_only: bool) -> u64 {
    if is_only { all } else { (all / SHARD_DIVISOR).max(bytes.saturating_mul(4)).min(all) }
}

/// Whether compacting this shard is likely to free enough memory for the copy to be adopted.
fn is_worth_compacting(writer: &ShardWriter) -> bool {
    let dead = writer.compactable_bytes();
    dead >= DEAD_BYTES_MIN && dead >= writer.bytes() / DEAD_DIVISOR
}

/// In a large store, a shard is split when it exceeds 1/8 of the store.
const SHARD_DIVISOR: u64 = 8;
/// A split produces shards of 1/3 of the maximum shard size.
const SPLIT_FACTOR: u64 = 3;
/// The maximum number of shards, limited by the number of sections in a snapshot.
const SHARDS_MAX: usize = 48;
const _: () = assert!(SHARDS_MAX + Tag::COUNT <= SECTIONS_MAX as usize);
/// A shard is worth compacting if obsolete key versions occupy at least 1/16 of its memory.
const DEAD_DIVISOR: u64 = 16;
/// Freeing 1/4 of a shard justifies rewriting its arena, however large the arena is.
const PROFITABLE_DIVISOR: u64 = 4;
/// The memory needed to copy one revision: a version with a short value, and its list entries.
const REVISION_BYTES: u64 = 192;
