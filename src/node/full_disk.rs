//! Transfers leadership away from a leader whose disk is full, since another voter may have space.
//!
//! | previous transfer by this node | next transfer |
//! |---|---|
//! | none within [`ROUND_MS`] before it became leader | immediately |
//! | failed, or the new leader was lost | after [`ROUND_MS`] |
//! | another leader transferred leadership back | after [`PAUSE_MS`] |
//!
//! A new leader first waits for the next voter to respond. Meanwhile clients are told to retry,
//! since the next leader may have space.
//!
//! A node does not know whether its peers' disks are full. If all are, each node transfers
//! immediately and leadership quickly returns, so it rotates once per [`PAUSE_MS`].

use super::{Node, Output};
use crate::raft::{Event, NodeId, RoleKind, Term};
use crate::wal::DiskSpace;

/// The state that rate-limits leadership transfers caused by a full disk.
#[derive(Debug, Default)]
pub(super) struct LeaderTransfer {
    /// The time and term of this node's last transfer; `None` if it may transfer immediately.
    last: Option<(u64, Term)>,
    /// The last term in which this node campaigned as the target of a transfer.
    pub(super) chosen: Term,
    /// The last term in which this node was leader, and when that leadership started.
    led: (Term, u64),
    /// Whether this node will transfer leadership as soon as the next voter responds.
    pub(super) is_due: bool,
}

impl Node {
    /// Transfers leadership if the disk is full and the table in the module docs allows it.
    pub(super) fn maybe_transfer_leadership(&mut self, now_ms: u64, output: &mut Output) {
        let is_leader = self.raft.role() == RoleKind::Leader;
        if is_leader && self.leader_transfer.led.0 != self.term() {
            self.leader_transfer.led = (self.term(), now_ms);
        }
        self.leader_transfer.is_due = false;
        if let Some((at_ms, term)) = self.leader_transfer.last {
            let came_back =
                is_leader && self.term() != term && self.term() == self.leader_transfer.chosen;
            if now_ms < at_ms + if came_back { PAUSE_MS } else { ROUND_MS } {
                return;
            }
            self.leader_transfer.last = None;
        }
        if !is_leader || self.disk_space == DiskSpace::Available {
            return;
        }
        let is_new = now_ms < self.leader_transfer.led.1 + RESPONSE_TIMEOUT_MS;
        match self.next_transferee() {
            Some(transferee) if self.is_next(transferee) || !is_new => {
                self.leader_transfer.last = Some((now_ms, self.term()));
                self.step(Event::Transfer(Some(transferee)), None, output);
            }
            _ => self.leader_transfer.is_due = is_new && self.raft.membership().voters.len() > 1,
        }
    }

    /// Whether the transferee directly follows this node in ID order. Without this check the
    /// fastest voter would be chosen every time, and leadership would never rotate.
    fn is_next(&self, transferee: NodeId) -> bool {
        let own = self.raft.id();
        let voters = &self.raft.membership().voters;
        voters.iter().find(|&&id| id > own).or(voters.first()) == Some(&transferee)
    }
}

/// Enough time for leadership to rotate through all nodes with full disks.
const ROUND_MS: u64 = 60_000;
/// Long enough that three nodes with full disks do not trigger the `LeaderFlapping` alert.
const PAUSE_MS: u64 = 15 * 60_000;
/// The time within which a new leader hears from all live voters.
const RESPONSE_TIMEOUT_MS: u64 = 1000;
