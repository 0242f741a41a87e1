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

mod copy;
mod plan;
mod sharing;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use self::copy::{CopyOptions, ShardBuilder};
pub(super) use self::plan::shard_address_bytes;
pub use self::sharing::CopyReport;
use self::sharing::{Budget, Effort};
use super::disk_usage::VALUE_FILE_BYTES;
use super::files::Pace;
use crate::proto::command::Revision;
use crate::proto::level;
use crate::store::keys::arena::Arena;
use crate::store::keys::change_log::Entry;
use crate::store::keys::changes::Changes;
use crate::store::keys::count::SizeCounts;
use crate::store::keys::keyspace::NewShard;
use crate::store::keys::shard_writer::ShardWriter;
use crate::store::keys::shards::Shards;
use crate::store::{Error, Store, Unreadable};

/// A planned memory compaction of one or more adjacent shards.
pub struct Compaction {
    source: Source,
    options: CopyOptions,
    budget: Budget,
    /// The shard's size at its last failed split. The next attempt waits until the size doubles.
    unsplit_bytes: u64,
    growth_bytes_max: u64,
    spare: Option<UnusedArena>,
}

/// The shards that a compaction replaces, and the part of their history that it copies.
struct Source {
    /// All shards of the store. `range` selects the ones to compact.
    shards: Arc<Shards>,
    range: Range<usize>,
    oldest: Revision,
    newest: Position,
    /// The size of the selected shards and their number of keys when the compaction was planned.
    bytes: u64,
    keys: u64,
    /// Whether the compaction replaces corrupt extents, so that it is adopted in any case.
    is_repair: bool,
}

/// A revision, and the number of puts and deletes in the old shards up to that revision.
#[derive(Clone, Copy)]
struct Position {
    revision: Revision,
    changes: u64,
}

/// The output of a memory compaction: new shards that can replace the ones they were copied from.
pub struct CompactedShards {
    source: Source,
    new: Vec<NewShard>,
    freed_bytes: u64,
    copy: CopyReport,
    effort: Effort,
    /// The number of finished [`CatchUp`] jobs.
    rounds: u32,
    /// Whether a later write could not be replayed, because its value was unreadable.
    is_incomplete: bool,
    /// Set if the store is full, so that the copy is adopted however little memory it frees.
    pub force: bool,
}

/// A background job that replays recent changes into compacted shards.
pub struct CatchUp {
    compacted: CompactedShards,
    until: Position,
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

    /// Limits the disk space for the values that are copied out of files. Returns the most that
    /// they will take.
    pub fn limit_disk_bytes(&mut self, bytes_max: u64) -> u64 {
        self.budget.disk_bytes = bytes_max;
        self.budget.report.disk_bytes_max = bytes_max;
        let is_split = self.options.split_bytes.is_some();
        let effort =
            if is_split { Effort::Reclaim { space_is_needed: true } } else { self.options.effort };
        effort.copied_bytes(self.source.bytes).min(self.budget.memory_bytes).min(bytes_max)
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
        let Compaction { source, options, mut budget, .. } = self;
        let CopyOptions { sizing, split_bytes, arena_bytes, .. } = options;
        let old = &source.shards.all()[source.range.clone()];
        let spare =
            self.spare.filter(|it| it.arena.capacity_bytes() == Arena::capacity_for(arena_bytes));
        let spare = spare.and_then(|it| Arena::recycle(it.arena));
        let builder = ShardBuilder::new(old, source.keys, source.bytes, options, spare);
        let readable = source.oldest.0..=source.newest.revision.0;
        let mut new = builder.copy(old, &readable, &mut budget, pace)?;
        if let [(_, only)] = &mut new[..] {
            only.unsplit_bytes = split_bytes.map_or(self.unsplit_bytes, |_| sizing.of(only));
        }
        let freed_bytes = source.bytes.saturating_sub(new.iter().map(|(_, it)| it.bytes()).sum());
        Ok(CompactedShards {
            source,
            new,
            freed_bytes,
            copy: budget.report,
            effort: options.effort,
            rounds: 0,
            is_incomplete: false,
            force: false,
        })
    }
}

impl CompactedShards {
    /// The memory that switching to the new shards would free.
    pub fn freed_bytes(&self) -> u64 {
        self.freed_bytes
    }

    pub fn copy_report(&self) -> CopyReport {
        self.copy
    }

    /// The current size of the largest new arena.
    pub fn bytes(&self) -> u64 {
        self.writers().map(|writer| writer.arena().used_bytes()).max().unwrap_or(0)
    }

    /// The contents of the first new arena.
    #[cfg(test)]
    pub(crate) fn image(&self) -> &[u8] {
        self.new[0].1.image()
    }

    fn writers(&self) -> impl Iterator<Item = &ShardWriter> {
        self.new.iter().map(|(_, writer)| writer)
    }

    fn is_worth_adopting(&self, old: &[ShardWriter]) -> bool {
        let freed = self.freed_bytes;
        // In a shard with many value files, one step frees less than its share.
        let cost = self.bytes().max(VALUE_FILE_BYTES);
        let least = DEAD_BYTES_MIN.max((self.source.bytes / FREED_DIVISOR).min(cost));
        let is_resharding = old.len() > 1 || self.new.len() > 1;
        // The quota counts plain bytes, which a copy can free without being smaller.
        let new_saved: u64 = self.writers().map(|writer| writer.saved_bytes).sum();
        let frees_any = freed > 0 || new_saved < old.iter().map(|writer| writer.saved_bytes).sum();
        let frees_files = matches!(self.effort, Effort::Reclaim { .. })
            && (self.copy.has_replaced || freed > self.bytes() / FREED_DIVISOR);
        is_resharding
            || self.source.is_repair
            || frees_files
            || self.force && frees_any
            || freed >= least
    }

    /// Replays into the compacted shards the writes made since the copy, up to `until`.
    /// Their values are still in memory, because a node takes no snapshot during a compaction.
    fn replay(&mut self, until: Position) -> Result<(), Unreadable> {
        let Source { shards, range, newest, .. } = &mut self.source;
        let old = &shards.all()[range.clone()];
        let mut changes = Changes::between(old, newest.revision.next().0, until.revision.0, 0);
        let bounds: Vec<_> = self.new[1..].iter().map(|(from, _)| from.clone()).collect();
        let number = |key: &[u8]| bounds.partition_point(|from| **from <= *key);
        let mut group = Vec::with_capacity(CHANGES_PER_GROUP);
        loop {
            let next = std::iter::from_fn(|| changes.next_entry());
            group.extend(next.take(CHANGES_PER_GROUP));
            if group.is_empty() {
                break;
            }
            group.iter().for_each(|change: &Entry<'_>| change.node.prefetch());
            for (at, (_, writer)) in self.new.iter_mut().enumerate() {
                let keys = group.iter().map(|change| change.node.key());
                writer.warm_up(keys.filter(|key| number(key) == at));
            }
            for Entry { id, node, version } in group.drain(..) {
                let writer = &mut self.new[number(node.key())].1;
                writer.add(node.key(), id.sub, version.header(), &version.plain().stored()?);
            }
        }
        *newest = until;
        Ok(())
    }
}

impl CatchUp {
    /// Replays the writes that the compacted shards are missing. Can run on any thread.
    pub fn run(mut self) -> CompactedShards {
        self.compacted.is_incomplete = self.compacted.replay(self.until).is_err();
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
        self.space.writers().len()
    }

    /// Directs new long values to extents that the compaction does not share. The copy replays
    /// those values, so a shared extent would hold them a second time.
    pub fn start_compaction(&mut self, compaction: &Compaction) {
        // A sealed extent keeps its unused address space, which is scarce if sharding is disabled.
        if self.uncached_bytes() > 0 || self.options.shard_bytes < u64::MAX {
            let writers = &mut self.space.writers_mut()[compaction.source.range.clone()];
            writers.iter_mut().for_each(|writer| writer.seal_extent(true));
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
        assert!(!self.has_unfinished_command(), "the copy would lack the unpublished changes");
        let Source { ref shards, oldest, newest, .. } = compacted.source;
        if !Arc::ptr_eq(shards, self.space.shards()) {
            return self.discard(&compacted);
        }
        let range = compacted.source.range.clone();
        let record = (self.compactions + 1, oldest.0);
        let mark = |writer: &mut ShardWriter| (writer.compaction, writer.compacted_below) = record;
        let old = &self.space.writers()[range.clone()];
        let is_wanted = compacted.is_worth_adopting(old) && !compacted.is_incomplete;
        let until = self.position(old);
        let changes_max = ADOPT_CHANGES_MIN << compacted.rounds.min(ADOPT_DOUBLINGS_MAX);
        let is_behind = until.changes > newest.changes + changes_max;
        if is_wanted && is_behind && compacted.rounds < ROUNDS_MAX {
            return Adoption::Behind(Box::new(CatchUp { compacted, until }));
        }
        if !is_wanted || is_behind || compacted.replay(until).is_err() {
            let old = &mut self.space.writers_mut()[range];
            old.iter_mut().for_each(mark);
            if !is_wanted && let ([old], [(_, new)]) = (old, &compacted.new[..]) {
                old.adopt_dead_stats(new);
            }
            return self.discard(&compacted);
        }
        let (new, old) = (counts(compacted.writers()), counts(old));
        assert_eq!(
            (new.keys, new.live_bytes),
            (old.keys, old.live_bytes),
            "compacted shards match the shards that they replace"
        );
        self.compactions += 1;
        compacted.new.iter_mut().for_each(|(_, writer)| mark(writer));
        let retired = self.space.replace(range, compacted.new, oldest);
        self.space.use_extents(self.level >= level::EXTENTS);
        self.retire(retired);
        Adoption::Adopted
    }

    fn position(&self, writers: &[ShardWriter]) -> Position {
        Position {
            revision: self.revision,
            changes: writers.iter().map(ShardWriter::changes).sum(),
        }
    }

    fn discard(&mut self, compacted: &CompactedShards) -> Adoption {
        self.compactions += 1;
        self.retire(compacted.writers().map(|writer| Arc::clone(writer.arena())));
        Adoption::Declined
    }

    fn retire(&mut self, arenas: impl IntoIterator<Item = Arc<Arena>>) {
        self.retired.extend(arenas);
        self.measure_retired();
    }

    /// Replaces this store with one loaded from a snapshot, and retires the old arenas.
    pub fn replace(&mut self, store: Store) {
        let old = std::mem::replace(self, store);
        self.retired.extend(old.retired.iter().cloned());
        self.retire(old.space.shards().all().iter().map(|shard| Arc::clone(&shard.arena)));
    }

    /// The memory of replaced shards and discarded copies that is yet to be freed.
    pub fn retired_bytes(&self) -> u64 {
        self.retired_bytes
    }

    /// Updates [`Store::retired_bytes`]. Extents that a live shard shares are not included.
    pub(crate) fn measure_retired(&mut self) {
        let extents = self.retired.iter().flat_map(|arena| arena.extents().iter());
        let mut extents: BTreeMap<_, _> = extents.map(|it| (Arc::as_ptr(it), it)).collect();
        if !extents.is_empty() {
            let live =
                self.space.writers().iter().flat_map(|writer| writer.arena().extents().iter());
            live.for_each(|extent| _ = extents.remove(&Arc::as_ptr(extent)));
        }
        let bytes = |is_evicted| -> u64 {
            extents
                .values()
                .filter(|it| it.is_evicted() == is_evicted)
                .map(|it| it.len() as u64)
                .sum()
        };
        let arenas: u64 = self.retired.iter().map(|arena| arena.used_bytes()).sum();
        (self.retired_bytes, self.retired_file_bytes) = (arenas + bytes(false), bytes(true));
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

fn counts<'a>(writers: impl IntoIterator<Item = &'a ShardWriter>) -> SizeCounts {
    writers.into_iter().map(ShardWriter::counts).fold(SizeCounts::default(), SizeCounts::plus)
}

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
