//! Finds the revision below which the leader compacts history in order to free space.
//!
//! The planner says how many bytes to discard. Revisions differ greatly in size, so the leader adds
//! up the changes from the oldest one, a limited number in each turn.

use super::Node;
use super::maintenance::{Discard, Shortage, Usage};
use crate::proto::command::Revision;
use crate::proto::report::UndoObstacle;
use crate::store::{Reader, ReplacedBytes};

pub(super) struct HistoryWalk {
    discard: Discard,
    /// The revision that is being added up, and the number of its changes so far.
    position: (Revision, usize),
    total: ReplacedBytes,
    /// The revision that becomes the oldest one, once the walk has ended.
    end: Option<Revision>,
}

impl HistoryWalk {
    fn new(discard: Discard, oldest: Revision) -> HistoryWalk {
        let total = ReplacedBytes::default();
        HistoryWalk { discard, position: (oldest.next(), 0), total, end: None }
    }

    /// Visits at most `count` changes, and returns the end of the walk if it is among them.
    fn advance(&mut self, reader: &Reader, count: usize) -> Option<Revision> {
        let (first, visited) = self.position;
        let mut changes = reader.changes_within(first..=reader.revision()).after(visited);
        for _ in 0..count {
            let Some(change) = changes.next() else {
                let is_worthwhile = self.freed_bytes() >= self.discard.least_bytes;
                return Some(if is_worthwhile { reader.revision() } else { reader.oldest() });
            };
            let revision = change.revision();
            if revision > self.position.0 {
                self.position = (revision, 0);
            }
            self.position.1 += 1;

            let is_required = self.freed_bytes() < self.discard.required_bytes;
            self.total.add(change.replaced_bytes());
            let Discard { required_bytes, allowed_bytes, wanted_bytes, settled, .. } = self.discard;
            let freed = self.freed_bytes();
            if is_required || revision <= settled {
                // This revision is discarded, however large it is.
                self.discard.settled = settled.max(revision);
                if freed >= required_bytes.max(wanted_bytes) {
                    return Some(revision);
                }
            } else if freed > allowed_bytes {
                return Some(Revision(revision.0 - 1));
            }
        }
        None
    }

    fn freed_bytes(&self) -> u64 {
        self.total.in_arena + self.total.in_extent.saturating_sub(self.discard.exempt_bytes)
    }
}

impl Node {
    /// Continues the discard that the planner has requested.
    pub(super) fn walk_history(&mut self, usage: &Usage) {
        if usage.is_full() && self.is_store_limited_by_learner() {
            self.maintenance.lack_memory(usage, usage.lacking_bytes(0));
        }
        let Some(discard) = self.maintenance.poll_discard(usage, self.least_voter_headroom())
        else {
            self.history_walk = None;
            return;
        };

        // The retention or a client may have compacted the revisions that were to be visited next.
        let oldest = self.store.oldest();
        self.history_walk.take_if(|walk| walk.position.0 <= oldest);
        let walk = self.history_walk.get_or_insert_with(|| HistoryWalk::new(discard, oldest));
        if walk.end.is_none() {
            walk.end = walk.advance(&self.store.reader(), CHANGES_PER_TURN);
        }
        if walk.end.is_some_and(|end| end <= oldest) {
            self.history_walk = None;
            self.maintenance.on_discard_planned(None, self.store.revision());
        }
    }

    /// The compaction that the leader must propose in order to free space.
    pub(super) fn discard_floor(&self) -> Option<Revision> {
        self.history_walk.as_ref()?.end.filter(|_| self.has_applied_earlier_terms())
    }

    /// Notes that a compaction from [`Node::internal_commands`] was appended to the log.
    pub(super) fn on_compaction_proposed(&mut self, below: Revision) {
        if let Some(walk) = self.history_walk.take_if(|walk| walk.end.is_some()) {
            self.early_compaction = Some((below, walk.discard.shortage));
            self.maintenance.on_discard_planned(Some(below), self.store.revision());
        }
    }

    /// The revision below which this node, as the leader, last discarded history to free space.
    pub fn early_compaction(&self) -> Option<(Revision, Shortage)> {
        self.early_compaction.filter(|(below, _)| *below <= self.store.oldest())
    }

    /// Why a range could not be restored if it were deleted now.
    pub(super) fn undo_obstacle(&self, usage: &Usage) -> Option<UndoObstacle> {
        let retention = self.settings.retention;
        if retention.revisions == 0 || retention.age_ms == 0 {
            return Some(UndoObstacle::NoHistory);
        }
        let limited_disks = self.disks_limited_by().filter(|_| !retention.is_strict());
        match self.maintenance.undo_obstacle(usage).or(limited_disks.map(|_| Shortage::Disk))? {
            Shortage::Store => Some(UndoObstacle::StoreFull),
            Shortage::Disk => Some(UndoObstacle::DiskFull),
        }
    }
}

/// About 2 ms of cache misses.
const CHANGES_PER_TURN: usize = 16_384;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::command::{Command, Op, Principal};
    use crate::proto::range::KeyRange;
    use crate::proto::txn::{Step, Txn};
    use crate::store::{Options, Store};

    /// Revisions 2 to 101 create 100 keys, 102 to 111 overwrite one, 112 deletes them all, and 113
    /// creates another. Each value has 1,000 bytes.
    fn store() -> Store {
        let mut store = Store::new(Options::new(64 << 20, 1)).unwrap();
        let mut apply = |op| {
            let index = store.applied_index().next();
            let command = Command::WriteOnce { id: index.0, since_index: index.0 - 1, op };
            store.apply(index, Principal(1), &command);
        };
        let keys: Vec<[u8; 1]> = (1..=100).chain([1; 10]).map(|key| [key]).collect();
        keys.iter().for_each(|key| apply(Op::Put { key, value: &[7; 1000] }));
        let steps = vec![Step::Delete { keys: KeyRange::ALL, previous: false }];
        apply(Op::Transact(Txn { steps }));
        apply(Op::Put { key: b"last", value: &[7; 1000] });
        assert_eq!(store.revision(), Revision(113));
        store
    }

    #[test]
    fn a_large_recent_revision_is_discarded_only_if_a_write_requires_it() {
        let reader = store().reader();
        for (required_bytes, allowed_bytes, wanted_bytes, settled, end) in [
            (0, 0, 50_000, 1, 1),
            (0, 0, 50_000, 105, 105),
            (0, 0, 3000, 112, 104),
            (0, 0, 50_000, 112, 112),
            (3000, 0, 50_000, 1, 104),
            (3000, 50_000, 50_000, 1, 111),
            (20_000, 0, 50_000, 1, 112),
            (20_000, 0, 500_000, 1, 112),
            (500_000, 0, 0, 1, 113),
            (5_000_000, 0, 0, 1, 1),
        ] {
            let discard = Discard {
                shortage: Shortage::Store,
                required_bytes,
                least_bytes: required_bytes / 8,
                allowed_bytes,
                wanted_bytes,
                settled: Revision(settled),
                exempt_bytes: 0,
            };
            for count in [1, 2, 7, 1000] {
                let mut walk = HistoryWalk::new(discard, reader.oldest());
                let found =
                    std::iter::repeat_with(|| walk.advance(&reader, count)).flatten().next();
                assert_eq!(found, Some(Revision(end)), "{discard:?}, {count} changes per turn");
            }
        }
    }
}
