//! The requests that wait for a snapshot or a defragmentation.

use crate::node::maintenance::SETTLE_TICKS;
use crate::node::{Responder, Response};
use crate::proto::client::Refusal;
use crate::raft::Index;

#[derive(Default)]
pub(crate) struct Waiters {
    /// Each with the minimum index that the snapshot must cover.
    pub(crate) snapshots: Vec<(Responder, Index)>,
    /// Whether a checkpoint just failed, so that the requests that still wait are rejected.
    pub(super) has_failed: bool,
    pub(super) defragmentations: Vec<Responder>,
    /// The finished defragmentations, each with the ticks until its space has been released.
    settling: Vec<(Responder, u32)>,
}

impl Waiters {
    pub(super) fn advance(&mut self, ticks: u32) {
        self.settling.iter_mut().for_each(|(_, left)| *left = left.saturating_sub(ticks));
    }

    pub(super) fn on_defragmented(&mut self, result: &Result<(), Refusal>) {
        for responder in self.defragmentations.drain(..) {
            match result {
                Ok(()) => self.settling.push((responder, SETTLE_TICKS)),
                Err(refusal) => responder.refuse(refusal.clone()),
            }
        }
    }

    pub(super) fn respond(&mut self, newest: Index, is_corrupt: bool) {
        let saved = self.snapshots.extract_if(.., |(_, least)| newest >= *least && !is_corrupt);
        let settled = self.settling.extract_if(.., |(_, left)| *left == 0).map(|(it, _)| it);
        saved
            .map(|(it, _)| it)
            .chain(settled)
            .for_each(|it| it.respond(Response::Snapshot(newest)));
    }
}
