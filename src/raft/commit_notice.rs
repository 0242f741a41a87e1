//! Commit notices, which send the commit index to a follower before the next entries or heartbeat.
//!
//! A notice is a [`Body::Heartbeat`] of round [`NOTICE_ROUND`]. It follows the entries on their
//! stream, and needs no response. A follower without clients declines notices, and then gets them
//! only for the first writes after a pause. During a stream of writes, the next entries carry the
//! commit index soon enough.

use super::progress::State;
use super::role::Role;
use super::{Body, Index, NodeId, Raft};

/// The round of a heartbeat that is only a commit notice. Rounds of real heartbeats start at 1.
pub const NOTICE_ROUND: u64 = 0;

impl Raft {
    /// Sends the commit index to the followers that lack it and should not wait for it.
    pub(super) fn send_commit_notices(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let is_occasional = !leader.commits.is_continuous();
        let due = leader.peers.iter().filter(|(_, peer)| {
            (peer.wants_notices || is_occasional) && peer.sent_commit < self.hard.commit_index
        });
        let due: Vec<NodeId> = due.map(|(&id, _)| id).collect();
        for to in due {
            self.send_commit_notice(to);
        }
    }

    /// Sends a follower the commit index, as far as it was sent the entries and lacks that index.
    pub(super) fn send_commit_notice(&mut self, to: NodeId) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&to) else { return };
        let commit_index = self.hard.commit_index.min(peer.next_index.previous());
        if peer.state == State::Replicate && commit_index > peer.sent_commit {
            peer.sent_commit = commit_index;
            self.send(to, Body::Heartbeat { commit_index, round: NOTICE_ROUND });
        }
    }

    pub(super) fn on_commit_notice(&mut self, commit_index: Index) {
        if let Role::Follower(follower) = &self.role {
            self.commit_up_to(commit_index.min(follower.verified_index));
        }
    }

    pub(super) fn request_notices(&mut self, wanted: bool) {
        if let Role::Follower(follower) = &self.role
            && let Some(leader) = follower.leader
        {
            self.send(leader, Body::CommitNotices { wanted });
        }
    }

    pub(super) fn on_notices_requested(&mut self, from: NodeId, wanted: bool) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&from)
        {
            peer.wants_notices = wanted;
        }
    }
}
