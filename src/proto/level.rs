//! Feature levels, which let nodes of different versions share one Raft log.
//!
//! Each command requires a [`Level`] ([`needed`]), and each binary supports the levels up to some
//! maximum ([`Levels::OWN`]), which a node advertises to its peers. Once all members support a
//! higher level, the leader raises the cluster's level with a log entry (see `node::members`).
//!
//! A leader never proposes a command above the cluster's level, so the entry that raises the level
//! precedes every command that an older binary does not know. An older node can decode that entry,
//! and stops there.
//!
//! # The floor
//!
//! Every member supports [`FLOOR`], because a node rejects any peer that does not. Stored data can
//! have a lower level: a new cluster starts at [`Level::FIRST`], and an import or a restore at the
//! level of its data. A leader raises such a level without waiting for the other members, and a
//! node neither accepts nor forwards a write before it has applied that entry.
//!
//! Only the store therefore distinguishes the levels below the floor, because they decide what an
//! old log entry does, and which files represent the result.

use super::command::{Command, Level, Op};
use super::limits::{KEY_BYTES_MAX, LEASES_MAX, SHORT_KEY_BYTES_MAX};
use super::users::MetadataOp;

/// The lowest feature level at which a node accepts writes, and which its peers must support.
pub const FLOOR: Level = Level(13);
/// The release through which a running cluster is upgraded if a member is below [`FLOOR`].
pub const INTERMEDIATE_RELEASE: &str = "0.1.4";

impl Level {
    /// The level of an empty store.
    pub const FIRST: Level = Level(1);
}

impl Default for Level {
    fn default() -> Level {
        Level::FIRST
    }
}

/// The first feature level at which large values are stored separately from their keys.
pub const EXTENTS: Level = Level(4);
/// The first level at which consecutive snapshots share the files that hold large values.
pub const VALUE_FILES: Level = Level(5);
/// The first level at which the keys may be sharded, and snapshots have a section for the shards.
pub const SHARDS: Level = Level(6);
/// The first level at which snapshots also share key files. Transfers skip files that the receiver
/// has, and nodes fetch corrupt shards from each other.
pub const CHUNKS: Level = Level(7);
/// The first level at which a client can be confined to key ranges on every port.
pub const CONFINEMENT: Level = Level(9);
/// The first level at which a client's ranges begin with the use of its join token and end with its
/// revocation.
pub const TOKEN_GRANTS: Level = Level(10);
/// The first level at which a lease records the client that created it.
pub const LEASE_OWNERS: Level = Level(10);
/// The first level that records read-only clients permanently, and decides a client's default role.
pub const DEFAULT_ROLES: Level = Level(11);
/// The first level at which shared snapshot files have parity, so that a node may keep one copy.
pub const PARITY: Level = Level(11);
/// The first level at which log entries and snapshots record the author and time of each revision.
pub const AUTHORS: Level = Level(9);
/// The first level at which a write can use only the newest dictionary, so that a node may drop the
/// other dictionaries.
pub const DICTIONARY_REMOVAL: Level = Level(12);
/// The first level with keys above [`SHORT_KEY_BYTES_MAX`], and more than [`LEASES_MAX`] leases.
pub const ETCD_LIMITS: Level = Level(13);
/// The first level at which a certificate can have the `backup` role.
pub const BACKUP_ROLE: Level = Level(14);
/// The first level at which the user of a confined client can be given a password.
pub const CLIENT_PASSWORDS: Level = Level(14);
/// The first level at which one command creates the root user and enables authentication, and the
/// store remembers that authentication has been enabled.
pub const ROOT_PASSWORD: Level = Level(14);
/// The first level that records which nodes have the intermediate CA's key.
pub const SIGNER_KEYS: Level = Level(14);
/// The first level at which a revocation is never dropped. A later CA can renew a revoked
/// certificate offline, and the renewal outlives the CAs that the cluster had at the revocation.
pub const PERMANENT_REVOCATIONS: Level = Level(14);
/// The first level that records when the keys with a TTL expire, also after they are deleted.
pub const KEY_EXPIRIES: Level = Level(14);

/// The first level at which every member's placeholder for etcd's database is unreadable.
pub const UNREADABLE_PLACEHOLDER: Level = Level(14);

/// The first level at which a manually issued certificate can state that it is confined.
pub const CONFINED_CERTIFICATES: Level = Level(14);

/// The size of the longest key that a store at this level accepts.
pub fn key_bytes_max(level: Level) -> usize {
    if level >= ETCD_LIMITS { KEY_BYTES_MAX } else { SHORT_KEY_BYTES_MAX }
}

/// The number of leases that a store at this level accepts.
pub fn leases_max(level: Level) -> usize {
    if level >= ETCD_LIMITS { usize::MAX } else { LEASES_MAX }
}

/// The feature levels that one version of the binary knows.
#[derive(Clone, Copy, Debug)]
pub struct Levels {
    /// The level to which a leader raises the cluster without waiting for the other members.
    pub floor: Level,
    /// The highest supported level.
    pub highest: Level,
    /// Returns the minimum cluster level at which a command may be proposed.
    pub needed: fn(&Command<'_>) -> Level,
}

impl Levels {
    /// The levels of this build. A release that adds a command or a required snapshot section
    /// raises `highest` by one.
    pub const OWN: Levels = Levels { floor: FLOOR, highest: Level(14), needed };

    /// Whether this version can apply the command.
    pub fn supports(&self, command: &Command<'_>) -> bool {
        (self.needed)(command) <= self.highest
    }
}

/// The minimum feature level for a command.
pub fn needed(command: &Command<'_>) -> Level {
    match command {
        Command::Clock { .. }
        | Command::Compact { .. }
        | Command::OpenSession
        | Command::CloseSession(_)
        | Command::ExpireLeases { .. }
        | Command::CheckpointLeases { .. }
        | Command::RenewLease { .. } => FLOOR,
        Command::Write { op, .. } | Command::WriteOnce { op, .. } => match op {
            Op::Users(MetadataOp::InitializeRoot { .. }) => ROOT_PASSWORD,
            Op::Users(MetadataOp::RecordSignerKey { .. }) => SIGNER_KEYS,
            Op::Put { .. }
            | Op::PutCompressed { .. }
            | Op::Append { .. }
            | Op::Delete { .. }
            | Op::Transact(_)
            | Op::GrantLease { .. }
            | Op::RevokeLease { .. }
            | Op::RevokeUnused { .. }
            | Op::Compact { .. }
            | Op::AddDictionary { .. }
            | Op::Migrate { .. }
            | Op::Users(_) => FLOOR,
        },
        Command::RaiseLevel { to } => *to,
    }
}
