//! Random histories of writes, grants, clock steps, outages, restarts, lost objects, pruning and
//! merging. Every restore must equal the recorded state or be refused, as listing and verifying the
//! target have predicted. It must not bring back a permission that was withdrawn later.
//!
//! `BACKUP_SEEDS=N` tries more histories.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use harness::rng::Rng;
use quicraft::backup::{CarryOptions, RecoveryTarget, Retention, Scrub, Segment, Target};
use quicraft::proto::command::{Op, Revision};
use quicraft::proto::lease::LeaseId;
use quicraft::proto::users::{MetadataOp, Permission};
use quicraft::raft::Index;
use quicraft::store::Store;

use crate::fixture::{Cluster, HOUR_MS, LATER_MS, RECOVERY, Storage, rows};

/// The state after one log entry.
struct State {
    stamp_ms: u64,
    revision: Revision,
    rows: Vec<(Vec<u8>, Vec<u8>, u64, u64)>,
    users: String,
    hash: u64,
}

struct Model {
    rng: Rng,
    storage: Storage,
    target: Target,
    cluster: Cluster,
    states: BTreeMap<u64, State>,
    /// The objects that are corrupt, which only verification can detect.
    corrupt: BTreeSet<String>,
    /// The kinds of results that the restores have had.
    outcomes: BTreeSet<&'static str>,
}

fn granted(store: &Store) -> Vec<Permission> {
    store.metadata().roles.get("app").cloned().unwrap_or_default()
}

impl Model {
    fn new(seed: u64) -> Model {
        let (storage, target) = Storage::directory();
        let cluster = Cluster::backed_up(1, &target);
        let (states, corrupt, outcomes) = Default::default();
        let rng = Rng::new(seed);
        let mut model = Model { rng, storage, target, cluster, states, corrupt, outcomes };
        model.record();
        model
    }

    fn record(&mut self) {
        let store = &self.cluster.store;
        let state = State {
            stamp_ms: self.cluster.now_ms,
            revision: store.revision(),
            rows: rows(store),
            users: format!("{:?}", store.metadata().roles),
            hash: store.state_hash(),
        };
        self.states.insert(self.cluster.index(), state);
    }

    fn write(&mut self) {
        self.cluster.now_ms += self.rng.below(HOUR_MS / 40) * 10;
        let index = self.cluster.index();
        let name = "app".to_owned();
        match self.rng.below(8) {
            0 => self.cluster.write(Op::GrantLease { id: LeaseId(index), ttl_s: 60 }),
            1 if self.cluster.store.metadata().roles.is_empty() => {
                self.cluster.write(Op::Users(MetadataOp::AddRole { name }));
            }
            2 if !granted(&self.cluster.store).is_empty() => {
                let keys = granted(&self.cluster.store).remove(0).keys;
                self.cluster.write(Op::Users(MetadataOp::RevokePermission { role: name, keys }));
            }
            1 => {
                let permission = Permission::of_prefix(&index.to_be_bytes(), true, false);
                self.cluster
                    .write(Op::Users(MetadataOp::GrantPermission { role: name, permission }));
            }
            _ => self.cluster.put_some(1),
        }
        self.record();
    }

    /// The clock of an uploader, which is up to 30 minutes off and never equals a requested time.
    fn uploader_ms(&mut self) -> u64 {
        self.cluster.now_ms + self.rng.below(HOUR_MS / 10) * 10 + 3 - HOUR_MS / 2
    }

    fn upload(&mut self, first: u64, last: u64) {
        let time_ms = self.uploader_ms();
        let segment = Segment { time_ms, marks: Vec::new(), ..self.cluster.segment(first, last) };
        self.target.upload_segment(&self.cluster.timeline, &segment).unwrap();
        self.cluster.archived = self.cluster.archived.max(last);
    }

    fn step(&mut self) {
        self.write();
        let (timeline, target) = (self.cluster.timeline.clone(), self.target.clone());
        match self.rng.below(40) {
            0..5 => {
                let (snapshot, time_ms) = (self.cluster.snapshot(), self.uploader_ms());
                target.upload_backup(&timeline, time_ms, None, &mut &snapshot[..]).unwrap();
            }
            5 => self.cluster.now_ms -= self.rng.below(HOUR_MS / 10) * 10,
            6 => self.outage(),
            // A restart forgets the progress.
            7 | 8 => {
                self.cluster.archived =
                    target.archived_through(&timeline).unwrap().map_or(0, |it| it.0)
            }
            9 | 10 => self.damage(),
            11 | 12 => self.prune(),
            13 | 14 => {
                let before = self.restorable();
                self.cluster.merge(&target).unwrap();
                assert_eq!(self.restorable(), before, "merging loses nothing");
            }
            15 => {
                let last = self.cluster.archived;
                let in_wal = Index(last.saturating_sub(20) + 1)..=Index(last);
                for gap in target.gaps(&timeline, in_wal, &Scrub::default()).unwrap() {
                    self.upload(gap.start().0, gap.end().0);
                }
            }
            16..22 => {}
            _ => self.upload(self.cluster.archived + 1, self.cluster.index()),
        }
    }

    /// Unmounts the target during some writes, which the WAL may not retain.
    fn outage(&mut self) {
        let Storage::Directory(dir) = &self.storage else { unreachable!() };
        let (mounted, away) =
            (dir.path().join(self.cluster.timeline.to_string()), dir.path().join("away"));
        fs::rename(&mounted, &away).unwrap();
        (0..3).for_each(|_| self.write());
        assert!(!self.cluster.archive(&self.target).unwrap_err().affects_one_object());
        fs::rename(away, mounted).unwrap();
        if self.rng.below(2) == 0 {
            self.cluster.archived = self.cluster.index();
        }
    }

    fn damage(&mut self) {
        let keys = self.storage.find("");
        let key = &keys[self.rng.below(keys.len() as u64) as usize];
        if self.rng.below(3) == 0 && self.corrupt.insert(key.clone()) {
            self.storage.flip_bit(key);
        } else {
            self.storage.delete(key);
        }
    }

    fn prune(&mut self) {
        let retention = Retention { hourly: 2, daily: self.rng.below(6) as u32, monthly: 0 };
        let before = self.restorable();
        self.target.prune(&self.cluster.timeline, retention, LATER_MS).unwrap();
        let after = self.restorable();
        // Only a backup from which no entry can be replayed may disappear from the middle.
        let ranges = self.target.archived_ranges(&self.cluster.timeline, Index(0)).unwrap();
        for lost in before.difference(&after).filter(|index| Some(*index) > after.first()) {
            let continues = ranges.iter().any(|range| range.contains(&Index(lost + 1)));
            assert!(!continues || !self.corrupt.is_empty(), "pruning has lost entry {lost}");
        }
    }

    /// The entries that verification reports as restorable.
    fn restorable(&self) -> BTreeSet<u64> {
        let verified = self.target.verify(&self.cluster.timeline, None, LATER_MS).unwrap();
        verified.restorable.iter().flat_map(|range| range.start().0..=range.end().0).collect()
    }

    /// The entries that are restorable according to the listing.
    fn listed(&self) -> BTreeSet<u64> {
        let ranges = self.target.archived_ranges(&self.cluster.timeline, Index(0)).unwrap();
        let backups = self.target.backups(&self.cluster.timeline).unwrap().backups;
        let reachable = |index: Index| {
            let range = ranges.iter().find(|range| range.contains(&index.next()));
            index.0..=range.map_or(index.0, |range| range.end().0)
        };
        backups.iter().flat_map(|backup| reachable(backup.index)).collect()
    }

    /// Restores a point, compares the state, and returns its log index and the warnings.
    fn restore(&self, point: RecoveryTarget) -> Option<(u64, String)> {
        let recovered = self.target.recover(point, &RECOVERY).ok()?;
        let (store, state) = (&recovered.store, &self.states[&recovered.meta.index.0]);
        let users = format!("{:?}", store.metadata().roles);
        assert_eq!(
            (&rows(store), &users, store.state_hash()),
            (&state.rows, &state.users, state.hash)
        );
        Some((recovered.meta.index.0, recovered.warnings.concat()))
    }

    fn check_revision(&mut self, revision: Revision, restorable: &BTreeSet<u64>) {
        let is_predicted = restorable.iter().any(|index| self.states[index].revision == revision);
        let restored = self.restore(RecoveryTarget::Revision(revision));
        let restored = restored.map(|(index, _)| self.states[&index].revision);
        assert_eq!(restored, is_predicted.then_some(revision), "revision {revision}");
        self.outcomes.insert(if is_predicted { "revision" } else { "refused revision" });
    }

    fn check_withdrawals(&mut self, revision: Revision, is_refused: bool) {
        let point = RecoveryTarget::Revision(revision);
        let Ok(mut recovered) = self.target.recover(point, &RECOVERY) else { return };
        let before = granted(&recovered.store);
        let carried = self.target.carry_withdrawals(&mut recovered, &CarryOptions::default());
        assert_eq!(carried.is_err(), is_refused, "revision {revision}: {carried:?}");
        if is_refused {
            self.outcomes.insert("missing withdrawals");
            return;
        }
        let mut expected = granted(&self.cluster.store);
        expected.retain(|permission| before.contains(permission));
        assert_eq!(granted(&recovered.store), expected, "revision {revision}");
        self.outcomes.extend((expected != before).then_some("carried withdrawals"));
    }

    fn check_time(&mut self, time_ms: u64, restorable: &BTreeSet<u64>) {
        let is_before = |index| self.states.get(&index).is_some_and(|it| it.stamp_ms <= time_ms);
        let indexes = self.states.keys().copied();
        let current: Vec<u64> = indexes.filter(|at| is_before(*at) && !is_before(at + 1)).collect();
        // A backup from before the time must reach the first write after it.
        let backups = self.target.backups(&self.cluster.timeline).unwrap().backups;
        let ranges = self.target.verify(&self.cluster.timeline, None, LATER_MS).unwrap().restorable;
        let is_predicted = |index: u64| {
            backups.iter().any(|backup| {
                let needed = [backup.index, Index(index + 1)];
                backup.time_ms <= time_ms
                    && backup.index.0 <= index
                    && !self.corrupt.contains(&self.target.url_of(backup))
                    && ranges.iter().any(|range| needed.iter().all(|it| range.contains(it)))
            })
        };
        let outcome = match self.restore(RecoveryTarget::Time(time_ms)) {
            None => {
                assert!(current.len() > 1 || !is_predicted(current[0]), "{current:?} is refused");
                "refused time"
            }
            Some((index, warnings)) => {
                assert!(current.contains(&index), "{index} instead of {current:?}: {warnings}");
                assert!(restorable.contains(&index));
                let is_backup = backups.iter().any(|backup| backup.time_ms == time_ms);
                assert!(
                    is_predicted(index) || is_backup || index == self.cluster.index(),
                    "{index}"
                );
                let is_uncertain = warnings.contains("occurred twice");
                assert!(!is_uncertain || current.len() > 1, "{warnings}");
                if is_uncertain { "ambiguous time" } else { "time" }
            }
        };
        self.outcomes.insert(outcome);
    }

    fn check(&mut self) {
        self.write();
        self.upload(self.cluster.archived + 1, self.cluster.index());
        let restorable = self.restorable();
        assert!(self.listed() == restorable || !self.corrupt.is_empty());
        let latest = self.restore(RecoveryTarget::Latest).map(|(index, _)| index);
        assert_eq!(latest, restorable.get(&self.cluster.index()).copied());
        let timeline = &self.cluster.timeline;
        let is_refused = self.target.verify(timeline, None, LATER_MS).unwrap().lacks_withdrawals;
        let ranges = self.target.archived_ranges(timeline, Index(0)).unwrap();
        let is_listed = self.target.backups(timeline).unwrap().lacks_withdrawals(&ranges);
        assert!(is_listed == is_refused || !self.corrupt.is_empty());
        assert!(!is_refused || latest.is_none());
        for _ in 0..8 {
            let index = self.cluster.index() - self.rng.below(self.states.len() as u64);
            let State { revision, stamp_ms, .. } = self.states[&index];
            self.check_revision(revision, &restorable);
            self.check_withdrawals(revision, is_refused);
            let time_ms = stamp_ms + self.rng.below(2) * self.rng.below(60_000) * 10;
            self.check_time(time_ms, &restorable);
        }
    }
}

#[test]
fn every_restore_equals_the_model_or_is_refused_as_predicted() {
    let seeds = std::env::var("BACKUP_SEEDS").map_or(8, |seeds| seeds.parse().unwrap());
    let mut outcomes = BTreeSet::new();
    for seed in 1..=seeds {
        eprintln!("seed {seed}");
        let mut model = Model::new(seed);
        for _ in 0..3 {
            (0..25).for_each(|_| model.step());
            model.check();
        }
        outcomes.append(&mut model.outcomes);
    }
    assert_eq!(outcomes.len(), 7, "{outcomes:?}");
}
