//! A restore adopts the passwords that a later cluster has set, but no outdated one.
//! It finds that cluster even under another name.

use quicraft::backup::{CarryOptions, Error, RecoveryTarget, Target};
use quicraft::proto::command::Op;
use quicraft::proto::users::{CertificateOwner, MetadataOp, Revocation, Secret};

use crate::fixture::{Cluster, HOUR_MS, RECOVERY, Storage, assert_contains};

const PASSWORDS: [&str; 4] = ["first", "second", "third", "last"];

/// A cluster whose first backup has one user with this password.
fn start(id: u64, hours: u64, hash: Option<&str>, target: &Target) -> Cluster {
    start_as(Cluster::new(id), hours, hash, target)
}

fn start_as(mut cluster: Cluster, hours: u64, hash: Option<&str>, target: &Target) -> Cluster {
    cluster.now_ms += hours * HOUR_MS;
    target.prepare(&cluster.timeline).unwrap();
    let password = hash.map(|hash| Secret(hash.to_owned()));
    cluster.write(Op::Users(MetadataOp::AddUser { name: "ann".to_owned(), password }));
    cluster.back_up(target).unwrap();
    cluster
}

fn change_password(cluster: &mut Cluster, hash: &str, target: &Target) {
    let (name, password) = ("ann".to_owned(), Secret(hash.to_owned()));
    cluster.write(Op::Users(MetadataOp::ChangePassword { name, password }));
    cluster.put_archived(1, target);
}

/// A cluster that has had all of [`PASSWORDS`]. Only its archive has the second and the last one.
fn original(target: &Target) -> Cluster {
    let mut cluster = start(5, 0, Some(PASSWORDS[0]), target);
    change_password(&mut cluster, PASSWORDS[1], target);
    change_password(&mut cluster, PASSWORDS[2], target);
    cluster.back_up(target).unwrap();
    cluster.put_archived(1, target);
    cluster.back_up(target).unwrap();
    change_password(&mut cluster, PASSWORDS[3], target);
    cluster
}

/// The user's password after a restore of the `original` cluster.
fn restored_password(
    (storage, target): &(Storage, Target),
    original: &Cluster,
    successors: &[&Cluster],
) -> Result<Option<String>, Error> {
    let url = target.url_of(&target.backups(&original.timeline)?.backups[0]);
    let own = storage.open(url.rsplit_once("/backups/").unwrap().0);
    let mut recovered = own.recover(RecoveryTarget::Latest, &RECOVERY)?;
    let successors = successors.iter().map(|cluster| cluster.timeline.to_string()).collect();
    own.carry_withdrawals(&mut recovered, &CarryOptions { successors, ..CarryOptions::default() })?;
    Ok(recovered.store.metadata().users["ann"].password.clone().map(|Secret(hash)| hash))
}

#[test]
fn a_password_that_a_later_cluster_has_inherited_is_no_withdrawal() {
    for inherited in PASSWORDS {
        let backups = Storage::directory();
        let original = original(&backups.1);
        let later = start(6, 1, Some(inherited), &backups.1);
        for successors in [&[][..], &[&later]] {
            let password = restored_password(&backups, &original, successors).unwrap();
            assert_eq!(password.as_deref(), Some("last"), "inherited {inherited}");
        }
    }
}

#[test]
fn an_unknown_or_a_removed_password_in_a_later_cluster_is_a_withdrawal() {
    for new in [Some("new"), None] {
        let backups = Storage::directory();
        let original = original(&backups.1);
        let later = start(6, 1, new, &backups.1);
        assert_contains(restored_password(&backups, &original, &[]).unwrap_err(), "--successor");
        assert_eq!(restored_password(&backups, &original, &[&later]).unwrap().as_deref(), new);
    }
}

#[test]
fn the_password_that_was_set_last_is_adopted_from_several_successors() {
    let cases = [("first", "older"), ("last", "last"), ("older", "older"), ("newer", "newer")];
    for (older_id, newer_id) in [(1, 9), (9, 1)] {
        for (in_newer, expected) in cases {
            let backups = Storage::directory();
            let original = original(&backups.1);
            let mut older = start(older_id, 1, Some("second"), &backups.1);
            change_password(&mut older, "older", &backups.1);
            // The older cluster continues in a partition.
            older.now_ms += 2 * HOUR_MS;
            older.back_up(&backups.1).unwrap();
            let newer = start(newer_id, 2, Some(in_newer), &backups.1);
            let password = restored_password(&backups, &original, &[&older, &newer]).unwrap();
            assert_eq!(password.as_deref(), Some(expected), "cluster {newer_id} has {in_newer}");
        }
    }
}

#[test]
fn an_old_password_that_a_successor_has_set_again_is_adopted() {
    let backups = Storage::directory();
    let original = original(&backups.1);
    let mut later = start(6, 1, Some("last"), &backups.1);
    change_password(&mut later, "first", &backups.1);
    assert_eq!(restored_password(&backups, &original, &[&later]).unwrap().unwrap(), "first");
}

#[test]
fn a_password_that_an_older_cluster_has_replaced_is_not_adopted() {
    let backups = Storage::directory();
    original(&backups.1);
    let restored = start(6, 1, Some("last"), &backups.1);
    let later = start(7, 2, Some("second"), &backups.1);
    assert_eq!(restored_password(&backups, &restored, &[&later]).unwrap().unwrap(), "last");
}

#[test]
fn a_password_that_a_salvage_has_discarded_is_adopted_unless_another_was_set_later() {
    let backups = Storage::directory();
    let mut original = start(5, 0, Some("first"), &backups.1);
    original.put_archived(1, &backups.1);
    let kept = original.store.revision();
    original.put_archived(1, &backups.1);
    change_password(&mut original, "discarded", &backups.1);
    original.salvage(kept, &backups.1);
    let later = start(6, 1, Some("discarded"), &backups.1);
    assert_eq!(restored_password(&backups, &original, &[&later]).unwrap().unwrap(), "discarded");

    change_password(&mut original, "last", &backups.1);
    assert_eq!(restored_password(&backups, &original, &[&later]).unwrap().unwrap(), "last");
}

#[test]
fn an_older_cluster_that_is_declared_a_successor_does_not_revert_a_password() {
    let backups = Storage::directory();
    let original = original(&backups.1);
    let mut restored = start(6, 1, Some("last"), &backups.1);
    change_password(&mut restored, "new", &backups.1);
    assert_eq!(restored_password(&backups, &restored, &[&original]).unwrap().unwrap(), "new");
}

#[test]
fn a_later_cluster_with_another_name_is_examined_if_restores_connect_it_or_it_is_declared() {
    // The parents of two later clusters, and whether the second is related to the original.
    let cases = [
        ([None, None], false),
        ([None, Some(6)], false),
        ([None, Some(5)], true),
        ([Some(5), Some(6)], true),
    ];
    for (parents, is_related) in cases {
        let backups = Storage::directory();
        let original = original(&backups.1);
        let [_, last] =
            [(6, parents[0], "last"), (7, parents[1], "new")].map(|(id, parent, hash)| {
                let mut cluster = Cluster::new(id);
                cluster.timeline.cluster = format!("renamed-{id}");
                cluster.parent = parent;
                start_as(cluster, id, Some(hash), &backups.1)
            });

        let undeclared = restored_password(&backups, &original, &[]);
        if is_related {
            assert_contains(undeclared.unwrap_err(), &format!("--successor {}", last.timeline));
        } else {
            assert_eq!(undeclared.unwrap().unwrap(), "last");
        }
        assert_eq!(restored_password(&backups, &original, &[&last]).unwrap().unwrap(), "new");
    }
}

#[test]
fn a_password_that_no_cluster_has_replaced_is_adopted_after_an_outdated_successor() {
    let backups = Storage::directory();
    let original = start(5, 0, Some("last"), &backups.1);
    let outdated = start(6, 1, Some("pruned"), &backups.1);
    let later = start(7, 2, Some("last"), &backups.1);
    let password = restored_password(&backups, &original, &[&outdated, &later]);
    assert_eq!(password.unwrap().unwrap(), "last");
}

#[test]
fn clusters_that_started_empty_are_not_related_through_their_origin() {
    let backups = Storage::directory();
    let without_schedule = start(0, 0, Some("own"), &backups.1);
    let mut other = Cluster::new(6);
    other.timeline.cluster = "staging".to_owned();
    other.parent = Some(0);
    start_as(other, 1, Some("other"), &backups.1);
    assert_eq!(restored_password(&backups, &without_schedule, &[]).unwrap().unwrap(), "own");
    let choices = format!("{:?}", backups.1.recover(RecoveryTarget::Latest, &RECOVERY).err());
    assert!(choices.contains("staging") && !choices.contains("continues"), "{choices}");
}

#[test]
fn a_later_cluster_of_unknown_origin_causes_a_warning_unless_it_started_empty() {
    for (parent, has_warning) in [(0, false), (77, true)] {
        let (_storage, target) = Storage::directory();
        start(0, 0, Some("own"), &target);
        let mut recovered = target.recover(RecoveryTarget::Latest, &RECOVERY).unwrap();
        let mut other = Cluster::new(6);
        other.timeline.cluster = "renamed".to_owned();
        other.parent = Some(parent);
        let other = start_as(other, 1, Some("other"), &target);

        assert_eq!(target.carry_withdrawals(&mut recovered, &CarryOptions::default()).unwrap(), []);
        let advice = format!("--successor {}", other.timeline);
        assert_eq!(recovered.warnings.concat().contains(&advice), has_warning);
    }
}

#[test]
fn a_revocation_in_a_cluster_with_another_name_requires_a_decision() {
    let backups = Storage::directory();
    let original = original(&backups.1);
    let mut later = Cluster::new(6);
    later.timeline.cluster = "renamed".to_owned();
    later.parent = Some(5);
    let owner = CertificateOwner { is_node: false, name: "app".to_owned() };
    let revocation = Revocation { before_ms: 1, until_ms: u64::MAX };
    later.write(Op::Users(MetadataOp::RevokeCertificates { owner, revocation }));
    let later = start_as(later, 1, Some("last"), &backups.1);
    assert_contains(restored_password(&backups, &original, &[]).unwrap_err(), "--rehearsal");
    restored_password(&backups, &original, &[&later]).unwrap();
}

#[test]
fn the_revisions_of_a_later_cluster_with_another_name_count_only_if_it_is_related() {
    for (parent, is_related) in [(5, true), (0, false)] {
        let (storage, target) = Storage::directory();
        let original = original(&target);
        let mut later = Cluster::new(6);
        later.timeline.cluster = "renamed".to_owned();
        later.parent = Some(parent);
        later.put_some(20);
        let later = start_as(later, 1, None, &target);

        let url = target.url_of(&target.backups(&original.timeline).unwrap().backups[0]);
        let own = storage.open(url.rsplit_once("/backups/").unwrap().0);
        let highest = own.recover(RecoveryTarget::Latest, &RECOVERY).unwrap().highest_revision;
        let expected = if is_related { &later } else { &original };
        assert_eq!(highest, expected.store.revision());
    }
}
