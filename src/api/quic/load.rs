//! Attributes native requests to their client and to the prefixes of their keys.
//!
//! Status requests are not counted, because the client library sends them as keep-alive pings.

use super::watch;
use crate::proto;
use crate::proto::client::{Get, Query, Scan};
use crate::proto::command::{Command, Op};
use crate::proto::frame::{Frame, FrameKind, HEADER_BYTES};
use crate::proto::usage::Load;
use crate::server::{ClientLoad, PrefixSampler};

/// Counts the requests that have arrived together, whether or not they are valid and authorized.
pub(super) fn count_requests(frames: &[Frame], client: &ClientLoad, prefixes: &PrefixSampler) {
    let mut sum = Load::default();
    for frame in frames.iter().filter(|frame| frame.kind != FrameKind::Status) {
        sum.requests += 1;
        sum.writes += u64::from(is_write(frame.kind));
        sum.received_bytes += bytes(frame) as u64;
    }
    client.add(sum);
    if prefixes.is_measuring() {
        for frame in frames {
            let load = || Load::request(is_write(frame.kind), bytes(frame));
            prefixes.record_with(bytes(frame), || Some((first_key(frame)?, load())));
        }
    }
}

fn bytes(frame: &Frame) -> usize {
    HEADER_BYTES + frame.body.len()
}

fn is_write(kind: FrameKind) -> bool {
    use FrameKind::{Transact, TransactAnywhere, Write, WriteAnywhere};
    matches!(kind, Write | WriteAnywhere | Transact | TransactAnywhere)
}

/// The key that a request is counted for, if it has one.
fn first_key(frame: &Frame) -> Option<&[u8]> {
    let body = &frame.body[..];
    match frame.kind {
        FrameKind::Get => Some(proto::decode::<Get<'_>>(body, "get").ok()?.key),
        FrameKind::Scan => Some(proto::decode::<Scan<'_>>(body, "scan").ok()?.from),
        FrameKind::Watch => Some(watch::decode(body).ok()?.0.keys.from),
        FrameKind::Query => proto::decode::<Query<'_>>(body, "query").ok()?.txn.first_key(),
        kind if is_write(kind) => match proto::decode(body, "command").ok()? {
            Command::Write { op, .. } | Command::WriteOnce { op, .. } => match op {
                Op::Transact(txn) => txn.first_key(),
                op => op.key(),
            },
            _ => None,
        },
        _ => None,
    }
}
