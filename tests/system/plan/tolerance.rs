//! The reasons for which the clients accept a closed watch stream or missing history.

use super::machine_set::MachineSet;
use super::script::{Memory, Step};
use super::state::State;
use crate::clients::history::Revision;

#[derive(Clone, Copy)]
pub(crate) struct Tolerance {
    /// The machines that may close watch streams. A machine stays here until it passes a check.
    pub(crate) disrupted: MachineSet,
    /// The machines that may have missed revisions since their last check.
    pub(crate) lagging: MachineSet,
    /// The last revision at which `quicraft node` may have compacted its history to free space.
    pub(crate) lacked_space_until: Revision,
    /// The last revision that etcd may have served.
    pub(crate) ran_etcd_until: Revision,
}

impl Tolerance {
    pub(crate) fn new(state: &State) -> Tolerance {
        Tolerance {
            disrupted: MachineSet::ALL,
            lagging: MachineSet::ALL,
            lacked_space_until: 0,
            ran_etcd_until: open_if(!state.on_etcd.is_empty(), 0),
        }
    }

    /// The tolerance from the start of a step, given the state before that step.
    pub(crate) fn during(self, step: Step, state: &State) -> Tolerance {
        let next = state.after(step);
        let restarted = match step {
            Step::Restore(_) | Step::Force(_) => MachineSet::ALL,
            _ => state.restarted_by(step),
        };
        let disrupted = self.disrupted | restarted | disrupted(&next);
        let current = match step {
            // A load can outpace any follower.
            Step::Load | Step::BulkWrites(_) | Step::BusyHolder(..) => MachineSet::NONE,
            // The script does not determine which member is isolated.
            Step::IsolateHolders(_) => MachineSet::NONE,
            _ => next.serving(),
        };
        Tolerance {
            disrupted,
            lagging: self.lagging | disrupted | (MachineSet::ALL - current),
            lacked_space_until: open_if(discards_history(&next), self.lacked_space_until),
            ran_etcd_until: open_if(!next.on_etcd.is_empty(), self.ran_etcd_until),
        }
    }

    /// The tolerance once the serving members and their watches are up to date.
    pub(crate) fn after_check(self, state: &State, latest: Revision) -> Tolerance {
        let recovered = state.serving() - disrupted(state);
        let end = open_if(!recovered.contains(state.members), latest);
        Tolerance {
            disrupted: self.disrupted - recovered,
            lagging: self.lagging - recovered,
            lacked_space_until: self.lacked_space_until.min(open_if(discards_history(state), end)),
            ran_etcd_until: self.ran_etcd_until.min(end),
        }
    }
}

/// A member closes its watch streams when it stops, when it cannot apply writes because of its
/// disk, or when it reloads corrupt data. A takeover replaces the servers of all members.
fn disrupted(state: &State) -> MachineSet {
    if state.fills > 0 || !state.on_etcd.is_empty() {
        return MachineSet::ALL;
    }
    (MachineSet::ALL - state.running) | state.with_bad_disk() | state.corrupt
}

/// The last revision of a period, which has no end while its condition holds.
fn open_if(condition: bool, last: Revision) -> Revision {
    if condition { Revision::MAX } else { last }
}

fn discards_history(state: &State) -> bool {
    let lacks_space = state.fills > 0
        || !state.with_bad_disk().is_empty()
        || state.setup.memory == Memory::Small && state.loads > 1;
    lacks_space && !state.has_etcd_flags()
}
