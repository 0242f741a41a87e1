//! The model of the data: every change that a client has made or seen, by revision.
//!
//! A request that fails may take effect at any later time, and enters the history when a client
//! sees it. Each delete can remove only versions that are known when it is sent, so a failed delete
//! explains the absence of no other version. Only a restore or a forced cluster may undo changes,
//! and starts a new epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use super::messages::{KeyValue, PutRequest};
use super::writes::{Write, WriteId, Writes};
use crate::{Result, ensure};

pub(crate) type Revision = i64;
/// A key and its `mod_revision`.
pub(super) type Version = (String, Revision);

/// Lua's JSON encoder keeps 14 significant digits.
const REVISION_LIMIT: Revision = 10_i64.pow(14);

pub(crate) struct History {
    writes: Writes,
    epochs: Vec<Epoch>,
}

#[derive(Default)]
struct Epoch {
    /// The highest revision that any client has seen.
    latest: Revision,
    changes: BTreeMap<Revision, Change>,
    /// The known states of each key. With `None`, the key does not exist at that revision.
    states: BTreeMap<String, BTreeMap<Revision, Option<WriteId>>>,
    applied_at: BTreeMap<WriteId, Revision>,
    /// The number of deletes without a response, by the version that they would remove.
    pending_deletes: BTreeMap<Version, usize>,
}

#[derive(Clone, PartialEq)]
enum Change {
    Write(WriteId),
    Delete(Vec<String>),
}

/// The states that a backup or a member's log may hold.
#[derive(Clone)]
pub(crate) struct RecoveryPoint {
    pub(crate) epoch: usize,
    pub(crate) revisions: RangeInclusive<Revision>,
}

impl History {
    pub(super) fn new() -> History {
        History { writes: Writes::default(), epochs: vec![Epoch::default()] }
    }

    pub(crate) fn epoch(&self) -> usize {
        self.epochs.len() - 1
    }

    fn current(&mut self) -> &mut Epoch {
        self.epochs.last_mut().unwrap()
    }

    pub(crate) fn start_epoch(&mut self) {
        self.epochs.push(Epoch::default());
    }

    pub(crate) fn latest(&self) -> Revision {
        self.epochs[self.epoch()].latest
    }

    pub(crate) fn changes(&self) -> usize {
        self.epochs.iter().map(|epoch| epoch.changes.len()).sum()
    }

    pub(super) fn prefixes(&self) -> BTreeSet<String> {
        self.writes.prefixes()
    }

    /// The known changes of the keys below a prefix after the revision `start`, in order.
    pub(super) fn changes_after(
        &self,
        epoch: usize,
        prefix: &str,
        start: Revision,
    ) -> impl Iterator<Item = Version> {
        self.epochs[epoch].changes.range(start + 1..).flat_map(move |(&revision, change)| {
            let keys = match change {
                Change::Write(id) => &self.writes[*id].keys,
                Change::Delete(keys) => keys,
            };
            let keys = keys.iter().filter(move |key| key.starts_with(prefix));
            keys.map(move |key| (key.clone(), revision))
        })
    }

    pub(super) fn is_delete(&self, epoch: usize, revision: Revision) -> bool {
        matches!(self.epochs[epoch].changes.get(&revision), Some(Change::Delete(_)))
    }

    /// The latest known versions of the existing keys in a range.
    pub(super) fn versions(&self, keys: Range<String>) -> Vec<Version> {
        let states = self.epochs[self.epoch()].states.range(keys);
        let versions = states.filter_map(|(key, states)| {
            let (&revision, write) = states.last_key_value()?;
            write.map(|_| (key.clone(), revision))
        });
        versions.collect()
    }

    pub(super) fn start_write(
        &mut self,
        keys: Vec<String>,
        length: usize,
    ) -> (WriteId, Vec<PutRequest>) {
        self.writes.add(Write { epoch: self.epoch(), keys, length })
    }

    /// Checks an acknowledged write that was sent when `floor` was the latest revision.
    pub(super) fn on_write(&mut self, id: WriteId, floor: Revision, revision: Revision) -> Result {
        ensure!(revision > floor, "a write got revision {revision} after revision {floor}");
        self.epochs.last_mut().unwrap().record(Change::Write(id), &self.writes[id].keys, revision)
    }

    pub(super) fn on_rejected_write(&mut self, id: WriteId) -> Result {
        self.writes.rejected.insert(id);
        ensure!(!self.current().applied_at.contains_key(&id), "a failed transaction was applied");
        Ok(())
    }

    pub(super) fn start_delete(&mut self, versions: &[Version]) {
        for version in versions {
            *self.current().pending_deletes.entry(version.clone()).or_default() += 1;
        }
    }

    /// Notes that a delete has a response, whatever its outcome.
    pub(super) fn finish_delete(&mut self, versions: &[Version]) {
        for version in versions {
            *self.current().pending_deletes.get_mut(version).unwrap() -= 1;
        }
    }

    /// Checks an acknowledged delete that was sent when `floor` was the latest revision.
    pub(super) fn on_delete(
        &mut self,
        versions: &[Version],
        floor: Revision,
        revision: Revision,
    ) -> Result {
        ensure!(revision > floor, "a delete got revision {revision} after revision {floor}");
        let keys: Vec<_> = versions.iter().map(|(key, _)| key.clone()).collect();
        self.current().record(Change::Delete(keys.clone()), &keys, revision)
    }

    /// Checks a row of a response or of a watch event.
    pub(super) fn on_row(&mut self, epoch: usize, row: &KeyValue) -> Result {
        let (key, revision) = (str::from_utf8(&row.key)?.to_owned(), row.mod_revision);
        let known = &mut self.epochs[epoch];
        let states = known.states.get(&key);
        if row.version == 0 {
            let previous = states.and_then(|it| it.range(..revision).next_back());
            let is_pending = previous.is_some_and(|(&at, _)| known.may_be_deleted(&key, at));
            ensure!(is_pending || known.changes.contains_key(&revision), "no client deleted {key}");
            return known.record(Change::Delete(vec![key.clone()]), &[key], revision);
        }
        let id = self.writes.identify(row)?;
        if states.and_then(|it| it.get(&revision)) == Some(&Some(id)) {
            return Ok(());
        }
        // One key of a transaction implies its other keys, unless an earlier epoch changed them.
        let keys = if self.writes[id].epoch == epoch { &self.writes[id].keys[..] } else { &[key] };
        known.record(Change::Write(id), keys, revision)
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
        ensure!(revision < REVISION_LIMIT, "revision {revision} has more than 14 digits");
        self.current().latest = self.latest().max(revision);
        self.on_state(self.epoch(), prefix, rows, revision)
    }

    /// Checks that the rows are the keys below a prefix at exactly this revision.
    pub(super) fn on_state(
        &mut self,
        epoch: usize,
        prefix: &str,
        rows: &[KeyValue],
        revision: Revision,
    ) -> Result {
        rows.iter().try_for_each(|row| self.on_row(epoch, row))?;
        let point = RecoveryPoint { epoch, revisions: revision..=revision };
        for key in self.compare(prefix, rows, &point)? {
            self.epochs[epoch].set_state(key, None, revision)?;
        }
        Ok(())
    }

    /// Checks that the rows below a prefix include every change up to the first revision of a
    /// recovery point, and none after its last revision. Returns the keys that deletes without a
    /// response have removed.
    pub(super) fn compare(
        &self,
        prefix: &str,
        rows: &[KeyValue],
        point: &RecoveryPoint,
    ) -> Result<Vec<String>> {
        let (first, last) = point.revisions.clone().into_inner();
        let found: BTreeMap<_, _> = rows.iter().map(|it| (&it.key[..], it.mod_revision)).collect();
        let newest = found.values().max().copied().unwrap_or_default();
        ensure!(newest <= last, "the state at revision {last} has a key of revision {newest}");
        let (epoch, mut deleted) = (&self.epochs[point.epoch], Vec::new());
        let keys = epoch.states.range(prefix.to_owned()..);
        for (key, states) in keys.take_while(|(key, _)| key.starts_with(prefix)) {
            let Some((&changed, _)) = states.range(..=first).next_back() else { continue };
            let mut candidates = states.range(changed..=last);
            if let Some(&at) = found.get(key.as_bytes()) {
                ensure!(at >= changed, "{key} is at revision {at} instead of {changed}");
            } else if candidates.clone().all(|(_, write)| write.is_some()) {
                let is_deleted = candidates.any(|(&at, _)| epoch.may_be_deleted(key, at));
                ensure!(is_deleted, "{key} of revision {changed} is lost");
                deleted.push(key.clone());
            }
        }
        Ok(deleted)
    }
}

impl Epoch {
    fn may_be_deleted(&self, key: &str, revision: Revision) -> bool {
        self.pending_deletes.get(&(key.to_owned(), revision)).is_some_and(|&count| count > 0)
    }

    fn record(&mut self, change: Change, keys: &[String], revision: Revision) -> Result {
        self.latest = self.latest.max(revision);
        let known = self.changes.entry(revision).or_insert_with(|| change.clone());
        ensure!(*known == change, "revision {revision} has two different changes");
        let write = if let Change::Write(id) = change { Some(id) } else { None };
        let first = write.map_or(revision, |id| *self.applied_at.entry(id).or_insert(revision));
        ensure!(first == revision, "one write has the revisions {first} and {revision}");
        keys.iter().try_for_each(|key| self.set_state(key.clone(), write, revision))
    }

    fn set_state(&mut self, key: String, write: Option<WriteId>, revision: Revision) -> Result {
        let known = self.states.entry(key.clone()).or_default().entry(revision).or_insert(write);
        ensure!(*known == write, "{key} has two different states at revision {revision}");
        Ok(())
    }
}
