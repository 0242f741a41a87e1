//! Every kind of backup restores the same permissions and settings.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use harness::etcd_dir::EtcdDir;
use proptest::prelude::*;
use quicraft::bolt::{self, Database, Layout, Writer};
use quicraft::disk::{Disk, MemDisk, OsDisk};
use quicraft::migration::{self, EtcdFiles, ImportSummary, LoadOptions, Snapshot};
use quicraft::proto::audit::AuditRecord;
use quicraft::proto::backup::Schedule;
use quicraft::proto::certificate_use::CertificateRecord;
use quicraft::proto::command::Op;
use quicraft::proto::level;
use quicraft::proto::users::access::{AccessChange, ClientChange};
use quicraft::proto::users::{CertificateOwner, MetadataOp, Permission, Revocation, Secret};
use quicraft::store::snapshot::Label;
use quicraft::store::{Scratch, Store};

use crate::fixture::{Cluster, LATER_MS, START_MS, Storage, assert_contains};

/// The operations that involve `name`. `other` is a role, a prefix, a password or a CA.
fn operations(name: &str, other: &str) -> [MetadataOp; 16] {
    let (name, other) = (|| name.to_owned(), || other.to_owned());
    let permission = Permission::of_prefix(other().as_bytes(), true, name() == other());
    let record = CertificateRecord {
        name: name(),
        serial: other(),
        expires_ms: LATER_MS,
        role: Some("readonly".to_owned()),
        ..CertificateRecord::default()
    };
    [
        change(&name(), AccessChange::Grant(vec![permission.clone()])),
        change(&name(), AccessChange::Deny(vec![permission.clone()])),
        change(&name(), AccessChange::Reset),
        MetadataOp::Enable,
        MetadataOp::Disable,
        MetadataOp::InitializeRoot { password: Secret(other()) },
        MetadataOp::AddUser { name: name(), password: Some(Secret(other())) },
        MetadataOp::DeleteUser { name: name() },
        MetadataOp::AddRole { name: name() },
        MetadataOp::GrantRole { user: name(), role: other() },
        MetadataOp::GrantPermission { role: name(), permission },
        revoke(&name()),
        MetadataOp::SetAuthorities(vec![name(), other()]),
        MetadataOp::SetBackupSchedule(Box::new(Schedule {
            cluster: name(),
            ..Schedule::default()
        })),
        MetadataOp::Audit(vec![AuditRecord { action: name(), ..AuditRecord::default() }]),
        MetadataOp::RecordChains { records: vec![(record, Some(other()))], now_ms: START_MS },
    ]
}

fn change(name: &str, change: AccessChange) -> MetadataOp {
    MetadataOp::ChangeClient(Box::new(ClientChange { name: name.into(), external: None, change }))
}

fn revoke(name: &str) -> MetadataOp {
    let owner = CertificateOwner { is_node: false, name: name.into() };
    let revocation = Revocation { before_ms: START_MS, until_ms: LATER_MS };
    MetadataOp::RevokeCertificates { owner, revocation }
}

fn add_user(cluster: &mut Cluster, name: &str, role: &str) {
    cluster.write(Op::Users(MetadataOp::AddUser { name: name.into(), password: None }));
    cluster.write(Op::Users(MetadataOp::GrantRole { user: name.into(), role: role.into() }));
}

/// The result of `etcdctl snapshot save`.
fn save(store: &Store) -> Vec<u8> {
    let label = Some(Label { taken_ms: START_MS, cluster: "prod".to_owned() });
    let metadata = Arc::clone(store.metadata());
    let snapshot =
        Snapshot::backup(store.reader(), store.revision(), vec![], metadata, label, None);
    let mut file = Vec::new();
    snapshot.unwrap().write(&mut file).unwrap();
    file
}

fn load(file: &[u8]) -> Result<(Store, ImportSummary), migration::Error> {
    let (disk, path) = (MemDisk::new(), Path::new("/etcd.db"));
    disk.create(path).unwrap().write_at(0, file).unwrap();
    migration::load(&disk, path, true, &Scratch::Memory)
}

/// Takes over the directory that `etcdutl snapshot restore` creates. Also returns its identity.
fn take_over(file: &[u8]) -> (migration::Imported, [u8; 16]) {
    let dir = tempfile::tempdir().unwrap();
    EtcdDir::restored(&[("n1".into(), "http://localhost:2380".into())], 0).write(dir.path());
    let [database, wal] = ["member/snap/db", "member/wal"].map(|it| dir.path().join(it));
    fs::write(&database, file).unwrap();
    let files = EtcdFiles::open(&OsDisk, &database, &wal).unwrap();
    let options = LoadOptions {
        bytes_max: 64 << 20,
        cache_bytes: u64::MAX,
        scratch: Scratch::Memory,
        value_bytes_max: 1 << 20,
        election_timeout_ms: 1000,
    };
    (files.load(files.state.last_index, &options).unwrap(), files.content_digest().unwrap())
}

type Buckets = BTreeMap<&'static str, BTreeMap<Vec<u8>, Vec<u8>>>;

fn read_buckets(file: &[u8], names: &[&'static str]) -> Buckets {
    let read = |offset: u64, buffer: &mut [u8]| {
        buffer.copy_from_slice(&file[offset as usize..][..buffer.len()]);
        Ok(())
    };
    let database = Database::open(file.len() as u64, read).unwrap();
    let mut all = Buckets::new();
    for name in names {
        let visited = database.rows(name.as_bytes(), |row| {
            all.entry(*name).or_default().insert(row.key.to_vec(), row.value.to_vec());
            Ok::<_, bolt::Error>(())
        });
        visited.unwrap();
    }
    all
}

fn write_buckets(buckets: &Buckets) -> Vec<u8> {
    let write = |out: &mut dyn io::Write, layout| {
        let mut file = Writer::new(out, layout).unwrap();
        for (name, rows) in buckets {
            file.bucket(name.as_bytes()).unwrap();
            rows.iter().for_each(|(key, value)| file.put(key, value).unwrap());
        }
        file.finish().unwrap()
    };
    let mut file = Vec::new();
    write(&mut file, write(&mut io::sink(), Layout::default()));
    file
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn random_metadata_survives_each_kind_of_backup(
        steps in prop::collection::vec((any::<prop::sample::Index>(), "[abc]", "[abc]"), 0..60)
    ) {
        let (_storage, target) = Storage::directory();
        let mut cluster = Cluster::backed_up(1, &target);
        add_user(&mut cluster, "root", "root");
        for (kind, name, other) in steps {
            cluster.write(Op::Users(kind.get(&operations(&name, &other)).clone()));
        }
        cluster.archive(&target).unwrap();
        let replayed = cluster.assert_recoverable(&target).store;
        cluster.back_up(&target).unwrap();
        let native = cluster.assert_recoverable(&target).store;
        let file = save(&cluster.store);
        for restored in [replayed, native, load(&file).unwrap().0, take_over(&file).0.store] {
            prop_assert_eq!(restored.metadata(), cluster.store.metadata());
            prop_assert!(restored.level() >= level::DEFAULT_ROLES);
        }
    }
}

#[test]
fn changes_to_users_in_etcd_apply_and_lift_no_restriction() {
    let mut cluster = Cluster::new(1);
    let ranges = vec![Permission::of_prefix(b"app/", true, true)];
    cluster.write(Op::Users(change("app", AccessChange::Grant(ranges))));
    cluster.write(Op::Users(revoke("stolen")));
    add_user(&mut cluster, "ann", "app");
    add_user(&mut cluster, "root", "root");
    cluster.write(Op::Users(MetadataOp::Enable));
    let mut buckets = read_buckets(&save(&cluster.store), &["quicraft"]);

    add_user(&mut cluster, "bob", "app");
    cluster.write(Op::Users(MetadataOp::DeleteUser { name: "app".into() }));
    cluster.write(Op::Users(MetadataOp::DeleteUser { name: "ann".into() }));
    buckets.extend(read_buckets(&save(&cluster.store), &["auth", "authRoles", "authUsers"]));
    assert_eq!(take_over(&write_buckets(&buckets)).0.store.metadata(), cluster.store.metadata());
    buckets.insert("members", [(b"1".to_vec(), b"{}".to_vec())].into());
    let (restored, found) = load(&write_buckets(&buckets)).unwrap();
    assert_eq!(restored.metadata(), cluster.store.metadata());
    assert_eq!(restored.metadata().ranges_of_client("ann", false), Some(Vec::new()));
    assert_eq!((found.cluster.as_deref(), found.label, found.warning), (Some("prod"), None, None));
}

#[test]
fn missing_metadata_is_reported_and_corrupt_metadata_is_rejected() {
    let mut cluster = Cluster::new(1);
    cluster.write(Op::Users(revoke("stolen")));
    let mut buckets = read_buckets(&save(&cluster.store), &["quicraft"]);
    let (_, identity) = take_over(&write_buckets(&buckets));
    buckets.get_mut("quicraft").unwrap().insert(b"metadata".to_vec(), b"corrupt".to_vec());
    assert!(load(&write_buckets(&buckets)).is_err());

    buckets.get_mut("quicraft").unwrap().remove(&b"metadata"[..]);
    let (restored, found) = load(&write_buckets(&buckets)).unwrap();
    assert_eq!(restored.metadata(), cluster.store.metadata());
    assert_contains(found.warning.unwrap(), "lacks the confinements");
    let (imported, other_identity) = take_over(&write_buckets(&buckets));
    assert_eq!(imported.warnings, [found.warning.unwrap()]);
    assert_ne!(identity, other_identity, "members with different metadata reject each other");
}
