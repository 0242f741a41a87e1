//! Memory compaction: copies a shard without its unreadable versions, and switches the store to the
//! copy. `node` decides when to compact.
//!
//! [`Store::next_compaction`] selects a shard on the writer thread. [`Compaction::run`] copies it
//! on any thread, and [`Store::adopt`] switches to the copy if that frees enough memory. Writes
//! made in the meantime are replayed first: most in the background ([`CatchUp::run`]), and the last
//! few in `adopt`.
//!
//! Oversized shards are split and small adjacent shards are merged, so a compaction needs extra
//! memory for only a fraction of the store. The exception is the first split of a store created
//! before feature level 6, which copies everything.
//!
//! Existing readers keep the old arenas. Once an arena has no readers, [`Store::take_unused`]
//! returns it, to be unmapped or reused by the next compaction ([`Compaction::reuse`]).

pub(crate) mod copy;
mod headroom;

use std::ops::Range;
use std::sync::Arc;

use self::copy::{Effort, ShardBuilder, Sizing};
use self::headroom::arena_copy_bytes_max;
use super::files::Pace;
use crate::proto::command::Revision;
use crate::proto::level;
use crate::store::keys::arena::Arena;
use crate::store::keys::change_log::Entry;
use crate::store::keys::changes::Changes;
use crate::store::keys::count::SizeCounts;
use crate::store::keys::extents::EXTENT_BYTES;
use crate::store::keys::keyspace::NewShard;
use crate::store::keys::records;
use crate::store::keys::shards::Shards;
use crate::store::keys::tree::Tree;
use crate::store::{Error, Store, Unreadable};

/// A planned memory compaction of one or more adjacent shards.
pub struct Compaction {
    /// All shards of the store. `range` selects the ones to compact.
    shards: Arc<Shards>,
    range: Range<usize>,
    /// The oldest revision to keep. `newest` is the newest revision to copy.
    oldest: Revision,
    newest: Revision,
    /// The number of puts and deletes in the shards being compacted, up to revision `newest`.
    changes: u64,
    counts: SizeCounts,
    /// The size of the selected shards.
    bytes: u64,
    /// The target size of the new shards, if the compaction is a split.
    split_bytes: Option<u64>,
    /// The shard's size at its last failed split. The next attempt waits until the size doubles.
    unsplit_bytes: u64,
    /// The address space to reserve for each new arena.
    arena_bytes: u64,
    uses_extents: bool,
    effort: Effort,
    sizing: Sizing,
    /// Whether the compaction replaces corrupt extents, so that it is adopted in any case.
    is_repair: bool,
    /// The most bytes of long values to copy. A split may copy all of them regardless.
    value_bytes_max: u64,
    /// The bytes that may be written during the compaction.
    growth_bytes_max: u64,
    spare: Option<UnusedArena>,
}

/// The output of a memory compaction: new shards that can replace the ones they were copied from.
pub struct CompactedShards {
    new: Vec<NewShard>,
    shards: Arc<Shards>,
    range: Range<usize>,
    oldest: Revision,
    /// The newest revision in the compacted copy. `changes` counts the puts and deletes in the old
    /// shards up to that revision, and is used to compute how far the copy is behind.
    newest: Revision,
    changes: u64,
    /// The memory used by the old shards.
    old_bytes: u64,
    /// The memory that switching to the new shards would free.
    freed_bytes: u64,
    rounds: u32,
    is_repair: bool,
    /// Whether a later write could not be replayed, because its value was unreadable.
    is_incomplete: bool,
    /// Set if the store is full, so that the copy is adopted however little memory it frees.
    pub force: bool,
}

/// A background job that replays recent changes into compacted shards.
pub struct CatchUp {
    compacted: CompactedShards,
    /// The last revision to replay, and the old shards' number of puts and deletes up to it.
    until: (Revision, u64),
}

/// The result of offering compacted shards to the store.
pub enum Adoption {
    /// The store has switched to the compacted shards.
    Adopted,
    /// The compacted shards lack too many recent writes. Retry after [`CatchUp::run`].
    Behind(Box<CatchUp>),
    /// The store keeps its shards, because the copy frees too little, the shards have been replaced
    /// in the meantime, or the copy cannot keep up with the writes.
    Declined,
}

impl Compaction {
    /// The bytes that may be written to the store until the compaction finishes. Each write is
    /// also replayed into the copy, so it takes its memory twice.
    pub fn growth_bytes_max(&self) -> u64 {
        self.growth_bytes_max
    }

    /// Provides an unused arena (memory region) for the compacted shard, if its capacity matches.
    /// Reuse avoids page faults on fresh memory, which are much of a compaction's cost.
    pub fn reuse(&mut self, spare: UnusedArena) {
        self.spare = Some(spare);
    }

    /// Copies all readable versions into new shards.
    ///
    /// # Errors
    /// [`Error::Reserve`], [`Error::Unreadable`], or [`Error::Cancelled`] if `pace` is cancelled.
    pub fn run(self, pace: &Pace) -> Result<CompactedShards, Error> {
        let Compaction { shards, range, oldest, newest, changes, bytes, split_bytes, .. } = self;
        let old = &shards.all()[range.clone()];
        let spare = self
            .spare
            .filter(|it| it.arena.capacity_bytes() == Arena::capacity_for(self.arena_bytes));
        let used: u64 = old.iter().map(|shard| shard.arena.used_bytes()).sum();
        let size = if self.sizing == Sizing::Arena { used } else { bytes };
        let outputs = split_bytes.map_or(1, |split| size.div_ceil(split.max(1)));
        let mut new = ShardBuilder {
            shards: Vec::new(),
            sizing: self.sizing,
            keys: self.counts.keys.div_ceil(outputs),
            bytes: used.div_ceil(outputs),
            split_bytes: split_bytes.unwrap_or(u64::MAX),
            shards_max: outputs as usize,
            hash_seed: records::seed(&old[0].arena),
            uses_extents: self.uses_extents,
            spare: spare.and_then(|UnusedArena { arena }| Arena::recycle(arena)),
            arena_bytes: self.arena_bytes,
            value_bytes_max: self.value_bytes_max,
        };
        copy::copy(old, &(oldest.0..=newest.0), &mut new, self.effort, pace)?;
        let mut new = new.shards;
        new.iter_mut().for_each(|(_, tree)| tree.complete());
        if let [(_, only)] = &mut new[..] {
            only.unsplit_bytes = split_bytes.map_or(self.unsplit_bytes, |_| self.sizing.of(only));
        }
        let new_bytes: u64 = new.iter().map(|(_, tree)| tree.bytes()).sum();
        Ok(CompactedShards {
            new,
            range,
            oldest,
            newest,
            changes,
            old_bytes: bytes,
            freed_bytes: bytes.saturating_sub(new_bytes),
            rounds: 0,
            is_repair: self.is_repair,
            is_incomplete: false,
            force: false,
            shards,
        })
    }
}

impl CompactedShards {
    /// The memory that switching to the new shards would free.
    pub fn freed_bytes(&self) -> u64 {
        self.freed_bytes
    }

    /// The current size of the largest new arena.
    pub fn bytes(&self) -> u64 {
        self.new.iter().map(|(_, tree)| tree.arena().used_bytes()).max().unwrap_or(0)
    }

    /// The contents of the first new arena.
    #[cfg(test)]
    pub(crate) fn image(&self) -> &[u8] {
        self.new[0].1.image()
    }

    fn is_worth_adopting(&self) -> bool {
        let freed = self.freed_bytes;
        let least = DEAD_BYTES_MIN.max(self.old_bytes / FREED_DIVISOR);
        let is_resharding = self.range.len() > 1 || self.new.len() > 1;
        is_resharding || self.is_repair || self.force && freed > 0 || freed >= least
    }

    /// Replays into the compacted shards the writes made since the copy, up to revision `until.0`.
    /// Their values are still in memory, because a node takes no snapshot during a compaction.
    fn add(&mut self, until: (Revision, u64)) -> Result<(), Unreadable> {
        let old = &self.shards.all()[self.range.clone()];
        let mut changes = Changes::between(old, self.newest.next().0, until.0.0, 0);
        let mut group = Vec::with_capacity(CHANGES_PER_GROUP);
        loop {
            let next = std::iter::from_fn(|| changes.next_entry());
            group.extend(next.take(CHANGES_PER_GROUP));
            if group.is_empty() {
                break;
            }
            group.iter().for_each(|change: &Entry<'_>| change.node.prefetch());
            let others = self.new[1..].iter().map(|(from, _)| from.clone());
            let others: Vec<Box<[u8]>> = others.collect();
            let number = |key: &[u8]| others.partition_point(|from| **from <= *key);
            for (at, (_, tree)) in self.new.iter_mut().enumerate() {
                let keys = group.iter().map(|change| change.node.key());
                tree.warm_up(keys.filter(|key| number(key) == at));
            }
            for Entry { id, node, version } in group.drain(..) {
                let tree = &mut self.new[number(node.key())].1;
                tree.add(node.key(), id.sub, version.header(), &version.plain().stored()?);
            }
        }
        (self.newest, self.changes) = until;
        Ok(())
    }
}

impl CatchUp {
    /// Replays the writes that the compacted shards are missing. Can run on any thread.
    pub fn run(mut self) -> CompactedShards {
        self.compacted.is_incomplete = self.compacted.add(self.until).is_err();
        self.compacted.rounds += 1;
        self.compacted
    }
}

/// A replaced shard's memory, now without readers. Dropping it is slow: the kernel frees each page.
pub struct UnusedArena {
    arena: Arc<Arena>,
}

impl UnusedArena {
    /// Frees all but the first `keep` bytes of the arena.
    pub fn shrink(&mut self, keep: u64) {
        Arena::shrink(&mut self.arena, keep);
    }
}

impl Store {
    /// The number of finished memory compactions, whether adopted or declined.
    pub fn compactions(&self) -> u64 {
        self.compactions
    }

    pub fn shards(&self) -> usize {
        self.space.trees().len()
    }

    /// Plans a compaction of adjacent shards at the current revision. If `split_bytes` is given,
    /// the output is split into shards of that size.
    pub(crate) fn compaction(&self, range: Range<usize>, split_bytes: Option<u64>) -> Compaction {
        let trees = &self.space.trees()[range.clone()];
        let sum = |number: fn(&Tree) -> u64| trees.iter().map(number).sum::<u64>();
        let bytes = sum(Tree::bytes);
        let is_whole = range.len() == self.shards();
        let arena_copy: u64 = trees.iter().map(|tree| self.arena_copy_bytes(tree)).sum();
        let free = self.compaction_headroom().saturating_sub(arena_copy);
        let values = sum(|tree| tree.values().bytes());
        let sizing = self.sizing();
        let may_copy_all = sizing == Sizing::Total && (split_bytes.is_some() || trees.len() > 1);
        // Copying less than one extent would never free a sparse one.
        let value_bytes_max = (free / 2).max(EXTENT_BYTES as u64);
        let value_copy = if may_copy_all { values } else { values.min(value_bytes_max) };
        Compaction {
            value_bytes_max,
            growth_bytes_max: (free.saturating_sub(value_copy) / 2).max(self.memory_bytes() / 64),
            shards: Arc::clone(self.space.shards()),
            oldest: Revision(self.space.shards().oldest()),
            newest: self.revision,
            changes: sum(Tree::changes),
            counts: counts(trees),
            bytes,
            split_bytes,
            unsplit_bytes: if let [only] = trees { only.unsplit_bytes } else { 0 },
            arena_bytes: shard_address_bytes(
                self.options.arena_bytes,
                bytes,
                is_whole && split_bytes.is_none(),
            ),
            uses_extents: self.level >= level::EXTENTS,
            effort: Effort::Normal,
            sizing,
            is_repair: false,
            spare: None,
            range,
        }
    }

    /// Compacts every shard in turn on the calling thread.
    ///
    /// # Errors
    /// As [`Compaction::run`].
    pub fn compact_now(&mut self) -> Result<(), Error> {
        for number in 0..self.shards() {
            let compacted = self.compaction(number..number + 1, None).run(&Pace::default())?;
            self.adopt(CompactedShards { force: true, ..compacted });
        }
        Ok(())
    }

    /// Switches the store to the compacted shards if that frees enough memory; see [`Adoption`].
    ///
    /// # Panics
    /// If the compacted shards and the store disagree on their contents, which is a bug.
    pub fn adopt(&mut self, mut compacted: CompactedShards) -> Adoption {
        let is_ours = Arc::ptr_eq(&compacted.shards, self.space.shards());
        let range = compacted.range.clone();
        let old = if is_ours { &self.space.trees()[range.clone()] } else { &[] };
        let until = (self.revision, old.iter().map(Tree::changes).sum());
        // The quota counts plain bytes, which a copy can free without being smaller.
        let new_saved: u64 = compacted.new.iter().map(|(_, tree)| tree.saved_bytes).sum();
        let frees_quota = compacted.force && new_saved < old.iter().map(|it| it.saved_bytes).sum();
        let is_worthwhile = frees_quota || compacted.is_worth_adopting();
        let backlog = (is_ours && is_worthwhile && !compacted.is_incomplete)
            .then(|| until.1 - compacted.changes);
        let changes_max = ADOPT_CHANGES_MIN << compacted.rounds.min(ADOPT_DOUBLINGS_MAX);
        let record = (self.compactions + 1, compacted.oldest.0);
        let mark = |tree: &mut Tree| (tree.compaction, tree.compacted_below) = record;
        match backlog {
            Some(count) if count > changes_max && compacted.rounds < ROUNDS_MAX => {
                Adoption::Behind(Box::new(CatchUp { compacted, until }))
            }
            Some(count) if count <= changes_max && compacted.add(until).is_ok() => {
                let new = counts(compacted.new.iter().map(|(_, tree)| tree));
                let old = counts(old);
                assert_eq!(
                    (new.keys, new.live_bytes),
                    (old.keys, old.live_bytes),
                    "compacted shards match the shards that they replace"
                );
                self.compactions += 1;
                let mut new = compacted.new;
                new.iter_mut().for_each(|(_, tree)| mark(tree));
                let retired = self.space.replace(range, new, compacted.oldest);
                self.space.use_extents(self.level >= level::EXTENTS);
                self.retired.extend(retired);
                self.measure_retired();
                Adoption::Adopted
            }
            declined => {
                self.compactions += 1;
                if is_ours {
                    let old = &mut self.space.trees_mut()[range];
                    old.iter_mut().for_each(mark);
                    if let (None, [old], [(_, new)]) = (declined, old, &compacted.new[..]) {
                        old.adopt_dead_stats(new);
                    }
                }
                let new = compacted.new.iter().map(|(_, tree)| Arc::clone(tree.arena()));
                self.retired.extend(new);
                self.measure_retired();
                Adoption::Declined
            }
        }
    }

    /// Replaces this store with one loaded from a snapshot, and retires the old arenas.
    pub fn replace(&mut self, store: Store) {
        let old = std::mem::replace(self, store);
        self.retired.extend(old.retired.iter().cloned());
        self.retired.extend(old.space.shards().all().iter().map(|shard| Arc::clone(&shard.arena)));
        self.measure_retired();
    }

    /// Whether compacting some shard is likely to free enough memory for the copy to be adopted.
    pub fn is_worth_compacting(&self) -> bool {
        self.space.trees().iter().any(is_worth_compacting)
    }

    /// Whether a shard is large enough to be split, or the store has several shards although it
    /// should have only one.
    pub fn needs_resharding(&self) -> bool {
        self.oversized_shard().is_some() || self.shard_bytes_max() == u64::MAX && self.shards() > 1
    }

    fn sizing(&self) -> Sizing {
        if self.uncached_bytes() > 0 { Sizing::Arena } else { Sizing::Total }
    }

    /// The most bytes of long values that splitting a shard copies.
    fn split_value_bytes(&self, tree: &Tree) -> u64 {
        self.sizing().of(tree) - tree.arena().used_bytes()
    }

    fn oversized_shard(&self) -> Option<usize> {
        let fits = |tree: &Tree| {
            arena_copy_bytes_max(tree) + self.split_value_bytes(tree) <= self.headroom()
        };
        self.space.trees().iter().position(|tree| self.should_split(tree) && fits(tree))
    }

    fn should_split(&self, tree: &Tree) -> bool {
        self.sizing().of(tree) > self.shard_bytes_max().max(tree.unsplit_bytes.saturating_mul(2))
            && self.shards() < SHARDS_MAX / 8 * 7
    }

    fn plan_split(&self, number: usize) -> Compaction {
        let bytes = self.sizing().of(&self.space.trees()[number]);
        let outputs_max = SHARDS_MAX - self.shards();
        let split_bytes =
            (self.shard_bytes_max() / SPLIT_FACTOR).max(bytes / outputs_max as u64 + 1);
        self.compaction(number..number + 1, Some(split_bytes))
    }

    /// The size above which a shard is split.
    fn shard_bytes_max(&self) -> u64 {
        let is_sharded = self.level >= level::SHARDS;
        if is_sharded {
            self.options.shard_bytes.max(self.memory_bytes() / SHARD_DIVISOR)
        } else {
            u64::MAX
        }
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
        self.plan(effort, compactions, |tree| is_full || is_worth_compacting(tree))
    }

    /// Like [`Store::next_compaction`], but only if the freed memory justifies the snapshot writes
    /// that the compaction causes: the shard's whole arena, and the long values that it copies.
    pub fn next_profitable_compaction(&self, compactions: u64) -> Option<Compaction> {
        self.plan(Effort::Low, compactions, |tree| {
            let cost = tree.arena().used_bytes().min(tree.bytes() / PROFITABLE_DIVISOR);
            self.expired_bytes(tree) >= cost.max(tree.bytes() / DEAD_DIVISOR).max(DEAD_BYTES_MIN)
        })
    }

    /// Plans a compaction that copies the values out of corrupt extents.
    pub fn next_repair_compaction(&self, compactions: u64) -> Option<Compaction> {
        let is_due = |it: &Tree| it.compaction <= compactions && it.arena().extents().has_corrupt();
        let number = self.space.trees().iter().position(is_due)?;
        let compaction = self.compaction(number..number + 1, None);
        Some(Compaction { is_repair: true, effort: Effort::Low, ..compaction })
    }

    /// Estimates the bytes that have become unreadable since the shard's last compaction, assuming
    /// that the obsolete versions are spread evenly over the revisions.
    fn expired_bytes(&self, tree: &Tree) -> u64 {
        let values = tree.values();
        let leftover = values.leftover_bytes().saturating_sub(values.fragmented_bytes());
        let obsolete = tree.compactable_bytes().saturating_sub(leftover);
        let since = |revision: u64| u128::from(revision.saturating_sub(tree.compacted_below));
        let expired = u128::from(obsolete) * since(self.space.shards().oldest());
        (expired / since(self.revision.0).max(1)) as u64
    }

    fn plan(
        &self,
        effort: Effort,
        compactions: u64,
        is_due: impl Fn(&Tree) -> bool,
    ) -> Option<Compaction> {
        let trees = self.space.trees();
        let split_bytes = self.shard_bytes_max() / SPLIT_FACTOR;
        if let Some(number) = self.oversized_shard() {
            return Some(self.plan_split(number));
        }
        let is_small =
            |pair: &[Tree]| self.sizing().of(&pair[0]) + self.sizing().of(&pair[1]) < split_bytes;
        if let Some(number) = trees.windows(2).position(is_small) {
            return Some(self.compaction(number..number + 2, None));
        }
        let worth = trees.iter().enumerate().filter(|(_, tree)| {
            // A shard whose history is too long to copy waits until that history is compacted.
            let fits = self.history_copy_bytes(tree) <= self.compaction_headroom();
            fits && tree.compaction <= compactions && is_due(tree)
        });
        let (number, tree) = worth.max_by_key(|(_, tree)| tree.compactable_bytes())?;
        // Split even above `split_bytes_max`: compacting without a split needs almost as much.
        if self.should_split(tree) && self.split_value_bytes(tree) <= tree.bytes() / 4 {
            return Some(self.plan_split(number));
        }
        let compaction = self.compaction(number..number + 1, None);
        Some(Compaction { effort, ..compaction })
    }

    /// Whether the memory of any replaced shard or discarded compacted copy is yet to be freed.
    pub fn has_retired(&self) -> bool {
        !self.retired.is_empty()
    }

    /// Removes and returns the retired arenas that have no readers left.
    pub fn take_unused(&mut self) -> Vec<UnusedArena> {
        let unused = self.retired.extract_if(.., |arena| Arc::strong_count(arena) == 1);
        let unused: Vec<_> = unused.map(|arena| UnusedArena { arena }).collect();
        if !unused.is_empty() {
            self.measure_retired();
        }
        unused
    }
}

/// The address space to reserve for a shard of size `bytes`. A store's only shard gets `all` of it.
pub(crate) fn shard_address_bytes(all: u64, bytes: u64, is_only: bool) -> u64 {
    if is_only { all } else { (all / SHARD_DIVISOR).max(bytes.saturating_mul(4)).min(all) }
}

fn counts<'a>(trees: impl IntoIterator<Item = &'a Tree>) -> SizeCounts {
    trees.into_iter().map(Tree::counts).fold(SizeCounts::default(), SizeCounts::plus)
}

/// Whether compacting this shard is likely to free enough memory for the copy to be adopted.
fn is_worth_compacting(tree: &Tree) -> bool {
    let dead = tree.compactable_bytes();
    dead >= DEAD_BYTES_MIN && dead >= tree.bytes() / DEAD_DIVISOR
}

/// In a large store, a shard is split when it exceeds 1/8 of the store.
const SHARD_DIVISOR: u64 = 8;
/// The number of changes that are prefetched together during catch-up.
const CHANGES_PER_GROUP: usize = 64;
/// The minimum number of dead bytes for which a memory compaction is worthwhile.
pub(super) const DEAD_BYTES_MIN: u64 = 64 << 10;
/// A compacted copy replaces its shard if it frees 1/64 of the shard. Starting a compaction needs
/// more, but here the work is already done, and unneeded long values may be left for the next one.
const FREED_DIVISOR: u64 = 64;
/// A compacted shard may lag by this many writes, which the writer thread replays in under 1 ms.
const ADOPT_CHANGES_MIN: u64 = 1024;
/// How often `ADOPT_CHANGES_MIN` may double, once per round of background replay. Under peak load
/// the backlog of writes never shrinks, and a compaction that never finished would exhaust memory.
const ADOPT_DOUBLINGS_MAX: u32 = 7;
/// The rounds of replaying new writes into a compacted copy before the compaction is abandoned.
const ROUNDS_MAX: u32 = 16;
/// A split produces shards of 1/3 of the maximum shard size.
const SPLIT_FACTOR: u64 = 3;
/// The maximum number of shards, limited by the number of sections in a snapshot.
const SHARDS_MAX: usize = 48;
/// A shard is worth compacting if obsolete key versions occupy at least 1/16 of its memory.
const DEAD_DIVISOR: u64 = 16;
/// Freeing 1/4 of a shard justifies rewriting its arena, however large the arena is.
const PROFITABLE_DIVISOR: u64 = 4;
