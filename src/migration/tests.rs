//! Round trips of a store through etcd's snapshot format, and import of a real etcd snapshot.

mod concurrent_compaction;
mod random;

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use prost::Message;

use super::history::History;
use super::records::{KEYS, RevisionKey};
use super::{Error, ImportSummary, Snapshot, load};
use crate::bolt::{Layout, Writer};
use crate::disk::{Disk, MemDisk, OsDisk};
use crate::proto::command::{Command, Op, Outcome, Principal, Revision};
use crate::proto::etcd::mvccpb::KeyValue;
use crate::proto::lease::{LeaseId, LeaseInfo};
use crate::proto::limits::LEASE_TTL_S_MIN;
use crate::proto::range::KeyRange;
use crate::proto::txn::{NewLease, NewValue, Step, Txn};
use crate::proto::users::{CertificateOwner, MetadataOp, Permission, Revocation, Secret};
use crate::raft::Index;
use crate::store::snapshot::Label;
use crate::store::{Options, Range, Scratch, Store};

const OPTIONS: Options = Options::new(64 << 20, 7);

/// A snapshot from etcd 3.5.1. It has two non-inline buckets, one with a branch page and an
/// overflow page, and several inline buckets. Its first pages are free.
fn golden() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/etcd-3.5.db")
}

fn apply(store: &mut Store, op: Op<'_>) -> Outcome {
    let index = store.applied_index().next();
    store.apply(index, Principal(1), &Command::WriteOnce { id: index.0, since_index: 0, op })
}

fn put(store: &mut Store, key: &[u8], value: &[u8], lease: NewLease) {
    let put = Step::Put { key, value: NewValue::Set(value), lease, previous: false };
    apply(store, Op::Transact(Txn { steps: vec![put] }));
}

/// Exports the store as an etcd snapshot.
fn saved(store: &Store) -> Vec<u8> {
    let leases = store.leases_after(LeaseId::NONE).map(|(id, lease)| LeaseInfo {
        id,
        ttl_s: lease.ttl_s,
        left_ms: lease.left_ms(),
        keys: lease.keys.len() as u64,
    });
    let metadata = Arc::clone(store.metadata());
    let snapshot = Snapshot::new(store.reader(), store.revision(), leases.collect(), metadata);
    let mut bytes = Vec::new();
    snapshot.write(&mut bytes).unwrap();
    assert_eq!(snapshot.bytes(), bytes.len() as u64);
    bytes
}

fn loaded(bytes: &[u8]) -> Result<(Store, ImportSummary), Error> {
    loaded_with(bytes, false)
}

fn loaded_with(bytes: &[u8], skip_hash_check: bool) -> Result<(Store, ImportSummary), Error> {
    let disk = MemDisk::new();
    let path = Path::new("/etcd.db");
    disk.create(path).unwrap().write_at(0, bytes).unwrap();
    load(&disk, path, skip_hash_check, &Scratch::Files(std::env::temp_dir()))
}

/// A key, its value, and its mod revision, create revision, version and lease ID (0 for none).
type Seen = (Vec<u8>, Vec<u8>, [u64; 4]);

fn state(store: &Store, at: u64) -> Vec<Seen> {
    let reader = store.reader();
    let rows = reader.scan(Range::ALL, Revision(at));
    rows.map(|row| {
        let lease = store.lease(LeaseId(row.lease)).map_or(0, |_| row.lease);
        let numbers = [row.revision.0, row.create_revision.0, row.version, lease];
        (row.key.to_vec(), row.value.to_vec(), numbers)
    })
    .collect()
}

fn changes(store: &Store) -> Vec<(u64, Vec<u8>, bool)> {
    let reader = store.reader();
    let all = reader.changes(reader.oldest()).unwrap();
    all.map(|change| (change.revision().0, change.key().to_vec(), change.value().is_some()))
        .collect()
}

#[track_caller]
fn assert_same(back: &Store, store: &Store) {
    assert_eq!((back.revision(), back.oldest()), (store.revision(), store.oldest()));
    for at in store.oldest().0..=store.revision().0 {
        assert_eq!(state(back, at), state(store, at), "at {at}");
    }
    assert_eq!(changes(back), changes(store));
    let leases = |store: &Store| -> Vec<_> {
        store.leases_after(LeaseId::NONE).map(|(id, lease)| (id, lease.clone())).collect()
    };
    assert_eq!(leases(back), leases(store));
}

#[test]
fn a_large_import_keeps_its_values_in_files() {
    let mut store = Store::new(OPTIONS).unwrap();
    for number in 0..200_u8 {
        put(&mut store, &[number % 7], &vec![number; usize::from(number) * 40], NewLease::None);
    }
    let (back, _) = loaded(&saved(&store)).unwrap();
    assert!(back.evicted_bytes() > store.bytes() / 2);
    assert_same(&back, &store);
    let digest = |store: &Store| loaded(&saved(store)).unwrap().0.digest([0; 16]);
    assert_eq!(digest(&store), back.digest([0; 16]));
    let [first, second] = [b"1", b"2"].map(|value| {
        let mut store = Store::new(OPTIONS).unwrap();
        put(&mut store, b"key", value, NewLease::None);
        digest(&store)
    });
    assert_ne!(first, second);
}

#[test]
fn the_store_accepts_writes_during_an_export() {
    let mut store = Store::new(OPTIONS).unwrap();
    (0..100_u8).for_each(|number| put(&mut store, &[number], b"old", NewLease::None));
    let expected = saved(&store);
    let snapshot = Snapshot::new(store.reader(), store.revision(), Vec::new(), Arc::default());
    (0..100_u8).for_each(|number| put(&mut store, &[number], b"new", NewLease::None));
    let revision = store.revision().0;
    apply(&mut store, Op::Compact { revision });
    let mut bytes = Vec::new();
    snapshot.write(&mut bytes).unwrap();
    assert!(bytes == expected);
}

#[test]
fn an_export_streams_etcd_sized_chunks_until_an_error() {
    let mut store = Store::new(OPTIONS).unwrap();
    (0..100_u8).for_each(|number| put(&mut store, &[number], &[1; 3000], NewLease::None));
    let snapshot = Snapshot::new(store.reader(), store.revision(), Vec::new(), Arc::default());
    let mut chunks = Vec::new();
    let take = |chunk| {
        chunks.push(chunk);
        Ok(())
    };
    snapshot.chunks(take).unwrap();
    assert!(chunks.concat() == saved(&store));
    let (checksum, others) = chunks.split_last().unwrap();
    assert!(checksum.len() == 32 && others.len() > 9);
    assert!(others.iter().rev().skip(1).all(|chunk| chunk.len() == 32 << 10));
    let mut count = 0;
    let closed = snapshot.chunks(|_| {
        count += 1;
        if count < 4 { Ok(()) } else { Err(ErrorKind::BrokenPipe.into()) }
    });
    assert_eq!((closed.unwrap_err().kind(), count), (ErrorKind::BrokenPipe, 4));
}

#[test]
fn an_expired_lease_is_exported_with_the_minimum_ttl() {
    let mut store = Store::new(OPTIONS).unwrap();
    apply(&mut store, Op::GrantLease { id: LeaseId(7), ttl_s: 600 });
    put(&mut store, b"key", b"value", NewLease::Attach(LeaseId(7)));
    let snapshot = Snapshot::new(store.reader(), store.revision(), Vec::new(), Arc::default());
    let mut bytes = Vec::new();
    snapshot.write(&mut bytes).unwrap();
    let (back, _) = loaded(&bytes).unwrap();
    let lease = back.lease(LeaseId(7)).unwrap();
    assert_eq!((lease.ttl_s, lease.keys.len()), (LEASE_TTL_S_MIN, 1));
}

#[test]
fn users_and_roles_are_exported() {
    let mut store = Store::new(OPTIONS).unwrap();
    let name = "ann".to_owned();
    let role = "reader".to_owned();
    let permission = Permission { reads: true, writes: true, keys: KeyRange::ALL.into() };
    for op in [
        MetadataOp::AddUser { name: name.clone(), password: None },
        MetadataOp::AddUser { name: "bob".to_owned(), password: Some(Secret("hash".to_owned())) },
        MetadataOp::AddRole { name: role.clone() },
        MetadataOp::GrantPermission { role: role.clone(), permission },
        MetadataOp::GrantRole { user: name, role },
    ] {
        assert_eq!(apply(&mut store, Op::Users(op)), Outcome::Done);
    }
    let bytes = saved(&store);
    let (_, found) = loaded(&bytes).unwrap();
    assert_eq!((found.users, found.roles), (2, 1));
    // Compare with the protobuf encoding that etcd produces.
    let has = |record: &[u8]| bytes.windows(record.len()).any(|part| part == record);
    assert!(has(b"ann\n\x03ann\x1a\x06reader\"\x02\x08\x01"));
    assert!(has(b"bob\n\x03bob\x12\x04hash\"\0"));
    assert!(has(b"reader\n\x06reader\x12\x08\x08\x02\x12\x01\0\x1a\x01\0"));
}

#[test]
fn earlier_versions_are_listed_in_ordered_batches() {
    let mut store = Store::new(OPTIONS).unwrap();
    for number in 0..20_u8 {
        put(&mut store, &[number * 7 % 20], b"", NewLease::None);
    }
    let history = History { reader: store.reader(), oldest: Revision(15), newest: Revision(21) };
    let mut last = None;
    let mut revisions = Vec::new();
    loop {
        let next = history.base_versions(last, 3);
        assert!(next.len() <= 3);
        revisions.extend(next.iter().map(|((revision, _), _)| revision.0));
        match next.last() {
            Some(&(position, _)) => last = Some(position),
            None => break,
        }
    }
    assert_eq!(revisions, (2..15).collect::<Vec<_>>());
}

#[test]
fn a_real_etcd_snapshot_is_fully_imported() {
    let (store, found) = load(&OsDisk, &golden(), false, &Scratch::Memory).unwrap();
    let counts = ImportSummary { leases: 1, users: 1, roles: 2, alarms: 1, ..found.clone() };
    assert_eq!((found.bytes, &found.label, &found), (40_992, &None, &counts));
    assert_eq!((store.revision(), store.oldest(), store.keys()), (Revision(15), Revision(4), 64));
    let lease = store.lease(LeaseId(0x1234)).unwrap();
    assert_eq!((lease.ttl_s, lease.keys.len()), (600, 1));
    let reader = store.reader();
    let seen = |key: &[u8], at| {
        reader.get(key, Revision(at)).map(|seen| {
            let numbers = [seen.revision.0, seen.create_revision.0, seen.version, seen.lease];
            (&*seen.value.to_vec().leak(), numbers)
        })
    };
    assert_eq!(seen(b"count", 15), Some((&b"4"[..], [15, 2, 4, 0])));
    assert_eq!(seen(b"count", 14), Some((&b"3"[..], [4, 2, 3, 0])));
    assert_eq!(seen(b"gone", 5), Some((&b"x"[..], [5, 5, 1, 0])));
    assert_eq!(seen(b"gone", 6), None);
    assert_eq!(seen(b"leased", 15), Some((&b"with"[..], [9, 9, 1, 0x1234])));
    assert_eq!(seen(b"empty", 15), Some((&b""[..], [10, 10, 1, 0])));
    assert_eq!(seen(b"\xff\x01", 15), Some((&b"binary"[..], [11, 11, 1, 0])));
    assert_eq!(seen(b"long", 15), Some((&[b'x'; 5000][..], [12, 12, 1, 0])));
    assert_eq!(seen(b"many/02", 15), Some((&b"c"[..], [13, 13, 1, 0])));
    assert_eq!(seen(b"many/65", 15), Some((&b"65"[..], [14, 14, 1, 0])));
}

#[test]
fn users_roles_and_authentication_survive_a_round_trip() {
    let mut store = Store::new(OPTIONS).unwrap();
    let user = |name: &str, hash: Option<&str>| MetadataOp::AddUser {
        name: name.to_owned(),
        password: hash.map(|hash| Secret(hash.to_owned())),
    };
    let grant =
        |user: &str, role: &str| MetadataOp::GrantRole { user: user.into(), role: role.into() };
    let allow = |reads, writes, keys: KeyRange<'_>| MetadataOp::GrantPermission {
        role: "app".to_owned(),
        permission: Permission { reads, writes, keys: keys.into() },
    };
    let owner = CertificateOwner { is_node: false, name: "eve".to_owned() };
    let revocation = Revocation { before_ms: 1, until_ms: 2 };
    for op in [
        user("root", Some("$2a$10$hash")),
        user("by-certificate", None),
        MetadataOp::AddRole { name: "app".to_owned() },
        allow(true, false, KeyRange::key(b"one")),
        allow(false, true, KeyRange::between(b"a", Some(b"b"))),
        allow(true, true, KeyRange::between(b"z", None)),
        grant("root", "root"),
        grant("by-certificate", "app"),
        MetadataOp::Enable,
        MetadataOp::RevokeCertificates { owner, revocation },
    ] {
        assert_eq!(apply(&mut store, Op::Users(op)), Outcome::Done);
    }
    let label = Some(Label { taken_ms: 7, cluster: "demo-00c0ffee".to_owned() });
    let metadata = Arc::clone(store.metadata());
    let mut bytes = Vec::new();
    let snapshot =
        Snapshot::backup(store.reader(), Revision(1), vec![], metadata, label.clone(), None)
            .unwrap();
    snapshot.write(&mut bytes).unwrap();
    assert_eq!(snapshot.bytes(), bytes.len() as u64);
    let (restored, found) = loaded(&bytes).unwrap();
    assert_eq!(restored.metadata(), store.metadata());
    assert_eq!((found.has_auth, found.label), (true, label));
}

#[test]
fn a_label_is_ignored_after_etcd_has_run_on_the_backup() {
    let label = Label { taken_ms: 7, cluster: "demo-00c0ffee".to_owned() };
    let write = |out: &mut dyn io::Write, layout| {
        let mut file = Writer::new(out, layout).unwrap();
        for (bucket, value) in [("members", b"{}".to_vec()), ("quicraft", label.encode())] {
            file.bucket(bucket.as_bytes()).unwrap();
            file.put(b"label", &value).unwrap();
        }
        file.finish().unwrap()
    };
    let mut bytes = Vec::new();
    write(&mut bytes, write(&mut io::sink(), Layout::default()));
    assert_eq!(loaded_with(&bytes, true).unwrap().1.label, None);
}

#[test]
fn a_changed_byte_or_a_missing_end_is_an_error() {
    let bytes = std::fs::read(golden()).unwrap();
    for at in (0..bytes.len()).step_by(997).chain([bytes.len() - 1]) {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x10;
        assert!(matches!(loaded(&damaged), Err(Error::BadChecksum)), "byte {at}");
        assert!(loaded(&bytes[..at]).is_err(), "{at} bytes");
    }
}

#[test]
fn the_database_of_a_stopped_etcd_is_read_if_the_check_is_skipped() {
    let bytes = std::fs::read(golden()).unwrap();
    let (intact, _) = loaded(&bytes).unwrap();
    let database = &bytes[..bytes.len() - 32];
    assert!(matches!(loaded(database), Err(Error::BadChecksum)));
    for file in [database, &bytes] {
        assert_same(&loaded_with(file, true).unwrap().0, &intact);
    }
}

/// `etcdutl snapshot restore --bump-revision` writes a row without a value.
#[test]
fn a_bumped_etcd_revision_is_imported() {
    let position =
        |revision| RevisionKey { revision: Revision(revision), sub: 0, is_tombstone: false };
    let key = "a".into();
    let first = KeyValue { key, create_revision: 2, version: 1, ..KeyValue::default() };
    let rows = [(position(2), first), (position(1000), KeyValue::default())];
    let (store, _) = loaded(&file_of(&rows)).unwrap();
    assert_eq!((store.keys(), store.revision()), (1, Revision(1000)));
}

/// Builds an etcd snapshot with these changes in its `key` bucket.
fn file_of(changes: &[(RevisionKey, KeyValue)]) -> Vec<u8> {
    let write = |out: &mut dyn io::Write, layout| {
        let mut file = Writer::new(out, layout).unwrap();
        file.bucket(KEYS.as_bytes()).unwrap();
        for (position, change) in changes {
            file.put(&position.encode(), &change.encode_to_vec()).unwrap();
        }
        file.finish().unwrap()
    };
    let layout = write(&mut io::sink(), Layout::default());
    let mut bytes = Vec::new();
    write(&mut bytes, layout);
    let checksum = digest(&SHA256, &bytes);
    bytes.extend(checksum.as_ref());
    bytes
}

#[test]
fn an_invalid_key_is_identified_in_the_error() {
    let position =
        |revision, sub| RevisionKey { revision: Revision(revision), sub, is_tombstone: false };
    let change = |key: &[u8], create_revision, version| {
        let key = key.to_vec().into();
        KeyValue { key, create_revision, version, ..KeyValue::default() }
    };
    let fine = (position(2, 0), change(b"a", 2, 1));
    let refused = |position, change| {
        let refused = loaded(&file_of(&[fine.clone(), (position, change)]));
        refused.err().expect("the change is rejected").to_string()
    };
    assert_eq!(loaded(&file_of(std::slice::from_ref(&fine))).unwrap().0.keys(), 1);
    let file = file_of(&[(position(3, 0), change(&[b'x'; 4097], 3, 1))]);
    assert_eq!(loaded(&file).unwrap().0.level(), crate::proto::level::ETCD_LIMITS);
    let long = refused(position(3, 0), change(&vec![b'x'; 3 << 20], 3, 1));
    assert!(long.starts_with("cannot import key xxx"), "{long}");
    assert!(long.contains("… of revision 3 at offset 16400: a key is empty or longer"), "{long}");
    let twice = loaded(&file_of(&[fine.clone(), (position(2, 1), change(b"a", 2, 2))])).unwrap().0;
    assert_eq!(twice.reader().get(b"a", Revision(2)).unwrap().version, 2);
    let young = refused(position(3, 0), change(b"b", 4, 1));
    assert!(young.ends_with("a key has an invalid create revision or version"), "{young}");
    let many = refused(position(3, 0), change(b"b", 3, -1));
    assert!(many.ends_with("a key has more versions than there are revisions"), "{many}");
    let negative = refused(position(u64::MAX, 0), change(b"b", 4, 1));
    assert!(negative.ends_with("the revisions are not in order"), "{negative}");
}

#[test]
fn an_old_version_keeps_its_expired_lease() {
    let position =
        |revision, is_tombstone| RevisionKey { revision: Revision(revision), sub: 0, is_tombstone };
    let gone = KeyValue { key: "lock/7".into(), ..KeyValue::default() };
    let locked = KeyValue { create_revision: 2, version: 1, lease: 7, ..gone.clone() };
    let file = file_of(&[(position(2, false), locked), (position(3, true), gone)]);
    let store = loaded(&file).unwrap().0;
    assert_eq!(store.reader().get(b"lock/7", Revision(2)).unwrap().lease, 7);
    assert_eq!((store.keys(), store.leases()), (0, 0));
}

#[test]
fn every_node_imports_the_same_state() {
    let [first, second] = [Scratch::Memory, Scratch::Discard]
        .map(|scratch| load(&OsDisk, &golden(), false, &scratch).unwrap().0);
    assert_eq!((first.applied_index(), first.revision()), (Index(15), Revision(15)));
    assert_eq!(first.digest([0; 16]), second.digest([0; 16]));
}
