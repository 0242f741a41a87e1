//! Decides which backups to retain, and deletes everything that they do not need.
//!
//! The first backup of each period is retained, because with the archive it can recover any later
//! moment of the period. Only periods that have a backup are counted, so neither an idle cluster
//! nor a wrong clock makes all backups expire.

use std::collections::BTreeSet;

use super::catalog::{Listing, manifest_names};
use super::coverage::reach;
use super::error::Error;
use super::names::{
    BackupName, CORRUPT_SUFFIX, MANIFEST_SUFFIX, PROBE_SUFFIX, SNAPSHOT_SUFFIX, SegmentName,
    Timeline, UPLOAD_SUFFIX, format_time,
};
use super::target::{Object, Target};
use crate::raft::Index;

/// The number of hours, days and months (in UTC) for each of which one backup is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    pub hourly: u32,
    pub daily: u32,
    pub monthly: u32,
}

impl Default for Retention {
    fn default() -> Retention {
        Retention { hourly: 24, daily: 14, monthly: 6 }
    }
}

impl Retention {
    /// The backups to retain, given all backups from oldest to newest.
    fn select(self, backups: &[BackupName]) -> BTreeSet<BackupName> {
        let mut retained: BTreeSet<usize> =
            (0..backups.len()).rev().take(NEWEST_RETAINED).collect();
        let rules =
            [(self.hourly, "2026-01-31T12"), (self.daily, "2026-01-31"), (self.monthly, "2026-01")];
        for (count, period_example) in rules {
            let period =
                |at: &usize| format_time(backups[*at].time_ms)[..period_example.len()].to_owned();
            let mut periods = BTreeSet::new();
            let firsts: Vec<_> =
                (0..backups.len()).filter(|at| periods.insert(period(at))).collect();
            retained.extend(firsts.into_iter().rev().take(count as usize));
        }
        retained.into_iter().map(|at| backups[at]).collect()
    }
}

/// What pruning has deleted.
#[derive(Debug, Default)]
pub struct Pruned {
    pub backups: usize,
    pub segments: usize,
    /// The objects of interrupted uploads.
    pub leftovers: usize,
    /// Why pruning stopped early, such as a bucket that denies deletes.
    pub failure: Option<Error>,
}

/// The keys that pruning is going to delete.
#[derive(Default)]
struct Expired {
    manifests: Vec<String>,
    snapshots: Vec<String>,
    segments: Vec<String>,
    leftovers: Vec<String>,
}

impl Target {
    /// Deletes the timeline's backups that `retention` does not cover, the segments before the
    /// oldest remaining backup, and the leftovers of interrupted uploads. The two newest backups
    /// are always retained.
    ///
    /// # Errors
    /// If the target cannot be read. A failed delete is reported in [`Pruned::failure`] instead.
    pub fn prune(
        &self,
        timeline: &Timeline,
        retention: Retention,
        now_ms: u64,
    ) -> Result<Pruned, Error> {
        let expired = self.expired(timeline, retention, now_ms)?;
        let mut pruned = Pruned::default();
        // A backup stops counting before its snapshot and its segments disappear.
        let steps = [
            (&expired.manifests, &mut pruned.backups),
            (&expired.snapshots, &mut 0),
            (&expired.segments, &mut pruned.segments),
            (&expired.leftovers, &mut pruned.leftovers),
        ];
        let deleted = steps.into_iter().try_for_each(|(keys, count)| {
            keys.chunks(DELETES_PER_STEP).try_for_each(|keys| {
                self.options.check_cancelled()?;
                self.backend.delete(keys).map(|()| *count += keys.len())
            })
        });
        match deleted {
            Err(Error::Cancelled) => Err(Error::Cancelled),
            deleted => Ok(Pruned { failure: deleted.err(), ..pruned }),
        }
    }

    /// Adds to the selection the backups that follow a gap in the archive, because no earlier
    /// backup can replace them: the backups in the retained hours, and the backups from which the
    /// archive continues.
    fn retained(
        &self,
        timeline: &Timeline,
        retention: Retention,
        backups: &[BackupName],
    ) -> Result<BTreeSet<BackupName>, Error> {
        let mut retained = retention.select(backups);
        let hours = Retention { daily: 0, monthly: 0, ..retention }.select(backups);
        let is_candidate = |name| Some(name) > retained.first() && !retained.contains(name);
        let pairs: Vec<_> = backups.windows(2).filter(|pair| is_candidate(&pair[1])).collect();
        let Some(first) = pairs.first() else { return Ok(retained) };
        let ranges = self.archived_ranges(timeline, first[0].index)?;
        let reach = |backup: BackupName| reach(backup.index, &ranges);
        let end = ranges.last().map_or(Index(0), |range| *range.end());
        for pair in pairs {
            let backup = pair[1];
            let is_recent = Some(&backup) > hours.first() && backup.index <= end;
            if reach(pair[0]) < backup.index && (is_recent || reach(backup) > backup.index) {
                retained.insert(backup);
            }
        }
        Ok(retained)
    }

    /// Lists the backup directory. A snapshot or a manifest that lacks the other is deleted, so the
    /// other is also looked up by name, in case the listing has omitted it.
    fn paired_backup_objects(&self, timeline: &Timeline) -> Result<Vec<Object>, Error> {
        let mut objects = self.backup_objects(timeline)?;
        let listed: BTreeSet<_> = objects.iter().map(|object| object.name.clone()).collect();
        for name in listed.iter().filter_map(|it| counterpart(it)).filter(|it| !listed.contains(it))
        {
            match self.backend.open(&format!("{}/{name}", timeline.backups_dir())) {
                Ok(found) => {
                    objects.push(Object { name, bytes: found.bytes(), modified_ms: u64::MAX });
                }
                Err(error) if error.affects_one_object() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(objects)
    }

    fn expired(
        &self,
        timeline: &Timeline,
        retention: Retention,
        now_ms: u64,
    ) -> Result<Expired, Error> {
        let objects = self.paired_backup_objects(timeline)?;
        let names = manifest_names(&objects);
        let Listing { backups, unreadable, .. } = self.listing(timeline, &objects, &names)?;
        let mut backups: Vec<_> =
            backups.iter().filter_map(|backup| BackupName::parse(&backup.name)).collect();
        let newest = backups.last().map(|backup| backup.index);
        let mut retained = self.retained(timeline, retention, &backups)?;
        // A backup in cold storage is retained as usual, but does not replace a readable one.
        if !unreadable.is_empty() {
            backups.extend(unreadable);
            backups.sort();
            retained.extend(self.retained(timeline, retention, &backups)?);
        }
        let oldest = retained.first().map_or(Index(0), |backup| backup.index);
        let dir = timeline.backups_dir();
        let mut expired = Expired::default();
        for name in &names {
            // A corrupt backup is kept for inspection until all retained backups are newer.
            if !retained.contains(name) && (backups.contains(name) || name.index < oldest) {
                expired.manifests.push(format!("{dir}/{name}{MANIFEST_SUFFIX}"));
                expired.snapshots.push(format!("{dir}/{name}{SNAPSHOT_SUFFIX}"));
            }
        }
        let is_stale =
            |object: &Object| object.modified_ms < now_ms.saturating_sub(LEFTOVER_AGE_MS);
        for object in objects.iter().filter(|object| is_stale(object)) {
            let snapshot = object.name.strip_suffix(SNAPSHOT_SUFFIX).and_then(BackupName::parse);
            // A snapshot without a manifest may be intact, so it is kept until it is superseded.
            let is_orphan = |name: BackupName| !names.contains(&name) && Some(name.index) <= newest;
            if snapshot.is_some_and(is_orphan) || is_temporary(&object.name) {
                expired.leftovers.push(format!("{dir}/{}", object.name));
            }
        }
        let dir = timeline.log_dir();
        for object in self.objects(dir.clone(), String::new()).take(SEGMENTS_MAX) {
            let object = object?;
            let key = format!("{dir}/{}", object.name);
            match SegmentName::parse(object.name.trim_end_matches(CORRUPT_SUFFIX)) {
                // The segment with the backup's own entry remains, to show where the archive ends.
                Some(name) if name.last >= oldest => {}
                Some(_) => expired.segments.push(key),
                None if is_temporary(&object.name) && is_stale(&object) => {
                    expired.leftovers.push(key);
                }
                None => {}
            }
        }
        Ok(expired)
    }
}

/// The name of a snapshot's manifest, or of a manifest's snapshot.
fn counterpart(name: &str) -> Option<String> {
    match name.strip_suffix(SNAPSHOT_SUFFIX) {
        Some(stem) => Some(format!("{stem}{MANIFEST_SUFFIX}")),
        None => Some(format!("{}{SNAPSHOT_SUFFIX}", name.strip_suffix(MANIFEST_SUFFIX)?)),
    }
}

/// Whether an object is needed only briefly. File systems without `O_TMPFILE` have `.tmp` files.
fn is_temporary(name: &str) -> bool {
    name.ends_with(PROBE_SUFFIX)
        || name.ends_with(UPLOAD_SUFFIX)
        || name.starts_with(".quicraft-") && name.ends_with(".tmp")
}

/// The number of newest backups that are always retained, so that a corrupt one has a predecessor.
const NEWEST_RETAINED: usize = 2;
/// The age at which an unfinished upload is assumed to be abandoned.
const LEFTOVER_AGE_MS: u64 = 6 * 3600 * 1000;
/// The most segments that one run deletes. Later runs delete the rest.
const SEGMENTS_MAX: usize = 20_000;
const DELETES_PER_STEP: usize = 200;
