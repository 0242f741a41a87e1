//! Steps that trigger faults which are not fixed yet. Seeds omit them unless `--enable` names the
//! fault. The fix of a fault deletes its entry.

use super::script::{Step, keywords};
use super::state::State;

keywords! {
    KnownFault {
        /// With etcd's flags, a second restore reuses revisions.
        RepeatedRestore = "repeated-restore",
    }
}

impl KnownFault {
    pub(crate) fn is_triggered_by(self, step: Step, before: &State) -> bool {
        let restored = match step {
            Step::Restore(index) => Some(&before.backups[index]),
            _ => None,
        };
        match self {
            KnownFault::RepeatedRestore => {
                before.has_etcd_flags() && restored.is_some_and(|it| it.epoch != before.epoch)
            }
        }
    }
}
