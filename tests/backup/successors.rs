//! Which other clusters of a target a restore examines, and what it adopts from them. `families`
//! tests the rule itself, and this file its exceptions and the timelines without a schedule.

use quicraft::backup::{CarryOptions, Error, Recovered, RecoveryTarget, Target};
use quicraft::proto::command::{Op, Revision};
use quicraft::proto::users::{CertificateOwner, MetadataOp, Revocation, Secret};
use quicraft::store::Withdrawal;

use crate::fixture::{Cluster, RECOVERY, Storage, assert_contains};

/// The IDs of timelines, which are random in a real target.
const FIRST: u64 = 1 << 40;
const SECOND: u64 = 2 << 40;
const THIRD: u64 = 3 << 40;

struct Backups {
    storage: Storage,
    target: Target,
}

impl Backups {
    fn new() -> Backups {
        let (storage, target) = Storage::directory();
        Backups { storage, target }
    }

    /// A cluster that started empty, and has the user `ann` with the password `first`.
    fn bootstrap(&self, id: u64, parent: Option<u64>) -> Cluster {
        let mut cluster = Cluster::new(id);
        cluster.parent = parent;
        let password = Some(Secret("first".to_owned()));
        cluster.write(Op::Users(MetadataOp::AddUser { name: "ann".to_owned(), password }));
        self.start(cluster)
    }

    fn start(&self, mut cluster: Cluster) -> Cluster {
        self.target.prepare(&cluster.timeline).unwrap();
        cluster.back_up(&self.target).unwrap();
        cluster
    }

    /// Restores the latest state of `parent`. The new cluster has no backup yet.
    fn fork(&self, parent: &Cluster, id: u64, name: Option<&str>) -> Cluster {
        let first = Revision(1000 * (id >> 40));
        Cluster::restored(self.recover(parent), id, name.map(str::to_owned), first)
    }

    fn recover(&self, cluster: &Cluster) -> Recovered {
        self.storage.open_timeline(cluster).recover(RecoveryTarget::Latest, &RECOVERY).unwrap()
    }

    fn apply(&self, cluster: &mut Cluster, op: MetadataOp) {
        cluster.write(Op::Users(op));
        cluster.put_archived(1, &self.target);
    }

    fn restore(&self, cluster: &Cluster, successors: &[&Cluster]) -> Result<Recovered, Error> {
        let successors = successors.iter().map(|it| it.timeline.to_string()).collect();
        let options = CarryOptions { successors, ..CarryOptions::default() };
        let mut recovered = self.recover(cluster);
        self.target.carry_withdrawals(&mut recovered, &options)?;
        Ok(recovered)
    }

    #[track_caller]
    fn assert_needs_flag(&self, cluster: &Cluster, other: &Cluster) {
        let refusal = self.restore(cluster, &[]).map(drop).unwrap_err();
        assert_contains(refusal, &format!("--rehearsal NAME for {}", other.timeline));
    }
}

fn password(recovered: &Recovered) -> &str {
    &recovered.store.metadata().users["ann"].password.as_ref().unwrap().0
}

fn set_password(hash: &str) -> MetadataOp {
    MetadataOp::ChangePassword { name: "ann".to_owned(), password: Secret(hash.to_owned()) }
}

fn revoke_client() -> MetadataOp {
    let owner = CertificateOwner { is_node: false, name: "app".to_owned() };
    let revocation = Revocation { before_ms: 1, until_ms: u64::MAX };
    MetadataOp::RevokeCertificates { owner, revocation }
}

#[test]
fn a_drill_that_has_changed_no_permission_needs_no_flag() {
    let backups = Backups::new();
    let mut original = backups.bootstrap(FIRST, Some(0));
    // Only the archive has the state from which the drill starts.
    backups.apply(&mut original, set_password("second"));
    let mut drill = backups.start(backups.fork(&original, SECOND, None));
    for hash in ["third", "last"] {
        backups.apply(&mut original, set_password(hash));
        original.back_up(&backups.target).unwrap();
    }
    let restored = backups.restore(&original, &[]).unwrap();
    assert_eq!((password(&restored), restored.warnings.len()), ("last", 0));

    // The users are those that the original once had, but the number of changes is not.
    backups.apply(&mut drill, set_password("first"));
    backups.assert_needs_flag(&original, &drill);
}

#[test]
fn revocations_alone_need_a_flag_only_under_another_ca() {
    for name in [None, Some("renamed")] {
        let backups = Backups::new();
        let original = backups.bootstrap(FIRST, Some(0));
        let mut later = backups.start(backups.fork(&original, SECOND, name));
        backups.apply(&mut later, revoke_client());
        if name.is_some() {
            backups.assert_needs_flag(&original, &later);
            continue;
        }
        let restored = backups.restore(&original, &[]).unwrap();
        assert_eq!(restored.store.metadata().enrollment.revocations.len(), 1);
        assert_contains(restored.warnings.concat(), &format!("--rehearsal {}", later.timeline));
    }
}

#[test]
fn a_revocation_applies_under_its_ca_whatever_the_descent() {
    let backups = Backups::new();
    let original = backups.bootstrap(FIRST, Some(0));
    let mut rebuilt = backups.bootstrap(SECOND, Some(0));
    backups.apply(&mut rebuilt, revoke_client());
    let mut foreign = Cluster::new(THIRD);
    (foreign.timeline.cluster, foreign.parent) = ("foreign".to_owned(), Some(0));
    let mut foreign = backups.start(foreign);
    backups.apply(&mut foreign, revoke_client());

    let is_revoked = |options: CarryOptions| {
        let mut recovered = backups.recover(&original);
        backups.target.carry_withdrawals(&mut recovered, &options).map(|all| !all.is_empty())
    };
    let rehearsed =
        CarryOptions { rehearsals: vec![rebuilt.timeline.to_string()], ..CarryOptions::default() };
    assert!(is_revoked(CarryOptions::default()).unwrap());
    assert!(!is_revoked(rehearsed.clone()).unwrap());
    let ca_cluster = Some("foreign".to_owned());
    assert!(is_revoked(CarryOptions { ca_cluster, ..rehearsed }).unwrap());

    let is_rebuilt = |key: &&String| key.contains(&rebuilt.timeline.to_string());
    backups.storage.delete(backups.storage.find(".snap").iter().find(is_rebuilt).unwrap());
    assert_contains(is_revoked(CarryOptions::default()).unwrap_err(), "which has the same CA");
    assert!(!is_revoked(CarryOptions { creates_ca: true, ..CarryOptions::default() }).unwrap());
}

#[test]
fn a_refusal_lists_the_revocations_of_each_descendant() {
    for name in [None, Some("renamed")] {
        let backups = Backups::new();
        let original = backups.bootstrap(FIRST, Some(0));
        for id in [SECOND, THIRD] {
            let mut later = backups.start(backups.fork(&original, id, name));
            backups.apply(&mut later, revoke_client());
            backups.apply(&mut later, set_password("new"));
        }

        let refused = backups.restore(&original, &[]).map(drop);
        let Err(Error::Undeclared { descendants, .. }) = refused else { panic!("{refused:?}") };
        let listed: Vec<_> = descendants.into_iter().map(|it| it.withdrawals).collect();
        let expected = [Withdrawal::Certificates("app".into()), Withdrawal::Password("ann".into())];
        assert_eq!(listed, [expected.clone(), expected]);
    }
}

#[test]
fn the_password_of_the_successor_that_was_restored_last_applies() {
    let backups = Backups::new();
    let original = backups.bootstrap(FIRST, Some(0));
    let mut older = backups.start(backups.fork(&original, SECOND, Some("z")));
    let mut newer = backups.start(backups.fork(&original, THIRD, Some("a")));
    backups.apply(&mut newer, set_password("newer"));
    backups.apply(&mut older, set_password("older"));
    for successors in [[&older, &newer], [&newer, &older]] {
        assert_eq!(password(&backups.restore(&original, &successors).unwrap()), "newer");
    }
}

#[test]
fn one_refusal_lists_the_lost_entries_and_the_unreadable_descendants() {
    let backups = Backups::new();
    let mut original = backups.bootstrap(FIRST, Some(0));
    let mut recovered = backups.recover(&original);
    let later = [SECOND, THIRD].map(|id| backups.start(backups.fork(&original, id, None)));
    let [unreadable, mut incomplete] = later;
    for cluster in [&mut original, &mut incomplete] {
        (0..2).for_each(|_| cluster.put_archived(1, &backups.target));
    }
    let segments = backups.storage.find(".seg");
    [&segments[0], &segments[2]].into_iter().for_each(|key| backups.storage.delete(key));
    backups.storage.delete(&backups.storage.find(".snap")[1]);

    let refused = backups.target.carry_withdrawals(&mut recovered, &CarryOptions::default());
    let Err(Error::Undeclared { descendants, missing }) = refused else { panic!("{refused:?}") };
    let names: Vec<_> = descendants.into_iter().map(|it| it.name).collect();
    assert_eq!(names, [unreadable, incomplete].map(|it| it.timeline.to_string()));
    assert_contains(missing.concat(), &format!("{} lacks entries", original.timeline));

    let options = CarryOptions { allows_missing: true, ..CarryOptions::default() };
    backups.target.carry_withdrawals(&mut recovered, &options).unwrap();
    assert_eq!(recovered.warnings.len(), 3);
}

#[test]
fn a_later_cluster_of_unknown_origin_needs_a_flag_under_the_same_ca_and_otherwise_is_reported() {
    for name in [None, Some("renamed")] {
        let backups = Backups::new();
        let without_schedule = backups.bootstrap(0, None);
        let mut later = backups.fork(&without_schedule, SECOND, name);
        later.parent = Some(THIRD);
        let mut later = backups.start(later);
        backups.apply(&mut later, set_password("new"));
        if name.is_some() {
            let warnings = backups.restore(&without_schedule, &[]).unwrap().warnings;
            assert_contains(warnings.concat(), &format!("--successor {}", later.timeline));
        } else {
            backups.assert_needs_flag(&without_schedule, &later);
        }
        assert_eq!(password(&backups.restore(&without_schedule, &[&later]).unwrap()), "new");
        assert!(backups.restore(&later, &[]).unwrap().warnings.is_empty());
    }
}

#[test]
fn a_later_restore_from_the_same_parent_is_a_descendant_only_without_a_schedule() {
    let backups = Backups::new();
    let original = backups.bootstrap(FIRST, Some(0));
    let mut earlier = backups.start(backups.fork(&original, SECOND, None));
    let mut later = backups.start(backups.fork(&original, THIRD, None));
    backups.apply(&mut later, set_password("new"));
    backups.assert_needs_flag(&earlier, &later);

    earlier.put_archived(1, &backups.target);
    let restored = backups.restore(&earlier, &[]).unwrap();
    assert_eq!(password(&restored), "first");
    assert_contains(restored.warnings.concat(), &format!("--successor {}", later.timeline));
}

#[test]
fn the_schedule_of_the_same_cluster_needs_no_flag_unless_its_clock_was_set_back() {
    for is_set_back in [false, true] {
        let backups = Backups::new();
        let single = backups.bootstrap(0, None);
        let mut scheduled = backups.fork(&single, SECOND, None);
        scheduled.now_ms = if is_set_back { single.now_ms - 1000 } else { single.now_ms };
        let mut scheduled = backups.start(scheduled);
        backups.apply(&mut scheduled, set_password("new"));
        if is_set_back {
            backups.assert_needs_flag(&single, &scheduled);
        } else {
            assert_eq!(password(&backups.restore(&single, &[]).unwrap()), "new");
        }
    }
}

#[test]
fn clusters_that_started_empty_are_ignored() {
    for (own, other) in [((0, None), (1, None)), ((FIRST, Some(0)), (SECOND, Some(0)))] {
        let backups = Backups::new();
        let original = backups.bootstrap(own.0, own.1);
        let mut empty = Cluster::new(other.0);
        empty.parent = other.1;
        empty.put_some(5);
        backups.start(empty);
        let restored = backups.restore(&original, &[]).unwrap();
        assert_eq!((password(&restored), restored.warnings.len()), ("first", 0));
    }
}

#[test]
fn an_empty_cluster_is_a_successor_only_if_it_has_users_or_revocations() {
    let add_user = MetadataOp::AddUser { name: "bob".to_owned(), password: None };
    for change in [add_user, revoke_client()] {
        let backups = Backups::new();
        let mut original = backups.bootstrap(FIRST, Some(0));
        backups.apply(&mut original, set_password("second"));
        let mut empty = Cluster::new(SECOND);
        empty.parent = Some(0);
        let mut empty = backups.start(empty);
        let refusal = backups.restore(&original, &[&empty]).map(drop).unwrap_err();
        assert_contains(refusal, "would only delete users");

        backups.apply(&mut empty, change);
        assert!(backups.restore(&original, &[&empty]).unwrap().store.metadata().users.is_empty());
    }
}

#[test]
fn an_empty_cluster_is_never_taken_for_the_schedule_of_a_cluster_with_users() {
    let backups = Backups::new();
    let single = backups.bootstrap(0, None);
    let mut empty = Cluster::new(SECOND);
    empty.parent = Some(0);
    empty.put_some(5);
    backups.start(empty);
    assert_eq!(password(&backups.restore(&single, &[]).unwrap()), "first");
}

#[test]
fn the_revisions_of_a_later_cluster_with_another_name_count_only_if_it_is_related() {
    for (parent, is_related) in [(FIRST, true), (0, false)] {
        let backups = Backups::new();
        let original = backups.bootstrap(FIRST, Some(0));
        let mut later = backups.fork(&original, SECOND, Some("renamed"));
        later.parent = Some(parent);
        let later = backups.start(later);
        let expected = if is_related { &later } else { &original };
        assert_eq!(backups.recover(&original).highest_revision, expected.store.revision());
    }
}
