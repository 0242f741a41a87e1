//! Decodes and validates Raft frames from peers, including their entries.

use bytes::Bytes;

use crate::proto::{self, Malformed, peer};
use crate::raft::{Body, EntryKind, EntryMeta, INDEX_MAX, Membership, Message, Payload};
use crate::wal::Batch;

/// Decodes the body of a `Raft` frame.
///
/// # Errors
/// [`Malformed`] for an invalid message, entry or membership.
pub fn decode_message(bytes: &Bytes) -> Result<(Message, Option<Batch>), Malformed> {
    let (mut message, rest) = peer::decode_message(bytes)?;
    let rest = bytes.slice_ref(rest);
    let Body::AppendEntries { prev_log_index, entries, .. } = &mut message.body else {
        return if rest.is_empty() { Ok((message, None)) } else { Err(Malformed("message")) };
    };
    if rest.is_empty() {
        return Ok((message, None));
    }
    if prev_log_index.0 >= INDEX_MAX {
        return Err(Malformed("index"));
    }
    let batch = Batch::decode(prev_log_index.next(), rest).map_err(|_| Malformed("log entries"))?;
    *entries = metas(&batch)?;
    Ok((message, Some(batch)))
}

/// The Raft metadata of a batch's entries.
///
/// # Errors
/// [`Malformed`] if a membership entry does not hold a membership.
pub(super) fn metas(batch: &Batch) -> Result<Vec<EntryMeta>, Malformed> {
    let mut metas = Vec::with_capacity(batch.len());
    for (entry, body) in batch.borrowed() {
        let payload = payload(entry.kind, body)?;
        metas.push(EntryMeta { term: entry.term, bytes: entry.body_bytes, payload });
    }
    Ok(metas)
}

/// The Raft payload of an entry: its kind, and the membership if it contains one.
///
/// # Errors
/// [`Malformed`] if a membership entry does not hold a membership.
pub(super) fn payload(kind: EntryKind, body: &[u8]) -> Result<Payload, Malformed> {
    Ok(match kind {
        EntryKind::Noop => Payload::Noop,
        EntryKind::Command => Payload::Command,
        EntryKind::Membership => {
            let membership: Membership = proto::decode(body, "membership")?;
            Payload::Membership(check_membership(membership)?)
        }
    })
}

/// Validates a membership from untrusted input.
///
/// # Errors
/// [`Malformed`] if the membership is invalid.
pub fn check_membership(membership: Membership) -> Result<Membership, Malformed> {
    if membership.is_sane() { Ok(membership) } else { Err(Malformed("membership")) }
}
