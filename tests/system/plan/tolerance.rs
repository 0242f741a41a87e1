//! The reasons for which the clients accept a closed watch stream or missing history.

use super::machine_set::MachineSet;
use super::script::{Memory, Step};
use super::state::State;

#[derive(Clone, Copy)]
pub(crate) struct Tolerance {
    /// The machines that may close watch streams. A machine stays here until it passes a check.
    pub(crate) unsteady: MachineSet,
    /// The machines that may have missed revisions since their last check.
    pub(crate) lagging: MachineSet,
    /// `quicraft node` compacts its history when it needs the space.
    pub(crate) discards_history: bool,
    pub(crate) has_run_etcd: bool,
}

impl Tolerance {
    pub(crate) fn new(state: &State) -> Tolerance {
        Tolerance {
            unsteady: MachineSet::ALL,
            lagging: MachineSet::ALL,
            discards_history: false,
            has_run_etcd: !state.on_etcd.is_empty(),
        }
    }

    /// The tolerance from the start of a step, given the state before that step.
    pub(crate) fn during(self, step: Step, state: &State) -> Tolerance {
        let next = state.after(step);
        let restarted = match step {
            Step::Restore(_) | Step::Force(_) => MachineSet::ALL,
            _ => state.restarted_by(step),
        };
        let unsteady = self.unsteady | restarted | unsteady(&next);
        let lacks_space = next.fills > 0
            || !next.with_bad_disk().is_empty()
            || next.setup.memory == Memory::Small && next.loads > 1;
        // A load can outpace any follower.
        let current = if step == Step::Load { MachineSet::NONE } else { next.serving() };
        Tolerance {
            unsteady,
            lagging: self.lagging | unsteady | (MachineSet::ALL - current),
            discards_history: self.discards_history || lacks_space && !next.has_etcd_flags(),
            has_run_etcd: self.has_run_etcd || !next.on_etcd.is_empty(),
        }
    }

    /// The tolerance once the serving members and their watches are up to date.
    pub(crate) fn after_check(self, state: &State) -> Tolerance {
        let steady = state.serving() - unsteady(state);
        Tolerance { unsteady: self.unsteady - steady, lagging: self.lagging - steady, ..self }
    }
}

/// A member closes its watch streams when it stops, when it cannot apply writes because of its
/// disk, or when it reloads corrupt data. A takeover replaces the servers of all members.
fn unsteady(state: &State) -> MachineSet {
    if state.fills > 0 || !state.on_etcd.is_empty() {
        return MachineSet::ALL;
    }
    (MachineSet::ALL - state.running) | state.with_bad_disk() | state.corrupt
}
