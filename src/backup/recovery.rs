//! Point-in-time recovery: selects a backup, and replays the archive on it.

use super::archive::RunEnd;
use super::catalog::History;
use super::error::Error;
use super::manifest::Backup;
use super::names::{BackupName, format_time};
use super::options::Phase;
use super::replay::{RecoveryOptions, RecoveryTarget, Replay};
use super::target::Target;
use crate::proto::command::Revision;
use crate::raft::Index;
use crate::store::Store;
use crate::store::snapshot::SnapshotMeta;

/// The result of a recovery.
pub struct Recovered {
    pub store: Store,
    /// The old cluster's ID, and its index, term and membership at the recovery point.
    pub meta: SnapshotMeta,
    /// The backup that was loaded.
    pub backup: Backup,
    /// The number of archived entries that were applied to the backup.
    pub replayed: u64,
    /// The time of the recovered state, in Unix milliseconds.
    pub time_ms: u64,
    /// The highest revision that this cluster or a related one is known to have reached.
    pub highest_revision: Revision,
    /// Messages for the operator, such as the corrupt backups that were skipped.
    pub warnings: Vec<String>,
}

impl Target {
    /// Builds the store as of `target` from the newest intact backup before it and the archive.
    ///
    /// # Errors
    /// If the target cannot be read, holds several candidate clusters, or lacks any log entry that
    /// is needed. The error names the nearest states that can be recovered.
    pub fn recover(
        &self,
        target: RecoveryTarget,
        options: &RecoveryOptions,
    ) -> Result<Recovered, Error> {
        if let RecoveryTarget::Time(time_ms) = target
            && time_ms > options.now_ms
        {
            return Err(Error::Future {
                time: format_time(time_ms),
                now: format_time(options.now_ms),
            });
        }
        let histories = self.histories()?;
        let (history, ambiguity) = self.select_history(&histories, target)?;
        let mut warnings = Vec::new();
        let (backup, mut replay) = self.load(history, target, options, &mut warnings)?;
        if !replay.has_reached_revision() {
            let mut done = 0;
            let search_end = clock_search_end(history, target, options.now_ms);
            let end =
                self.read_run(&history.timeline, backup.index.next(), &mut |segment, bytes| {
                    done += bytes;
                    self.options.report(Phase::Replay, done, 0);
                    replay.on_segment(segment, search_end)
                });
            // Nothing after the recovery time is needed, so it may be unreadable.
            if !replay.has_reached_time
                && let Some(end) = end?
            {
                // The target may be in the time between this cluster and its successor.
                ambiguity.filter(|_| end.resume.is_none()).map_or(Ok(()), Err)?;
                if target != RecoveryTarget::Time(backup.time_ms) {
                    self.check_end(history, target, &replay, &end, &mut warnings)?;
                } else if end.resume.is_some() {
                    warnings.push(format!(
                        "{target} is uncertain: the archive lacks the writes that were made while \
                         the backup started"
                    ));
                }
            }
        }
        warnings.extend(replay.uncertainty.map(|reason| {
            let revision = replay.store.revision();
            format!(
                "{target} is uncertain: {reason}. Restoring revision {revision}; to choose \
                 another, use --revision"
            )
        }));
        let Replay { store, meta, time_ms, .. } = replay;
        // The clients may have used any cluster with this name, and those restored from one.
        let namesakes = histories.iter().filter(|it| it.shares_name(history));
        let families: Vec<_> = namesakes.map(|it| it.family(&histories)).collect();
        let related = histories.iter().filter(|it| families.contains(&it.family(&histories)));
        let revisions = related.filter_map(|it| Some(it.backups.last()?.revision));
        let highest_revision = revisions.fold(store.revision(), Revision::max);
        let replayed = meta.index.0 - backup.index.0;
        Ok(Recovered { store, meta, backup, replayed, time_ms, highest_revision, warnings })
    }

    /// Loads the newest intact backup before `target`, with a warning for each corrupt one.
    fn load(
        &self,
        history: &History,
        target: RecoveryTarget,
        options: &RecoveryOptions,
        warnings: &mut Vec<String>,
    ) -> Result<(Backup, Replay), Error> {
        let mut corrupt = Vec::new();
        let url = self.url(&history.timeline.to_string());
        let Some(mut earliest) = history.backups.first().copied() else {
            return Err(Error::NoBackups { url });
        };
        for name in history.before(target) {
            let loaded = self.manifest(&history.timeline, name).and_then(|backup| {
                self.load_backup(&backup, options).map(|loaded| (backup, loaded))
            });
            match loaded {
                // The time of a backup is by the uploader's clock, which may be behind the
                // leader's.
                Ok((_, (store, _))) if target.is_before(store.last_stamp_ms()) => {
                    earliest = BackupName { time_ms: store.last_stamp_ms(), ..*name };
                }
                Ok((backup, loaded)) => {
                    let time = format_time(backup.time_ms);
                    let explain = |error| format!("{error}; using the backup from {time} instead");
                    warnings.extend(corrupt.into_iter().map(explain));
                    let replay = Replay::new(loaded, backup.time_ms, target, options.clone(), url);
                    return Ok((backup, replay));
                }
                Err(error) if error.affects_one_object() => corrupt.push(error),
                Err(error) => return Err(error),
            }
        }
        if corrupt.is_empty() {
            let (time, revision) = (format_time(earliest.time_ms), earliest.revision);
            let requested = target.to_string();
            return Err(Error::BeforeFirstBackup { requested, url, time, revision });
        }
        if corrupt.iter().all(|it| matches!(it, Error::WrongKey { .. })) {
            return Err(corrupt.remove(0));
        }
        let causes: Vec<_> = corrupt.iter().map(Error::to_string).collect();
        Err(Error::NoIntactBackup(causes.join("; ")))
    }

    /// Loads a backup, unless its first sections show that it does not fit in memory.
    fn load_backup(
        &self,
        backup: &Backup,
        options: &RecoveryOptions,
    ) -> Result<(Store, SnapshotMeta), Error> {
        let (dir, path) = self.open_backup(backup)?;
        let failed = |error| self.snapshot_error(&backup.snapshot_key(), error);
        let bytes = options.load_bytes_max;
        if backup.bytes > bytes
            && dir.preview(&path).map_err(failed)?.memory_bytes(options.store.cache_bytes) > bytes
        {
            return Err(Error::TooLarge { bytes, revision: backup.revision });
        }
        Store::load(&dir.offline(options.scratch.clone()), &path, options.store).map_err(failed)
    }

    /// Decides whether a replay that ran out of entries has recovered `target`.
    fn check_end(
        &self,
        history: &History,
        target: RecoveryTarget,
        replay: &Replay,
        end: &RunEnd,
        warnings: &mut Vec<String>,
    ) -> Result<(), Error> {
        let url = self.url(&history.timeline.to_string());
        let (requested, time) = (target.to_string(), format_time(replay.time_ms));
        let revision = replay.store.revision();
        let mut later = history.backups.iter().filter(|name| name.index >= end.next).peekable();
        // An idle cluster does not archive the entries between its last write and a backup.
        let is_idle = matches!(target, RecoveryTarget::Time(_))
            && end.resume.is_none()
            && history.backups.last().is_some_and(|newest| newest.revision == revision);
        let after_backup = later.peek().filter(|_| !is_idle).map(|name| name.index.next());
        if let Some(resume) = end.resume.into_iter().chain(after_backup).min() {
            let gap = Error::Gap { url, first: end.next, last: Index(resume.0 - 1) };
            let errors = end.corrupt.iter().chain([&gap]).map(Error::to_string);
            let mut causes = warnings.drain(..).chain(errors).collect::<Vec<_>>().join("; ");
            // A full backup can reach the target before the entries that precede it.
            if end.resume.is_none() && end.corrupt.is_empty() {
                causes += "; if the cluster is running, retry in a few seconds";
            }
            // The backups between the loaded backup and the target have been found corrupt.
            let is_untried = |name: &&BackupName| history.before(target).all(|it| it != *name);
            let next_backup = later.find(is_untried).map(|name| name.revision);
            return Err(Error::BeyondGap { requested, causes, time, revision, next_backup });
        }
        match target {
            RecoveryTarget::Latest => {}
            RecoveryTarget::Time(time_ms) if time_ms == replay.time_ms => {}
            RecoveryTarget::Time(_) => warnings.push(format!(
                "the archive ends at {time}, before the requested time: either the cluster was \
                 idle, or later writes were not archived"
            )),
            RecoveryTarget::Revision(_) => {
                return Err(Error::AfterArchive { requested, url, time, revision });
            }
        }
        Ok(())
    }
}

/// The entry up to which the archive is searched for a clock that was set back: that of the first
/// backup which is well after the recovery time, and is not dated in the future.
fn clock_search_end(history: &History, target: RecoveryTarget, now_ms: u64) -> Index {
    let (mut end, mut limit_ms) = (Index(u64::MAX), now_ms);
    let is_later = |it: &&BackupName| target.is_before(it.time_ms.saturating_sub(CLOCK_ERROR_MS));
    for backup in history.backups.iter().rev().take_while(is_later) {
        if backup.time_ms <= limit_ms {
            (end, limit_ms) = (backup.index, backup.time_ms);
        }
    }
    end
}

/// The order of the backups may not reveal a smaller error, such as a wrong time zone.
const CLOCK_ERROR_MS: u64 = 24 * 3600 * 1000;
