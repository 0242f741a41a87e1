//! The running state hash, which covers every applied command and its outcome.

use crate::proto;
use crate::proto::author::EntryStamp;
use crate::proto::command::{Command, Op, Outcome, Principal};
use crate::raft::Index;
use crate::store::keys::hash;

/// Returns a number for the operation's kind and a hash of its contents. For a sessionless write,
/// the caller adds 4 to the number to distinguish it from a write in a session.
fn op_hash(op: &Op<'_>) -> (u64, u64) {
    let (tag, key, value): (u64, &[u8], &[u8]) = match *op {
        Op::Put { key, value } => (4, key, value),
        Op::Delete { key } => (5, key, &[]),
        Op::Append { key, value } => (6, key, value),
        _ => return (12, encoded_hash(op)),
    };
    (tag, hash::hash64(hash::hash64(tag, key), value))
}

/// Hashes a value's encoding, which is stable because it is also stored in the Raft log.
fn encoded_hash(it: &impl serde::Serialize) -> u64 {
    let mut bytes = Vec::new();
    proto::encode(it, &mut bytes);
    hash::hash64(0, &bytes)
}

/// Mixes the stamp of an entry into the state hash.
#[inline]
pub(crate) fn with_stamp(state: u64, stamp: EntryStamp<'_>) -> u64 {
    let state = hash::mix(state, stamp.time_ms.unwrap_or(0));
    stamp.author.map_or(state, |author| hash::mix(state, hash::hash64(0, author)))
}

/// Returns the state hash after applying one more command.
pub(crate) fn next(
    state: u64,
    index: Index,
    owner: Principal,
    command: &Command<'_>,
    outcome: Outcome,
) -> u64 {
    let [kind, a, b, c] = match *command {
        Command::Clock { now_ms } => [1, now_ms, 0, 0],
        Command::OpenSession => [2, 0, 0, 0],
        Command::CloseSession(id) => [3, id.0, 0, 0],
        Command::Compact { below } => [7, below, 0, 0],
        Command::RaiseLevel { to } => [11, to.0.into(), 0, 0],
        Command::ExpireLeases { .. }
        | Command::CheckpointLeases { .. }
        | Command::RenewLease { .. } => [13, encoded_hash(command), 0, 0],
        Command::Write { session, seq, acked_below, ref op } => {
            let (tag, content) = op_hash(op);
            [tag, hash::mix(session.0, seq), acked_below, content]
        }
        Command::WriteOnce { id, since_index, ref op } => {
            let (tag, content) = op_hash(op);
            [tag + 4, id, since_index, content]
        }
    };

    let [result, detail, flag] = match outcome {
        Outcome::Written { revision, existed } => [1, revision, u64::from(existed)],
        Outcome::SessionOpened(id) => [2, id.0, 0],
        Outcome::Done => [3, 0, 0],
        Outcome::SessionUnknown => [4, 0, 0],
        Outcome::SequenceStale => [5, 0, 0],
        Outcome::SessionFull => [6, 0, 0],
        Outcome::TooLarge { limit } => [7, limit, 0],
        Outcome::KeyInvalid => [8, 0, 0],
        Outcome::Transacted { revision, succeeded, has_changed } => {
            [9, revision << 1 | u64::from(has_changed), u64::from(succeeded)]
        }
        Outcome::TxnInvalid => [10, 0, 0],
        Outcome::KeyMissing => [11, 0, 0],
        Outcome::LeaseGranted { ttl_s } => [12, ttl_s, 0],
        Outcome::LeaseUnknown => [13, 0, 0],
        Outcome::LeaseExists => [14, 0, 0],
        Outcome::LeasesFull => [15, 0, 0],
        Outcome::Compacted { oldest } => [16, oldest, 0],
        Outcome::FutureRevision { newest } => [17, newest, 0],
        Outcome::MigrationRefused(refusal) => [19, refusal as u64, 0],
        Outcome::UsersRefused(refusal) => [18, refusal as u64, 0],
    };

    let outcome = hash::mix(result << 1 | flag, detail);
    [kind, owner.0, a, b, c, outcome].into_iter().fold(hash::mix(state, index.0), hash::mix)
}
