//! Maps request types and rejections to metric labels.

use crate::metrics::{Op, RequestResult};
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
pub(super) fn end(refusal: &Refusal) -> RequestResult {
    match refusal {
        Refusal::NotLeader { .. } => RequestResult::NotLeader,
        Refusal::Busy { .. } => RequestResult::Busy,
        Refusal::TooLarge { .. } => RequestResult::TooLarge,
        Refusal::NoSpace => RequestResult::NoSpace,
        Refusal::Unknown => RequestResult::Unknown,
        Refusal::Compacted { .. } => RequestResult::Compacted,
        Refusal::Denied { .. } => RequestResult::Denied,
        Refusal::Invalid { .. } => RequestResult::Invalid,
        Refusal::LevelTooLow { .. } => RequestResult::LevelTooLow,
    }
}
