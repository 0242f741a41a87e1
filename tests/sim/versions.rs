//! Rolling upgrades. Two versions are simulated by the same code with different feature level
//! tables. The newer version has an invented level above this build's, which sessionless writes
//! need.

use std::collections::{BTreeMap, BTreeSet};

use quicraft::proto::command::{Command, Level};
use quicraft::proto::level::{self, Levels};
use quicraft::raft::{Membership, NodeId};

use crate::coverage::Coverage;
use crate::host::Host;
use crate::options::Options;
use crate::oracle::Violation;
use crate::world::World;

/// The feature levels of the older version.
pub(crate) const OLD: Levels = Levels { needed, ..Levels::OWN };
/// The feature levels of the newer version.
pub(crate) const NEW: Levels = Levels { highest: Level(OLD.highest.0 + 1), ..OLD };

fn needed(command: &Command<'_>) -> Level {
    match command {
        Command::WriteOnce { .. } => NEW.highest,
        other => level::needed(other),
    }
}

/// The version that a new node starts with. In a rolling upgrade, some start on the newer one.
pub(crate) fn first(id: usize, options: &Options) -> Levels {
    match options.is_rolling {
        true if options.upgraded >> id & 1 == 1 => NEW,
        true => OLD,
        false => Levels::OWN,
    }
}

/// The cluster's feature level, according to the committed log.
pub(crate) struct LogLevel {
    newest: Levels,
    /// The log index and new level of each feature level increase.
    raised: Vec<(u64, Level)>,
    /// The nodes that have ever run the newer version.
    upgraded: BTreeSet<NodeId>,
}

impl Default for LogLevel {
    fn default() -> LogLevel {
        LogLevel { newest: Levels::OWN, raised: Vec::new(), upgraded: BTreeSet::new() }
    }
}

impl LogLevel {
    /// The feature level after the entry at `index`.
    pub(crate) fn at(&self, index: u64) -> Level {
        let before = self.raised.iter().rev().find(|(raised_at, _)| *raised_at <= index);
        before.map_or(Level::FIRST, |(_, level)| *level)
    }

    fn now(&self) -> Level {
        self.at(u64::MAX)
    }

    /// Checks a committed command: the feature level must allow it, and may be raised above
    /// the floor only if all members support that, except for initial members that have not
    /// started.
    pub(crate) fn committed(
        &mut self,
        (index, command): (u64, &Command<'_>),
        memberships: &BTreeMap<u64, Membership>,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        let level = self.now();
        let Command::RaiseLevel { to } = *command else {
            let needed = (self.newest.needed)(command);
            let is_allowed = needed <= level;
            return is_allowed.then_some(()).ok_or_else(|| {
                format!("entry {index} needs feature level {needed}, but the cluster has {level}")
            });
        };
        let (_, membership) = memberships.range(..=index).next_back().expect("entry 1 has one");
        let mut members = membership.members();
        members.retain(|&id| !membership.is_unstarted(id));
        let is_supported = to <= OLD.highest || members.is_subset(&self.upgraded);
        if to <= level || to < level::FLOOR || !is_supported {
            let upgraded = &self.upgraded;
            return Err(format!(
                "entry {index} raises level {level} to {to}; of {members:?} {upgraded:?} support it"
            ));
        }
        coverage.count(match to == level::FLOOR {
            true => "level: raised to the floor",
            false => "level: raised",
        });
        self.raised.push((index, to));
        Ok(())
    }
}

impl World {
    /// Configures the oracle for a run with two versions.
    pub(crate) fn init_versions(&mut self) {
        if self.options.is_rolling {
            self.oracle.level.newest = NEW;
        }
    }

    /// Records the version that a node has started with.
    pub(crate) fn note_version(&mut self, node: usize) {
        if self.is_new(node) {
            self.oracle.level.upgraded.insert(NodeId(node as u64 + 1));
        }
    }

    fn is_new(&self, node: usize) -> bool {
        self.hosts[node].levels.highest == NEW.highest
    }

    /// Upgrades the next old node, or rolls a node back. A node that is rolled back after the
    /// feature level was raised must stop.
    pub(crate) fn change_version(&mut self, anyone: usize) {
        if !self.options.is_rolling {
            return;
        }
        let nodes = self.hosts.len();
        let old = (0..nodes).map(|step| (anyone + step) % nodes).find(|&node| !self.is_new(node));
        match old {
            Some(node) if self.rng.permille(800) => {
                self.coverage.count("version: a node upgraded");
                self.restart_as(node, NEW);
            }
            _ if self.is_new(anyone) => {
                self.coverage.count(match self.oracle.level.now() <= OLD.highest {
                    true => "version: a node rolled back",
                    false => "version: a node rolled back too late",
                });
                self.restart_as(anyone, OLD);
            }
            _ => {}
        }
    }

    /// Usually completes the rolling upgrade once the faults have stopped.
    pub(crate) fn finish_versions(&mut self) {
        if !self.options.is_rolling || self.rng.permille(300) {
            return;
        }
        for node in 0..self.hosts.len() {
            if !self.is_new(node) {
                self.restart_as(node, NEW);
            }
        }
    }

    /// Upgrades an old node that stopped because it does not support the feature level.
    pub(crate) fn upgrade(&mut self, node: usize) {
        if !self.is_new(node) {
            self.coverage.count("version: an old node stopped at the level");
            self.restart_as(node, NEW);
        }
    }

    fn restart_as(&mut self, node: usize, levels: Levels) {
        self.crash(node, false);
        self.hosts[node].levels = levels;
        self.restart_later(node);
    }

    /// Whether the feature level is up to date: it must be at the floor, and be raised further once
    /// all members run the newer version.
    pub(crate) fn has_due_level(&self) -> bool {
        let members = self.oracle.membership().map(Membership::members).unwrap_or_default();
        // A node that lost its data no longer acts as a member, whatever version it runs.
        let takes_part =
            |host: &Host| host.process.is_some() && !host.is_misconfigured && !host.was_wiped;
        let supports = |id: &NodeId| {
            let node = id.0 as usize - 1;
            self.hosts.get(node).is_some_and(takes_part) && self.is_new(node)
        };
        let due = if members.iter().all(supports) { NEW.highest } else { level::FLOOR };
        self.oracle.level.now() >= due
    }
}
