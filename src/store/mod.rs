//! The replicated state machine: an ordered, multi-version key-value store with leases, users and
//! client sessions.
//!
//! [`Store::apply`] applies committed entries in log order on one thread. A [`Reader`] reads any
//! uncompacted revision from any thread. A [`Checkpoint`] freezes one revision so that another
//! thread can write it as a snapshot, which [`Store::load`] reads. An [`Import`] builds a store
//! from another database. `keys` holds the in-memory data structures, `state` applies commands, and
//! `image` implements memory compaction and snapshot files.
//!
//! Permissions and configured limits are checked before a command is proposed, and lease expiry is
//! timed by the leader.
//!
//! # Invariants
//!
//! - The same commands at the same indexes produce the same [`Outcome`]s and [`Store::state_hash`]
//!   on every node, with or without an intervening snapshot. Nothing depends on a clock, randomness
//!   or hash-table order.
//! - Applying a command never fails, provided that [`Store::check_values`] has accepted it.
//! - Only commands that change a key increment the revision, whereas every entry has a log index.

pub mod corruption;
mod error;
mod image;
mod keys;
mod meta;
mod state;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;

pub use self::error::{Error, Unreadable};
pub use self::image::compaction::{
    Adoption, CatchUp, CompactedShards, Compaction, CopyReport, UnusedArena,
};
pub use self::image::disk_usage::{VALUE_FILE_BYTES, with_parity};
pub use self::image::files::Pace;
pub use self::image::files::pool::VALUE_DESCRIPTORS_MAX;
pub use self::image::measures::Measures;
pub use self::image::repair::SnapshotRepair;
pub use self::image::repair::export::Export;
pub use self::image::repair::lost_values::{CorruptExtents, LostValue};
pub use self::image::repair::partial::{IntactKeys, PartialStore};
pub use self::image::snapshot;
pub use self::image::snapshot::checkpoint::Checkpoint;
pub use self::image::snapshot::legacy::LegacySnapshot;
pub use self::image::snapshot::rebase::Rebase;
pub use self::image::transfer::incoming::Incoming;
pub use self::image::transfer::outgoing::Outgoing;
use self::keys::arena::Arena;
pub use self::keys::changes::{Change, Changes, ReplacedBytes};
pub use self::keys::dictionaries::{Dictionaries, DictionarySet};
pub use self::keys::extents::ValueBytes;
pub use self::keys::key_history::HistoryCursor;
use self::keys::keyspace::Keyspace;
pub use self::keys::read_ahead::{LoadedValues, ReadAhead};
pub use self::keys::read_cache::ReadCache;
pub use self::keys::reader::{Range, Reader, Row, Scan, Versioned};
pub use self::keys::scratch::Scratch;
use self::keys::shard_writer::ShardWriter;
pub use self::keys::sizes::SizeCursor;
use self::keys::stamps::RawStamp;
pub(crate) use self::keys::stamps::RevisionAtTime;
pub(crate) use self::keys::value::ReadMode;
pub use self::keys::value::Value;
pub use self::state::audit::{AuditLog, Recovery};
use self::state::authors::{FrozenStamps, LastStamp};
pub use self::state::certificates::CertificateTable;
use self::state::history::History;
pub use self::state::import::{Import, ImportError};
pub use self::state::lease_keys::Keys;
pub use self::state::leases::Lease;
use self::state::leases::Leases;
pub use self::state::metadata::{ClusterMetadata, LastRestore, User, Withdrawal};
pub use self::state::migration::Migration;
use self::state::once::DedupTable;
pub(crate) use self::state::prepare::{PreparedWrite, WouldBlock};
use self::state::progress::Progress;
pub use self::state::range_view::RangeView;
pub use self::state::select::Rows;
use self::state::session::{Sessions, WriteId};
pub(crate) use self::state::slice::{Slice, Unfinished};
pub(crate) use self::state::txn::ReadLimits;
pub use self::state::txn::{StepResult, StepView, TxnOutcome, TxnPath};
use self::state::write::WriteContext;
use crate::proto::author::EntryStamp;
use crate::proto::command::{Command, Level, Outcome, Principal, Revision};
use crate::proto::lease::LeaseId;
use crate::proto::level;
use crate::raft::Index;
pub use state::write::OperationCounts;

/// Store options. They do not affect command outcomes, so they may differ between nodes.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The memory limit for all key versions. Each shard reserves address space for its keys and
    /// short values, which are limited to 32 GiB per shard.
    pub arena_bytes: u64,
    /// The seed for key hashes, kept secret so that clients cannot choose colliding keys. A store
    /// loaded from a snapshot uses the snapshot's seed instead.
    pub hash_seed: u64,
    /// The size above which a shard may be split, so that each memory compaction copies less.
    pub shard_bytes: u64,
    /// The limit on the store's size plus the temporary copy that a compaction builds.
    pub split_bytes_max: u64,
    /// The size of the chunk files into which snapshots divide an arena; a multiple of 64.
    pub chunk_bytes: u32,
    /// The most bytes of long values that stay in memory after a snapshot has written them.
    pub cache_bytes: u64,
}

impl Options {
    /// Returns options with the default shard and chunk sizes, and all values in memory.
    pub const fn new(arena_bytes: u64, hash_seed: u64) -> Options {
        let shard_bytes = SHARD_BYTES;
        let split_bytes_max = u64::MAX;
        let chunk_bytes = CHUNK_BYTES;
        Options {
            arena_bytes,
            hash_seed,
            shard_bytes,
            split_bytes_max,
            chunk_bytes,
            cache_bytes: u64::MAX,
        }
    }

    /// The options of a tool that reads a store of any size, and leaves its long values in files.
    pub const OFFLINE: Options = Options { cache_bytes: 32 << 20, ..Options::new(u64::MAX, 0) };
}

/// A log entry with a command, which `owner` has submitted.
#[derive(Clone, Copy)]
pub(crate) struct CommandEntry<'e, 'a> {
    pub(crate) index: Index,
    pub(crate) owner: Principal,
    pub(crate) command: &'e Command<'a>,
    pub(crate) stamp: Option<EntryStamp<'e>>,
}

/// The replicated state machine. Its owner is the only writer.
pub struct Store {
    space: Keyspace,
    sessions: Sessions,
    once: DedupTable,
    leases: Leases,
    metadata: Arc<ClusterMetadata>,
    history: History,
    last_stamp: LastStamp,
    level: Level,
    /// The index of the last log entry that was applied or skipped.
    applied: Index,
    revision: Revision,
    state_hash: u64,
    options: Options,
    /// The number of finished memory compactions, including those whose copy was discarded.
    compactions: u64,
    /// The memory regions of replaced shards, which readers may still reference.
    retired: Vec<Arc<Arena>>,
    retired_bytes: u64,
    retired_file_bytes: u64,
    operations: OperationCounts,
    /// The index of the entry that has been applied in part, and its progress.
    unfinished: Option<Box<(Index, Progress)>>,
}

impl Store {
    /// Creates an empty store at index 0 and revision 1.
    pub fn new(options: Options) -> Result<Store, Error> {
        let revision = Revision::default();
        let history = History::default();
        let mut space = Keyspace::new(options.arena_bytes, options.hash_seed, history.oldest())?;
        space.publish(revision);
        Ok(Store {
            space,
            sessions: Sessions::default(),
            once: DedupTable::default(),
            leases: Leases::default(),
            metadata: Arc::default(),
            history,
            last_stamp: LastStamp::default(),
            level: Level::FIRST,
            applied: Index(0),
            revision,
            state_hash: 0,
            options,
            compactions: 0,
            retired: Vec::new(),
            retired_bytes: 0,
            retired_file_bytes: 0,
            operations: Default::default(),
            unfinished: None,
        })
    }

    /// Like [`Store::apply_stamped`], for an entry without a stamp.
    pub fn apply(&mut self, index: Index, owner: Principal, command: &Command<'_>) -> Outcome {
        self.apply_stamped(index, owner, command, None)
    }

    /// Applies the log entry at `index`, whose command was submitted by `owner`.
    ///
    /// # Panics
    /// If `index` is not above [`Store::applied_index`], or the arena is exhausted (see
    /// [`Store::capacity`]).
    pub fn apply_stamped(
        &mut self,
        index: Index,
        owner: Principal,
        command: &Command<'_>,
        stamp: Option<EntryStamp<'_>>,
    ) -> Outcome {
        let entry = CommandEntry { index, owner, command, stamp };
        let outcome = self.apply_slice(entry, None, &mut { Slice::UNLIMITED });
        outcome.expect("an unlimited slice completes any command")
    }

    /// Applies as much of an entry as `slice` allows, and reads no value if the write has been
    /// `prepared`. An unfinished entry must be passed again, with the same `prepared`.
    pub(crate) fn apply_slice(
        &mut self,
        entry: CommandEntry<'_, '_>,
        prepared: Option<&mut PreparedWrite>,
        slice: &mut Slice,
    ) -> Result<Outcome, Unfinished> {
        let CommandEntry { index, owner, command, stamp } = entry;
        assert!(index > self.applied, "entry {index} is not after applied index {}", self.applied);
        let mut progress = match self.unfinished.take() {
            Some(unfinished) => {
                assert_eq!(unfinished.0, index, "another entry is unfinished");
                unfinished.1
            }
            None => Progress::new(self.revision),
        };

        let Ok(outcome) = self.execute(entry, prepared, &mut progress, slice) else {
            self.unfinished = Some(Box::new((index, progress)));
            return Err(Unfinished);
        };

        self.revision = progress.revision;
        self.space.publish(self.revision);
        self.state_hash = state::state_hash::next(self.state_hash, index, owner, command, outcome);
        if let Some(stamp) = stamp {
            self.state_hash = state::state_hash::with_stamp(self.state_hash, stamp);
        }
        self.applied = index;
        Ok(outcome)
    }

    /// Whether the entry after the applied index has been applied in part.
    pub fn has_unfinished_command(&self) -> bool {
        self.unfinished.is_some()
    }

    /// Executes a slice of a command. Each slice repeats the lookup of a write's session, whose
    /// result cannot change before the write is finished.
    fn execute(
        &mut self,
        CommandEntry { index, owner, command, stamp }: CommandEntry<'_, '_>,
        prepared: Option<&mut PreparedWrite>,
        progress: &mut Progress,
        slice: &mut Slice,
    ) -> Result<Outcome, Unfinished> {
        let mut writing = WriteContext {
            space: &mut self.space,
            leases: &mut self.leases,
            metadata: &mut self.metadata,
            history: &mut self.history,
            counts: &mut self.operations,
            stamp: self.last_stamp.resolve(stamp),
            level: self.level,
            time_ms: self.sessions.time_ms(),
            owner,
            prepared,
            progress,
            slice,
        };

        Ok(match *command {
            Command::Clock { now_ms } => {
                self.sessions.clock(now_ms);
                self.once.clock(self.sessions.time_ms());
                self.history.clock(self.revision, now_ms);
                Outcome::Done
            }
            Command::Compact { below } => {
                writing.discard_history(Revision(below))?;
                Outcome::Done
            }
            Command::RaiseLevel { to } => {
                self.level = self.level.max(to);
                self.space.use_extents(self.level >= level::EXTENTS);
                Outcome::Done
            }
            Command::ExpireLeases { ref ids } => {
                writing.expire_leases(ids)?;
                Outcome::Done
            }
            Command::CheckpointLeases { ref left_ms } => {
                for &(id, left_ms) in left_ms {
                    self.leases.checkpoint_ttl(id, left_ms);
                    slice.charge(0);
                }
                Outcome::Done
            }
            Command::RenewLease { id } => self.leases.renew(id),
            Command::OpenSession => Outcome::SessionOpened(self.sessions.open(index.0, owner)),
            Command::CloseSession(id) => self.sessions.close(id, owner),
            Command::Write { session, seq, acked_below, ref op } => {
                let number = WriteId { owner, session, seq, acked_below };
                match self.sessions.begin(index.0, number) {
                    Ok(_) if writing.has_replaced_dictionary(op) => Outcome::SessionFull,
                    Ok(pending) => {
                        let outcome = writing.apply(op)?;
                        pending.finish(outcome);
                        outcome
                    }
                    Err(outcome) => outcome,
                }
            }
            Command::WriteOnce { id, since_index, ref op } => {
                let is_stale = writing.has_replaced_dictionary(op);
                match self.once.begin(owner, id, since_index) {
                    Some(outcome) => outcome,
                    None if is_stale => Outcome::SessionFull,
                    None => {
                        let outcome = writing.apply(op)?;
                        self.once.record(index.0, self.sessions.time_ms(), owner, id, outcome);
                        outcome
                    }
                }
            }
        })
    }

    /// Prefetches the data for a batch of commands into the CPU caches, so that their cache misses
    /// overlap instead of occurring one by one. Has no visible effect.
    pub fn warm_up<'a>(&mut self, commands: impl Iterator<Item = &'a Command<'a>>) {
        let keys = commands.filter_map(|command| match command {
            Command::Write { op, .. } | Command::WriteOnce { op, .. } => {
                // A long transaction prefetches its other keys while it is applied.
                op.key().or_else(|| op.puts().next().map(|(key, _)| key))
            }
            Command::Clock { .. }
            | Command::Compact { .. }
            | Command::RaiseLevel { .. }
            | Command::ExpireLeases { .. }
            | Command::CheckpointLeases { .. }
            | Command::RenewLease { .. }
            | Command::OpenSession
            | Command::CloseSession(_) => None,
        });
        self.space.warm_up(keys);
    }

    /// Advances the applied index past an entry that carries no command.
    ///
    /// # Panics
    /// If `index` is not above [`Store::applied_index`].
    pub fn advance(&mut self, index: Index) {
        assert!(index > self.applied, "entry {index} is not after applied index {}", self.applied);
        self.state_hash = keys::hash::mix(self.state_hash, index.0);
        self.applied = index;
    }

    /// Raises the current revision to `to` without changing any key.
    pub fn skip_revisions(&mut self, to: Revision) {
        if to > self.revision {
            self.space.stamps.record(self.revision.next(), RawStamp::default());
        }
        self.revision = self.revision.max(to);
        self.space.publish(self.revision);
    }

    /// The index of the last log entry that was applied or skipped.
    pub fn applied_index(&self) -> Index {
        self.applied
    }

    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// A running hash of all applied entries and their outcomes. If it differs between two nodes at
    /// the same index, their states have diverged.
    pub fn state_hash(&self) -> u64 {
        self.state_hash
    }

    /// The replicated time in Unix milliseconds; 0 before the first `Clock` command.
    pub fn time_ms(&self) -> u64 {
        self.sessions.time_ms()
    }

    pub fn level(&self) -> Level {
        self.level
    }

    /// Whether every client command in the log has a stamp at this feature level.
    pub fn expects_stamps(&self) -> bool {
        self.level >= level::AUTHORS
    }

    /// The number of keys at the current revision.
    pub fn keys(&self) -> u64 {
        self.space.keys()
    }

    /// The number of skiplist nodes that a full scan visits: live keys, plus deleted keys that
    /// memory compaction has not yet removed.
    pub fn nodes(&self) -> u64 {
        self.space.counts().nodes
    }

    /// The oldest revision that has not been compacted.
    pub fn oldest(&self) -> Revision {
        self.history.oldest()
    }

    /// The newest revision known to have existed at `time_ms` (Unix milliseconds), or the first
    /// revision if there is none.
    pub fn revision_at(&self, time_ms: u64) -> Revision {
        self.history.at_time(time_ms)
    }

    /// Like [`Store::revision_at`], but exact, and by the wall clock instead of log time.
    pub(crate) fn revision_by_stamps(&self, time_ms: u64) -> RevisionAtTime {
        self.space.stamps.revision_at(time_ms, self.oldest().0, self.revision.0)
    }

    /// The wall-clock time of the last stamped entry; 0 if there is none.
    pub(crate) fn last_stamp_ms(&self) -> u64 {
        self.last_stamp.time_ms
    }

    /// The time (Unix milliseconds) from which history is available: that of the earliest recorded
    /// `Clock` command whose revision has not been compacted.
    pub fn history_start_ms(&self) -> Option<u64> {
        self.history.start_ms()
    }

    /// Whether a `Clock` command at `now_ms` would record a timestamp for the current revision.
    pub fn needs_timestamp(&self, now_ms: u64) -> bool {
        self.history.needs_mark(self.revision, now_ms)
    }

    /// Estimates the memory held by old versions and deleted keys, excluding what a memory
    /// compaction would not free.
    pub fn dead_bytes(&self) -> u64 {
        self.space.sum(ShardWriter::dead_bytes)
    }

    /// Estimates the bytes that aggressive memory compactions would free if all history were
    /// discarded. More accurate than [`Store::dead_bytes`] for many small keys.
    pub fn superseded_bytes(&self) -> u64 {
        self.space.sum(|writer| {
            writer.superseded_bytes().max(writer.dead_bytes()) + writer.values().fragmented_bytes()
        })
    }

    /// The bytes of obsolete long values that the last memory compactions left for later ones.
    pub fn known_garbage_bytes(&self) -> u64 {
        self.space.sum(|writer| writer.values().known_garbage_bytes())
    }

    /// Whether outcomes of sessionless writes are cached and waiting to expire.
    pub fn has_cached_writes(&self) -> bool {
        self.once.bytes() > 0
    }

    /// The number of open client sessions.
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    pub fn leases(&self) -> usize {
        self.leases.len()
    }

    pub fn lease(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(id)
    }

    /// The log time at which an implicit lease would have expired, if a delete in the retained
    /// history has removed it.
    pub fn deleted_lease_expires_ms(&self, id: LeaseId) -> Option<u64> {
        self.leases.deleted.expires_ms(id)
    }

    /// Iterates over the leases with IDs greater than `id`, in ID order.
    pub fn leases_after(&self, id: LeaseId) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.after(id)
    }

    pub fn metadata(&self) -> &Arc<ClusterMetadata> {
        &self.metadata
    }

    /// Returns the leases that were granted, renewed or removed since the last call.
    pub fn take_changed_leases(&mut self) -> Vec<LeaseId> {
        self.leases.take_changed()
    }

    /// An upper bound on the memory outside the arenas: sessions, cached outcomes, leases, the
    /// users and roles, the audit log, the dictionaries, and the stamps of the revisions.
    pub fn metadata_bytes(&self) -> u64 {
        let staged = self.metadata.migration.as_ref().map_or(0, Migration::staged_bytes);
        self.sessions.bytes()
            + self.once.bytes()
            + self.leases.bytes()
            + staged
            + self.metadata.account_bytes()
            + self.metadata.confinements.bytes()
            + self.metadata.audit.bytes()
            + self.space.dictionaries().bytes()
            + self.space.stamps.bytes()
    }

    fn freeze_stamps(&self) -> FrozenStamps {
        FrozenStamps::new(&self.last_stamp, &self.space.stamps)
    }

    /// The number and size of the sessions after a round trip through the snapshot encoding.
    #[cfg(test)]
    fn sessions_reloaded(&self) -> (usize, u64) {
        let bytes = self.sessions.encode();
        let sessions =
            Sessions::decode(&bytes, self.applied.0).expect("encoded sessions are decodable");
        (sessions.len(), sessions.bytes())
    }

    /// The size of all shards, including dead versions and values in files.
    pub fn bytes(&self) -> u64 {
        self.space.bytes()
    }

    /// The size that counts against `store_max`, which excludes the values beyond the cache.
    pub fn counted_bytes(&self) -> u64 {
        self.memory_bytes() + self.overhead_bytes()
    }

    /// The memory outside the shards, plus the memory set aside so that deleting every key always
    /// fits, even during a checkpoint.
    pub fn overhead_bytes(&self) -> u64 {
        // A checkpoint encodes the leases and stamps, and a write copies a lease that it shares.
        let reserved =
            self.keys() * DELETION_BYTES + self.leases.bytes() + self.space.stamps.bytes();
        self.metadata_bytes() + reserved
    }

    /// How much larger [`Store::bytes`] would be without compression.
    pub fn saved_bytes(&self) -> u64 {
        self.space.saved_bytes()
    }

    /// The dictionaries of the stored values, including those that await a memory compaction.
    pub fn used_dictionaries(&self) -> DictionarySet {
        self.space.used_dictionaries()
    }

    pub fn operations(&self) -> OperationCounts {
        self.operations
    }

    /// The total size of the keys and stored values at the current revision.
    pub fn live_bytes(&self) -> u64 {
        self.space.counts().live_bytes
    }

    /// The limit for [`Store::bytes`], assuming that all new data goes into the fullest arena and
    /// leaving 1/16 as headroom. Writes beyond it must be rejected before they are proposed,
    /// because applying cannot fail and panics if an arena is exhausted.
    pub fn capacity(&self) -> u64 {
        (self.space.bytes() + self.space.free_bytes()).min(self.options.arena_bytes / 16 * 15)
    }

    /// The plain length of the key's current value; 0 if the key does not exist.
    pub fn value_bytes(&self, key: &[u8]) -> usize {
        self.space.value_bytes(key)
    }

    /// Returns a handle for reading the store's current state from any thread.
    pub fn reader(&self) -> Reader {
        self.space.reader()
    }
}

/// The memory set aside for deleting one key: 32 bytes for its tombstone and change log entry, and
/// 16 toward the old pointer that a running checkpoint saves.
pub const DELETION_BYTES: u64 = 48;
/// The default size above which a shard may be split.
const SHARD_BYTES: u64 = 128 << 20;
/// The default size of a snapshot's chunk files, equal to the size of an extent.
pub const CHUNK_BYTES: u32 = 8 << 20;
