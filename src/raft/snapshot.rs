//! Snapshot installation (Raft 7). The core decides which follower needs a snapshot, and whether a
//! received snapshot may replace the log. The caller transfers the data.

use super::effects::Write;
use super::progress::State;
use super::role::Role;
use super::{DataId, INDEX_MAX, Index, Membership, MembershipAt, NodeId, PeerMessage, Raft, Term};

impl Raft {
    /// Discards the entries up to `index`, which a durable snapshot covers.
    ///
    /// # Panics
    /// If an uncommitted entry would be removed.
    pub(super) fn on_compact(&mut self, index: Index) {
        assert!(index <= self.hard.commit_index, "cannot compact up to uncommitted index {index}");
        self.log.compact(index);
        self.durability.on_snapshot(index);
        self.maybe_commit();
    }

    pub(super) fn on_snapshot_sent(&mut self, to: NodeId, index: Option<Index>) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&to) else { return };
        if peer.state != State::Snapshot {
            return;
        }
        match index {
            // Only the follower can acknowledge the snapshot, so probe rather than assume a match.
            Some(index) => peer.become_probe(index.next()),
            None => peer.back_off_snapshots(self.config.heartbeat_ticks),
        }
        // After a failure, the next probe waits for a heartbeat response. Retrying immediately
        // would busy-loop on a dead peer.
        if index.is_some() {
            self.replicate_to(to);
        }
    }

    pub(super) fn on_snapshot_received(
        &mut self,
        from: NodeId,
        data: DataId,
        term: Term,
        index: Index,
        index_term: Term,
        membership: Membership,
    ) {
        let is_allowed = self.is_allowed(PeerMessage::Snapshot, from, data, term);
        let is_sane = is_allowed && index_term <= term && index.0 < INDEX_MAX;
        if !is_sane || !self.follow(term, from) {
            return;
        }
        if index <= self.hard.commit_index {
            // A stale snapshot is harmless: its entries are already committed here.
            let commit_index = self.hard.commit_index;
            self.on_verified(commit_index, commit_index);
            return;
        }
        let suffix_stays = self.log.term_at(index) == Some(index_term);
        if suffix_stays {
            self.hard.commit_index = index;
            self.log.compact(index);
            self.durability.on_snapshot(index);
        } else {
            self.log.reset(index, index_term, MembershipAt { index, membership });
            self.hard.commit_index = index;
            let id = self.durability.on_reset(index);
            self.effects.writes.push((id, Write::Reset { index, term: index_term }));
            if let Role::Follower(follower) = &mut self.role {
                follower.verified_index = index;
            }
        }
        self.effects.install_snapshot = true;
        self.on_verified(index, index);
    }
}
