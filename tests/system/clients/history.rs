//! The model of the data: every change that a client has made or seen, by revision.
//!
//! Each value is unique, and each write changes one key. A write that fails may take effect at any
//! later time, and enters the history when a client sees it. Only a restore or a forced cluster
//! may undo changes, and starts a new epoch.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::LazyLock;

use super::messages::KeyValue;
use crate::{Result, ensure};

pub(crate) type Revision = i64;
/// The index of a put among all that were sent.
pub(super) type PutId = usize;

pub(crate) struct History {
    /// The key and the value length of each put.
    puts: Vec<(String, usize)>,
    /// The key of each delete that has no response.
    unconfirmed_deletes: Vec<String>,
    epochs: Vec<Epoch>,
}

#[derive(Default)]
struct Epoch {
    /// The highest revision that any client has seen.
    latest: Revision,
    keys: BTreeMap<Revision, String>,
    /// The changes of each key. `None` is a delete.
    versions: BTreeMap<String, BTreeMap<Revision, Option<PutId>>>,
    applied_at: BTreeMap<PutId, Revision>,
}

/// The states that a backup or a member's log may hold.
#[derive(Clone)]
pub(crate) struct RecoveryPoint {
    pub(crate) epoch: usize,
    pub(crate) revisions: RangeInclusive<Revision>,
}

impl History {
    pub(super) fn new() -> History {
        History {
            puts: Vec::new(),
            unconfirmed_deletes: Vec::new(),
            epochs: vec![Epoch::default()],
        }
    }

    pub(crate) fn epoch(&self) -> usize {
        self.epochs.len() - 1
    }

    pub(crate) fn start_epoch(&mut self) {
        self.epochs.push(Epoch::default());
    }

    pub(crate) fn latest(&self) -> Revision {
        self.epochs[self.epoch()].latest
    }

    pub(crate) fn changes(&self) -> usize {
        self.epochs.iter().map(|epoch| epoch.keys.len()).sum()
    }

    /// The revisions after `start` and their keys, as far as they are known.
    pub(super) fn changes_after(
        &self,
        epoch: usize,
        start: Revision,
    ) -> impl Iterator<Item = (&Revision, &String)> {
        self.epochs[epoch].keys.range(start + 1..)
    }

    pub(super) fn start_put(&mut self, key: &str, length: usize) -> (PutId, Vec<u8>) {
        let id = self.puts.len();
        self.puts.push((key.to_owned(), length));
        (id, value(id, length))
    }

    pub(super) fn start_delete(&mut self, key: &str) {
        self.unconfirmed_deletes.push(key.to_owned());
    }

    pub(super) fn confirm_delete(&mut self, key: &str) {
        let index = self.unconfirmed_deletes.iter().position(|it| it == key).unwrap();
        self.unconfirmed_deletes.swap_remove(index);
    }

    /// Checks an acknowledged write that was sent when `floor` was the latest revision.
    pub(super) fn on_write(
        &mut self,
        key: &str,
        put: Option<PutId>,
        floor: Revision,
        revision: Revision,
    ) -> Result {
        ensure!(revision > floor, "a write got revision {revision} after revision {floor}");
        self.epochs.last_mut().unwrap().record(key, put, revision)
    }

    pub(super) fn on_event(&mut self, epoch: usize, row: &KeyValue) -> Result {
        let key = str::from_utf8(&row.key)?;
        let is_delete = row.version == 0;
        let put = if is_delete { None } else { Some(self.put_of(row)?) };
        let is_known = self.epochs[epoch].keys.contains_key(&row.mod_revision);
        ensure!(!is_delete || is_known || self.may_be_deleted(key), "no client deleted {key}");
        self.epochs[epoch].record(key, put, row.mod_revision)
    }

    /// Checks a linearizable read that was sent when `floor` was the latest revision.
    pub(super) fn on_read(
        &mut self,
        prefix: &str,
        rows: &[KeyValue],
        floor: Revision,
        revision: Revision,
    ) -> Result {
        ensure!(revision >= floor, "a read got revision {revision} after revision {floor}");
        rows.iter().try_for_each(|row| self.on_event(self.epoch(), row))?;
        let epoch = self.epochs.last_mut().unwrap();
        epoch.latest = epoch.latest.max(revision);
        self.compare(
            prefix,
            rows,
            &RecoveryPoint { epoch: self.epoch(), revisions: revision..=revision },
        )
    }

    /// Checks that the rows below a prefix include every change up to the first revision of a
    /// recovery point, and none after its last revision.
    pub(super) fn compare(&self, prefix: &str, rows: &[KeyValue], point: &RecoveryPoint) -> Result {
        let (first, last) = point.revisions.clone().into_inner();
        let found: BTreeMap<_, _> = rows.iter().map(|it| (&it.key[..], it.mod_revision)).collect();
        let newest = found.values().max().copied().unwrap_or_default();
        ensure!(newest <= last, "the state at revision {last} has a key of revision {newest}");
        let keys = self.epochs[point.epoch].versions.range(prefix.to_owned()..);
        for (key, versions) in keys.take_while(|(key, _)| key.starts_with(prefix)) {
            let Some((&changed, _)) = versions.range(..=first).next_back() else { continue };
            if let Some(&revision) = found.get(key.as_bytes()) {
                ensure!(
                    revision >= changed,
                    "{key} is at revision {revision} instead of {changed}"
                );
            } else {
                let is_deleted = versions.range(changed..=last).any(|(_, put)| put.is_none());
                ensure!(
                    is_deleted || self.may_be_deleted(key),
                    "{key} of revision {changed} is lost"
                );
            }
        }
        Ok(())
    }

    fn may_be_deleted(&self, key: &str) -> bool {
        self.unconfirmed_deletes.iter().any(|it| it == key)
    }

    fn put_of(&self, row: &KeyValue) -> Result<PutId> {
        let id = row.value.first_chunk().map_or(PutId::MAX, |id| PutId::from_le_bytes(*id));
        let matches =
            |(key, length): &(String, usize)| row.key == *key && row.value == value(id, *length);
        ensure!(
            self.puts.get(id).is_some_and(matches),
            "no client wrote the value of {:?}",
            row.key
        );
        Ok(id)
    }
}

impl Epoch {
    fn record(&mut self, key: &str, put: Option<PutId>, revision: Revision) -> Result {
        self.latest = self.latest.max(revision);
        let known_key = self.keys.entry(revision).or_insert_with(|| key.to_owned());
        let known = self.versions.entry(key.to_owned()).or_default().entry(revision).or_insert(put);
        ensure!(known_key == key && *known == put, "revision {revision} has two different changes");
        let first = put.map_or(revision, |id| *self.applied_at.entry(id).or_insert(revision));
        ensure!(first == revision, "one put of {key} has the revisions {first} and {revision}");
        Ok(())
    }
}

/// The put's ID, followed by `length` bytes. Every third value is compressible.
fn value(id: PutId, length: usize) -> Vec<u8> {
    static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut noise = vec![0; 16 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        noise
    });
    let offset = if id.is_multiple_of(3) { 0 } else { id * 1_000_003 % (NOISE.len() - length) };
    [&id.to_le_bytes(), &NOISE[offset..][..length]].concat()
}
