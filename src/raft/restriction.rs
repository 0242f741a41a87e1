//! Restrictions that the caller places on members that lack memory or disk space.
//!
//! A restriction affects only what a leader sends and whom it promotes. To Raft, a paused member is
//! a slow follower, so safety does not depend on restrictions.

use std::collections::BTreeMap;

use super::progress::State;
use super::role::Role;
use super::{NodeId, Raft, Restriction};

impl Raft {
    /// The members that are currently restricted.
    pub fn restrictions(&self) -> &BTreeMap<NodeId, Restriction> {
        &self.restrictions
    }

    pub(super) fn on_restrict(&mut self, restrictions: BTreeMap<NodeId, Restriction>) {
        let before = std::mem::replace(&mut self.restrictions, restrictions);
        let Role::Leader(leader) = &mut self.role else { return };
        for (id, peer) in &mut leader.peers {
            // The response to a probe was ignored while the member was paused.
            let was_paused = before.get(id) == Some(&Restriction::Paused);
            if was_paused && matches!(peer.state, State::Probe { .. }) {
                peer.on_lost();
            }
        }
        self.replicate_to_all();
    }

    pub(super) fn is_paused(&self, id: NodeId) -> bool {
        self.restrictions.get(&id) == Some(&Restriction::Paused)
    }
}
