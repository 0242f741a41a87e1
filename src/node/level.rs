//! Tracks which feature levels the members support, and raises the cluster's level.
//!
//! A leader raises the level only when every other member has advertised support for it and is
//! currently reachable, because a member that is down may return with an older binary. Until a
//! leader has applied all entries of earlier terms it does not know the level for certain, so it
//! neither raises the level nor permanently rejects commands because of it.

use super::Node;
use crate::proto::client::Refusal;
use crate::proto::command::{Command, Level};
use crate::raft::{NodeId, RoleKind};

impl Node {
    /// The cluster's feature level, as applied on this node.
    pub fn level(&self) -> Level {
        self.store.level()
    }

    /// Records the highest level that a member supports.
    pub(super) fn on_level_announced(&mut self, id: NodeId, level: Level) {
        let roster = self.raft.roster();
        self.levels.retain(|&id, _| roster.membership_of(id).is_some());
        self.levels.insert(id, level);
    }

    /// The command that raises the cluster's level, if it can be raised now.
    pub(super) fn raise(&self) -> Option<Command<'static>> {
        let own = self.settings.levels.highest;
        let level = self.store.level();
        let may_raise = own > level && self.raft.role() == RoleKind::Leader;
        if !may_raise || !self.knows_level() || self.raft.membership().is_bootstrapping() {
            return None;
        }
        let followers = self.raft.followers().into_iter();
        let announced = followers.map(|(id, _, is_alive)| {
            self.levels.get(&id).copied().filter(|_| is_alive).unwrap_or(level)
        });
        let to = announced.fold(own, Level::min);
        let is_proposed = self.raised == (self.raft.hard_state().term, to);
        (to > level && !is_proposed).then_some(Command::RaiseLevel { to })
    }

    /// Checks that the cluster's feature level allows the command.
    pub(super) fn check_level(&self, command: &Command<'_>) -> Result<(), Refusal> {
        let needed = (self.settings.levels.needed)(command);
        let level = self.store.level();
        if needed <= level {
            return Ok(());
        }
        if self.raft.role() != RoleKind::Leader {
            let leader = self.raft.leader().map(|NodeId(id)| id);
            return Err(Refusal::NotLeader { leader });
        }
        Err(match self.knows_level() {
            true => Refusal::LevelTooLow { needed, level },
            false => Refusal::BUSY,
        })
    }

    /// Whether this leader has applied all entries of earlier terms.
    pub(super) fn knows_level(&self) -> bool {
        self.raft.term_at(self.store.applied_index()) == Some(self.raft.hard_state().term)
    }
}
