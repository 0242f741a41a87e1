//! The properties of Raft (figure 3), checked after each step of a random run.

use std::collections::{BTreeMap, BTreeSet};

use quicraft::raft::{Effects, EntryMeta, Index, NodeId, ReadId, RoleKind, Term};

use crate::node::{Disk, Node};

/// Global cluster state, recorded to check the safety properties.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    leaders: BTreeMap<Term, NodeId>,
    /// Every entry seen so far, by index and term, with the term of the preceding entry.
    entries: BTreeMap<(Index, Term), (EntryMeta, Term)>,
    /// The committed entries, starting at index 1.
    committed: Vec<EntryMeta>,
    commits: BTreeMap<NodeId, Index>,
    /// The cluster's commit index when each read was requested.
    reads: BTreeMap<ReadId, Index>,
    confirmed: u64,
}

type Nodes = BTreeMap<NodeId, Node>;
type Disks = BTreeMap<NodeId, Disk>;

impl Checks {
    pub(crate) fn committed(&self) -> u64 {
        self.committed.len() as u64
    }

    pub(crate) fn reads_confirmed(&self) -> u64 {
        self.confirmed
    }

    pub(crate) fn reset_confirmed(&mut self) {
        self.confirmed = 0;
    }

    pub(crate) fn on_read_requested(&mut self, id: ReadId) {
        self.reads.insert(id, Index(self.committed()));
    }

    pub(crate) fn on_crash(&mut self, id: NodeId) {
        self.commits.remove(&id);
    }

    pub(crate) fn after_step(&mut self, id: NodeId, up: &Nodes, down: &Disks, effects: &Effects) {
        let node = &up[&id];
        self.election_safety(id, node, effects);
        if !effects.writes.is_empty() {
            self.log_matching(node);
        }
        self.commitment(id, up, down);
        self.read_freshness(effects);
        assert!(effects.conflicts.is_empty(), "a correct peer conflicts with a commit");
        let log = &node.log;
        let raft = &node.raft;
        assert_eq!(
            log.last_index().max(log.snapshot.0),
            raft.last_index(),
            "the WAL and the core disagree"
        );
        assert_eq!(log.hard.term, raft.hard_state().term, "a term is written when it changes");
        assert_eq!(log.hard.voted_for, raft.hard_state().voted_for, "a vote is written when cast");
    }

    /// At most one leader per term (Raft 5.2), whose log holds every committed entry (Raft 5.4).
    fn election_safety(&mut self, id: NodeId, node: &Node, effects: &Effects) {
        for &(term, role) in &effects.roles {
            if role != RoleKind::Leader {
                continue;
            }
            let first = *self.leaders.entry(term).or_insert(id);
            assert_eq!(first, id, "two leaders in term {term}");
            for (offset, committed) in self.committed.iter().enumerate() {
                let index = Index(offset as u64 + 1);
                let entry = node.log.entry(index);
                let is_there = entry == Some(committed) || index <= node.log.base.0;
                assert!(is_there, "leader {id} of {term} has {entry:?} at {index}: {committed:?}");
            }
        }
    }

    /// An entry's index and term determine its content and all entries before it (Raft 5.3).
    fn log_matching(&mut self, node: &Node) {
        let (mut index, mut before) = node.log.base;
        for entry in &node.log.entries {
            index = index.next();
            let this = (entry.clone(), before);
            let known = self.entries.entry((index, entry.term)).or_insert_with(|| this.clone());
            assert_eq!(*known, this, "two entries at {index} of term {}", entry.term);
            assert!(node.raft.term_at(index).is_none_or(|term| term == entry.term), "at {index}");
            before = entry.term;
        }
    }

    /// Commit indexes never decrease, and committed entries are identical and durable on a quorum.
    fn commitment(&mut self, id: NodeId, up: &Nodes, down: &Disks) {
        let node = &up[&id];
        let now = node.raft.hard_state().commit_index;
        let before = self.commits.insert(id, now).unwrap_or_default();
        assert!(now >= before, "commit index of {id} fell from {before} to {now}");
        for index in (before.0 + 1..=now.0).map(Index) {
            let Some(entry) = node.log.entry(index) else {
                assert!(index.0 <= self.committed(), "a snapshot covers uncommitted entries");
                continue;
            };
            if let Some(committed) = self.committed.get(index.0 as usize - 1) {
                assert_eq!(committed, entry, "{id} commits something else at {index}");
                continue;
            }
            assert_eq!(self.committed() + 1, index.0, "commits come in order");
            assert_eq!(node.raft.role(), RoleKind::Leader, "{id} commits without being leader");
            self.durable_on_majority(index, entry.term, up, down);
            self.committed.push(entry.clone());
        }
    }

    fn durable_on_majority(&self, index: Index, term: Term, up: &Nodes, down: &Disks) {
        let disks = up.iter().map(|(&id, node)| (id, &node.disk));
        let disks = disks.chain(down.iter().map(|(&id, disk)| (id, disk)));
        let holds = |disk: &Disk| disk.entry(index).is_some_and(|meta| meta.term == term);
        let holders: BTreeSet<NodeId> =
            disks.filter(|(_, disk)| holds(disk)).map(|(id, _)| id).collect();
        let voters = up.len() + down.len();
        assert!(2 * holders.len() > voters, "{index}@{term} commits on {holders:?} alone");
    }

    /// A read sees everything that was committed when it was requested (thesis 6.4).
    fn read_freshness(&mut self, effects: &Effects) {
        for (id, index) in &effects.reads {
            let at_request = self.reads.remove(id).expect("each read is confirmed once");
            assert!(*index >= at_request, "read {id:?} at {index} misses {at_request}");
            self.confirmed += 1;
        }
        for id in &effects.reads_refused {
            self.reads.remove(id).expect("each read is either confirmed or rejected, once");
        }
    }
}
