//! Executes etcd's puts, deletions and transactions.
//!
//! All comparisons and checks see the state before the request, also in nested transactions. Each
//! write sees the earlier writes of its request.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Replay;
use crate::migration::builder::Change;
use crate::migration::error::Error;
use crate::migration::requests::Operation;
use crate::proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcd::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest};
use crate::proto::etcd::mvccpb::KeyValue;
use crate::proto::lease::LeaseId;
use crate::proto::range::KeyRange;
use crate::store::{Range, Reader, Row, Unreadable};

/// The changes of one request.
struct Writes {
    before: Reader,
    changes: Vec<Change>,
    /// The position of each key's last change.
    latest: BTreeMap<Vec<u8>, usize>,
}

impl Replay {
    pub(super) fn execute(&mut self, operation: &Operation) -> Result<(), Error> {
        let before = self.builder.import.reader();
        let mut selected = Vec::new();
        select(&before, operation, &mut selected)?;
        if !selected.iter().all(|operation| self.is_valid(&before, operation)) {
            return Ok(());
        }
        let mut writes = Writes { before, changes: Vec::new(), latest: BTreeMap::new() };
        for operation in selected {
            match operation {
                Operation::RequestPut(put) => writes.put(put)?,
                Operation::RequestDeleteRange(delete) => writes.delete(delete),
                Operation::RequestRange(_) | Operation::RequestTxn(_) => {}
            }
        }
        self.commit(writes.changes)
    }

    /// Creates the next revision, unless there are no changes.
    pub(super) fn commit(&mut self, mut changes: Vec<Change>) -> Result<(), Error> {
        self.builder.add(self.builder.import.revision().next(), &mut changes)
    }

    fn is_valid(&self, before: &Reader, operation: &Operation) -> bool {
        match operation {
            Operation::RequestRange(range) => {
                range.revision == 0 || (self.compacted..=self.revision()).contains(&range.revision)
            }
            Operation::RequestPut(put) => {
                let needs_key = put.ignore_value || put.ignore_lease;
                let lease = LeaseId(put.lease.cast_unsigned());
                (put.lease == 0 || self.builder.import.lease_keys(lease).is_some())
                    && (!needs_key || before.get(&put.key, before.revision()).is_some())
            }
            Operation::RequestDeleteRange(_) | Operation::RequestTxn(_) => true,
        }
    }
}

/// Lists the operations in the branches that the comparisons select.
fn select<'a>(
    reader: &Reader,
    operation: &'a Operation,
    selected: &mut Vec<&'a Operation>,
) -> Result<(), Unreadable> {
    let Operation::RequestTxn(txn) = operation else {
        selected.push(operation);
        return Ok(());
    };
    let succeeds = txn.compare.iter().try_fold(true, |all, it| Ok(all && holds(reader, it)?))?;
    let steps = if succeeds { &txn.success } else { &txn.failure };
    steps.iter().flat_map(|step| &step.request).try_for_each(|it| select(reader, it, selected))
}

fn holds(reader: &Reader, compare: &Compare) -> Result<bool, Unreadable> {
    let range = Range::of(&KeyRange::from_etcd(&compare.key, &compare.range_end));
    let mut rows = reader.scan(range, reader.revision()).peekable();
    let is_value = compare.target == CompareTarget::Value as i32;
    if rows.peek().is_none() {
        return Ok(!is_value && holds_for(&KeyValue::default(), compare));
    }
    for row in rows {
        if !holds_for(&record(row, is_value)?, compare) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn holds_for(record: &KeyValue, compare: &Compare) -> bool {
    // An operand that does not match the target counts as zero or empty.
    let mut operand = KeyValue::default();
    let mut value: &[u8] = &[];
    match &compare.target_union {
        Some(TargetUnion::Version(it)) => operand.version = *it,
        Some(TargetUnion::CreateRevision(it)) => operand.create_revision = *it,
        Some(TargetUnion::ModRevision(it)) => operand.mod_revision = *it,
        Some(TargetUnion::Value(it)) => value = &it[..],
        Some(TargetUnion::Lease(it)) => operand.lease = *it,
        None => {}
    }
    let order = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => record.version.cmp(&operand.version),
        Ok(CompareTarget::Create) => record.create_revision.cmp(&operand.create_revision),
        Ok(CompareTarget::Mod) => record.mod_revision.cmp(&operand.mod_revision),
        Ok(CompareTarget::Value) => record.value[..].cmp(value),
        Ok(CompareTarget::Lease) => record.lease.cmp(&operand.lease),
        Err(_) => std::cmp::Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Err(_) => true,
    }
}

impl Writes {
    fn put(&mut self, put: &PutRequest) -> Result<(), Unreadable> {
        let revision = self.before.revision().next().0.cast_signed();
        let old = match self.latest.get(&put.key[..]) {
            Some(&position) => self.changes[position].record.clone(),
            None => match self.before.row(&put.key, self.before.revision()) {
                Some(row) => record(row, put.ignore_value)?,
                None => KeyValue::default(),
            },
        };
        let record = KeyValue {
            key: put.key.clone(),
            create_revision: if old.version == 0 { revision } else { old.create_revision },
            mod_revision: revision,
            version: old.version + 1,
            value: if put.ignore_value { old.value } else { put.value.clone() },
            lease: if put.ignore_lease { old.lease } else { put.lease },
        };
        self.push(Change { record, is_tombstone: false, offset: None });
        Ok(())
    }

    fn delete(&mut self, delete: &DeleteRangeRequest) {
        let (range, before) =
            (KeyRange::from_etcd(&delete.key, &delete.range_end), self.before.clone());
        let stored = before.scan(Range::of(&range), before.revision()).map(|row| row.key);
        let written = self.latest.keys().map(|key| &key[..]).filter(|key| range.contains(key));
        let exists =
            |key: &&[u8]| self.latest.get(*key).is_none_or(|at| !self.changes[*at].is_tombstone);
        let keys: BTreeSet<_> = stored.chain(written).filter(exists).collect();
        for change in Vec::from_iter(keys.into_iter().map(tombstone)) {
            self.push(change);
        }
    }

    fn push(&mut self, change: Change) {
        self.latest.insert(change.record.key.to_vec(), self.changes.len());
        self.changes.push(change);
    }
}

pub(super) fn tombstone(key: &[u8]) -> Change {
    let record = KeyValue { key: Bytes::copy_from_slice(key), ..KeyValue::default() };
    Change { record, is_tombstone: true, offset: None }
}

fn record(row: Row<'_>, with_value: bool) -> Result<KeyValue, Unreadable> {
    Ok(KeyValue {
        key: Bytes::copy_from_slice(row.key),
        create_revision: row.create_revision.0.cast_signed(),
        mod_revision: row.revision.0.cast_signed(),
        version: row.version.cast_signed(),
        value: if with_value { Bytes::copy_from_slice(&row.value.read()?) } else { Bytes::new() },
        lease: row.lease.cast_signed(),
    })
}
