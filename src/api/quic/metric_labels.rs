//! Maps request types and rejections to metric labels.

use crate::metrics::{End, Op};
use crate::proto::client::Refusal;
use crate::proto::frame::FrameKind;

/// Returns the `op` label for a request frame.
pub(super) fn op(kind: FrameKind) -> Op {
    match kind {
        FrameKind::Get => Op::Get,
        FrameKind::Scan => Op::Scan,
        FrameKind::Transact | FrameKind::TransactAnywhere | FrameKind::Query => Op::Transaction,
        FrameKind::Watch => Op::Watch,
        FrameKind::GetSnapshot => Op::Snapshot,
        FrameKind::Status | FrameKind::Hello | FrameKind::Inspect => Op::Status,
        _ => Op::Write,
    }
}

/// Returns the `code` label for a rejected request.
pub(super) fn end(refusal: &Refusal) -> End {
    match refusal {
        Refusal::NotLeader { .. } => End::NotLeader,
        Refusal::Busy { .. } => End::Busy,
        Refusal::TooLarge { .. } => End::TooLarge,
        Refusal::NoSpace => End::NoSpace,
        Refusal::Unknown => End::Unknown,
        Refusal::Compacted { .. } => End::Compacted,
        Refusal::Denied { .. } => End::Denied,
        Refusal::Invalid { .. } => End::Invalid,
        Refusal::LevelTooLow { .. } => End::LevelTooLow,
    }
}
