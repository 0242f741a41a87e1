//! The copy phase of a memory compaction: copies the readable versions of shards into new arenas.
//!
//! [`ShardBuilder::copy`] reads arenas that the writer thread may change concurrently. Keys are
//! copied in order, each followed by the versions that are visible at a readable revision, oldest
//! first. Writes after the newest readable revision are not copied.
//!
//! A key's versions are scattered across the arena, so each step to an older version is a cache
//! miss. Several keys are therefore walked in an interleaved way to overlap their misses.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::sharing::{Budget, Effort, Sharing, Usage};
use crate::store::image::files::Pace;
use crate::store::keys::arena::{Arena, ArenaWriter};
use crate::store::keys::change_log::{self, ChangeId, ChangeRef, Cursor};
use crate::store::keys::keyspace::NewShard;
use crate::store::keys::prefetch::Prefetch;
use crate::store::keys::records::{self, Node};
use crate::store::keys::shard_writer::ShardWriter;
use crate::store::keys::shards::Shard;
use crate::store::keys::skiplist;
use crate::store::keys::versions::Version;
use crate::store::{Error, Unreadable};

/// The measure by which shards are split and merged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sizing {
    /// The arena and the extents. A split copies the extents that mix several new shards.
    Total,
    /// Only the arena, in a store with values in files. A split shares all extents.
    Arena,
}

impl Sizing {
    pub(super) fn of(self, writer: &ShardWriter) -> u64 {
        match self {
            Sizing::Total => writer.bytes(),
            Sizing::Arena => writer.arena().used_bytes(),
        }
    }
}

/// How a memory compaction builds its new shards.
#[derive(Clone, Copy)]
pub(super) struct CopyOptions {
    /// The target size of the new shards, if the compaction is a split.
    pub(super) split_bytes: Option<u64>,
    pub(super) sizing: Sizing,
    pub(super) effort: Effort,
    /// The address space to reserve for each new arena.
    pub(super) arena_bytes: u64,
    pub(super) uses_extents: bool,
}

/// Builds the output shards of a memory compaction.
pub(super) struct ShardBuilder {
    options: CopyOptions,
    shards: Vec<NewShard>,
    shards_max: usize,
    /// The expected number of keys per new shard. `bytes` is the expected arena size.
    keys: u64,
    bytes: u64,
    hash_seed: u64,
    /// The memory of a replaced shard, to be reused for the first new shard.
    spare: Option<ArenaWriter>,
}

impl ShardBuilder {
    /// Prepares to copy the `old` shards, which have `keys` keys and a total size of `bytes`.
    pub(super) fn new(
        old: &[Shard],
        keys: u64,
        bytes: u64,
        options: CopyOptions,
        spare: Option<ArenaWriter>,
    ) -> ShardBuilder {
        let used: u64 = old.iter().map(|shard| shard.arena.used_bytes()).sum();
        let size = if options.sizing == Sizing::Arena { used } else { bytes };
        let outputs = options.split_bytes.map_or(1, |split| size.div_ceil(split.max(1)));
        ShardBuilder {
            options,
            shards: Vec::new(),
            shards_max: outputs as usize,
            keys: keys.div_ceil(outputs),
            bytes: used.div_ceil(outputs),
            hash_seed: records::seed(&old[0].arena),
            spare,
        }
    }

    /// Copies the versions that are visible at the `readable` revisions.
    pub(super) fn copy(
        mut self,
        old: &[Shard],
        readable: &RangeInclusive<u64>,
        budget: &mut Budget,
        pace: &Pace,
    ) -> Result<Vec<NewShard>, Error> {
        self.start_shard(&old[0].from)?;
        // Allocate for the worst case: growing would copy the list, and unused pages cost nothing.
        let old_bytes: u64 = old.iter().map(|shard| shard.arena.used_bytes()).sum();
        let mut copied = Vec::with_capacity((old_bytes / CHANGE_BYTES_MIN) as usize);
        for Shard { arena, .. } in old {
            let usage = self.divide(arena, readable, pace)?;
            let sharing = self.share_extents(arena, &usage, budget);
            let start = copied.len();
            walk(arena, readable, pace, |keys| self.add(keys, &sharing, readable, &mut copied))?;
            find_change_ids(arena, &mut copied[start..], &self.shards);
        }
        self.add_change_logs(copied);
        self.shards.iter_mut().for_each(|(_, writer)| writer.complete());
        Ok(self.shards)
    }

    fn start_shard(&mut self, from: &[u8]) -> Result<(), Error> {
        let CopyOptions { arena_bytes, uses_extents, .. } = self.options;
        let arena_writer = self.spare.take().map_or_else(|| Arena::reserve(arena_bytes), Ok)?;
        let mut writer =
            ShardWriter::with_capacity(arena_writer, self.hash_seed, self.keys, self.bytes);
        writer.use_extents(uses_extents);
        self.shards.push((from.into(), writer));
        Ok(())
    }

    fn shard_index(&self, key: &[u8]) -> usize {
        self.shards[1..].partition_point(|(from, _)| **from <= *key)
    }

    /// Starts the further shards that the keys of `arena` need, and measures their use of extents.
    fn divide(
        &mut self,
        arena: &Arena,
        readable: &RangeInclusive<u64>,
        pace: &Pace,
    ) -> Result<Usage, Error> {
        let extents = arena.extents().iter().count();
        let mut usage = vec![vec![0; extents]];
        let mut unreadable = BTreeSet::new();
        let has_corrupt = arena.extents().has_corrupt();
        if extents == 0 && self.shards_max == 1 {
            return Ok(Usage { by_shard: usage, unreadable });
        }
        let split_bytes = self.options.split_bytes.unwrap_or(u64::MAX);
        let mut shard_bytes = 0;
        walk(arena, readable, pace, |walkers| {
            for walker in walkers.iter().filter(|walker| !walker.kept.is_empty()) {
                if shard_bytes >= split_bytes && self.shards.len() < self.shards_max {
                    self.start_shard(walker.key)?;
                    usage.push(vec![0; extents]);
                    shard_bytes = 0;
                }
                shard_bytes += NODE_BYTES + walker.key.len() as u64;
                let usage = &mut usage[self.shards.len() - 1];
                for version in walker.versions() {
                    let bytes = version.value_bytes() as u64;
                    let extent = version.value_at().map(|at| at.extent as usize);
                    let is_counted = extent.is_none() || self.options.sizing == Sizing::Total;
                    shard_bytes += VERSION_BYTES + if is_counted { bytes } else { 0 };
                    if let Some(used) = extent.and_then(|number| usage.get_mut(number)) {
                        *used += bytes;
                    }
                    unreadable.extend(extent.filter(|_| has_corrupt && version.plain().is_lost()));
                }
            }
            Ok(())
        })?;
        Ok(Usage { by_shard: usage, unreadable })
    }

    fn share_extents(&mut self, arena: &Arena, usage: &Usage, budget: &mut Budget) -> Vec<Sharing> {
        let CopyOptions { sizing, effort, .. } = self.options;
        let fits_on_disk = usage.by_shard.iter().flatten().sum::<u64>() <= budget.disk_bytes;
        let sharing = self.shards.iter_mut().zip(&usage.by_shard).map(|((_, writer), readable)| {
            if usage.by_shard.len() == 1 {
                Sharing::choose(arena, usage, writer, effort, budget)
            } else if sizing == Sizing::Arena || !fits_on_disk || !usage.unreadable.is_empty() {
                Sharing::apportion(arena, usage, readable, writer)
            } else {
                Sharing::inherit(arena, readable, writer)
            }
        });
        sharing.collect()
    }

    /// Adds a batch of keys to the new shards, and their readable changes to `copied`.
    fn add(
        &mut self,
        walkers: &[KeyWalker<'_>],
        sharing: &[Sharing],
        readable: &RangeInclusive<u64>,
        copied: &mut Vec<CopiedChange>,
    ) -> Result<(), Error> {
        let number = self.shard_index(walkers[0].key);
        walkers.iter().for_each(|walker| self.shards[number].1.prefetch(walker.key));
        for walker in walkers {
            let number = self.shard_index(walker.key);
            walker.finish(&mut self.shards[number].1, &sharing[number], |revision, change| {
                if revision >= *readable.start() {
                    let sub = copied.len() as u32;
                    copied.push(CopiedChange { revision, sub, shard: number as u32, change });
                }
            })?;
        }
        Ok(())
    }

    fn add_change_logs(&mut self, mut copied: Vec<CopiedChange>) {
        copied.sort_unstable_by_key(|it| (it.shard, it.revision, it.sub));
        for changes in copied.chunk_by(|a, b| a.shard == b.shard) {
            let logged =
                |it: &CopiedChange| (ChangeId { revision: it.revision, sub: it.sub }, it.change);
            self.shards[changes[0].shard as usize].1.add_changes(changes.iter().map(logged));
        }
    }
}

/// A copied version that must also appear in the new change log. One list of these is sorted in
/// place, because it can be half as large as the shard.
#[derive(Clone, Copy)]
struct CopiedChange {
    revision: u64,
    /// The position in key order, until [`find_change_ids`] replaces it with the sub-revision.
    sub: u32,
    /// The index of the new shard that holds the version.
    shard: u32,
    change: ChangeRef,
}

/// Passes the keys and their readable versions to `each` in batches, in key order.
fn walk(
    arena: &Arena,
    readable: &RangeInclusive<u64>,
    pace: &Pace,
    mut each: impl FnMut(&[KeyWalker<'_>]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut nodes = {
        let mut ahead = Prefetch::new();
        let nodes = std::iter::successors(skiplist::first(arena), |node| node.next());
        nodes.inspect(move |&node| ahead.visit(node))
    };
    let mut walkers: [KeyWalker<'_>; WALKERS] = std::array::from_fn(|_| KeyWalker::default());
    let mut steps = 0_usize;
    loop {
        let mut used = 0;
        for (walker, node) in walkers.iter_mut().zip(nodes.by_ref()) {
            walker.start(node);
            used += 1;
        }
        let walkers = &mut walkers[..used];
        if walkers.is_empty() {
            return Ok(());
        }
        let mut active = walkers.len();
        while active > 0 {
            active = walkers.iter_mut().filter_map(|walker| walker.step(readable)).count();
            steps += active + 1;
            if steps >= STEPS_PER_CHECK {
                steps = 0;
                pace.check()?;
            }
        }
        each(walkers)?;
    }
}

/// Restores the sub-revision of each copied key version from the old shard's change log.
fn find_change_ids(arena: &Arena, copied: &mut [CopiedChange], new: &[NewShard]) {
    copied.sort_unstable_by_key(|copied| copied.revision);
    let marks = change_log::marks(arena);
    for run in copied.chunk_by_mut(|a, b| a.revision == b.revision) {
        let revision = run[0].revision;
        if let [change] = run {
            let mark = marks.binary_search_by_key(&revision, |mark| mark.revision);
            change.sub = mark.map_or(0, |mark| marks[mark].sub);
            continue;
        }
        run.sort_unstable_by_key(|copied| copied.sub);
        let key = |it: &CopiedChange| {
            let arena = new[it.shard as usize].1.arena();
            Node { arena, at: it.change.node }.key()
        };
        for change in Cursor::between(arena, revision, revision) {
            let found = run.binary_search_by(|copied| key(copied).cmp(change.node.key()));
            run[found.expect("every change of a readable revision was copied")].sub = change.id.sub;
        }
    }
}

/// The progress of collecting one key's readable versions.
#[derive(Default)]
struct KeyWalker<'a> {
    key: &'a [u8],
    next: Next<'a>,
    /// The key's readable versions found so far, newest first.
    kept: Vec<Version<'a>>,
}

/// The next record to read while collecting a key's versions. It has already been prefetched.
#[derive(Default)]
enum Next<'a> {
    /// The newest version of this skiplist node's key.
    Newest(Node<'a>),
    /// An older version that may be readable.
    Version(Version<'a>),
    #[default]
    Nothing,
}

impl<'a> KeyWalker<'a> {
    fn start(&mut self, node: Node<'a>) {
        node.arena.prefetch(node.newest_offset(), 0);
        self.key = node.key();
        self.next = Next::Newest(node);
        self.kept.clear();
    }

    /// Advances by one version. Returns `None` when the key is finished.
    fn step(&mut self, readable: &RangeInclusive<u64>) -> Option<()> {
        let version = match std::mem::take(&mut self.next) {
            Next::Newest(node) => node.version_at(*readable.end())?,
            Next::Version(version) => version,
            Next::Nothing => return None,
        };
        let is_last = version.revision() <= *readable.start();
        // A tombstone before the oldest readable revision is equivalent to no version at all. A
        // tombstone at that revision must be kept, because a reader may request it as a change.
        let is_redundant = version.revision() < *readable.start() && version.is_tombstone();
        if !is_redundant {
            // Do not prefetch long values: the compacted shard references most of them in place.
            if version.value_at().is_none() {
                version.prefetch_value();
            }
            self.kept.push(version);
        }
        let before = if is_last { None } else { version.before() }?;
        before.prefetch_header();
        self.next = Next::Version(before);
        Some(())
    }

    /// The readable versions, oldest first. Those of a long history have left the CPU caches since
    /// they were collected, so they are prefetched again.
    fn versions(&self) -> impl Iterator<Item = Version<'a>> {
        let mut ahead = self.kept.iter().rev().skip(WALKERS);
        self.kept.iter().rev().copied().inspect(move |_| {
            if let Some(version) = ahead.next() {
                version.prefetch_header();
            }
        })
    }

    fn finish(
        &self,
        writer: &mut ShardWriter,
        sharing: &Sharing,
        added: impl FnMut(u64, ChangeRef),
    ) -> Result<(), Unreadable> {
        let mut result = Ok(());
        if !self.kept.is_empty() {
            let versions = self.versions().map_while(|version| {
                let value = sharing.content(version).inspect_err(|&error| result = Err(error));
                Some((version.header(), value.ok()?))
            });
            writer.add_new(self.key, versions, added);
        }
        result
    }
}

/// The least memory of a change in an arena: its version record and its change log entry.
const CHANGE_BYTES_MIN: u64 = 24;
/// The typical memory of a key and of a version in an arena, without the key and the value.
const NODE_BYTES: u64 = 48;
const VERSION_BYTES: u64 = 40;
/// The number of keys processed together: about as many cache misses as a CPU core can overlap.
const WALKERS: usize = 16;
/// The number of versions visited between checks of the cancel flag.
const STEPS_PER_CHECK: usize = 4096;
