//! Deduplication of sessionless writes, so that a retried write is applied at most once.
//!
//! Sessionless writes suit clients that write once and disconnect, for which a session would cost
//! two more log entries and two more round trips.
//!
//! [`DedupTable::begin`] classifies a write as new, already applied, or of unknown outcome.
//! [`DedupTable::record`] caches the outcome, and [`DedupTable::clock`] expires it after one minute
//! of replicated time.
//!
//! # Invariants
//!
//! - Each write carries an index that some node had applied before the write was first sent, so the
//!   entry that applies the write has a higher index.
//! - The horizon is the highest index of any write whose outcome has expired. A write that carries
//!   a lower index may be a duplicate and is rejected. The horizon never decreases.
//! - When the table is full, new writes are rejected; no outcome is evicted early.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::proto::command::{Outcome, Principal};
use crate::proto::limits::{ONCE_MAX, ONCE_PER_PRINCIPAL_MAX, ONCE_RETENTION_MS};

/// The cached outcomes of recent sessionless writes.
#[derive(Clone, Debug, Default)]
pub(crate) struct DedupTable {
    /// The cached writes, in log order.
    writes: VecDeque<CachedWrite>,
    outcomes: BTreeMap<(Principal, u64), Outcome>,
    /// The number of cached writes per principal.
    counts: BTreeMap<Principal, usize>,
    horizon: u64,
}

/// The identity, log index and time of an applied sessionless write.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct CachedWrite {
    index: u64,
    time_ms: u64,
    owner: Principal,
    id: u64,
}

impl DedupTable {
    /// Checks whether a write is a retry. It was first sent after entry `since_index` was applied.
    /// Returns `None` if it should be applied now, and otherwise its cached outcome or a rejection.
    pub(crate) fn begin(&self, owner: Principal, id: u64, since_index: u64) -> Option<Outcome> {
        if let Some(&outcome) = self.outcomes.get(&(owner, id)) {
            return Some(outcome);
        }
        if since_index < self.horizon {
            return Some(Outcome::SessionUnknown);
        }
        let count = self.counts.get(&owner).copied().unwrap_or(0);
        // When the table is full, only principals below their fair share may add a write.
        let has_share = count * self.counts.len().max(1) >= ONCE_MAX;
        let is_full =
            count >= ONCE_PER_PRINCIPAL_MAX || (self.writes.len() >= ONCE_MAX && has_share);
        is_full.then_some(Outcome::SessionFull)
    }

    /// Caches the outcome of the write applied by the entry at `index`.
    pub(crate) fn record(
        &mut self,
        index: u64,
        time_ms: u64,
        owner: Principal,
        id: u64,
        outcome: Outcome,
    ) {
        self.writes.push_back(CachedWrite { index, time_ms, owner, id });
        self.outcomes.insert((owner, id), outcome);
        *self.counts.entry(owner).or_default() += 1;
    }

    /// Advances the time to `now_ms` and expires old outcomes.
    pub(crate) fn clock(&mut self, now_ms: u64) {
        // Writes applied before the first `Clock` command have no timestamp: give them `now_ms`.
        let undated = self.writes.iter_mut().take_while(|write| write.time_ms == 0);
        undated.for_each(|write| write.time_ms = now_ms);
        let is_old =
            |write: &mut CachedWrite| now_ms.saturating_sub(write.time_ms) >= ONCE_RETENTION_MS;
        while let Some(CachedWrite { index, owner, id, .. }) = self.writes.pop_front_if(is_old) {
            self.horizon = index;
            self.outcomes.remove(&(owner, id));
            let count =
                self.counts.get_mut(&owner).expect("each cached write's owner is in `counts`");
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&owner);
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.writes.len()
    }

    /// An upper bound on the memory used by the cached outcomes.
    pub(crate) fn bytes(&self) -> u64 {
        self.writes.len() as u64 * BYTES_PER_WRITE
    }

    /// Encodes the table for a snapshot. All nodes produce the same bytes at the same index.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let outcome = |write: &CachedWrite| self.outcomes[&(write.owner, write.id)];
        let all: Vec<(CachedWrite, Outcome)> =
            self.writes.iter().map(|write| (*write, outcome(write))).collect();
        postcard::to_vec(&(self.horizon, all)).expect("serializing to memory cannot fail")
    }

    /// Decodes the output of [`DedupTable::encode`] from a snapshot at `index`. Returns `None` if
    /// the input is invalid.
    pub(crate) fn decode(bytes: &[u8], index: u64) -> Option<DedupTable> {
        let ((horizon, all), rest) =
            postcard::take_from_bytes::<(u64, Vec<(CachedWrite, Outcome)>)>(bytes).ok()?;
        let mut once = DedupTable { horizon, ..DedupTable::default() };
        let mut last = horizon;
        for (CachedWrite { index, time_ms, owner, id }, outcome) in all {
            if index <= last || once.outcomes.contains_key(&(owner, id)) {
                return None;
            }
            last = index;
            once.record(index, time_ms, owner, id, outcome);
        }
        (rest.is_empty() && last <= index).then_some(once)
    }
}

/// The memory per cached write: one queue slot and one B-tree slot, in half-empty containers.
const BYTES_PER_WRITE: u64 = 192;
