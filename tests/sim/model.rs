//! The reference model of the store. `state` models keys and leases; this file models the sessions,
//! which deduplicate writes and remember their outcomes.

use std::collections::BTreeMap;

use quicraft::proto::command::{Command, Op, Outcome, Principal, SessionId};
use quicraft::proto::limits::ONCE_RETENTION_MS;
use quicraft::proto::txn::NewValue;

use crate::authors::Cause;
use crate::coverage::Coverage;
use crate::state::{Committed, State};
use crate::steps::StepOutput;

/// A write that was applied.
pub(crate) struct Written {
    pub(crate) index: u64,
    /// The store's revision after the write.
    pub(crate) revision: u64,
    /// The logical time at which the write was committed.
    pub(crate) moment: u64,
    pub(crate) outcome: Outcome,
    /// The step results, if the write is a transaction.
    pub(crate) results: Vec<StepOutput>,
}

#[derive(Default)]
pub(crate) struct Model {
    pub(crate) state: State,
    /// The log index and cause of each revision, starting with revision 2.
    pub(crate) causes: Vec<(u64, Cause)>,
    sessions: BTreeMap<u64, BTreeMap<u64, Written>>,
    floors: BTreeMap<u64, u64>,
    owners: BTreeMap<u64, Principal>,
    /// The time of the replicated log clock.
    time_ms: u64,
    /// The log index and time of each sessionless write that is still remembered, by write ID.
    once: BTreeMap<u64, (u64, u64)>,
    /// The highest log index of a sessionless write that has been forgotten.
    horizon: u64,
}

impl Model {
    pub(crate) fn apply(
        &mut self,
        by: Committed,
        owner: Principal,
        command: &Command<'_>,
        coverage: &mut Coverage,
    ) {
        let index = by.index;
        let is_foreign = |session: &SessionId| {
            self.sessions.contains_key(&session.0) && self.owners.get(&session.0) != Some(&owner)
        };
        match command {
            Command::Clock { now_ms } => self.pass_time(*now_ms),
            Command::Compact { below } => self.state.compact(by, *below),
            Command::ExpireLeases { ids } => {
                for id in ids {
                    self.state.end_lease(by, *id);
                    self.attribute(index, Cause::Expiry(*id));
                }
            }
            Command::RaiseLevel { .. }
            | Command::CheckpointLeases { .. }
            | Command::RenewLease { .. } => {}
            Command::WriteOnce { id, since_index: born, op } => {
                if self.once.contains_key(id) {
                    coverage.count("once: retried write applied once");
                    return;
                }
                if *born < self.horizon {
                    coverage.count("once: write before the horizon rejected");
                    return;
                }
                if self.has_replaced_dictionary(op, coverage) {
                    return;
                }
                let is_new = !self.sessions.contains_key(id);
                assert!(is_new, "the write {id:016x} is applied twice, now at {index}");
                self.once.insert(*id, (index, self.time_ms));
                self.write(by, (*id, 0), op, coverage);
                self.attribute(index, Cause::Client(owner));
            }
            Command::CloseSession(session) if is_foreign(session) => {
                coverage.count("session: non-owner's close ignored");
            }
            Command::Write { session, .. } if is_foreign(session) => {
                coverage.count("session: non-owner's write ignored");
            }
            Command::OpenSession => {
                self.owners.insert(index, owner);
                self.sessions.insert(index, BTreeMap::new());
            }
            Command::CloseSession(session) => {
                self.sessions.remove(&session.0);
            }
            Command::Write { session, seq, acked_below, op } => {
                let Some(applied) = self.sessions.get(&session.0) else { return };
                let floor = self.floors.entry(session.0).or_insert(1);
                *floor = (*floor).max(*acked_below);
                if applied.contains_key(seq) {
                    coverage.count("session: retried write applied once");
                    return;
                }
                if *seq < *floor || self.has_replaced_dictionary(op, coverage) {
                    return;
                }
                self.write(by, (session.0, *seq), op, coverage);
                self.attribute(index, Cause::Client(owner));
            }
        }
    }

    fn has_replaced_dictionary(&self, op: &Op<'_>, coverage: &mut Coverage) -> bool {
        let next = self.state.dictionaries.next_number();
        let is_replaced = |(_, value)| match value {
            NewValue::Compressed(it) => it.compression.dictionary + 1 < next,
            _ => false,
        };
        let is_rejected = op.puts().any(is_replaced);
        if is_rejected {
            coverage.count("compression: value with a replaced dictionary");
        }
        is_rejected
    }

    fn write(
        &mut self,
        by: Committed,
        (session, seq): (u64, u64),
        op: &Op<'_>,
        coverage: &mut Coverage,
    ) {
        let next = self.state.dictionaries.next_number();
        if matches!(op, Op::AddDictionary { number, .. } if *number < next) {
            coverage.count("compression: dictionary number was taken");
        }
        let own_leases = self.state.own_leases();
        let (outcome, results) = self.state.apply(by, op);
        if self.state.own_leases() < own_leases {
            coverage.count("lease: revoked with its last key");
        }
        let revision = self.state.newest();
        let Committed { index, moment } = by;
        let written = Written { index, revision, moment, outcome, results };
        self.sessions.entry(session).or_default().insert(seq, written);
    }

    /// Records the cause of the newest revision, if the entry at `index` has just created it.
    fn attribute(&mut self, index: u64, cause: Cause) {
        self.causes.resize(self.state.newest() as usize - 1, (index, cause));
    }

    fn pass_time(&mut self, now_ms: u64) {
        self.time_ms = self.time_ms.max(now_ms);
        for (index, time_ms) in self.once.values_mut() {
            if *time_ms == 0 {
                *time_ms = now_ms;
            }
            if self.time_ms - *time_ms >= ONCE_RETENTION_MS {
                self.horizon = self.horizon.max(*index);
            }
        }
        self.once.retain(|_, (index, _)| *index > self.horizon);
    }

    /// Looks up a write by session and sequence number. `None` if it was never applied.
    pub(crate) fn written(&self, session: u64, seq: u64) -> Option<&Written> {
        self.sessions.get(&session)?.get(&seq)
    }
}
