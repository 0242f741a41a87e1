//! Invariants between the Raft core, the WAL and the store, checked after every turn. A node that
//! violates one panics before it sends anything further.

use super::Node;
use crate::raft::RoleKind;

impl Node {
    /// Checks the invariants that are cheap to check.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub(super) fn check_invariants(&self) {
        let applied = self.store.applied_index();
        let commit_index = self.raft.hard_state().commit_index;
        assert!(applied <= commit_index, "applied {applied} exceeds committed {commit_index}");
        let logged = self.log.last_index();
        let known = self.raft.last_index();
        assert_eq!(logged, known, "the WAL and the Raft core end at different entries");
        let (base, _) = self.log.base();
        assert!(base <= applied, "the log base {base} exceeds the applied index {applied}");
        let covered = self.snapshots.newest.as_ref().map(|at| at.index);
        assert!(covered.is_none_or(|it| base <= it), "no snapshot covers the log base {base}");
        self.check_waiting();
    }

    /// Checks that every waiting request can still complete.
    fn check_waiting(&self) {
        let applied = self.store.applied_index();
        if let Some((first, last)) = self.proposals.front().zip(self.proposals.back()) {
            assert_eq!(self.raft.role(), RoleKind::Leader, "a non-leader has pending proposals");
            let is_open = applied < first.index && last.index <= self.raft.last_index();
            assert!(
                is_open,
                "proposals {} to {} are pending at {applied}",
                first.index, last.index
            );
        } else {
            assert!(self.growth.is_none(), "capacity is reserved without pending proposals");
        }
        let read = self.reads.first_ready();
        assert!(read.is_none_or(|index| index > applied), "a read waits for an applied index");
    }
}
