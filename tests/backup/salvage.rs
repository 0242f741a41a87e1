//! A restore carries forward the archived withdrawals that a later salvage has discarded.

use quicraft::backup::{CarryOptions, Error, RecoveryTarget, Target};
use quicraft::proto::certificate_use::CertificateRecord;
use quicraft::proto::command::{Op, Revision};
use quicraft::proto::users::access::{AccessChange, ClientChange};
use quicraft::proto::users::{
    CertificateOwner, JoinTokenRecord, Joiner, MetadataOp, Permission, Revocation, Secret,
};
use quicraft::store::{ClusterMetadata, Rebase};

use crate::fixture::{Cluster, RECOVERY, Storage, assert_contains};

/// Archives a write, and returns its revision.
fn put(cluster: &mut Cluster, target: &Target) -> Revision {
    cluster.put_archived(1, target);
    cluster.store.revision()
}

/// Archives a revocation, and then discards it.
fn discard_revocation(cluster: &mut Cluster, target: &Target, name: &str, is_node: bool) {
    let kept = put(cluster, target);
    put(cluster, target);
    let owner = CertificateOwner { is_node, name: name.to_owned() };
    let revocation = Revocation { before_ms: 1, until_ms: u64::MAX };
    cluster.write(Op::Users(MetadataOp::RevokeCertificates { owner, revocation }));
    put(cluster, target);
    cluster.salvage(kept, target);
}

fn add_administrator(cluster: &mut Cluster, name: &str) {
    let password = Some(Secret(format!("hash of {name}")));
    cluster.write(Op::Users(MetadataOp::AddUser { name: name.to_owned(), password }));
    cluster
        .write(Op::Users(MetadataOp::GrantRole { user: name.to_owned(), role: "root".to_owned() }));
}

fn restore(target: &Target, revision: Revision) -> Result<ClusterMetadata, Error> {
    let mut recovered = target.recover(RecoveryTarget::Revision(revision), &RECOVERY)?;
    target.carry_withdrawals(&mut recovered, &CarryOptions::default())?;
    Ok(ClusterMetadata::clone(recovered.store.metadata()))
}

fn revoked(target: &Target, revision: Revision) -> Vec<String> {
    let revocations = restore(target, revision).unwrap().enrollment.revocations;
    revocations.keys().map(|owner| owner.name.clone()).collect()
}

#[test]
fn revocations_are_carried_from_each_salvage_after_the_recovery_point() {
    for (_storage, target) in Storage::all() {
        let mut cluster = Cluster::backed_up(1, &target);
        let before = put(&mut cluster, &target);
        discard_revocation(&mut cluster, &target, "app", false);
        let between = put(&mut cluster, &target);
        discard_revocation(&mut cluster, &target, "n2", true);
        let after = put(&mut cluster, &target);
        cluster.back_up(&target).unwrap();
        assert_eq!(revoked(&target, before), ["app", "n2"]);
        assert_eq!(revoked(&target, between), ["n2"]);
        assert!(revoked(&target, after).is_empty());
    }
}

#[test]
fn revocations_are_carried_from_a_salvage_of_a_later_cluster() {
    let (storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    let before = put(&mut cluster, &target);
    put(&mut cluster, &target);
    (cluster.timeline.id, cluster.parent) = (2, Some(1));
    target.prepare(&cluster.timeline).unwrap();
    let url = target.url_of(&cluster.back_up(&target).unwrap());
    let later = storage.open(url.rsplit_once("/backups/").unwrap().0);
    discard_revocation(&mut cluster, &later, "app", false);
    assert_eq!(revoked(&target, before), ["app"]);
}

#[test]
fn corrupt_entries_before_a_salvage_are_reported() {
    let (storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    let before = put(&mut cluster, &target);
    discard_revocation(&mut cluster, &target, "app", false);
    storage.flip_bit(storage.find(".seg").last().unwrap());
    let after = put(&mut cluster, &target);
    assert_contains(restore(&target, before).unwrap_err(), "--allow-missing-withdrawals");
    restore(&target, after).unwrap();
}

#[test]
fn a_salvage_that_only_the_audit_log_records_is_reported() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    let before = put(&mut cluster, &target);
    discard_revocation(&mut cluster, &target, "app", false);
    let after = put(&mut cluster, &target);
    put(&mut cluster, &target);
    // This drops the skipped indexes, as a rollback to version 0.1.1 does.
    let recovery = cluster.store.metadata().audit.unreported.clone();
    cluster.store.rebase(&Rebase { recovery, keeps_ca: true, ..Rebase::to(after) });
    cluster.back_up(&target).unwrap();
    assert_contains(restore(&target, before).unwrap_err(), "--allow-missing-withdrawals");
    restore(&target, after).unwrap();
}

#[test]
fn the_password_that_was_set_last_is_restored() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    add_administrator(&mut cluster, "ann");
    let set = |cluster: &mut Cluster, hash: &str| {
        put(cluster, &target);
        let (name, password) = ("ann".to_owned(), Secret(hash.to_owned()));
        cluster.write(Op::Users(MetadataOp::ChangePassword { name, password }));
        put(cluster, &target)
    };
    let before = set(&mut cluster, "first");
    let kept = set(&mut cluster, "kept");
    let discarded = set(&mut cluster, "discarded");
    cluster.back_up(&target).unwrap();
    cluster.salvage(kept, &target);
    let password = |at| restore(&target, at).unwrap().users["ann"].password.clone().unwrap().0;
    assert_eq!([before, kept, discarded].map(password), ["discarded"; 3]);
    set(&mut cluster, "last");
    assert_eq!([before, kept, discarded].map(password), ["last"; 3]);
}

#[test]
fn authentication_is_carried_whether_it_was_enabled_before_or_after_a_salvage() {
    for is_discarded in [true, false] {
        let (_storage, target) = Storage::directory();
        let mut cluster = Cluster::backed_up(1, &target);
        let before = put(&mut cluster, &target);
        put(&mut cluster, &target);
        if !is_discarded {
            cluster.salvage(before, &target);
        }
        add_administrator(&mut cluster, "root");
        add_administrator(&mut cluster, "ann");
        cluster.write(Op::Users(MetadataOp::Enable));
        put(&mut cluster, &target);
        let users = cluster.store.metadata().users.clone();
        if is_discarded {
            cluster.salvage(before, &target);
        }
        let restored = restore(&target, before).unwrap();
        assert_eq!((restored.has_auth, restored.users), (true, users));
    }
}

#[test]
fn a_client_stays_read_only_until_it_is_promoted_after_the_salvage() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    let issue = |cluster: &mut Cluster, issued_ms, role: &str| {
        let (name, role) = ("app".to_owned(), Some(role.to_owned()));
        let records =
            vec![CertificateRecord { name, role, issued_ms, ..CertificateRecord::default() }];
        put(cluster, &target);
        cluster.write(Op::Users(MetadataOp::RecordCertificates { records, now_ms: 0 }));
        put(cluster, &target);
    };
    let before = put(&mut cluster, &target);
    issue(&mut cluster, 1, "readonly");
    cluster.salvage(before, &target);
    assert!(restore(&target, before).unwrap().read_only.contains("app"));
    issue(&mut cluster, 2, "readwrite");
    assert!(!restore(&target, before).unwrap().read_only.contains("app"));
}

#[test]
fn a_confined_client_keeps_the_ranges_that_were_not_withdrawn() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    let ranges = |prefix: &str| vec![Permission::of_prefix(prefix.as_bytes(), true, true)];
    let change = |cluster: &mut Cluster, name: &str, change| {
        put(cluster, &target);
        let change = ClientChange { name: name.to_owned(), external: None, change };
        cluster.write(Op::Users(MetadataOp::ChangeClient(Box::new(change))));
        put(cluster, &target)
    };
    change(&mut cluster, "denied", AccessChange::Grant([ranges("a/"), ranges("b/")].concat()));
    let before = change(&mut cluster, "reset", AccessChange::Grant(ranges("a/")));
    let kept = change(&mut cluster, "reset", AccessChange::Reset);
    change(&mut cluster, "denied", AccessChange::Deny(ranges("b/")));
    change(&mut cluster, "discarded", AccessChange::Grant(ranges("a/")));
    cluster.salvage(kept, &target);
    change(&mut cluster, "later", AccessChange::Grant(ranges("a/")));
    let restored = restore(&target, before).unwrap();
    for name in ["denied", "reset", "discarded", "later"] {
        assert_eq!(restored.ranges_of_client(name, false), Some(ranges("a/")), "{name}");
    }
}

#[test]
fn a_confinement_by_a_join_token_is_carried() {
    let (_storage, target) = Storage::directory();
    let mut cluster = Cluster::backed_up(1, &target);
    let before = put(&mut cluster, &target);
    put(&mut cluster, &target);
    let (digest, name) = ([1; 32], || "app".to_owned());
    let ranges = vec![Permission::of_prefix(b"a/", true, true)];
    let change = AccessChange::Grant(ranges.clone());
    let role = Some("readwrite".to_owned());
    let token =
        JoinTokenRecord { name: Some(name()), role, until_ms: 9, ..JoinTokenRecord::default() };
    cluster.write(Op::Users(MetadataOp::CreateConfinedToken {
        digest,
        join_token: Box::new(token),
        creator: Box::new(CertificateOwner { is_node: false, name: "admin".to_owned() }),
        grant: Box::new(ClientChange { name: name(), external: None, change }),
    }));
    let joiner = Box::new(Joiner { key: [2; 32], name: name() });
    cluster.write(Op::Users(MetadataOp::Admit { digest, joiner, now_ms: 1 }));
    put(&mut cluster, &target);
    cluster.salvage(before, &target);
    assert_eq!(restore(&target, before).unwrap().ranges_of_client("app", false), Some(ranges));
}
