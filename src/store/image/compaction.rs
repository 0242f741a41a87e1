//! A compaction: a part of the keys is copied without what nobody can read any more, and the store
//! moves to the copy.
//!
//! **In and out:** [`Store::next_compaction`] runs on the writer's thread and chooses the part that
//! is worth it. [`Compaction::run`] copies it on any thread, and [`Store::adopt`] moves the store,
//! if that frees enough. Later writes are copied first: most on the other thread
//! ([`CatchUp::run`]), a few in `adopt`.
//!
//! **Always:** a part that has grown too large is divided into several, and two small neighbours
//! become one. So a compaction takes the memory of a small share of the store, whatever its size.
//! Only the first division of a store from before feature level 6 copies all.
//! Readers keep the arenas that they have. When the last reader is gone, [`Store::take_unread`]
//! returns them, to be unmapped or lent to the next compaction ([`Compaction::reuse`]).
//!
//! **Left out:** when it is time for one, which `node` knows.

mod choice;

use std::ops::Range;
use std::sync::Arc;

use super::copying::{self, NewParts};
use super::files::Pace;
use super::retired::Unread;
use crate::proto::command::Revision;
use crate::proto::level;
use crate::store::keys::arena::Arena;
use crate::store::keys::change_log::Entry;
use crate::store::keys::changes::Changes;
use crate::store::keys::count::Counts;
use crate::store::keys::keyspace::NewPart;
use crate::store::keys::parts::Parts;
use crate::store::keys::records;
use crate::store::keys::tree::Tree;
use crate::store::{Error, Store};

/// Some neighbouring parts of the store, to be compacted.
pub struct Compaction {
    /// All parts of the store, and the numbers of those that are compacted.
    parts: Arc<Parts>,
    run: Range<usize>,
    /// The oldest and the newest revision that can be read.
    oldest: Revision,
    newest: Revision,
    /// The number of changes that were made in these parts until then.
    changes: u64,
    counts: Counts,
    /// Their bytes in use.
    bytes: u64,
    /// The size of the new parts, if there shall be several.
    piece_bytes: Option<u64>,
    /// The size of the part when it could not be divided.
    undivided_bytes: u64,
    /// Address space for each.
    arena_bytes: u64,
    uses_extents: bool,
    /// The store is nearly full, and a compaction frees much.
    squeezes: bool,
    spare: Option<Unread>,
}

/// Compacted parts that can take the place of those that they were made from.
pub struct Compacted {
    new: Vec<NewPart>,
    parts: Arc<Parts>,
    run: Range<usize>,
    oldest: Revision,
    /// The newest revision in them, and the number of changes that were made in the old parts until
    /// then.
    newest: Revision,
    changes: u64,
    /// The old parts' bytes.
    old_bytes: u64,
    /// Bytes that the store frees by moving.
    freed_bytes: u64,
    rounds: u32,
    /// The store is full, and moves for any room that it gets.
    pub is_wanted: bool,
}

/// Changes that compacted parts lack.
pub struct CatchUp {
    compacted: Compacted,
    /// The last revision to copy, and the number of changes until then.
    until: (Revision, u64),
}

/// The fate of compacted parts.
pub enum Adoption {
    /// The store has moved to them.
    Adopted,
    /// They lack too many recent writes, and must be offered again after [`CatchUp::run`].
    Behind(Box<CatchUp>),
    /// The store stays where it is. Too little of that is dead, it was replaced, or it is written
    /// to too fast.
    Declined,
}

impl Store {
    /// The number of compactions that have ended.
    pub fn compactions(&self) -> u64 {
        self.compactions
    }

    /// The number of its parts.
    pub fn parts(&self) -> usize {
        self.space.trees().len()
    }

    /// A compaction of some neighbouring parts, as they are at the present revision. With
    /// `piece_bytes` they are divided into parts of that size.
    pub(crate) fn compaction(&self, run: Range<usize>, piece_bytes: Option<u64>) -> Compaction {
        let trees = &self.space.trees()[run.clone()];
        let sum = |number: fn(&Tree) -> u64| trees.iter().map(number).sum::<u64>();
        let (bytes, is_whole) = (sum(Tree::bytes), run.len() == self.parts());
        Compaction {
            parts: Arc::clone(self.space.parts()),
            oldest: Revision(self.space.parts().oldest()),
            newest: self.revision,
            changes: sum(Tree::changes),
            counts: counts(trees),
            bytes,
            piece_bytes,
            undivided_bytes: if let [only] = trees { only.undivided_bytes } else { 0 },
            arena_bytes: part_address_bytes(
                self.options.arena_bytes,
                bytes,
                is_whole && piece_bytes.is_none(),
            ),
            uses_extents: self.level >= level::EXTENTS,
            squeezes: false,
            spare: None,
            run,
        }
    }

    /// Compacts all parts, one after the other, on this thread.
    ///
    /// # Errors
    /// As [`Compaction::run`].
    pub fn compact_now(&mut self) -> Result<(), Error> {
        for number in 0..self.parts() {
            let compacted = self.compaction(number..number + 1, None).run(&Pace::default())?;
            self.adopt(Compacted { is_wanted: true, ..compacted });
        }
        Ok(())
    }

    /// Moves the store to compacted parts, if that frees enough; see [`Adoption`].
    ///
    /// # Panics
    /// If they and the store differ, which is a bug.
    pub fn adopt(&mut self, mut compacted: Compacted) -> Adoption {
        let is_ours = Arc::ptr_eq(&compacted.parts, self.space.parts());
        let run = compacted.run.clone();
        let old = if is_ours { &self.space.trees()[run.clone()] } else { &[] };
        let until = (self.revision, old.iter().map(Tree::changes).sum());
        let lacking = (is_ours && compacted.is_worth_it()).then(|| until.1 - compacted.changes);
        let changes_max = ADOPT_CHANGES_MIN << compacted.rounds.min(ADOPT_DOUBLINGS_MAX);
        match lacking {
            Some(count) if count > changes_max && compacted.rounds < ROUNDS_MAX => {
                Adoption::Behind(Box::new(CatchUp { compacted, until }))
            }
            Some(count) if count <= changes_max => {
                compacted.add(until);
                let (new, old) = (counts(compacted.new.iter().map(|(_, tree)| tree)), counts(old));
                assert_eq!(
                    (new.keys, new.live_bytes),
                    (old.keys, old.live_bytes),
                    "compacted parts hold what the store holds"
                );
                self.compactions += 1;
                let mut new = compacted.new;
                new.iter_mut().for_each(|(_, tree)| tree.compaction = self.compactions);
                let retired = self.space.replace(run, new, compacted.oldest);
                self.space.use_extents(self.level >= level::EXTENTS);
                self.retired.extend(retired);
                Adoption::Adopted
            }
            declined => {
                self.compactions += 1;
                if is_ours {
                    let old = &mut self.space.trees_mut()[run];
                    old.iter_mut().for_each(|tree| tree.compaction = self.compactions);
                    if let (None, [old], [(_, new)]) = (declined, old, &compacted.new[..]) {
                        old.learn_dead(new);
                    }
                }
                let new = compacted.new.iter().map(|(_, tree)| Arc::clone(tree.arena()));
                self.retired.extend(new);
                Adoption::Declined
            }
        }
    }

    /// Replaces this store by `store`, which came from a snapshot.
    pub fn replace(&mut self, store: Store) {
        let old = std::mem::replace(self, store);
        self.retired.extend(old.retired.iter().cloned());
        self.retired.extend(old.space.parts().all().iter().map(|part| Arc::clone(&part.arena)));
    }
}

impl Compaction {
    /// Offers memory for the copy. It is used if it was an arena of the same size, because fresh
    /// memory is a large part of a compaction's cost.
    pub fn reuse(&mut self, spare: Unread) {
        self.spare = Some(spare);
    }

    /// Copies all readable versions.
    ///
    /// # Errors
    /// [`Error::Reserve`], or [`Error::Cancelled`] by `pace`.
    pub fn run(self, pace: &Pace) -> Result<Compacted, Error> {
        let Compaction { parts, run, oldest, newest, changes, bytes, piece_bytes, .. } = self;
        let old = &parts.all()[run.clone()];
        let spare =
            self.spare.filter(|it| it.arena.capacity_bytes() == Arena::fitting(self.arena_bytes));
        let pieces = piece_bytes.map_or(1, |piece| bytes.div_ceil(piece.max(1)));
        let used: u64 = old.iter().map(|part| part.arena.used_bytes()).sum();
        let mut new = NewParts {
            parts: Vec::new(),
            keys: self.counts.keys.div_ceil(pieces),
            bytes: used.div_ceil(pieces),
            piece_bytes: piece_bytes.unwrap_or(u64::MAX),
            hash_seed: records::seed(&old[0].arena),
            uses_extents: self.uses_extents,
            spare: spare.and_then(|Unread { arena }| Arena::recycle(arena)),
            arena_bytes: self.arena_bytes,
        };
        copying::copy(old, &(oldest.0..=newest.0), &mut new, self.squeezes, pace)?;
        let mut new = new.parts;
        new.iter_mut().for_each(|(_, tree)| tree.complete());
        if let [(_, only)] = &mut new[..] {
            only.undivided_bytes = piece_bytes.map_or(self.undivided_bytes, |_| only.bytes());
        }
        let new_bytes: u64 = new.iter().map(|(_, tree)| tree.bytes()).sum();
        Ok(Compacted {
            new,
            run,
            oldest,
            newest,
            changes,
            old_bytes: bytes,
            freed_bytes: bytes.saturating_sub(new_bytes),
            rounds: 0,
            is_wanted: false,
            parts,
        })
    }
}

impl Compacted {
    /// The bytes that the store frees by moving.
    pub fn freed_bytes(&self) -> u64 {
        self.freed_bytes
    }

    /// The present size of the largest new arena.
    pub fn bytes(&self) -> u64 {
        self.new.iter().map(|(_, tree)| tree.arena().used_bytes()).max().unwrap_or(0)
    }

    /// The bytes of the first new arena.
    #[cfg(test)]
    pub(crate) fn image(&self) -> &[u8] {
        self.new[0].1.image()
    }

    fn is_worth_it(&self) -> bool {
        let (freed, least) = (self.freed_bytes, DEAD_BYTES_MIN.max(self.old_bytes / FREED_SHARE));
        let is_division = self.run.len() > 1 || self.new.len() > 1;
        is_division || self.is_wanted && freed > 0 || freed >= least
    }

    /// Adds the missing changes.
    fn add(&mut self, until: (Revision, u64)) {
        let old = &self.parts.all()[self.run.clone()];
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
            for Entry { moment, node, version } in group.drain(..) {
                let tree = &mut self.new[number(node.key())].1;
                tree.add(node.key(), moment.count, version.header(), version.value());
            }
        }
        (self.newest, self.changes) = until;
    }
}

impl CatchUp {
    /// Copies the missing changes, on any thread.
    pub fn run(mut self) -> Compacted {
        self.compacted.add(self.until);
        self.compacted.rounds += 1;
        self.compacted
    }
}

/// Address space for the arena of a part of so many bytes. The only part may use all that there is.
pub(crate) fn part_address_bytes(all: u64, bytes: u64, is_only: bool) -> u64 {
    if is_only { all } else { (all / PART_SHARE).max(bytes.saturating_mul(4)).min(all) }
}

fn counts<'a>(trees: impl IntoIterator<Item = &'a Tree>) -> Counts {
    trees.into_iter().map(Tree::counts).fold(Counts::default(), Counts::plus)
}

/// A part has at most this share of the store, if that is large.
const PART_SHARE: u64 = 8;
/// Changes that are prefetched together.
const CHANGES_PER_GROUP: usize = 64;
/// Fewer dead bytes are not worth a compaction.
pub(super) const DEAD_BYTES_MIN: u64 = 64 << 10;
/// The store moves if that frees this share of the part. Less is enough here, because the copy is
/// made, and a compaction may leave dead long values to the next one.
const FREED_SHARE: u64 = 64;
/// Changes that are copied on the writer's thread: less than a millisecond's work ...
const ADOPT_CHANGES_MIN: u64 = 1024;
/// ... but twice as many after each round on the other thread. While the store is written to at its
/// limit, each turn adds as many changes. A compaction that never ends would use up all memory.
const ADOPT_DOUBLINGS_MAX: u32 = 7;
/// If more rounds are needed, the store is written to faster than they copy.
const ROUNDS_MAX: u32 = 16;
