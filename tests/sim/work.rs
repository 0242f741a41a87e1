//! Charges simulated time for the keys that a turn changes.
//!
//! A node takes no further turn during that time. With slices of a few keys, crashes, leader
//! changes and finished jobs therefore fall inside a command, and a node that applied a large
//! command in one turn would miss its heartbeats.

use harness::rng::Rng;
use quicraft::batch_size::COMMAND_SLICE_KEYS;
use quicraft::node::{Input, Node};
use quicraft::raft::Term;

use crate::oracle::Violation;
use crate::world::World;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Work {
    pub(crate) slice_keys: usize,
    /// The time that writing or deleting one key takes.
    pub(crate) key_us: u64,
}

impl Work {
    pub(crate) const FREE: Work = Work { slice_keys: COMMAND_SLICE_KEYS.full(), key_us: 0 };

    pub(crate) fn draw(rng: &mut Rng) -> Work {
        let sliced =
            Work { slice_keys: *rng.pick(&[1, 2, 4]), key_us: *rng.pick(&[20, 500, 3000]) };
        if rng.coin() { sliced } else { Work::FREE }
    }

    /// Whether commands are applied in small slices. All other batches are then small too.
    pub(crate) fn is_sliced(self) -> bool {
        self.slice_keys < Work::FREE.slice_keys
    }
}

/// A node and its input before a turn.
pub(crate) struct TurnStart {
    changed_keys: u64,
    term: Term,
    is_inside_command: bool,
    has_compacted: bool,
    has_checkpoint: bool,
    has_snapshot: bool,
}

impl TurnStart {
    pub(crate) fn of(node: &Node, input: &Input) -> TurnStart {
        TurnStart {
            changed_keys: changed_keys(node),
            term: node.term(),
            is_inside_command: node.has_unfinished_command(),
            has_compacted: !input.compacted.is_empty(),
            has_checkpoint: !input.checkpoints.is_empty(),
            has_snapshot: !input.snapshots_received.is_empty(),
        }
    }
}

impl World {
    /// Keeps a node busy for the work of the turn that it has just taken.
    pub(crate) fn charge_work(&mut self, at: usize, start: &TurnStart) {
        let Some(process) = &mut self.hosts[at].process else { return };
        // An installed snapshot resets the counts.
        let keys = changed_keys(&process.node).saturating_sub(start.changed_keys);
        process.busy_until = self.now + keys * self.options.work.key_us;

        let events = [
            (start.has_compacted, "inside a command: compaction finished"),
            (start.has_checkpoint, "inside a command: snapshot finished"),
            (start.has_snapshot, "inside a command: snapshot received"),
            (start.term != process.node.term(), "inside a command: new term"),
        ];
        for (has_occurred, event) in events {
            if has_occurred && start.is_inside_command {
                self.coverage.count(event);
            }
        }
    }

    /// Sometimes injects a fault while a node has an unfinished command.
    pub(crate) fn maybe_interrupt_command(&mut self, at: usize) -> Result<(), Violation> {
        let process = self.hosts[at].process.as_ref();
        let is_inside = process.is_some_and(|process| process.node.has_unfinished_command());
        let has_faults = self.has_nemesis && !self.is_healed && self.options.faults != 0;
        if is_inside && has_faults && self.rng.permille(50) { self.inject_fault() } else { Ok(()) }
    }
}

fn changed_keys(node: &Node) -> u64 {
    let operations = node.operations();
    operations.puts + operations.deletes
}
