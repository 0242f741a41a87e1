//! The replicated audit log: one ring of records per [`AuditQuota`].
//!
//! The log is independent of the keys, so records create no revision and outlive the history.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::batch_size::AUDIT_PAGE_RECORDS;
use crate::proto::audit::{
    AuditPage, AuditQuery, AuditQuota, AuditRecord, AuditResult, TEXT_BYTES_MAX,
};
use crate::proto::users::UsersRefusal;

/// The retained audit records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditLog {
    /// Each record with its sequence number, oldest first.
    rings: BTreeMap<AuditQuota, VecDeque<(u64, Arc<AuditRecord>)>>,
    next_sequence: u64,
    bytes: u64,
    /// How this cluster was created from another, until a record reports it. The initial state has
    /// no such record, because its nodes may build it separately and it must be the same on all.
    pub unreported: Option<Recovery>,
}

/// The action that created a cluster from an existing state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    pub action: String,
    pub target: String,
}

impl Recovery {
    /// The action of `quicraft log salvage`.
    pub const SALVAGE: &str = "cluster.salvage";

    /// The action `cluster.restore`, for a state with this last revision.
    pub fn restore(revision: u64) -> Recovery {
        Recovery::new("cluster.restore", revision)
    }

    /// An action that starts from a state with this last revision.
    pub fn new(action: &str, revision: u64) -> Recovery {
        Recovery { action: action.to_owned(), target: format!("revision {revision}") }
    }
}

impl AuditLog {
    /// Appends all records, or none if a text is too long.
    pub(super) fn append(&mut self, records: &[AuditRecord]) -> Result<(), UsersRefusal> {
        if records.iter().flat_map(AuditRecord::texts).any(|text| text.len() > TEXT_BYTES_MAX) {
            return Err(UsersRefusal::Invalid);
        }
        for record in records {
            // Successive leaders may each report the same recovery.
            if record.quota == AuditQuota::Recovery && self.unreported.take().is_none() {
                continue;
            }
            let ring = self.rings.entry(record.quota).or_default();
            if ring.len() >= record.quota.records_max()
                && let Some((_, oldest)) = ring.pop_front()
            {
                self.bytes = self.bytes.saturating_sub(bytes_of(&oldest));
            }
            ring.push_back((self.next_sequence, Arc::new(record.clone())));
            self.next_sequence += 1;
            self.bytes += bytes_of(record);
        }
        Ok(())
    }

    /// The first records that match the query.
    pub fn page(&self, query: &AuditQuery) -> AuditPage {
        let matches = |(sequence, record): &&(u64, Arc<AuditRecord>)| {
            let names = [&record.actor.client, &record.actor.user];
            *sequence >= query.from
                && record.time_ms >= query.since_ms
                && (query.client.is_none() || names.contains(&&query.client))
        };
        let mut found: Vec<_> = self.rings.values().flatten().filter(matches).collect();
        found.sort_unstable_by_key(|(sequence, _)| *sequence);
        let records_max = AUDIT_PAGE_RECORDS.get();
        let next = found.get(records_max).map(|(sequence, _)| *sequence);
        let records = found.iter().take(records_max).map(|(_, it)| AuditRecord::clone(it));
        AuditPage { records: records.collect(), next }
    }

    /// The targets of the retained records in which this action has succeeded.
    pub(super) fn targets_of<'a>(&'a self, action: &'a str) -> impl Iterator<Item = &'a str> {
        self.successes_of(action).map(|record| record.target.as_str())
    }

    /// The retained records in which this action has succeeded.
    pub fn successes_of<'a>(&'a self, action: &'a str) -> impl Iterator<Item = &'a AuditRecord> {
        let records = self.rings.values().flatten().map(|(_, record)| &**record);
        records.filter(move |it| it.action == action && it.result == AuditResult::Ok)
    }

    /// The number of salvages of this cluster and its predecessors.
    pub fn salvages(&self) -> usize {
        let unreported = self.unreported.iter().filter(|it| it.action == Recovery::SALVAGE);
        self.targets_of(Recovery::SALVAGE).count() + unreported.count()
    }

    /// An estimate of the memory that the records use.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

fn bytes_of(record: &AuditRecord) -> u64 {
    RECORD_OVERHEAD_BYTES + record.texts().map(|text| text.len() as u64).sum::<u64>()
}

/// The memory of a record other than its texts.
const RECORD_OVERHEAD_BYTES: u64 = 320;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::audit::Actor;

    fn record(quota: AuditQuota, time_ms: u64) -> AuditRecord {
        AuditRecord { quota, time_ms, ..AuditRecord::default() }
    }

    /// The times of all records that match, read page by page.
    fn times(log: &AuditLog, mut query: AuditQuery) -> Vec<u64> {
        let mut times = Vec::new();
        loop {
            let AuditPage { records, next } = log.page(&query);
            times.extend(records.iter().map(|record| record.time_ms));
            let Some(next) = next else { return times };
            query.from = next;
        }
    }

    #[test]
    fn a_flood_evicts_only_records_of_its_own_quota() {
        let mut log = AuditLog::default();
        log.append(&[record(AuditQuota::Compaction, 1), record(AuditQuota::Change, 2)]).unwrap();
        let flood: Vec<_> = (3..5003).map(|time| record(AuditQuota::Rejection, time)).collect();
        log.append(&flood).unwrap();
        let expected: Vec<u64> = [1, 2].into_iter().chain(4003..5003).collect();
        assert_eq!(times(&log, AuditQuery::default()), expected);
        assert_eq!(log.bytes(), 1002 * RECORD_OVERHEAD_BYTES);
    }

    #[test]
    fn a_query_selects_by_time_and_by_client_or_user() {
        let mut log = AuditLog::default();
        let ann = || Some("ann".to_owned());
        let by = |client, user, time_ms| AuditRecord {
            actor: Actor { client, user, ..Actor::default() },
            ..record(AuditQuota::Change, time_ms)
        };
        log.append(&[by(ann(), None, 1), by(None, None, 2), by(None, ann(), 3)]).unwrap();
        assert_eq!(times(&log, AuditQuery { client: ann(), ..AuditQuery::default() }), [1, 3]);
        assert_eq!(times(&log, AuditQuery { since_ms: 2, ..AuditQuery::default() }), [2, 3]);
    }

    #[test]
    fn a_recovery_is_recorded_once() {
        let mut log = AuditLog { unreported: Some(Recovery::restore(7)), ..AuditLog::default() };
        log.append(&[record(AuditQuota::Recovery, 1), record(AuditQuota::Recovery, 2)]).unwrap();
        assert_eq!(times(&log, AuditQuery::default()), [1]);
        assert_eq!(log.unreported, None);
    }

    #[test]
    fn a_batch_with_a_long_text_is_rejected() {
        let mut log = AuditLog::default();
        let long = AuditRecord { error: "x".repeat(TEXT_BYTES_MAX + 1), ..AuditRecord::default() };
        assert_eq!(log.append(&[AuditRecord::default(), long]), Err(UsersRefusal::Invalid));
        assert_eq!(log, AuditLog::default());
    }
}
