//! Tests of the commands of a live migration.

use std::sync::Arc;

use super::{Client, OPTIONS, apply_in_slices};
use crate::disk::OsDisk;
use crate::proto::command::{Op, Outcome, Revision};
use crate::proto::encode;
use crate::proto::lease::LeaseId;
use crate::proto::migration::MigrationRefusal::{
    self, Finished, Invalid, NotEmpty, OtherSource, OutOfOrder, ReadOnly, Superseded,
};
use crate::proto::migration::{MigrationOp, Record, Runner};
use crate::proto::users::MetadataOp;
use crate::raft::Term;
use crate::store::snapshot::{Dir, SnapshotMeta};
use crate::store::{ClusterMetadata, Pace, Store};

const RUNNER: Runner = Runner { id: 1, attempt: 0 };
const BEGIN: MigrationOp<'static> = MigrationOp::Begin { source: 9 };

impl Client {
    fn migrating() -> Client {
        let mut client = Client::new();
        client.migrate(RUNNER, BEGIN).unwrap();
        client
    }

    fn migrate(&mut self, runner: Runner, op: MigrationOp<'_>) -> Result<(), MigrationRefusal> {
        let command = self.command(Op::Migrate { runner, op });
        self.seq += 1;
        match apply_in_slices(&mut self.store, &command, 1) {
            Outcome::Done => Ok(()),
            Outcome::MigrationRefused(refusal) => Err(refusal),
            other => panic!("{other:?}"),
        }
    }

    fn batch(&mut self, all: &[Record<'_>]) -> Result<(), MigrationRefusal> {
        let (after, records) = (self.store.revision().0, all.len() as u32);
        self.migrate(RUNNER, MigrationOp::Apply { after, records, offset: 0, part: &encoded(all) })
    }
}

fn encoded(records: &[Record<'_>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    records.iter().for_each(|record| encode(record, &mut bytes));
    bytes
}

fn put(key: &[u8], lease: u64) -> Record<'_> {
    Record::Put { key, value: b"value", create_revision: 3, version: 2, lease: LeaseId(lease) }
}

#[test]
fn only_an_empty_store_can_become_a_target() {
    let writes = [
        Op::Put { key: b"k", value: b"" },
        Op::GrantLease { id: LeaseId(1), ttl_s: 5 },
        Op::Users(MetadataOp::AddRole { name: "role".to_owned() }),
    ];
    for write in writes {
        let mut client = Client::new();
        client.write(write.clone());
        assert_eq!(client.migrate(RUNNER, BEGIN), Err(NotEmpty));
        assert_eq!(Client::migrating().write(write), Outcome::MigrationRefused(ReadOnly));
    }
}

#[test]
fn writes_continue_after_the_last_copied_revision() {
    let mut client = Client::migrating();
    let delete = Record::Delete { key: b"a" };
    let records = [Record::Revision(5), put(b"b", 0), put(b"a", 0), Record::Revision(90), delete];
    client.batch(&records).unwrap();
    assert_eq!(client.migrate(RUNNER, MigrationOp::Finish { revision: 90 }), Err(OutOfOrder));
    client.batch(&[Record::Compact(5), Record::Loading(false)]).unwrap();
    assert_eq!(client.migrate(RUNNER, MigrationOp::Finish { revision: 5 }), Err(OutOfOrder));
    client.migrate(RUNNER, MigrationOp::Finish { revision: 90 }).unwrap();
    assert_eq!(client.batch(&[Record::Revision(91)]), Err(Finished));
    assert_eq!(client.put(b"b", b"new"), Outcome::Written { revision: 91, existed: true });
    let reader = client.store.reader();
    let changes = reader.changes(Revision(5)).unwrap();
    let version = |change: &crate::store::Change<'_>| change.value().map(|now| now.version);
    let changes: Vec<_> = changes.map(|it| (it.revision().0, it.key()[0], version(&it))).collect();
    let expected = [(5, b'b', Some(2)), (5, b'a', Some(2)), (90, b'a', None), (91, b'b', Some(3))];
    assert_eq!((&changes[..], client.store.oldest()), (&expected[..], Revision(5)));
}

#[test]
fn only_the_latest_runner_can_continue() {
    let mut client = Client::migrating();
    assert_eq!(client.migrate(RUNNER, MigrationOp::Begin { source: 8 }), Err(OtherSource));
    client.migrate(Runner { attempt: 1, ..RUNNER }, BEGIN).unwrap();
    assert_eq!(client.batch(&[Record::Revision(5)]), Err(Superseded));
    assert_eq!(client.migrate(RUNNER, BEGIN), Err(Superseded));
    client.migrate(Runner { id: 2, attempt: 0 }, BEGIN).unwrap();
    assert_eq!(client.migrate(Runner { attempt: 2, ..RUNNER }, BEGIN), Err(Superseded));
}

#[test]
fn an_invalid_batch_changes_nothing() {
    let mut without_root = ClusterMetadata::default();
    without_root.has_auth = true;
    let mut users = Vec::new();
    encode(&without_root, &mut users);
    let invalid: [&[Record<'_>]; 8] = [
        &[put(b"a", 0)],
        &[Record::Compact(1), put(b"b", 0)],
        &[put(b"", 0)],
        &[Record::Revision(5)],
        &[Record::Revision(u64::MAX)],
        &[Record::Lease { id: LeaseId::NONE, ttl_s: 5 }],
        &[Record::Users(b"malformed")],
        &[Record::Users(&users)],
    ];
    let mut client = Client::migrating();
    for rest in invalid {
        let records = [&[Record::Revision(5), put(b"a", 7)][..], rest].concat();
        assert_eq!(client.batch(&records), Err(Invalid), "{rest:?}");
    }
    assert_eq!(client.batch(&[Record::Revision(2), put(b"a", 0)]), Err(Invalid));
    let part = &encoded(&[Record::Revision(5), put(b"a", 0)]);
    let understated = MigrationOp::Apply { after: 1, records: 1, offset: 0, part };
    assert_eq!(client.migrate(RUNNER, understated), Err(Invalid));
    let store = &client.store;
    assert_eq!((store.revision(), store.keys(), store.leases()), (Revision(1), 0, 0));
}

#[test]
fn leases_and_their_keys_may_arrive_in_any_order() {
    let mut client = Client::migrating();
    let (one, two) = (LeaseId(1), LeaseId(2));
    client.batch(&[Record::Revision(5), put(b"a", 1), put(b"b", 2)]).unwrap();
    client.batch(&[one, two].map(|id| Record::Lease { id, ttl_s: 30 })).unwrap();
    client.batch(&[Record::EndLease(one)]).unwrap();
    assert!(client.store.lease(one).unwrap().keys.iter().eq([b"a"]));
    client.batch(&[Record::Revision(6), Record::Delete { key: b"a" }, put(b"b", 0)]).unwrap();
    let left = client.store.lease(two).unwrap();
    assert_eq!((client.store.lease(one), left.ttl_s, left.keys.len()), (None, 30, 0));
    client.batch(&[Record::EndLease(two)]).unwrap();
    assert_eq!(client.store.leases(), 0);
}

#[test]
fn a_staged_batch_survives_a_snapshot() {
    let mut client = Client::migrating();
    let batch = encoded(&[Record::Revision(5), put(b"a", 0)]);
    let (first, part) = batch.split_at(6);
    client.migrate(RUNNER, MigrationOp::Stage { offset: 0, part: first }).unwrap();
    assert_eq!(client.migrate(RUNNER, MigrationOp::Stage { offset: 0, part }), Err(OutOfOrder));
    let temporary = tempfile::tempdir().unwrap();
    let dir = Dir::new(Arc::new(OsDisk), temporary.path().to_owned());
    let index = client.store.applied_index();
    let meta = SnapshotMeta { cluster: [1; 16], index, term: Term(1), membership: Vec::new() };
    let saved = client.store.checkpoint().write(&dir, &meta, &Pace::default(), &mut || ()).unwrap();
    client.store = Store::load(&dir, &saved.path, OPTIONS).unwrap().0;
    assert_eq!(client.put(b"k", b""), Outcome::MigrationRefused(ReadOnly));
    client.migrate(RUNNER, MigrationOp::Apply { after: 1, records: 2, offset: 6, part }).unwrap();
    assert_eq!((client.store.revision(), client.store.keys()), (Revision(5), 1));
}
