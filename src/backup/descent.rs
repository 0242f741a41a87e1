//! Determines from the manifests which clusters in a target descend from the restored one.
//!
//! A manifest's parent is the timeline of the schedule that its cluster has inherited. The chain of
//! parents therefore breaks at a cluster that had no schedule, or that is not in the target.

use super::catalog::History;
use super::names::EMPTY_ORIGIN;

/// How another cluster relates to the restored one.
pub(super) enum Descent {
    /// It descends from the restored cluster, or the manifests cannot rule that out.
    Descendant,
    /// It was restored later, from an ancestor or from an unknown cluster with another name.
    Separate,
    /// The restored cluster descends from it.
    Ancestor,
    /// It is older, or started empty.
    None,
}

impl History {
    /// Whether the cluster started without data. Without a schedule, only its ID shows that.
    pub(super) fn started_empty(&self) -> bool {
        self.parent.map_or(self.timeline.id < EMPTY_ORIGIN_IDS, |id| id == EMPTY_ORIGIN)
    }

    /// Whether both clusters have the same name, which a restore keeps only with the CA.
    pub(super) fn shares_name(&self, other: &History) -> bool {
        self.timeline.cluster == other.timeline.cluster
    }

    /// Whether this is the schedule that a cluster enabled after it took the `single` backups.
    pub(super) fn is_schedule_of(&self, single: &History) -> bool {
        let ends = single.backups.last().zip(self.backups.first());
        (single.is_scheduled, single.parent, self.parent) == (false, None, Some(single.timeline.id))
            && self.shares_name(single)
            && ends.is_some_and(|(last, it)| last.index <= it.index && last.time_ms <= it.time_ms)
    }

    /// The timeline among `all` from which this cluster was restored.
    pub(super) fn parent_in<'a>(&self, all: &'a [History]) -> Option<&'a History> {
        all.iter().find(|it| self.parent == Some(it.timeline.id) && !self.started_empty())
    }

    /// The ID of the first known ancestor, even if that is no longer in the target.
    pub(super) fn family(&self, all: &[History]) -> u64 {
        let root = self.lineage(all).last().unwrap_or(self);
        root.parent.filter(|id| *id != EMPTY_ORIGIN).unwrap_or(root.timeline.id)
    }

    /// The descent of this cluster from `own`, or from the successors with these IDs.
    pub(super) fn descent(&self, own: &History, successors: &[u64], all: &[History]) -> Descent {
        // A descendant has reached the revisions of its ancestor.
        let first = own.backups.first().map(|name| name.revision);
        let is_later = |it: &History| it.backups.last().is_none_or(|it| Some(it.revision) >= first);
        // The children of a cluster without a schedule record its parent as theirs.
        let is_child = |it: &History| match it.parent {
            None => false,
            Some(EMPTY_ORIGIN) => !own.is_scheduled && own.started_empty() && it.shares_name(own),
            Some(id) if id == own.timeline.id || successors.contains(&id) => true,
            parent => !own.is_scheduled && parent == own.parent && is_later(it),
        };

        if own.descends_from(self, all) {
            Descent::Ancestor
        } else if self.lineage(all).any(is_child) {
            Descent::Descendant
        } else if !is_later(self) {
            Descent::None
        } else if self.family(all) == own.family(all) && !self.started_empty() {
            Descent::Separate
        } else if self.lineage(all).any(History::started_empty) {
            Descent::None
        } else if self.lineage(all).any(|it| it.shares_name(own)) {
            Descent::Descendant
        } else {
            Descent::Separate
        }
    }

    /// Whether the chain of parents leads from this cluster to `other`.
    pub(super) fn descends_from(&self, other: &History, all: &[History]) -> bool {
        self.lineage(all).any(|it| it.timeline == other.timeline)
    }

    /// This timeline and its ancestors in the target. The limit ends a cycle of forged manifests.
    fn lineage<'a>(&'a self, all: &'a [History]) -> impl Iterator<Item = &'a History> {
        std::iter::successors(Some(self), |child| child.parent_in(all)).take(all.len() + 1)
    }
}

/// Clusters that started empty and have no schedule take consecutive IDs. All others are random.
const EMPTY_ORIGIN_IDS: u64 = 1 << 16;
