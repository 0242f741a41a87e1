//! The copy phase of a memory compaction: copies the readable versions of shards into new arenas.
//!
//! [`copy`] reads arenas that may be written concurrently and fills a [`ShardBuilder`]. Keys are
//! copied in order, each followed by the versions that are visible at a readable revision, oldest
//! first. Writes after the newest readable revision are not copied.
//!
//! A key's versions are scattered across the arena, so each step to an older version is a cache
//! miss. Several keys are therefore walked in an interleaved way to overlap their misses.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use crate::store::image::files::Pace;
use crate::store::keys::arena::{Arena, ArenaWriter};
use crate::store::keys::change_log::{self, ChangeId, ChangeRef, Cursor};
use crate::store::keys::extents::{EXTENT_BYTES, ExtentRef, ValueAt};
use crate::store::keys::keyspace::NewShard;
use crate::store::keys::prefetch::Prefetch;
use crate::store::keys::records::Node;
use crate::store::keys::shards::Shard;
use crate::store::keys::skiplist;
use crate::store::keys::tree::Tree;
use crate::store::keys::versions::{Content, CopiedValue, Version};
use crate::store::{Error, Unreadable};

/// The measure by which shards are split and merged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sizing {
    /// The arena and the extents. A split copies the extents that mix several new shards.
    Total,
    /// Only the arena, in a store with values in files. A split shares all extents.
    Arena,
}

impl Sizing {
    pub(crate) fn of(self, tree: &Tree) -> u64 {
        match self {
            Sizing::Total => tree.bytes(),
            Sizing::Arena => tree.arena().used_bytes(),
        }
    }
}

/// How the readable versions of an arena use its extents.
struct Usage {
    /// For each new shard, the bytes of its values in each extent.
    by_shard: Vec<Vec<u64>>,
    /// The numbers of the extents that cannot be copied, because a value is lost.
    unreadable: BTreeSet<usize>,
}

/// Builds the output shards of a memory compaction.
pub(crate) struct ShardBuilder {
    pub(crate) shards: Vec<NewShard>,
    /// The expected number of keys per new shard. `bytes` is the expected arena size.
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// The size at which a shard is closed and the next one is started, up to `shards_max` shards.
    pub(crate) split_bytes: u64,
    pub(crate) shards_max: usize,
    pub(crate) sizing: Sizing,
    pub(crate) hash_seed: u64,
    pub(crate) uses_extents: bool,
    /// The memory of a replaced shard, to be reused for the first new shard.
    pub(crate) spare: Option<ArenaWriter>,
    pub(crate) arena_bytes: u64,
    /// The most bytes of long values to copy out of extents that could be shared instead.
    pub(crate) value_bytes_max: u64,
}

impl ShardBuilder {
    fn start_shard(&mut self, from: &[u8]) -> Result<(), Error> {
        let writer = self.spare.take().map_or_else(|| Arena::reserve(self.arena_bytes), Ok)?;
        let mut tree = Tree::with_capacity(writer, self.hash_seed, self.keys, self.bytes);
        tree.use_extents(self.uses_extents);
        self.shards.push((from.into(), tree));
        Ok(())
    }

    fn shard_index(&self, key: &[u8]) -> usize {
        self.shards[1..].partition_point(|(from, _)| **from <= *key)
    }

    /// Starts the further shards that the keys of `arena` need.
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
        let mut shard_bytes = 0;
        walk(arena, readable, pace, |walkers| {
            for walker in walkers.iter().filter(|walker| !walker.kept.is_empty()) {
                if shard_bytes >= self.split_bytes && self.shards.len() < self.shards_max {
                    self.start_shard(walker.key)?;
                    usage.push(vec![0; extents]);
                    shard_bytes = 0;
                }
                shard_bytes += NODE_BYTES + walker.key.len() as u64;
                let usage = &mut usage[self.shards.len() - 1];
                for version in &walker.kept {
                    let bytes = version.value_bytes() as u64;
                    let extent = version.value_at().map(|at| at.extent as usize);
                    let is_counted = extent.is_none() || self.sizing == Sizing::Total;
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

/// How much copying a memory compaction accepts in order to free the dead values in extents.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effort {
    /// Memory and disk space are plentiful.
    Low,
    Normal,
    /// The store is nearly full.
    Aggressive,
}

/// Copies the versions that are visible at the `readable` revisions into `new`.
///
/// # Errors
/// [`Error::Cancelled`] if `pace` is cancelled, [`Error::Reserve`], or [`Error::Unreadable`].
pub(crate) fn copy(
    old: &[Shard],
    readable: &RangeInclusive<u64>,
    new: &mut ShardBuilder,
    effort: Effort,
    pace: &Pace,
) -> Result<(), Error> {
    new.start_shard(&old[0].from)?;
    // Allocate for the worst case: growing would copy the list, and unused pages cost nothing.
    let old_bytes: u64 = old.iter().map(|shard| shard.arena.used_bytes()).sum();
    let mut copied = Vec::with_capacity((old_bytes / CHANGE_BYTES_MIN) as usize);
    for Shard { arena, .. } in old {
        let usage = new.divide(arena, readable, pace)?;
        let shards = new.shards.iter_mut().zip(&usage.by_shard);
        let sharing = shards.map(|((_, tree), readable)| match usage.by_shard.len() {
            1 => Sharing::choose(arena, &usage, tree, effort, new.value_bytes_max),
            _ if new.sizing == Sizing::Arena || !usage.unreadable.is_empty() => {
                Sharing::apportion(arena, &usage, readable, tree)
            }
            _ => Sharing::inherit(arena, readable, tree),
        });
        let sharing: Vec<Sharing> = sharing.collect();
        let start = copied.len();
        walk(arena, readable, pace, |walkers| {
            let number = new.shard_index(walkers[0].key);
            walkers.iter().for_each(|walker| new.shards[number].1.prefetch(walker.key));
            for walker in walkers {
                let number = new.shard_index(walker.key);
                walker.finish(
                    &mut new.shards[number].1,
                    &sharing[number],
                    |revision, change| {
                        if revision >= *readable.start() {
                            let sub = copied.len() as u32;
                            copied.push(CopiedChange {
                                revision,
                                sub,
                                shard: number as u32,
                                change,
                            });
                        }
                    },
                )?;
            }
            Ok(())
        })?;
        find_change_ids(arena, &mut copied[start..], &new.shards);
    }
    copied.sort_unstable_by_key(|it| (it.shard, it.revision, it.sub));
    for changes in copied.chunk_by(|a, b| a.shard == b.shard) {
        let logged =
            |it: &CopiedChange| (ChangeId { revision: it.revision, sub: it.sub }, it.change);
        new.shards[changes[0].shard as usize].1.add_changes(changes.iter().map(logged));
    }
    Ok(())
}

/// Passes the keys and their readable versions to `each` in batches, in key order.
fn walk(
    arena: &Arena,
    readable: &RangeInclusive<u64>,
    pace: &Pace,
    mut each: impl FnMut(&[VersionCollector<'_>]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut nodes = {
        let mut ahead = Prefetch::new();
        let nodes = std::iter::successors(skiplist::first(arena), |node| node.next());
        nodes.inspect(move |&node| ahead.visit(node))
    };
    let mut walkers: [VersionCollector<'_>; WALKERS] =
        std::array::from_fn(|_| VersionCollector::default());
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
    copied.sort_unstable_by_key(|copied| (copied.revision, copied.sub));
    let marks = change_log::marks(arena);
    for run in copied.chunk_by_mut(|a, b| a.revision == b.revision) {
        let revision = run[0].revision;
        if let [change] = run {
            let mark = marks.binary_search_by_key(&revision, |mark| mark.revision);
            change.sub = mark.map_or(0, |mark| marks[mark].sub);
            continue;
        }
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
struct VersionCollector<'a> {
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

impl<'a> VersionCollector<'a> {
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
        before.arena.prefetch(before.at, 0);
        self.next = Next::Version(before);
        Some(())
    }

    fn finish(
        &self,
        tree: &mut Tree,
        sharing: &Sharing,
        added: impl FnMut(u64, ChangeRef),
    ) -> Result<(), Unreadable> {
        let mut result = Ok(());
        if !self.kept.is_empty() {
            let versions = self.kept.iter().rev().map_while(|&version| {
                let value = sharing.content(version).inspect_err(|&error| result = Err(error));
                Some((version.header(), value.ok()?))
            });
            tree.add_new(self.key, versions, added);
        }
        result
    }
}

/// Maps an arena's extents to those of its compacted copy.
///
/// [`Sharing::choose`] decides from the number of readable bytes in each extent.
/// [`Sharing::content`] then maps a version's value to a shared location or to bytes to copy.
///
/// At most 1/8 of the long values is copied, or 1/2 if the store is nearly full, starting with the
/// sparsest extents. The remaining extents are shared along with their dead values, which later
/// compactions reclaim.
pub(crate) struct Sharing {
    /// For each old extent (region of long values), its number in the new shard if it is kept.
    numbers: Vec<Option<u32>>,
}

/// The size and utilization of one extent.
struct ExtentUsage<'a> {
    number: usize,
    reference: &'a ExtentRef,
    bytes: u64,
    /// The bytes in the extent that belong to readable versions.
    readable: u64,
}

impl ExtentUsage<'_> {
    /// The per mille of the extent still in use. Small extents report 0, so that they are merged.
    fn share(&self) -> u64 {
        let is_short = (self.reference.extent.len() as u64) < SHORT_BYTES;
        if is_short { 0 } else { self.readable * 1000 / self.bytes.max(1) }
    }
}

impl Sharing {
    /// Selects the extents to share and adds them to `tree`.
    fn choose(
        arena: &Arena,
        Usage { by_shard, unreadable }: &Usage,
        tree: &mut Tree,
        effort: Effort,
        copied_bytes_max: u64,
    ) -> Sharing {
        let full_share = match effort {
            Effort::Low => SPARSE_PERMILLE,
            Effort::Normal => FULL_PERMILLE,
            Effort::Aggressive => AGGRESSIVE_PERMILLE,
        };
        let extents = arena.extents().references().zip(&by_shard[0]).enumerate();
        let mut extents: Vec<ExtentUsage<'_>> = extents
            .map(|(number, (reference, &readable))| ExtentUsage {
                number,
                reference,
                bytes: reference.bytes(),
                readable,
            })
            .collect();
        extents.sort_by_key(ExtentUsage::share);
        let bytes = extents.iter().map(|extent| extent.bytes).sum();
        let mut left = copied_bytes(bytes, effort == Effort::Aggressive).min(copied_bytes_max);
        let mut numbers = vec![None; extents.len()];
        for usage in extents {
            let is_sparse = usage.share() <= full_share && usage.readable <= left;
            if (is_sparse || usage.reference.extent.is_corrupt())
                && !unreadable.contains(&usage.number)
            {
                left = left.saturating_sub(usage.readable);
                continue;
            }
            let dead = usage.bytes.saturating_sub(usage.readable);
            let is_full = usage.share() > FULL_PERMILLE;
            numbers[usage.number] = tree.share(usage.reference.clone(), dead, is_full);
        }
        Sharing { numbers }
    }

    /// Gives one shard of a split the extents that consist mostly of its values. The values in
    /// extents that mix several shards are copied.
    fn inherit(arena: &Arena, readable: &[u64], tree: &mut Tree) -> Sharing {
        let numbers = arena.extents().references().zip(readable).map(|(extent, &readable)| {
            let bytes = extent.bytes();
            let is_full = readable * 1000 > bytes * FULL_PERMILLE;
            is_full
                .then(|| tree.share(extent.clone(), bytes.saturating_sub(readable), true))
                .flatten()
        });
        Sharing { numbers: numbers.collect() }
    }

    /// Gives one shard of a split every extent that has any of its values. The size of an extent is
    /// divided among the shards in proportion to their readable values.
    fn apportion(arena: &Arena, usage: &Usage, readable: &[u64], tree: &mut Tree) -> Sharing {
        let extents = arena.extents().references().zip(readable).enumerate();
        let numbers = extents.map(|(number, (old, &own))| {
            let all: u64 = usage.by_shard.iter().map(|shard| shard[number]).sum();
            let bytes = (own > 0).then(|| old.bytes() * own / all)?;
            let portion = if own == all { old.portion } else { Some(bytes as u32) };
            let is_full = own * 1000 > bytes * FULL_PERMILLE;
            tree.share(ExtentRef { portion, ..old.clone() }, bytes.saturating_sub(own), is_full)
        });
        Sharing { numbers: numbers.collect() }
    }

    /// The value to give a copied version: a reference into a retained extent, or bytes to copy.
    pub(crate) fn content<'a>(&self, version: Version<'a>) -> Result<CopiedValue<'a>, Unreadable> {
        let shared = version.value_at().and_then(|at| {
            let extent = self.numbers.get(at.extent as usize).copied().flatten()?;
            Some(ValueAt { extent, ..at })
        });
        match shared {
            Some(at) => Ok(CopiedValue::Content(Content::InExtent(at, version.value_bytes()))),
            None => version.plain().stored().map(CopiedValue::Bytes),
        }
    }
}

/// How many bytes of long values a memory compaction may copy, out of a total of `bytes`.
pub(crate) fn copied_bytes(bytes: u64, aggressive: bool) -> u64 {
    let share = if aggressive { 2 } else { COPIED_DIVISOR };
    (bytes / share).max(COPIED_BYTES_MIN).min(bytes)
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
/// A non-aggressive memory compaction copies at most 1/8 of a shard's long values, by size.
const COPIED_DIVISOR: u64 = 8;
/// A memory compaction may always copy this many bytes of long values, since that is quick.
const COPIED_BYTES_MIN: u64 = 2 * EXTENT_BYTES as u64;
/// The utilization, in per mille, up to which copying an extent frees twice as much as it copies.
/// Each copied byte is later written to the snapshot files again.
const SPARSE_PERMILLE: u64 = 333;
/// The utilization, in per mille, above which an extent is considered full and not worth copying.
const FULL_PERMILLE: u64 = 875;
/// The utilization, in per mille, up to which an aggressive compaction copies an extent.
const AGGRESSIVE_PERMILLE: u64 = 999;
const SHORT_BYTES: u64 = EXTENT_BYTES as u64 / 4;
