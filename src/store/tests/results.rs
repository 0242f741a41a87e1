//! Tests of transaction results that exceed their memory budget or whose revision is compacted.

use super::history::{compacted, merge_all};
use super::{Client, Random};
use crate::proto::client::ScanMode;
use crate::proto::command::{Op, Outcome, Revision};
use crate::proto::range::KeyRange;
use crate::proto::txn::{Select, Sort, Step, Txn};
use crate::store::{Adoption, StepResult, TxnOutcome};

/// Returns a store with `count` random keys, each with a 10-byte value.
fn filled(count: u64) -> Client {
    let mut client = Client::new();
    let mut random = Random(3);
    for _ in 0..count {
        let key = random.bytes(8);
        let value = random.bytes(10);
        client.put(&key, &value);
    }
    client
}

#[test]
fn results_over_budget_are_omitted_for_every_kind_of_step() {
    let mut client = filled(1000);
    let at = client.store.revision();
    let read = Step::Select(Select::all(KeyRange::ALL));
    let sorted = Step::Select(Select { sort: Sort::Value, ..Select::all(KeyRange::ALL) });
    let delete = Step::Delete { keys: KeyRange::ALL, previous: true };
    let count = Select { mode: ScanMode::Count, ..Select::all(KeyRange::ALL) };
    for (steps, fits) in [
        (vec![read.clone()], true),
        (vec![sorted.clone()], true),
        (vec![Step::Select(count); 100], true),
        (vec![read.clone(), sorted], false),
        (vec![read, delete.clone()], false),
        (vec![delete], true),
    ] {
        let txn = Txn { steps };
        let mut done = TxnOutcome { revision: at, has_changed: false };
        if !txn.is_read_only() {
            // The results must reflect the state when the transaction was applied, not later
            // writes.
            let outcome = client.write(Op::Transact(txn.clone()));
            let Outcome::Transacted { revision, has_changed, .. } = outcome else {
                panic!("{outcome:?}")
            };
            done = TxnOutcome { revision: Revision(revision), has_changed };
            for number in 0..1000_u64 {
                client.put(&number.to_be_bytes(), b"ten bytes.");
            }
        }
        let reader = client.store.reader();
        assert!(reader.results(&txn, done).is_some());
        assert_eq!(reader.results_within(&txn, done, 150_000).is_some(), fits, "{txn:?}");
    }
}

#[test]
fn a_transaction_has_its_results_though_its_revision_is_compacted_right_after_it() {
    let mut client = Client::new();
    client.put(b"b", &[1; 100_000]);
    client.put(b"b", b"");
    client.put(b"a", b"old");
    let revision = client.store.revision().0;
    assert_eq!(client.write(Op::Compact { revision }), Outcome::Done);
    let image = compacted(merge_all(&client.store));
    let txn = Txn { steps: vec![Step::Delete { keys: KeyRange::key(b"a"), previous: true }] };
    let outcome = client.write(Op::Transact(txn.clone()));
    let Outcome::Transacted { revision, has_changed, .. } = outcome else { panic!("{outcome:?}") };
    assert_eq!(client.write(Op::Compact { revision }), Outcome::Done);
    let before = client.store.reader();
    assert!(matches!(client.store.adopt(image), Adoption::Adopted));
    for reader in [before, client.store.reader()] {
        let done = TxnOutcome { revision: Revision(revision), has_changed };
        let results = reader.results(&txn, done).unwrap();
        assert!(matches!(&results[..], [StepResult::Deleted(1, rows)] if rows[0].value == b"old"));
    }
}

#[test]
fn a_limit_keeps_few_rows_however_many_there_are() {
    let client = filled(10_000);
    let reader = client.store.reader();
    for reverse in [false, true] {
        let all = Select { sort: Sort::Value, reverse, ..Select::all(KeyRange::ALL) };
        let first = Select { limit: 3, ..all };
        let rows = |select, budget| {
            let txn = Txn { steps: vec![Step::Select(select)] };
            let done = TxnOutcome { revision: reader.revision(), has_changed: false };
            let mut results = reader.results_within(&txn, done, budget)?;
            let Some(StepResult::Rows(rows)) = results.pop() else { panic!("{results:?}") };
            Some(rows)
        };
        let all = rows(all, usize::MAX).unwrap();
        let first = rows(first, 300_000).unwrap();
        assert_eq!(first.rows, all.rows[..3]);
        assert_eq!((first.count, first.more, all.more), (10_000, true, false));
        assert!(all.rows.is_sorted_by(|a, b| if reverse {
            a.value.to_vec() >= b.value.to_vec()
        } else {
            a.value.to_vec() <= b.value.to_vec()
        }));
    }
}
