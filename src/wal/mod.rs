//! The write-ahead log (WAL), which makes Raft log entries and the hard state durable.
//!
//! One fsync covers all records queued since the previous one (group commit). Recent entries are
//! read from memory, older ones from the memory-mapped segment files.
//!
//! [`open`] recovers a directory and returns two halves, one for each thread:
//!
//! ```text
//!  node thread                                        sync thread
//!  Log: append, truncate, read   --take_pending-->    Writer: write_and_sync, idle
//!       on_persisted             <----Persisted---
//! ```
//!
//! The caller passes records and reports between the halves, which share no lock. [`Log`] accepts
//! [`Batch`]es in wire format, and [`Writer`] encodes them as records in segment files.
//!
//! `format.rs`, `segment.rs`, `mark.rs` and `membership.rs` define the on-disk formats; `scan.rs`,
//! `replay.rs` and `repair.rs` define recovery. Fetching lost entries from peers and taking
//! snapshots are up to the caller. The WAL's only long-running thread preallocates the next
//! segment.
//!
//! # Invariants
//!
//! - Records become durable in submission order, so the durable records are always a prefix.
//! - Every byte is covered by a CRC seeded with its location. Corrupt data is reported as an error
//!   and never returned as an entry.
//! - A torn tail was never acknowledged, so recovery discards it and saves a copy. Any other
//!   inconsistency is corruption, which [`open`] reports and never truncates. [`CorruptLog`] lists
//!   the missing entries and rewrites the WAL once they are supplied.
//! - A recovered segment is never appended to: each [`open`] starts a new segment, which repeats
//!   the hard state.
//! - A full disk is not a failure: records are queued in order until space is available. A write
//!   that failed for lack of space is retried in another file, never in the same one.
//! - A segment with its final name has a durable header, and all earlier segments are complete and
//!   synced.
//! - The first failure of a [`Writer`] is permanent: every later call returns the same error.
//! - Entries are never evicted from memory before they are durable.
//!
//! # Assumptions
//!
//! The disk writes 512-byte sectors atomically, a successful fsync is durable, and a write does not
//! change bytes outside its range.
//!
//! The last acknowledged batch is known to be durable only once a later record or the mark file
//! says so. If the disk loses exactly that batch in a crash, the loss looks like a torn tail.

mod active;
mod batch;
mod format;
mod free_space;
mod inspect;
mod loaded;
mod log;
mod mark;
mod membership;
mod next_segment;
mod recovery;
mod repair;
mod replay;
mod scan;
mod segment;
mod terms;
#[cfg(test)]
mod tests;
mod writer;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use batch::{
    BODY_BYTES_MAX, Batch, BatchBuilder, ENTRY_HEADER_BYTES, Entry, EntryMeta, Malformed,
};
pub use free_space::FreeBytes;
pub use inspect::{
    Item, RecordContent, Report, dump, identity, read, read_without_lock, segment_headers, verify,
};
pub use log::{Log, MEMORY_BYTES};
pub use membership::{membership_path, read_membership};
pub use recovery::{OpenOutcome, open, open_above};
pub use repair::{CorruptLog, UnexpectedEntries};
pub use replay::Gap;
pub(crate) use segment::is_segment;
pub use writer::{DiskSpace, Persisted, Writer};

use crate::disk::{self, Disk};
use crate::raft::{DataId, EntryKind, HardState, Index, NodeId, Term};
use crate::random;

/// The owner of a WAL. A directory with a different owner cannot be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: [u8; 16],
    pub node: NodeId,
    /// The random ID generated when the data directory was created.
    pub data: DataId,
}

impl Identity {
    /// Checks that `found`, the owner recorded in the file at `path`, is this identity.
    ///
    /// # Errors
    /// [`Error::Foreign`].
    pub fn check(self, path: &Path, found: Identity) -> Result<(), Error> {
        if self != found {
            return Err(Error::Foreign { path: path.to_owned(), expected: self, found });
        }
        Ok(())
    }
}

/// The directory of a WAL, with its disk and its owner.
#[derive(Clone, Debug)]
struct LogDir {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    identity: Identity,
}

/// How the WAL is written. Both modes produce identical files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogIo {
    /// Writes with pwrite, using direct I/O where that is safe.
    Write,
    /// Writes through the memory map, and syncs with msync. Falls back to `Write` on a file system
    /// where a full disk could raise SIGBUS.
    #[default]
    Map,
}

#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The segment size, from [`SEGMENT_BYTES_MIN`] to [`SEGMENT_BYTES_MAX`]. A segment is made
    /// larger if a single entry would not fit.
    pub segment_bytes: u64,
    pub io: LogIo,
    /// The size limit of the cache of durable entries.
    pub cache_bytes: usize,
    /// Whether the next segment is preallocated in the background. Simulations do it inline.
    pub prepare_on_thread: bool,
    /// The seed for segment salts: random in production, fixed in simulations.
    pub salt_seed: u64,
    /// How many entries to recover even though a snapshot covers them, so that lagging followers
    /// can catch up from the log.
    pub entries_retained: u64,
}

impl Options {
    /// The default options: 16 MiB segments, preallocated in the background.
    pub fn new(io: LogIo) -> Options {
        let salt_seed = random::number();
        let segment_bytes = SEGMENT_BYTES;
        let prepare_on_thread = true;
        Options {
            segment_bytes,
            io,
            cache_bytes: MEMORY_BYTES,
            prepare_on_thread,
            salt_seed,
            entries_retained: ENTRIES_RETAINED,
        }
    }
}

/// The sequence number of a [`Record`] queued in this process, starting at 1. It is unrelated to
/// the record numbers on disk, where each entry of a batch is a separate record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ordinal(pub u64);

/// An operation queued for the WAL writer.
#[derive(Clone, Debug)]
pub enum Record {
    /// Entries to append.
    Entries(Batch),
    /// Term, vote and the commit hint.
    Hard(HardState),
    /// Drops a suffix of the log.
    Truncate {
        /// The first dropped entry.
        from: Index,
        /// The term of the entry that precedes `from`.
        term_before: Term,
    },
    /// A snapshot was installed, and the log restarts after it.
    Reset {
        /// The last index that the snapshot covers.
        index: Index,
        term: Term,
    },
    /// A durable snapshot exists.
    SnapMark {
        /// The last index that the snapshot covers.
        index: Index,
        term: Term,
    },
    /// Allows deleting the segments whose entries are all below `below` and covered by a snapshot.
    Purge {
        /// The first index that must be retained.
        below: Index,
    },
    /// A new body for the membership file, which is durable before any later record unless the
    /// disk is full.
    Membership(Vec<u8>),
    /// A commit hint for the next recovery. It does not trigger an fsync.
    Committed {
        /// The index of the last committed entry.
        index: Index,
        term: Term,
    },
}

/// An open WAL: its in-memory log, its disk writer, and the recovered state.
#[derive(Debug)]
pub struct OpenedLog {
    /// The in-memory side of the WAL, used by the node's event loop to append and read entries.
    pub log: Log,
    /// The disk side of the WAL, used by the thread that writes and fsyncs records.
    pub writer: Writer,
    /// The state from which Raft is initialized.
    pub recovered: RecoveredState,
}

/// The state recovered from the WAL. All of it is durable.
#[derive(Clone, Debug)]
pub struct RecoveredState {
    pub is_new: bool,
    /// Term, vote and the commit hint.
    pub hard_state: HardState,
    /// The index and term that precede the first entry.
    pub base: (Index, Term),
    /// The newest snapshot that was reported durable, if any.
    pub snapshot: Option<(Index, Term)>,
    /// The metadata of all recovered log entries, in index order.
    pub entries: Vec<EntryMeta>,
    /// Recovery messages for the operator, such as a discarded torn tail or files moved aside.
    pub notes: Vec<String>,
}

/// The result of a step that needs disk space. A full disk is not an [`Error`], because the first
/// error is permanent, whereas such a step can be repeated once space is freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
enum WriteOutcome {
    Done,
    DiskFull,
}

/// A WAL error. It is `Clone` because a failed writer returns the same error on every call.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The disk is full. [`open`] can be retried after space is freed, but a [`Writer`] that
    /// returns this error has failed permanently.
    #[error("cannot {op} {}: {full}", path.display())]
    NoSpace {
        op: &'static str,
        /// The file that the operation failed on.
        path: PathBuf,
        /// The limit that was reached: disk capacity, quota or file size.
        full: disk::SpaceLimit,
    },
    /// Another process has the directory open.
    #[error(
        "{} is locked: another process is using this data directory; stop it first",
        path.display()
    )]
    Locked { path: PathBuf },
    /// Data that this node wrote, and may have acknowledged, is missing or corrupt.
    #[error("{0}. Nothing was changed")]
    Corrupt(Corruption),
    /// The WAL was written in an unsupported format version.
    #[error("{} {}", path.display(), version_text(*version))]
    Version { path: PathBuf, version: u16 },
    /// The directory belongs to another node or cluster.
    #[error(
        "{} belongs to {} of cluster {}, but this is {} of cluster {}: check the data \
         directory in the configuration",
        path.display(), found.node, hex(&found.cluster), expected.node, hex(&expected.cluster)
    )]
    Foreign {
        /// The file that belongs to another owner.
        path: PathBuf,
        /// The identity of the node that is starting.
        expected: Identity,
        /// The identity recorded in the file.
        found: Identity,
    },
    /// The directory contains no WAL.
    #[error("no WAL found in {}", .0.display())]
    Empty(PathBuf),
    /// The entry was purged because a snapshot covers it.
    #[error("entry {index} was purged (first available: {first})")]
    Purged {
        index: Index,
        /// The first readable entry.
        first: Index,
    },
    /// A disk operation failed. The state on disk is unknown until the next recovery.
    #[error(transparent)]
    Disk(disk::Error),
}

impl From<disk::Error> for Error {
    fn from(error: disk::Error) -> Error {
        match error {
            disk::Error::NoSpace { op, path, full } => Error::NoSpace { op, path, full },
            disk::Error::Locked { path } => Error::Locked { path },
            error @ (disk::Error::Displaced { .. } | disk::Error::Io { .. }) => Error::Disk(error),
        }
    }
}

impl Error {
    /// Whether the WAL was written by a newer version of Quicraft.
    pub fn needs_newer(&self) -> bool {
        matches!(self, Error::Version { version, .. } if *version > segment::OLDER_VERSION)
    }
}

fn version_text(version: u16) -> String {
    if version <= segment::OLDER_VERSION {
        format!(
            "was written by an older quicraft (WAL format version {version}): use `quicraft \
             snapshot restore DATA` to import the data directory into a new cluster"
        )
    } else {
        format!(
            "uses WAL format version {version}, which this binary does not support: use the \
             quicraft version that wrote it, or a later one"
        )
    }
}

/// The segment and byte offset at which a record is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EntryLocation {
    segment: u32,
    offset: u32,
}

/// A memory-mapped segment, from which [`Log`] reads entries.
#[derive(Clone, Debug)]
struct SegmentMap {
    seq: u32,
    path: Arc<Path>,
    codec: format::Codec,
    map: Arc<dyn disk::Map>,
}

impl SegmentMap {
    /// Reads the entry at `offset`, and stores its body in `body`. `None` if the entry exceeds
    /// `limit` bytes in wire format.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the record fails verification or is not the entry `index`.
    fn read_entry(
        &self,
        offset: u32,
        index: Index,
        limit: usize,
        body: &mut Vec<u8>,
    ) -> Result<Option<(Term, EntryKind)>, Error> {
        let start = offset as usize;
        let corrupt = |reason: &str| Error::Corrupt(Corruption::new(&self.path, start, reason));
        let mut header = [0; format::BLOCK_BYTES];
        self.map.read_at(start, &mut header);
        let head = self.codec.decode_header(offset.into(), &header);
        let head = head.ok_or_else(|| corrupt("invalid record header"))?;
        let body_bytes = head.body_bytes as usize;
        let is_expected = head.kind == format::Kind::Entry
            && head.index == index
            && start + head.record_bytes() <= self.map.bytes();
        let kind = EntryKind::from_u8(head.flags).filter(|_| is_expected);
        let kind = kind.ok_or_else(|| corrupt("the record is not the expected entry"))?;
        if body_bytes + ENTRY_HEADER_BYTES > limit {
            return Ok(None);
        }
        body.clear();
        body.resize(head.record_bytes() - format::BLOCK_BYTES, 0);
        self.map.read_at(start + format::BLOCK_BYTES, body);
        if !self.codec.body_is_valid(offset.into(), &head, body) {
            return Err(corrupt("checksum mismatch in the entry body"));
        }
        self.codec.mask(body);
        body.truncate(body_bytes);
        Ok(Some((head.term, kind)))
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A location in the WAL where the disk returned different bytes than were written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    pub path: PathBuf,
    /// The byte offset of the corruption in the file.
    pub offset: u64,
    /// A description of the inconsistency, for the operator.
    pub reason: String,
}

impl Corruption {
    fn new(path: &Path, offset: usize, reason: impl Into<String>) -> Corruption {
        Corruption { path: path.to_owned(), offset: offset as u64, reason: reason.into() }
    }
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is corrupt at offset {}: {}", self.path.display(), self.offset, self.reason)
    }
}

/// The default number of entries recovered despite a snapshot, for followers that briefly lag.
const ENTRIES_RETAINED: u64 = 4096;
/// The default segment size.
pub const SEGMENT_BYTES: u64 = 16 << 20;
/// The minimum segment size: enough for the header, the initial state records and a few entries.
pub const SEGMENT_BYTES_MIN: u64 = 16 << 10;
/// The maximum configurable segment size. Recovery loads an entire segment into memory.
pub const SEGMENT_BYTES_MAX: u64 = 1 << 30;
// Offsets within a segment must fit in 32 bits, even in a segment enlarged for the largest entry.
const _: () =
    assert!(SEGMENT_BYTES_MAX < u32::MAX as u64 && (BODY_BYTES_MAX as u64) < SEGMENT_BYTES_MAX);
const _: () = assert!(SEGMENT_BYTES_MIN <= SEGMENT_BYTES && SEGMENT_BYTES <= SEGMENT_BYTES_MAX);
