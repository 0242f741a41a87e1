//! Confirms that a new set of voters can commit, before the membership entry takes effect.
//!
//! A membership applies as soon as it is appended, and cannot be undone without its own quorum. A
//! voter that was heard from recently may have crashed since, and one that responds to heartbeats
//! may have a hung disk or lag far behind. The leader therefore appends a no-op entry first, and
//! changes the voters only after the new quorum and any promoted learner have persisted that entry.

use std::collections::BTreeSet;

use super::progress::Progress;
use super::role::{Initiator, Leader, QuorumCheck, Role};
use super::{ChangeRefused, Membership, NodeId, Raft};

impl Raft {
    /// Starts the check for the joint membership `next`, which promotes or removes `member`.
    pub(super) fn start_quorum_check(
        &mut self,
        member: NodeId,
        next: Membership,
        initiator: Initiator,
    ) -> Result<(), ChangeRefused> {
        let Role::Leader(leader) = &self.role else { return Err(ChangeRefused::NotReady) };
        self.require_quorum(leader, &next, &self.active_members(leader))?;
        let index = self.append_noop();
        if let Role::Leader(leader) = &mut self.role {
            let check = QuorumCheck { member, next, initiator, index, age_ticks: 0 };
            leader.quorum_check = Some(Box::new(check));
        }
        self.replicate_to_all();
        Ok(())
    }

    /// Appends the membership if its check has succeeded, and aborts the change if it has failed.
    pub(super) fn maybe_finish_quorum_check(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let Some(check) = &leader.quorum_check else { return };
        let result = self.is_confirmed(leader, check);
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(check) = leader.quorum_check.take_if(|_| result != Ok(false)) else { return };
        match (result, check.initiator) {
            (Ok(_), _) => self.append_membership(check.next),
            (Err(why), Initiator::Caller) => {
                self.effects.change_aborted = Some((check.member, why))
            }
            (Err(_), Initiator::Leader) => {}
        }
    }

    /// Whether the check has succeeded. Returns an error if it can no longer succeed.
    fn is_confirmed(&self, leader: &Leader, check: &QuorumCheck) -> Result<bool, ChangeRefused> {
        if leader.transfer.is_some() {
            return Err(ChangeRefused::NotReady);
        }
        self.require_quorum(leader, &check.next, &self.active_members(leader))?;
        let mut persisted = peers_where(leader, |peer| peer.match_index >= check.index);
        if self.durability.index() >= check.index {
            persisted.insert(self.config.id);
        }
        let id = check.member;
        let result = match leader.peers.get(&id) {
            Some(peer) if check.next.voters.contains(&id) && !persisted.contains(&id) => {
                let last_index = self.log.last_index();
                Err(ChangeRefused::Behind { id, match_index: peer.match_index, last_index })
            }
            _ => self.require_quorum(leader, &check.next, &persisted),
        };
        match result {
            Err(_) if check.age_ticks < timeout_ticks(leader) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Whether this node is the leader, but has not heard from a quorum within the election
    /// timeout. It can take another election timeout to step down.
    pub fn is_isolated_leader(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let is_silent = |peer: &Progress| peer.silent_ticks >= self.config.election_ticks;
        leader.peers.values().any(is_silent)
            && !self.log.membership().has_quorum(&self.active_members(leader))
    }

    /// The leader, and the members that it has heard from within the election timeout.
    fn active_members(&self, leader: &Leader) -> BTreeSet<NodeId> {
        let mut active = peers_where(leader, |peer| peer.silent_ticks < self.config.election_ticks);
        active.insert(self.config.id);
        active
    }

    /// Checks that `nodes` form a quorum of `next`. It must not depend on a voter that lacks memory
    /// or disk space, unless the current quorum does too.
    fn require_quorum(
        &self,
        leader: &Leader,
        next: &Membership,
        nodes: &BTreeSet<NodeId>,
    ) -> Result<(), ChangeRefused> {
        if !next.has_quorum(nodes) {
            let active = next.voters.intersection(nodes).count();
            return Err(ChangeRefused::NoQuorum { active, voters: next.voters.len() });
        }
        let restricted: BTreeSet<NodeId> = self.restrictions.keys().copied().collect();
        let has_capacity =
            self.log.membership().has_quorum(&(&self.active_members(leader) - &restricted));
        let loses_capacity = has_capacity && !next.has_quorum(&(nodes - &restricted));
        match next.voters.intersection(&restricted).next() {
            Some(&id) if loses_capacity => Err(ChangeRefused::QuorumRestricted(id)),
            _ => Ok(()),
        }
    }
}

fn peers_where(leader: &Leader, test: impl Fn(&Progress) -> bool) -> BTreeSet<NodeId> {
    leader.peers.iter().filter(|(_, peer)| test(peer)).map(|(&id, _)| id).collect()
}

/// How long a check waits. A slow disk may have to finish an fsync before it starts the next one.
fn timeout_ticks(leader: &Leader) -> u32 {
    let peaks = leader.peers.values().map(|peer| peer.acks.peak_ticks);
    let slowest = peaks.fold(leader.syncs.peak_ticks, u32::max);
    TIMEOUT_TICKS + slowest.saturating_mul(2).min(SLOW_DISK_TICKS_MAX)
}

/// The timeout with fast disks: 2 seconds, so that the error precedes `etcdctl`'s timeout.
const TIMEOUT_TICKS: u32 = 200;
/// The longest extension of the timeout for slow disks: 20 seconds.
const SLOW_DISK_TICKS_MAX: u32 = 2000;
