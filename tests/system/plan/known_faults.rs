//! Steps that trigger faults which are not fixed yet. Seeds omit them unless `--enable` names the
//! fault. The fix of a fault deletes its entry.

use super::script::{Step, keywords};
use super::state::State;

keywords! {
    KnownFault {
        /// A member that still runs etcd after the takeover sends its watches nothing.
        PartialTakeover = "partial-takeover",
        /// With etcd's flags, a second restore reuses revisions.
        RepeatedRestore = "repeated-restore",
    }
}

impl KnownFault {
    pub(crate) fn is_triggered_by(self, step: Step, before: &State) -> bool {
        let after = before.after(step);
        let restored = match step {
            Step::Restore(index) => Some(&before.backups[index]),
            _ => None,
        };
        match self {
            KnownFault::PartialTakeover => {
                after.is_taken_over() && after.running.intersects(after.on_etcd)
            }
            KnownFault::RepeatedRestore => {
                before.has_etcd_flags() && restored.is_some_and(|it| it.epoch != before.epoch)
            }
        }
    }
}
