//! Reuses memory between consecutive compactions.
//!
//! Under heavy writes, compactions run back to back. The arena that one compaction replaces is then
//! reused for the next instead of being returned to the OS, because faulting in fresh memory
//! dominates the cost of a compaction under a hypervisor.
//!
//! At most one shard's worth of memory is kept, and only between compactions that are less than
//! [`SPARE_RETENTION`] apart.

use std::time::{Duration, Instant};

use crate::node::CompactionJob;
use crate::store::{CompactedShards, UnusedArena};

/// The memory of a replaced shard, kept for reuse by the next memory compaction.
#[derive(Default)]
pub(super) struct SpareMemory {
    memory: Option<UnusedArena>,
    /// When the last shard was compacted, and its size.
    last: Option<(Instant, u64)>,
    /// Whether another compaction is expected soon, because the current one was triggered by store
    /// growth and started shortly after the previous one.
    is_wanted: bool,
}

impl SpareMemory {
    /// Returns the memory to the OS after a period without compactions.
    pub(super) fn release(&mut self) {
        *self = SpareMemory::default();
    }

    /// Gives the retained memory to a compaction that is starting.
    pub(super) fn lend(&mut self, job: &mut CompactionJob) {
        self.is_wanted =
            job.is_for_growth && self.last.is_some_and(|(at, _)| at.elapsed() < SPARE_RETENTION);
        self.memory.take().into_iter().for_each(|memory| job.compaction.reuse(memory));
    }

    /// Records the time and size of a finished compaction.
    pub(super) fn on_compacted(&mut self, shard: &CompactedShards) {
        self.last = Some((Instant::now(), shard.bytes()));
    }

    /// Records the new size of a compacted shard that has caught up with later writes.
    pub(super) fn on_caught_up(&mut self, shard: &CompactedShards) {
        self.last = self.last.map(|(at, _)| (at, shard.bytes()));
    }

    /// Retains enough of the freed memory for the next compaction, if one is expected soon.
    pub(super) fn on_unused(&mut self, mut unused_arenas: Vec<UnusedArena>) {
        let last = self.last.filter(|_| self.is_wanted);
        if let (Some((_, bytes)), Some(mut memory)) = (last, unused_arenas.pop()) {
            memory.shrink(bytes);
            self.memory = Some(memory);
        }
    }
}

/// Memory is kept for the next compaction if that is likely to come within this time.
pub(super) const SPARE_RETENTION: Duration = Duration::from_secs(20);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::command::{Command, Op, Principal};
    use crate::store::{Adoption, Options, Pace, Store};

    /// Fills the store with dead versions, compacts it, and adopts the result.
    fn compact(store: &mut Store, spare: &mut SpareMemory, is_for_growth: bool) {
        for _ in 0..1000 {
            let next = store.applied_index().next();
            let op = Op::Put { key: b"key", value: &[7; 300] };
            store.apply(next, Principal(1), &Command::WriteOnce { id: next.0, since_index: 0, op });
        }
        let next = store.applied_index().next();
        store.apply(next, Principal::CLUSTER, &Command::Compact { below: u64::MAX });
        let compaction = store.next_compaction(false, false, u64::MAX).expect("much is dead");
        let mut job = CompactionJob { compaction, is_for_growth };
        spare.lend(&mut job);
        let compacted = job.compaction.run(&Pace::default()).expect("there is enough memory");
        spare.on_compacted(&compacted);
        assert!(matches!(store.adopt(compacted), Adoption::Adopted));
        spare.on_unused(store.take_unused());
    }

    #[test]
    fn memory_is_kept_between_compactions_that_growth_makes_due_soon_after_each_other() {
        let mut store = Store::new(Options::new(4 << 20, 1)).expect("there is memory");
        let mut spare = SpareMemory::default();
        let kept = [(true, false), (true, true), (true, true), (false, false), (true, true)];
        for (round, (is_for_growth, is_kept)) in kept.into_iter().enumerate() {
            compact(&mut store, &mut spare, is_for_growth);
            assert_eq!(spare.memory.is_some(), is_kept, "round {round}");
            assert_eq!(spare.is_wanted, is_kept, "round {round}");
        }
        spare.last =
            spare.last.and_then(|(at, bytes)| Some((at.checked_sub(SPARE_RETENTION)?, bytes)));
        compact(&mut store, &mut spare, true);
        assert!(spare.memory.is_none(), "the previous compaction was long ago");
        compact(&mut store, &mut spare, true);
        spare.release();
        assert!(spare.memory.is_none());
    }
}
