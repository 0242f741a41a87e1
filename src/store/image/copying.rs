//! The copy phase of a memory compaction: copies the readable versions of shards into new arenas.
//!
//! [`copy`] reads arenas that may be written concurrently and fills a [`ShardBuilder`]. Keys are
//! copied in order, each followed by the versions that are visible at a readable revision, oldest
//! first. Writes after the newest readable revision are not copied.
//!
//! A key's versions are scattered across the arena, so each step to an older version is a cache
//! miss. Several keys are therefore walked in an interleaved way to overlap their misses.

use std::ops::RangeInclusive;

use super::files::Pace;
use super::sharing::Sharing;
use crate::store::Error;
use crate::store::keys::arena::{Arena, ArenaWriter};
use crate::store::keys::change_log::{self, Moment, Place, Run};
use crate::store::keys::keyspace::NewPart;
use crate::store::keys::parts::Part;
use crate::store::keys::prefetch::Prefetch;
use crate::store::keys::records::Node;
use crate::store::keys::skiplist;
use crate::store::keys::tree::Tree;
use crate::store::keys::versions::Version;

/// Builds the output shards of a memory compaction.
pub(crate) struct NewParts {
    pub(crate) parts: Vec<NewPart>,
    /// The expected number of keys per new shard. `bytes` is the expected arena size.
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// The size at which a shard is closed and the next one is started.
    pub(crate) piece_bytes: u64,
    pub(crate) hash_seed: u64,
    pub(crate) uses_extents: bool,
    /// A recycled arena to use before reserving a new one.
    pub(crate) spare: Option<ArenaWriter>,
    pub(crate) arena_bytes: u64,
}

impl NewParts {
    /// Returns the index of the shard to add `key` to, starting a new shard if the last is full.
    fn number(&mut self, key: &[u8]) -> Result<usize, Error> {
        if self.parts.last().is_none_or(|(_, tree)| tree.bytes() >= self.piece_bytes) {
            let room = self.spare.take();
            let room = room.map_or_else(|| Arena::reserve(self.arena_bytes), Ok)?;
            let mut tree = Tree::with_room(room, self.hash_seed, self.keys, self.bytes);
            tree.use_extents(self.uses_extents);
            self.parts.push((key.into(), tree));
        }
        Ok(self.parts.len() - 1)
    }
}

/// A copied version that must also appear in the new change log.
#[derive(Clone, Copy)]
struct Made {
    moment: Moment,
    /// The index of the new shard that holds the version.
    part: u32,
    place: Place,
}

/// Copies the versions that are visible at the `readable` revisions into `new`. `aggressive` is
/// passed to [`Sharing::choose`].
///
/// # Errors
/// [`Error::Cancelled`] if `pace` is cancelled, or [`Error::Reserve`].
pub(crate) fn copy(
    old: &[Part],
    readable: &RangeInclusive<u64>,
    new: &mut NewParts,
    squeezes: bool,
    pace: &Pace,
) -> Result<(), Error> {
    new.number(&old[0].from)?;
    let mut changes: Vec<Vec<(Moment, Place)>> = Vec::new();
    for Part { arena, .. } in old {
        // Splits and merges copy all long values, so that each extent belongs to one shard.
        let sharing = match (old, new.piece_bytes) {
            ([_], u64::MAX) => {
                let readable_bytes = readable_bytes(arena, readable, pace)?;
                Sharing::choose(arena, &readable_bytes, &mut new.parts[0].1, squeezes)
            }
            _ => Sharing::default(),
        };
        let mut made = Vec::new();
        walk(arena, readable, pace, |lanes| {
            let number = new.number(lanes[0].key)?;
            lanes.iter().for_each(|lane| new.parts[number].1.expect(lane.key));
            for lane in lanes {
                let number = new.number(lane.key)?;
                lane.finish(&mut new.parts[number].1, &sharing, |revision, place| {
                    if revision >= *readable.start() {
                        let moment = Moment { revision, count: 0 };
                        made.push(Made { moment, part: number as u32, place });
                    }
                });
            }
            Ok(())
        })?;
        find_moments(arena, &mut made, &new.parts);
        changes.resize(new.parts.len(), Vec::new());
        made.iter().for_each(|it| changes[it.part as usize].push((it.moment, it.place)));
    }
    for ((_, tree), mut changes) in new.parts.iter_mut().zip(changes) {
        if old.len() > 1 {
            changes.sort_unstable_by_key(|(moment, _)| *moment);
        }
        tree.add_changes(changes.into_iter());
    }
    Ok(())
}

/// For each extent, the number of bytes that are visible at one of the `readable` revisions.
fn readable_bytes(
    arena: &Arena,
    readable: &RangeInclusive<u64>,
    pace: &Pace,
) -> Result<Vec<u64>, Error> {
    let mut bytes = vec![0; arena.extents().iter().count()];
    if !bytes.is_empty() {
        walk(arena, readable, pace, |lanes| {
            for version in lanes.iter().flat_map(|lane| &lane.kept) {
                let at = version.value_at();
                let extent = at.and_then(|at| bytes.get_mut(at.extent as usize));
                extent.into_iter().for_each(|bytes| *bytes += version.value_bytes() as u64);
            }
            Ok(())
        })?;
    }
    Ok(bytes)
}

/// Passes the keys and their readable versions to `each` in batches, in key order.
fn walk(
    arena: &Arena,
    readable: &RangeInclusive<u64>,
    pace: &Pace,
    mut each: impl FnMut(&[Lane<'_>]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut nodes = {
        let mut ahead = Prefetch::new();
        let nodes = std::iter::successors(skiplist::first(arena), |node| node.next());
        nodes.inspect(move |&node| ahead.pass(node))
    };
    let mut lanes: [Lane<'_>; LANES] = std::array::from_fn(|_| Lane::default());
    let mut steps = 0_usize;
    loop {
        let mut used = 0;
        for (lane, node) in lanes.iter_mut().zip(nodes.by_ref()) {
            lane.begin(node);
            used += 1;
        }
        let lanes = &mut lanes[..used];
        if lanes.is_empty() {
            return Ok(());
        }
        let mut under_way = lanes.len();
        while under_way > 0 {
            under_way = lanes.iter_mut().filter_map(|lane| lane.step(readable)).count();
            steps += under_way + 1;
            if steps >= STEPS_PER_CHECK {
                steps = 0;
                pace.check()?;
            }
        }
        each(lanes)?;
    }
}

/// Looks up the IDs of the copied changes, which are given in key order, and sorts the changes into
/// their original order.
fn find_moments(arena: &Arena, made: &mut [Made], new: &[NewPart]) {
    made.sort_by_key(|made| made.moment.revision);
    let marks = change_log::marks(arena);
    for run in made.chunk_by_mut(|a, b| a.moment.revision == b.moment.revision) {
        let revision = run[0].moment.revision;
        if let [change] = run {
            let mark = marks.binary_search_by_key(&revision, |mark| mark.revision);
            change.moment.count = mark.map_or(0, |mark| marks[mark].count);
            continue;
        }
        let by_key = run.to_vec();
        let key = |it: &Made| {
            let arena = new[it.part as usize].1.arena();
            Node { arena, at: it.place.node }.key()
        };
        for (made, change) in run.iter_mut().zip(Run::between(arena, revision, revision)) {
            let found = by_key.binary_search_by(|made| key(made).cmp(change.node.key()));
            let found = by_key[found.expect("every change of a readable revision was copied")];
            *made = Made { moment: change.moment, ..found };
        }
    }
}

/// The progress of collecting one key's readable versions.
#[derive(Default)]
struct Lane<'a> {
    key: &'a [u8],
    next: Next<'a>,
    /// The key's readable versions found so far, newest first.
    kept: Vec<Version<'a>>,
}

/// The record that a walker reads next, which is being prefetched.
#[derive(Default)]
enum Next<'a> {
    /// The newest version of this node's key.
    Newest(Node<'a>),
    /// An older version that may be readable.
    Version(Version<'a>),
    #[default]
    Nothing,
}

impl<'a> Lane<'a> {
    fn begin(&mut self, node: Node<'a>) {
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
        let says_nothing = version.revision() < *readable.start() && version.is_tombstone();
        if !says_nothing {
            // Do not prefetch long values, since most are shared rather than copied.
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

    fn finish(&self, tree: &mut Tree, sharing: &Sharing, added: impl FnMut(u64, Place)) {
        if !self.kept.is_empty() {
            let versions = self.kept.iter().rev();
            let versions = versions.map(|&version| (version.header(), sharing.content(version)));
            tree.add_new(self.key, versions, added);
        }
    }
}

/// The number of interleaved walks: about as many cache misses as a CPU core can have outstanding.
const LANES: usize = 16;
/// The number of versions visited between checks of the cancel flag.
const STEPS_PER_CHECK: usize = 4096;
