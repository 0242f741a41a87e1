//! The replicated state: ordered keys with versions, and the sessions of the clients that write
//! them.
//!
//! **In and out:** [`Store::apply`] takes committed entries in log order, on one thread, and
//! returns the replicated [`Outcome`]. A [`Reader`] reads any revision, on any thread. A
//! [`Checkpoint`] freezes a revision for the thread that writes it as a snapshot file.
//! [`Store::load`] starts from such a file. An [`Import`] makes a store from the data of another
//! database.
//!
//! **Always:** the same commands at the same indexes give the same outcomes and the same
//! [`Store::state_hash`] on every node, with or without a snapshot between. No clock, no randomness
//! and no order of a hash table has an influence. Applying never fails. The revision counts the
//! commands that changed a key; log indexes count all entries.
//!
//! **Left out:** rights and configured limits, which are checked before a command is proposed; the
//! time of leases, which the leader counts.
//!
//! **More:** `keys` has the keys in memory, `state` applies commands, and `image` compacts the
//! store, and writes and loads snapshot files.

mod error;
mod image;
mod keys;
mod meta;
mod state;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use self::error::Error;
pub use self::image::checkpoint::Checkpoint;
pub use self::image::compaction::{Adoption, CatchUp, Compacted, Compaction};
pub use self::image::files::Pace;
pub use self::image::incoming::Incoming;
pub use self::image::mending::Mending;
pub use self::image::older::Older;
pub use self::image::outgoing::Outgoing;
pub use self::image::retired::Unread;
pub use self::image::snapshot;
use self::keys::arena::Arena;
pub use self::keys::changes::{Change, Changes};
use self::keys::keyspace::Keyspace;
pub use self::keys::reader::{Range, Reader, Row, Scan, Versioned};
use self::keys::tree::Tree;
use self::state::history::History;
pub use self::state::import::{Import, Misfit};
pub use self::state::lease_keys::Keys;
pub use self::state::leases::Lease;
use self::state::leases::Leases;
use self::state::once::Once;
pub use self::state::select::Rows;
use self::state::session::{Numbered, Sessions};
pub use self::state::txn::{StepResult, Taken, Transacted};
pub use self::state::users::{User, Users};
use self::state::write::Writing;
use crate::proto::command::{Command, Level, Outcome, Principal, Revision};
use crate::proto::lease::LeaseId;
use crate::proto::level;
use crate::raft::Index;

/// Options of a store. They do not affect outcomes, so they may differ between nodes.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The most memory of all versions. Keys and short values of a part take at most 32 GiB of it,
    /// for which address space is reserved.
    pub arena_bytes: u64,
    /// Seed of the key hashes. It is secret, so that clients cannot choose colliding keys. A loaded
    /// snapshot has its own.
    pub hash_seed: u64,
    /// A part of the keys that has grown beyond this may be divided, so that less is compacted at
    /// a time.
    pub part_bytes: u64,
    /// A part is not divided if it and the store have more bytes together: all of it is copied.
    pub division_bytes_max: u64,
    /// Snapshots cut the keys into files of this length, which is a multiple of 64.
    pub piece_bytes: u32,
}

impl Options {
    /// With parts of the usual size.
    pub const fn new(arena_bytes: u64, hash_seed: u64) -> Options {
        let (part_bytes, division_bytes_max, piece_bytes) = (PART_BYTES, u64::MAX, PIECE_BYTES);
        Options { arena_bytes, hash_seed, part_bytes, division_bytes_max, piece_bytes }
    }
}

/// The state, and its one writer.
pub struct Store {
    space: Keyspace,
    sessions: Sessions,
    once: Once,
    leases: Leases,
    users: Arc<Users>,
    history: History,
    level: Level,
    /// The last entry that was applied or skipped.
    applied: Index,
    revision: Revision,
    state_hash: u64,
    options: Options,
    /// The number of compactions that have ended.
    compactions: u64,
    /// Former arenas that still have readers.
    retired: Vec<Arc<Arena>>,
}

impl Store {
    /// An empty store at index 0 and revision 1.
    pub fn new(options: Options) -> Result<Store, Error> {
        let (revision, history) = (Revision::default(), History::default());
        let mut space = Keyspace::new(options.arena_bytes, options.hash_seed, history.oldest())?;
        space.publish(revision);
        Ok(Store {
            space,
            sessions: Sessions::default(),
            once: Once::default(),
            leases: Leases::default(),
            users: Arc::default(),
            history,
            level: Level::FIRST,
            applied: Index(0),
            revision,
            state_hash: 0,
            options,
            compactions: 0,
            retired: Vec::new(),
        })
    }

    /// Applies the command of `owner` in the entry at `index`.
    ///
    /// # Panics
    /// If `index` is not above [`Store::applied_index`], or the arena is exhausted (see
    /// [`Store::capacity`]).
    pub fn apply(&mut self, index: Index, owner: Principal, command: &Command<'_>) -> Outcome {
        assert!(index > self.applied, "applying {index} at {}", self.applied);
        let mut writing = Writing {
            space: &mut self.space,
            leases: &mut self.leases,
            users: &mut self.users,
            history: &mut self.history,
            revision: &mut self.revision,
        };
        let outcome = match *command {
            Command::Clock { now_ms } => {
                self.sessions.clock(now_ms);
                self.once.clock(self.sessions.time_ms());
                self.history.clock(self.revision, now_ms);
                Outcome::Done
            }
            Command::Compact { below } => {
                self.history.compact(self.revision, Revision(below));
                self.space.set_oldest(self.history.oldest());
                Outcome::Done
            }
            Command::RaiseLevel { to } => {
                self.level = self.level.max(to);
                self.space.use_extents(self.level >= level::EXTENTS);
                Outcome::Done
            }
            Command::ExpireLeases { ref ids } => {
                ids.iter().for_each(|&id| _ = writing.end_lease(id));
                Outcome::Done
            }
            Command::AgeLeases { ref left_ms } => {
                left_ms.iter().for_each(|&(id, left_ms)| self.leases.age(id, left_ms));
                Outcome::Done
            }
            Command::RenewLease { id } => self.leases.renew(id),
            Command::OpenSession => Outcome::SessionOpened(self.sessions.open(index.0, owner)),
            Command::CloseSession(id) => self.sessions.close(id, owner),
            Command::Write { session, seq, answered_below, ref op } => {
                let number = Numbered { owner, session, seq, answered_below };
                match self.sessions.begin(index.0, number) {
                    Ok(pending) => {
                        let outcome = writing.apply(op);
                        pending.finish(outcome);
                        outcome
                    }
                    Err(outcome) => outcome,
                }
            }
            Command::WriteOnce { id, born, ref op } => {
                self.once.begin(owner, id, born).unwrap_or_else(|| {
                    let outcome = writing.apply(op);
                    let time_ms = self.sessions.time_ms();
                    self.once.keep(index.0, time_ms, owner, id, outcome);
                    outcome
                })
            }
        };
        self.state_hash = state::state_hash::next(self.state_hash, index, owner, command, outcome);
        self.applied = index;
        outcome
    }

    /// Loads the data that these commands need into the processor's caches, all of it at once.
    /// Applied one after the other, each command would wait for its own misses. Changes nothing
    /// visible.
    pub fn warm_up<'a>(&mut self, commands: impl Iterator<Item = &'a Command<'a>>) {
        let keys = commands.filter_map(|command| match command {
            Command::Write { op, .. } | Command::WriteOnce { op, .. } => op.key(),
            Command::Clock { .. }
            | Command::Compact { .. }
            | Command::RaiseLevel { .. }
            | Command::ExpireLeases { .. }
            | Command::AgeLeases { .. }
            | Command::RenewLease { .. }
            | Command::OpenSession
            | Command::CloseSession(_) => None,
        });
        self.space.warm_up(keys);
    }

    /// Skips the entry at `index`, which has no command.
    ///
    /// # Panics
    /// If `index` is not above [`Store::applied_index`].
    pub fn advance(&mut self, index: Index) {
        assert!(index > self.applied, "advancing to {index} at {}", self.applied);
        self.state_hash = keys::hash::mix(self.state_hash, index.0);
        self.applied = index;
    }

    /// Leaves out all revisions up to this one.
    pub fn skip_revisions(&mut self, to: Revision) {
        self.revision = self.revision.max(to);
        self.space.publish(self.revision);
    }

    /// The index of the last entry that was applied or skipped.
    pub fn applied_index(&self) -> Index {
        self.applied
    }

    /// The newest revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// A hash over all entries so far and their outcomes: equal on all nodes at the same index, or
    /// their states have diverged.
    pub fn state_hash(&self) -> u64 {
        self.state_hash
    }

    /// The store's time, in milliseconds since 1970; 0 before the first clock command.
    pub fn time_ms(&self) -> u64 {
        self.sessions.time_ms()
    }

    /// The feature level of the cluster.
    pub fn level(&self) -> Level {
        self.level
    }

    /// Keys that exist now.
    pub fn keys(&self) -> u64 {
        self.space.counts().keys
    }

    /// Keys that a scan of everything visits: those that exist, and deleted ones that no compaction
    /// has left behind yet.
    pub fn nodes(&self) -> u64 {
        self.space.counts().nodes
    }

    /// The oldest revision that can be read.
    pub fn oldest(&self) -> Revision {
        self.history.oldest()
    }

    /// The newest revision that is known to be from `time_ms` (since 1970) or before; the first one
    /// if there is none.
    pub fn revision_at(&self, time_ms: u64) -> Revision {
        self.history.at_time(time_ms)
    }

    /// The first moment (since 1970) whose newest revision can be read, as far as clock commands
    /// have told it.
    pub fn history_begins_ms(&self) -> Option<u64> {
        self.history.begins_ms()
    }

    /// Whether the time of the newest revision is not known yet, and a clock command would tell it.
    pub fn lacks_time(&self, now_ms: u64) -> bool {
        self.history.lacks_mark(self.revision, now_ms)
    }

    /// About how many bytes are needed only for older revisions, or not at all, without those that
    /// a compaction would leave.
    pub fn dead_bytes(&self) -> u64 {
        self.space.sum(Tree::dead_bytes)
    }

    /// About how many bytes a compaction of all parts copies at most. In a full store it
    /// `squeezes`.
    pub fn copied_bytes(&self, squeezes: bool) -> u64 {
        self.space.sum(|tree| {
            tree.arena().used_bytes() + image::copied_bytes(tree.values().bytes(), squeezes)
        })
    }

    /// About how many bytes compactions of a full store would free if the history ended now. A
    /// better estimate than [`Store::dead_bytes`] for many small keys.
    pub fn reclaimable_bytes(&self) -> u64 {
        self.space.sum(|tree| {
            tree.reclaimable_bytes().max(tree.dead_bytes()) + tree.values().spread_bytes()
        })
    }

    /// How many dead bytes the last compactions have left to the next ones.
    pub fn left_bytes(&self) -> u64 {
        self.space.sum(|tree| tree.values().left_bytes())
    }

    /// Whether outcomes of writes without a session are kept, which time will end.
    pub fn remembers_writes(&self) -> bool {
        self.once.bytes() > 0
    }

    /// Open sessions.
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// The number of leases.
    pub fn leases(&self) -> usize {
        self.leases.len()
    }

    pub fn lease(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(id)
    }

    /// The leases after this one, in the order of their ids.
    pub fn leases_after(&self, id: LeaseId) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.after(id)
    }

    /// The users and roles.
    pub fn users(&self) -> &Arc<Users> {
        &self.users
    }

    /// The leases that were granted, renewed or ended since the last call.
    pub fn take_changed_leases(&mut self) -> Vec<LeaseId> {
        self.leases.take_changed()
    }

    /// An upper estimate of the memory outside of the arena: sessions, remembered outcomes, leases.
    pub fn side_bytes(&self) -> u64 {
        self.sessions.bytes() + self.once.bytes() + self.leases.bytes()
    }

    /// Number and bytes of the sessions as a restart would count them.
    #[cfg(test)]
    fn sessions_reloaded(&self) -> (usize, u64) {
        let bytes = self.sessions.encode();
        let sessions = Sessions::decode(&bytes, self.applied.0).expect("it was just written");
        (sessions.len(), sessions.bytes())
    }

    /// Bytes in use, dead versions included.
    pub fn bytes(&self) -> u64 {
        self.space.bytes()
    }

    /// Bytes of the keys that exist now and their values.
    pub fn live_bytes(&self) -> u64 {
        self.space.counts().live_bytes
    }

    /// The limit of [`Store::bytes`], even if all that is added comes into one arena. Growth must
    /// be refused before commands are proposed: applying cannot fail, so it panics. A sixteenth is
    /// kept free.
    pub fn capacity(&self) -> u64 {
        (self.space.bytes() + self.space.room()).min(self.options.arena_bytes / 16 * 15)
    }

    /// The length of the key's value now; 0 if it does not exist.
    pub fn value_bytes(&self, key: &[u8]) -> usize {
        self.space.value_bytes(key)
    }

    /// A handle for reading from any thread.
    pub fn reader(&self) -> Reader {
        self.space.reader()
    }
}

/// Up to this size a part of the keys stays whole, unless the options say otherwise.
const PART_BYTES: u64 = 128 << 20;
/// The usual length of a file with keys: as long as an extent.
pub const PIECE_BYTES: u32 = 8 << 20;
