//! Random family trees of clusters in one target, with drills, empty bootstraps, renames, pruning
//! and wrong clocks.
//!
//! A restore never grants access that a descendant has withdrawn, unless the operator has passed
//! the flag that says so. Every refusal has a way out that keeps the restored cluster's own users.
//! No ancestor is accepted as a successor. A certificate that any cluster with the same CA has
//! revoked stays revoked.
//!
//! `BACKUP_SEEDS=N` tries more trees.

use std::collections::BTreeSet;
use std::fs;

use harness::rng::Rng;
use quicraft::backup::{CarryOptions, Error, Recovered, RecoveryTarget, Retention, Target};
use quicraft::datadir::RestoreRecord;
use quicraft::proto::command::{Op, Revision};
use quicraft::proto::users::{CertificateOwner, MetadataOp, Permission, Revocation, Secret};
use quicraft::store::ClusterMetadata;

use crate::fixture::{Cluster, HOUR_MS, LATER_MS, RECOVERY, Storage, assert_contains};

const USERS: [&str; 3] = ["ann", "bob", "eve"];
const CLIENTS: [&str; 3] = ["web", "job", "cron"];
/// A role, and the user without a password that has it.
const ROLE: &str = "app";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Access {
    /// A user's name and password hash.
    Login(String, String),
    /// A prefix that the role may use.
    Prefix(Vec<u8>),
    Certificate(&'static str),
}

type Accesses = BTreeSet<Access>;

/// A cluster, and the facts about it that its target does not show.
struct Relative {
    cluster: Cluster,
    /// The position of the cluster that this one was restored from.
    parent: Option<usize>,
    /// The access that this cluster has taken away, and has not granted again.
    withdrawn: Accesses,
    /// Whether the operator has deleted the cluster's directory from the target.
    is_deleted: bool,
}

struct Model {
    rng: Rng,
    storage: Storage,
    target: Target,
    all: Vec<Relative>,
    /// The kinds of results that the restores have had.
    outcomes: BTreeSet<&'static str>,
}

fn accesses(metadata: &ClusterMetadata) -> Accesses {
    let logins = metadata
        .users
        .iter()
        .filter_map(|(name, user)| Some(Access::Login(name.clone(), user.password.clone()?.0)));
    let ranges = metadata.roles.get(ROLE).into_iter().flatten();
    let prefixes = ranges.map(|range| Access::Prefix(range.keys.from.to_vec()));
    let is_valid = |name: &&str| metadata.enrollment.revocations.keys().all(|it| it.name != *name);
    let certificates = CLIENTS.into_iter().filter(is_valid).map(Access::Certificate);
    logins.chain(prefixes).chain(certificates).collect()
}

fn without_certificates(mut all: Accesses) -> Accesses {
    all.retain(|access| !matches!(access, Access::Certificate(_)));
    all
}

impl Relative {
    fn name(&self) -> String {
        self.cluster.timeline.to_string()
    }

    fn accesses(&self) -> Accesses {
        accesses(self.cluster.store.metadata())
    }

    fn apply(&mut self, op: MetadataOp) {
        let before = self.accesses();
        self.cluster.write(Op::Users(op));
        self.withdrawn = &(&self.withdrawn | &before) - &self.accesses();
    }
}

impl Model {
    fn new(seed: u64) -> Model {
        let (storage, target) = Storage::directory();
        let (rng, all, outcomes) = (Rng::new(seed), Vec::new(), BTreeSet::new());
        let mut model = Model { rng, storage, target, all, outcomes };
        model.bootstrap("prod");
        for _ in 0..6 {
            model.grant(0);
        }
        model.all[0].cluster.put_archived(1, &model.target);
        model
    }

    fn present(&self) -> Vec<usize> {
        (0..self.all.len()).filter(|at| !self.all[*at].is_deleted).collect()
    }

    fn ancestors(&self, at: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(self.all[at].parent, |at| self.all[*at].parent)
    }

    /// Any cluster may write at any time, so an old one can outlast its successors.
    fn step(&mut self) {
        let at = self.rng.choose(&self.present());
        match self.rng.below(20) {
            0..4 => self.grant(at),
            4..8 => self.withdraw(at),
            8..11 => drop(self.all[at].cluster.back_up(&self.target).unwrap()),
            11..14 => return self.fork(at),
            14 => {
                let name = self.rng.choose(&["prod", "prod", "staging"]);
                return self.bootstrap(name);
            }
            15 => {
                let retention = Retention { hourly: 0, daily: 0, monthly: 0 };
                self.target.prune(&self.all[at].cluster.timeline, retention, LATER_MS).unwrap();
            }
            16 if self.present().len() > 2 => return self.delete(at),
            _ => self.set_clock(at),
        }
        self.all[at].cluster.put_archived(1, &self.target);
    }

    fn set_clock(&mut self, at: usize) {
        let cluster = &mut self.all[at].cluster;
        cluster.now_ms = cluster.now_ms - 48 * HOUR_MS + self.rng.below(96 * HOUR_MS);
    }

    fn grant(&mut self, at: usize) {
        let unique = format!("{:016x}/", self.rng.next_u64());
        let name = self.rng.choose(&USERS).to_owned();
        let op = if self.rng.coin() {
            MetadataOp::AddUser { name, password: Some(Secret(unique)) }
        } else {
            let permission = Permission::of_prefix(unique.as_bytes(), true, true);
            MetadataOp::GrantPermission { role: ROLE.to_owned(), permission }
        };
        self.all[at].apply(op);
    }

    fn withdraw(&mut self, at: usize) {
        let held = Vec::from_iter(self.all[at].accesses());
        if held.is_empty() {
            return;
        }
        let op = match self.rng.pick(&held).clone() {
            Access::Login(name, _) if self.rng.coin() => MetadataOp::DeleteUser { name },
            Access::Login(name, _) => {
                let password = Secret(self.rng.next_u64().to_string());
                MetadataOp::ChangePassword { name, password }
            }
            Access::Prefix(prefix) => {
                let keys = Permission::of_prefix(&prefix, true, true).keys;
                MetadataOp::RevokePermission { role: ROLE.to_owned(), keys }
            }
            Access::Certificate(name) => MetadataOp::RevokeCertificates {
                owner: CertificateOwner { is_node: false, name: name.to_owned() },
                revocation: Revocation { before_ms: 1, until_ms: u64::MAX },
            },
        };
        self.all[at].apply(op);
    }

    fn bootstrap(&mut self, name: &str) {
        let mut cluster = Cluster::new(self.rng.next_u64());
        (cluster.timeline.cluster, cluster.parent) = (name.to_owned(), Some(0));
        cluster.write(Op::Users(MetadataOp::AddRole { name: ROLE.to_owned() }));
        cluster.write(Op::Users(MetadataOp::AddUser { name: ROLE.to_owned(), password: None }));
        let (user, role) = (ROLE.to_owned(), ROLE.to_owned());
        cluster.write(Op::Users(MetadataOp::GrantRole { user, role }));
        self.add(cluster, None);
    }

    /// Restores a cluster, as a successor or as a drill: the target does not show which.
    fn fork(&mut self, at: usize) {
        let point = self.point(at);
        let mut recovered = self.recover(at, point);
        // A backup file and a forced recovery carry no withdrawals forward.
        if self.rng.coin() {
            let others = self.present().into_iter().filter(|other| *other != at);
            let rehearsals = others.map(|other| self.all[other].name()).collect();
            let options = CarryOptions { rehearsals, ..CarryOptions::default() };
            self.target.carry_withdrawals(&mut recovered, &options).unwrap();
        }
        let id = self.rng.next_u64();
        let name = self.rng.permille(300).then(|| format!("renamed-{id}"));
        // The first revision comes from the time of the restore.
        let first = Revision(1_000_000 * self.all.len() as u64);
        self.add(Cluster::restored(recovered, id, name, first), Some(at));
    }

    fn add(&mut self, cluster: Cluster, parent: Option<usize>) {
        let at = self.all.len();
        self.all.push(Relative { cluster, parent, withdrawn: Accesses::new(), is_deleted: false });
        self.set_clock(at);
        if self.rng.permille(200) {
            // This change precedes the cluster's first backup.
            self.withdraw(at);
        }
        let cluster = &mut self.all[at].cluster;
        self.target.prepare(&cluster.timeline).unwrap();
        cluster.back_up(&self.target).unwrap();
        cluster.put_archived(1, &self.target);
    }

    fn delete(&mut self, at: usize) {
        let Storage::Directory(root) = &self.storage else { unreachable!() };
        fs::remove_dir_all(root.path().join(self.all[at].name())).unwrap();
        self.all[at].is_deleted = true;
    }

    fn point(&mut self, at: usize) -> RecoveryTarget {
        let cluster = &self.all[at].cluster;
        let oldest = self.target.backups(&cluster.timeline).unwrap().backups[0].revision;
        if self.rng.permille(600) {
            return RecoveryTarget::Latest;
        }
        RecoveryTarget::Revision(Revision(self.rng.between(oldest.0, cluster.store.revision().0)))
    }

    fn recover(&self, at: usize, point: RecoveryTarget) -> Recovered {
        self.storage.open_timeline(&self.all[at].cluster).recover(point, &RECOVERY).unwrap()
    }

    /// Restores a cluster, and checks that the operator's flags account for all of its access.
    fn restore(
        &mut self,
        at: usize,
        point: RecoveryTarget,
        options: &CarryOptions,
    ) -> Result<Accesses, Error> {
        let mut recovered = self.recover(at, point);
        self.target.carry_withdrawals(&mut recovered, options)?;
        let granted = accesses(recovered.store.metadata());

        // A successor's last password is valid, whichever other cluster has replaced it.
        let successors = self.all.iter().filter(|it| options.successors.contains(&it.name()));
        let mut accepted: Accesses = successors.flat_map(Relative::accesses).collect();
        accepted.retain(|access| matches!(access, Access::Login(..)));
        for other in self.present() {
            let name = self.all[other].name();
            let counts = other == at || self.ancestors(other).any(|ancestor| ancestor == at);
            let is_renamed =
                self.all[other].cluster.timeline.cluster != self.all[at].cluster.timeline.cluster;
            let mut returned = &(&self.all[other].withdrawn & &granted) - &accepted;
            returned.retain(|it| counts || (!is_renamed && matches!(it, Access::Certificate(_))));
            if returned.is_empty() || options.rehearsals.contains(&name) {
                continue;
            }
            // Nothing connects a renamed cluster with its ancestor once a link is deleted.
            assert!(
                is_renamed && self.is_orphan(other) && recovered.warnings.concat().contains(&name),
                "{point} of {} with {options:?} grants {returned:?}, which {name} has withdrawn",
                self.all[at].name()
            );
        }
        Ok(granted)
    }

    fn is_orphan(&self, at: usize) -> bool {
        self.ancestors(at).any(|ancestor| self.all[ancestor].is_deleted)
    }

    /// The access at a point, less what the cluster itself has withdrawn since.
    fn own_access(&self, at: usize, point: RecoveryTarget) -> Accesses {
        let earlier = accesses(self.recover(at, point).store.metadata());
        let mut latest = without_certificates(self.all[at].accesses());
        latest.retain(|access| match access {
            Access::Login(name, _) => {
                earlier.iter().any(|it| matches!(it, Access::Login(user, _) if user == name))
            }
            _ => earlier.contains(access),
        });
        latest
    }

    /// An ancestor would reinstate old passwords, and delete the users that were added since.
    fn check_ancestors(&self, at: usize) {
        let target = self.storage.open_timeline(&self.all[at].cluster);
        for ancestor in self.ancestors(at).take_while(|it| !self.all[*it].is_deleted) {
            let successors = vec![self.all[ancestor].name()];
            let options = CarryOptions { successors, ..CarryOptions::default() };
            assert_contains(target.check_descendants(&options).unwrap_err(), "is an ancestor");
        }
    }

    fn check(&mut self, at: usize) {
        self.check_ancestors(at);
        let point = self.point(at);
        let own = self.own_access(at, point);
        let plain = self.restore(at, point, &CarryOptions::default());
        if point == RecoveryTarget::Latest {
            let target = self.storage.open_timeline(&self.all[at].cluster);
            assert_eq!(target.check_descendants(&CarryOptions::default()).is_ok(), plain.is_ok());
        }
        let names: Vec<String> = match plain {
            Ok(granted) => {
                assert_eq!(without_certificates(granted), own, "a plain restore keeps its users");
                let lacks_grants = |other: &usize| {
                    self.ancestors(*other).any(|ancestor| ancestor == at)
                        && !own.is_subset(&self.all[*other].accesses())
                };
                let is_outdated = self.present().iter().any(lacks_grants);
                self.outcomes.insert(if is_outdated { "outdated drill" } else { "plain" });
                return;
            }
            Err(Error::Undeclared { descendants, .. }) => {
                descendants.into_iter().map(|it| it.name).collect()
            }
            Err(error) => panic!("{error}"),
        };

        for name in &names {
            let other = self.all.iter().position(|it| it.name() == *name).unwrap();
            let is_descendant = self.ancestors(other).any(|ancestor| ancestor == at);
            assert!(is_descendant || self.is_orphan(other), "{name} is offered as a successor");
        }
        self.outcomes.insert(if names.len() == 1 { "one descendant" } else { "several" });
        self.check_ways_out(at, point, &own, names);
    }

    /// One flag for each listed cluster resolves a refusal, and no other choice repeats it.
    fn check_ways_out(
        &mut self,
        at: usize,
        point: RecoveryTarget,
        own: &Accesses,
        names: Vec<String>,
    ) {
        let first = CarryOptions { rehearsals: names.clone(), ..CarryOptions::default() };
        let kept = self.restore(at, point, &first).unwrap();
        assert_eq!(without_certificates(kept.clone()), *own, "--rehearsal keeps the users");

        let (successors, rehearsals) = names.into_iter().partition(|_| self.rng.permille(700));
        let second = CarryOptions { successors, rehearsals, ..CarryOptions::default() };
        let granted = self.restore(at, point, &second).unwrap();

        // The operator corrects the first command in the directory that it has restored.
        let arguments = String::new();
        let record = RestoreRecord { arguments, flags: Some(first.flags()), is_complete: true };
        if granted != kept {
            assert!(!record.is_result_of("", &second.flags()), "{second:?} only restarts the node");
            self.outcomes.insert("corrected");
        }
    }
}

#[test]
fn no_restore_returns_access_that_a_descendant_has_withdrawn() {
    let seeds = std::env::var("BACKUP_SEEDS").map_or(12, |seeds| seeds.parse().unwrap());
    let mut outcomes = BTreeSet::new();
    for seed in 1..=seeds {
        eprintln!("seed {seed}");
        let mut model = Model::new(seed);
        for _ in 0..3 {
            (0..12).for_each(|_| model.step());
            model.present().into_iter().for_each(|at| model.check(at));
        }
        outcomes.append(&mut model.outcomes);
    }
    assert_eq!(outcomes.len(), 5, "{outcomes:?}");
}
