//! Replicated commands. The body of a `Command` log entry is an owner followed by a [`Command`].
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 8 | owner ([`Principal`]), little-endian |
//! | 8 | | command, in postcard: exactly the bytes of the client's `Write` frame |
//! | | | optional since feature level 9: an [`EntryStamp`], in postcard |
//!
//! The leader sets the owner and the stamp from the client's certificate, or from the client
//! identity in a forwarded write. They are never taken from the command.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::author::{AUTHOR_BYTES_MAX, EntryStamp};
use super::compression::CompressedValue;
use super::lease::LeaseId;
use super::migration::{MigrationOp, MigrationRefusal, Runner};
use super::txn::{NewValue, Step, Txn};
use super::users::{MetadataOp, UsersRefusal};
use super::{Malformed, decode};

/// The owner of a command: a client or node, identified by name regardless of its role, or the
/// cluster itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Principal(pub u64);

impl Principal {
    /// The cluster itself, which owns the internal commands that a leader proposes.
    pub const CLUSTER: Principal = Principal(0);
    /// The size of an encoded principal.
    pub const BYTES: usize = 8;

    /// Encodes the principal as the prefix of an entry's body.
    pub fn to_bytes(self) -> [u8; Principal::BYTES] {
        self.0.to_le_bytes()
    }
}

/// Decodes the owner and command of an entry's body.
///
/// # Errors
/// As [`decode_stamped_entry`].
pub fn decode_entry(body: &[u8]) -> Result<(Principal, Command<'_>), Malformed> {
    decode_stamped_entry(body).map(|(owner, command, _)| (owner, command))
}

/// Decodes the owner, command and stamp of an entry's body. Every reader of the log uses this
/// function.
///
/// # Errors
/// [`Malformed`] if the body cannot be decoded, or if an internal command is not owned by the
/// cluster.
pub fn decode_stamped_entry(
    body: &[u8],
) -> Result<(Principal, Command<'_>, Option<EntryStamp<'_>>), Malformed> {
    let (owner, command) =
        body.split_first_chunk::<{ Principal::BYTES }>().ok_or(Malformed("owner"))?;
    let owner = Principal(u64::from_le_bytes(*owner));
    let (command, rest) =
        postcard::take_from_bytes::<Command<'_>>(command).map_err(|_| Malformed("command"))?;
    if command.is_internal() && owner != Principal::CLUSTER {
        return Err(Malformed("command owner"));
    }
    let stamp: Option<EntryStamp<'_>> =
        if rest.is_empty() { None } else { Some(decode(rest, "entry stamp")?) };
    if stamp.and_then(|stamp| stamp.author).is_some_and(|author| author.len() > AUTHOR_BYTES_MAX) {
        return Err(Malformed("entry stamp"));
    }
    Ok((owner, command, stamp))
}

/// A cluster's feature level, which determines the commands allowed in its log and the sections in
/// its snapshots. It only increases (see [`super::level`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Level(pub u32);

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A client session ID: the log index of the entry that opened it, so it is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u64);

/// A version of the key space, starting at 1. It increases with each command that changes a key,
/// and with no other command, so it differs from the log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Revision(pub u64);

impl Revision {
    /// The revision after this one.
    ///
    /// # Panics
    /// At `u64::MAX`, which no cluster reaches.
    pub fn next(self) -> Revision {
        self.plus(1)
    }

    /// The revision `count` changes later.
    ///
    /// # Panics
    /// On overflow, see [`Revision::next`].
    pub fn plus(self, count: u64) -> Revision {
        Revision(self.0.checked_add(count).expect("revisions start at 1 and cannot overflow"))
    }
}

/// The revision of an empty store.
impl Default for Revision {
    fn default() -> Revision {
        Revision(1)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One replicated command. Time enters the store only through [`Command::Clock`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command<'a> {
    /// Advances log time, the replicated clock. The store's time never goes backward. Internal to
    /// the cluster.
    Clock {
        /// The new log time in Unix milliseconds.
        now_ms: u64,
    },
    /// Opens a session for the entry's owner. The outcome is [`Outcome::SessionOpened`].
    OpenSession,
    /// Closes a session.
    CloseSession(SessionId),
    /// A write within a session, applied exactly once even if it is retried.
    Write {
        /// The session of the write.
        session: SessionId,
        /// The write's unique sequence number within the session, starting at 1.
        seq: u64,
        /// The client has received all outcomes below this sequence number, so they may be dropped.
        acked_below: u64,
        /// The operation to apply.
        #[serde(borrow)]
        op: Op<'a>,
    },
    /// A sessionless write, applied at most once even if it is retried.
    WriteOnce {
        /// A random ID that is unique among the owner's sessionless writes.
        id: u64,
        /// A log index that some node had applied before the write was first sent. If outcomes that
        /// recent were already discarded, the write may be a duplicate and is rejected.
        since_index: u64,
        /// The operation to apply.
        #[serde(borrow)]
        op: Op<'a>,
    },
    /// Compacts the history below a revision, which the leader chooses from log time and the
    /// configured retention. Internal to the cluster.
    Compact {
        /// The oldest revision that stays readable, capped at the current revision.
        below: u64,
    },
    /// Raises the cluster's feature level, unless it is already that high. Internal to the cluster.
    RaiseLevel {
        /// The new feature level.
        to: Level,
    },
    /// Expires leases. Each lease that has keys creates its own revision. Internal to the cluster.
    ExpireLeases {
        /// The expired leases.
        ids: Vec<LeaseId>,
    },
    /// Checkpoints the remaining TTL of leases without a recent keep-alive, so that the next leader
    /// knows it. Internal to the cluster.
    CheckpointLeases {
        /// Each lease with its remaining TTL in milliseconds.
        left_ms: Vec<(LeaseId, u64)>,
    },
    /// Resets a lease to its full TTL, undoing [`Command::CheckpointLeases`]. Internal to the
    /// cluster.
    RenewLease {
        /// The lease to renew.
        id: LeaseId,
    },
}

impl Command<'_> {
    /// Whether the command is internal: only a leader may propose it, on behalf of the cluster.
    pub fn is_internal(&self) -> bool {
        match self {
            Command::Clock { .. }
            | Command::Compact { .. }
            | Command::RaiseLevel { .. }
            | Command::ExpireLeases { .. }
            | Command::CheckpointLeases { .. }
            | Command::RenewLease { .. } => true,
            Command::OpenSession
            | Command::CloseSession(_)
            | Command::Write { .. }
            | Command::WriteOnce { .. } => false,
        }
    }
}

/// A write operation. The first three variants are shorthands for single-step transactions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op<'a> {
    /// Sets the key to a value.
    Put {
        /// The key, 1 to `KEY_BYTES_MAX` bytes long.
        #[serde(borrow, with = "serde_bytes")]
        key: &'a [u8],
        /// The value: arbitrary bytes up to the configured limit.
        #[serde(borrow, with = "serde_bytes")]
        value: &'a [u8],
    },
    /// Deletes the key. A missing key is not an error.
    Delete {
        /// The key, 1 to `KEY_BYTES_MAX` bytes long.
        #[serde(borrow, with = "serde_bytes")]
        key: &'a [u8],
    },
    /// Appends to the key's value. A missing key counts as an empty value. The key keeps its lease.
    Append {
        /// The key, 1 to `KEY_BYTES_MAX` bytes long.
        #[serde(borrow, with = "serde_bytes")]
        key: &'a [u8],
        /// The bytes to append.
        #[serde(borrow, with = "serde_bytes")]
        value: &'a [u8],
    },
    /// Applies a transaction atomically.
    Transact(#[serde(borrow)] Txn<'a>),
    /// Creates a lease.
    GrantLease {
        /// An unused lease ID.
        id: LeaseId,
        /// The requested TTL in seconds, which the store clamps to the allowed range.
        ttl_s: u64,
    },
    /// Revokes a lease and deletes its keys, all in one revision.
    RevokeLease {
        /// The lease to revoke.
        id: LeaseId,
    },
    /// Compacts the history below a revision.
    Compact {
        /// The oldest revision that stays readable.
        revision: u64,
    },
    /// Changes users and roles.
    Users(MetadataOp),
    /// Revokes a lease only if no keys are attached to it.
    RevokeUnused {
        /// The lease to revoke.
        id: LeaseId,
    },
    /// A step of a live migration from etcd.
    Migrate {
        /// Who drives the migration.
        runner: Runner,
        /// The step.
        #[serde(borrow)]
        op: MigrationOp<'a>,
    },
    /// Like [`Op::Put`], with a value that a node has compressed.
    PutCompressed {
        /// The key, 1 to `KEY_BYTES_MAX` bytes long.
        #[serde(borrow, with = "serde_bytes")]
        key: &'a [u8],
        /// The value.
        #[serde(borrow)]
        value: CompressedValue<'a>,
    },
    /// Adds a compression dictionary. The outcome is [`Outcome::TxnInvalid`] if its number is
    /// taken.
    AddDictionary {
        /// The number of dictionaries so far.
        number: u8,
        /// The zstd dictionary.
        #[serde(borrow, with = "serde_bytes")]
        content: &'a [u8],
    },
}

impl<'a> Op<'a> {
    /// Whether the operation changes what a migration copies, and so is rejected during one.
    pub fn conflicts_with_migration(&self) -> bool {
        match self {
            Op::Migrate { .. } => false,
            Op::Users(MetadataOp::CreateConfinedToken { .. }) => true,
            Op::Users(op) => op.changes_permissions(),
            _ => true,
        }
    }

    /// The key that a single-key operation changes.
    pub fn key(&self) -> Option<&'a [u8]> {
        match self {
            Op::Put { key, .. }
            | Op::PutCompressed { key, .. }
            | Op::Delete { key }
            | Op::Append { key, .. } => Some(key),
            Op::Transact(_)
            | Op::GrantLease { .. }
            | Op::RevokeLease { .. }
            | Op::Compact { .. }
            | Op::Users(_)
            | Op::RevokeUnused { .. }
            | Op::AddDictionary { .. }
            | Op::Migrate { .. } => None,
        }
    }

    /// The key and value of each put, whether or not its branch is executed.
    pub fn puts(&self) -> impl Iterator<Item = (&'a [u8], NewValue<'a>)> {
        let (single, steps) = match *self {
            Op::Put { key, value } => (Some((key, NewValue::Set(value))), &[][..]),
            Op::PutCompressed { key, value } => (Some((key, NewValue::Compressed(value))), &[][..]),
            Op::Transact(ref txn) => (None, &txn.steps[..]),
            _ => (None, &[][..]),
        };
        single.into_iter().chain(steps.iter().filter_map(|step| match *step {
            Step::Put { key, value, .. } => Some((key, value)),
            _ => None,
        }))
    }

    /// Replaces the values of [`Op::puts`] with their compressed forms. `None` keeps a value.
    pub fn replace_values(
        &mut self,
        mut values: impl Iterator<Item = Option<CompressedValue<'a>>>,
    ) {
        match *self {
            Op::Put { key, .. } if let Some(value) = values.next().flatten() => {
                *self = Op::PutCompressed { key, value };
            }
            Op::Transact(ref mut txn) => {
                for step in &mut txn.steps {
                    if let Step::Put { value, .. } = step {
                        *value = values.next().flatten().map_or(*value, NewValue::Compressed);
                    }
                }
            }
            _ => {}
        }
    }

    /// Whether the operation has a compressed value or a dictionary, which no client may send.
    pub fn uses_compression(&self) -> bool {
        matches!(self, Op::AddDictionary { .. })
            || self.puts().any(|(_, value)| matches!(value, NewValue::Compressed(_)))
    }
}

/// The replicated result of a command: the same on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The write was applied, now or by an earlier attempt.
    Written {
        /// The new revision, or the current one if nothing changed.
        revision: u64,
        /// Whether the key existed before.
        existed: bool,
    },
    /// A session was opened.
    SessionOpened(SessionId),
    /// The command succeeded and has no result, as for `Clock` and `CloseSession`.
    Done,
    /// The session expired, was evicted, or belongs to another client; or a sessionless write is
    /// older than the retained outcomes. This attempt applied nothing.
    SessionUnknown,
    /// The outcome for this sequence number was already discarded. This attempt applied nothing.
    SequenceStale,
    /// The session or its owner has too many unacknowledged outcomes, or the write was compressed
    /// with a dictionary that has since been replaced. Nothing was applied.
    SessionFull,
    /// The value would grow beyond the limit; nothing was applied.
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// The key's length is not allowed; nothing was applied.
    KeyInvalid,
    /// The transaction was applied, now or by an earlier attempt.
    Transacted {
        /// The new revision, or the current one if nothing changed.
        revision: u64,
        /// Whether the comparisons of the first step succeeded; true if it has none.
        succeeded: bool,
        /// Whether the transaction created `revision`.
        has_changed: bool,
    },
    /// The transaction is invalid; nothing was applied.
    TxnInvalid,
    /// A put was to keep a key's value or lease, but the key does not exist; nothing was applied.
    KeyMissing,
    /// The lease was created or renewed.
    LeaseGranted {
        /// The granted TTL in seconds.
        ttl_s: u64,
    },
    /// There is no such lease; nothing was applied.
    LeaseUnknown,
    /// There is a lease with this id already; nothing was applied.
    LeaseExists,
    /// There are too many leases; nothing was applied.
    LeasesFull,
    /// A requested revision has been compacted; nothing was applied.
    Compacted {
        /// The oldest readable revision.
        oldest: u64,
    },
    /// A change to users or roles was rejected.
    UsersRefused(UsersRefusal),
    /// A requested revision is in the future; nothing was applied.
    FutureRevision {
        /// The current revision.
        newest: u64,
    },
    /// A step of a migration was rejected, or a write during one; nothing was applied.
    MigrationRefused(MigrationRefusal),
}

const _: () = assert!(size_of::<Outcome>() == 16, "keep Outcome small: one is cached per write");

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::encode;

    fn entry(owner: Principal, command: &Command<'_>) -> Vec<u8> {
        let mut command_bytes = Vec::new();
        encode(command, &mut command_bytes);
        [&owner.to_bytes()[..], &command_bytes].concat()
    }

    #[test]
    fn an_entry_records_the_owner_of_its_command() {
        let op = Op::Put { key: b"key", value: b"value" };
        let command = Command::Write { session: SessionId(7), seq: 1, acked_below: 1, op };
        let body = entry(Principal(0x0102_0304_0506_0708), &command);
        assert_eq!(body[..8], [8, 7, 6, 5, 4, 3, 2, 1]);
        assert_eq!(decode_entry(&body), Ok((Principal(0x0102_0304_0506_0708), command)));
        for cut in 0..body.len() {
            assert!(decode_entry(&body[..cut]).is_err(), "{cut} bytes");
        }
    }

    #[test]
    fn internal_commands_must_be_owned_by_the_cluster() {
        let clock = Command::Clock { now_ms: 1 };
        let compact = Command::Compact { below: 1 };
        for command in [clock, compact, Command::RaiseLevel { to: Level(2) }] {
            assert!(decode_entry(&entry(Principal::CLUSTER, &command)).is_ok());
            assert!(decode_entry(&entry(Principal(1), &command)).is_err(), "{command:?}");
        }
    }
}
