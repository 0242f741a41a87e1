//! Point-in-time recovery: selects a timeline and a backup, and replays the archive on the backup.

use std::ops::ControlFlow;

use super::archive::RunEnd;
use super::error::Error;
use super::manifest::Backup;
use super::names::{BackupName, Timeline, format_time};
use super::options::Phase;
use super::replay::{RecoveryOptions, RecoveryTarget, Replay};
use super::target::Target;
use crate::proto::command::{Command, Op, Revision, decode_entry};
use crate::proto::users::{CertificateOwner, MetadataOp, Revocation};
use crate::raft::{EntryKind, Index};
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
    /// The highest revision that a cluster of this name is known to have reached.
    pub highest_revision: Revision,
    /// Messages for the operator, such as the corrupt backups that were skipped.
    pub warnings: Vec<String>,
}

/// A timeline that has backups.
struct History {
    timeline: Timeline,
    /// At least one backup, oldest first.
    backups: Vec<BackupName>,
}

impl History {
    fn newest(&self) -> &BackupName {
        self.backups.last().expect("a history has a backup")
    }

    /// The backups from which `target` can be reached, newest first.
    fn before(&self, target: RecoveryTarget) -> impl Iterator<Item = &BackupName> {
        self.backups.iter().rev().filter(move |name| match target {
            RecoveryTarget::Latest => true,
            RecoveryTarget::Time(time_ms) => name.time_ms <= time_ms,
            RecoveryTarget::Revision(revision) => name.revision <= revision,
        })
    }
}

impl Target {
    /// Builds the store as of `target` from the newest intact backup before it and the archive.
    ///
    /// # Errors
    /// If the target cannot be read, holds several unrelated clusters, or lacks any log entry that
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
        let history = self.select_history(&histories, target)?;
        let mut warnings = Vec::new();
        let (backup, mut replay) = self.load(history, target, options, &mut warnings)?;
        if !replay.has_reached_revision() {
            let mut done = 0;
            let end =
                self.read_run(&history.timeline, backup.index.next(), &mut |segment, bytes| {
                    done += bytes;
                    self.options.report(Phase::Replay, done, 0);
                    replay.apply_segment(segment)
                })?;
            if let Some(end) = end {
                self.check_end(history, target, &replay, &end, &mut warnings)?;
            }
        }
        let Replay { store, meta, time_ms, .. } = replay;
        let namesakes =
            histories.iter().filter(|it| it.timeline.cluster == history.timeline.cluster);
        let revisions = namesakes.map(|history| history.newest().revision);
        let highest_revision = revisions.fold(store.revision(), Revision::max);
        let replayed = meta.index.0 - backup.index.0;
        Ok(Recovered { store, meta, backup, replayed, time_ms, highest_revision, warnings })
    }

    /// The certificate revocations in all archived entries after `backup`, even beyond gaps. They
    /// must still hold in a cluster that is recovered to an earlier point.
    ///
    /// # Errors
    /// If the target cannot be read.
    pub fn revocations_after(
        &self,
        backup: &Backup,
    ) -> Result<Vec<(CertificateOwner, Revocation)>, Error> {
        let mut revocations = Vec::new();
        let mut from = Some(backup.index.next());
        while let Some(first) = from {
            let end = self.read_run(&backup.timeline, first, &mut |segment, _| {
                let entries = segment.batches.iter().flat_map(|batch| batch.borrowed());
                let commands = entries.filter(|(entry, _)| entry.kind == EntryKind::Command);
                revocations.extend(commands.filter_map(|(_, body)| revocation_in(body)));
                Ok(ControlFlow::Continue(()))
            })?;
            from = end.and_then(|end| end.resume);
        }
        Ok(revocations)
    }

    /// All timelines that have backups, in the order of their oldest backups.
    fn histories(&self) -> Result<Vec<History>, Error> {
        let mut histories = Vec::new();
        for timeline in self.all_timelines()? {
            let backups = match self.backup_names(&timeline) {
                // Another cluster's backups may belong to another user.
                Err(_) if !self.is_selected(&timeline) => continue,
                backups => backups?,
            };
            if !backups.is_empty() {
                histories.push(History { timeline, backups });
            }
        }
        histories.sort_by_key(|history| history.backups[0].time_ms);
        Ok(histories)
    }

    /// Selects the only timeline, or the one that contains `target` if each cluster replaced the
    /// previous one.
    fn select_history<'a>(
        &self,
        all: &'a [History],
        target: RecoveryTarget,
    ) -> Result<&'a History, Error> {
        let histories: Vec<_> = all.iter().filter(|it| self.is_selected(&it.timeline)).collect();
        let url = match &self.selected {
            Some(timeline) => self.url(&timeline.to_string()),
            None => self.location.to_string(),
        };
        let Some(&oldest) = histories.first() else { return Err(Error::NoBackups { url }) };
        for pair in histories.windows(2) {
            if !self.has_replaced(pair[1], pair[0])? {
                let choices = histories.iter().map(|history| self.describe(history)).collect();
                return Err(Error::SeveralClusters { url, choices });
            }
        }
        let found = histories.into_iter().rfind(|history| history.before(target).next().is_some());
        found.ok_or_else(|| Error::BeforeFirstBackup {
            requested: target.to_string(),
            url,
            time: format_time(oldest.backups[0].time_ms),
            revision: oldest.backups[0].revision,
        })
    }

    /// Whether `new` was restored from `old`, and `old` has written nothing since. A cluster that
    /// was restored for a test, next to the original, does not replace it.
    fn has_replaced(&self, new: &History, old: &History) -> Result<bool, Error> {
        let backups = self.backups(&new.timeline)?.backups;
        if !backups.iter().any(|backup| backup.parent == Some(old.timeline.id)) {
            return Ok(false);
        }
        let archived_ms = self.last_segment(&old.timeline)?.map_or(0, |segment| segment.time_ms);
        Ok(archived_ms.max(old.newest().time_ms) <= new.backups[0].time_ms)
    }

    fn describe(&self, history: &History) -> String {
        let BackupName { time_ms, revision, .. } = history.newest();
        let url = self.url(&history.timeline.to_string());
        // The URL is meant to be pasted into a shell, and may contain `?`, `&` or spaces.
        let url = url.replace('\'', r"'\''");
        format!("\n  '{url}'  (newest backup: {}, revision {revision})", format_time(*time_ms))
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
        for name in history.before(target) {
            let loaded = self.manifest(&history.timeline, name).and_then(|backup| {
                // Up to 1/9 of a snapshot consists of patches, which need no memory of their own.
                if backup.bytes / 9 * 8 > options.load_bytes_max {
                    let (bytes, revision) = (options.load_bytes_max, backup.revision);
                    return Err(Error::TooLarge { bytes, revision });
                }
                let (dir, path) = self.open_backup(&backup)?;
                let loaded = Store::load(&dir, &path, options.store)
                    .map_err(|error| self.snapshot_error(&backup.snapshot_key(), error))?;
                Ok((backup, loaded))
            });
            match loaded {
                Ok((backup, loaded)) => {
                    let time = format_time(backup.time_ms);
                    let explain = |error| format!("{error}; using the backup from {time} instead");
                    warnings.extend(corrupt.into_iter().map(explain));
                    let url = self.url(&history.timeline.to_string());
                    let replay = Replay::new(loaded, backup.time_ms, target, *options, url);
                    return Ok((backup, replay));
                }
                Err(error) if error.is_lost() => corrupt.push(error.to_string()),
                Err(error) => return Err(error),
            }
        }
        Err(Error::NoIntactBackup(corrupt.join("; ")))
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
        if target == RecoveryTarget::Time(replay.time_ms) {
            return Ok(());
        }
        let url = self.url(&history.timeline.to_string());
        let (requested, time) = (target.to_string(), format_time(replay.time_ms));
        let revision = replay.store.revision();
        let mut later = history.backups.iter().filter(|name| name.index >= end.next).peekable();
        let after_backup = later.peek().map(|name| name.index.next());
        if let Some(resume) = end.resume.into_iter().chain(after_backup).min() {
            let gap = Error::Gap { url, first: end.next, last: Index(resume.0 - 1) };
            let errors = end.corrupt.iter().chain([&gap]).map(Error::to_string);
            let causes = warnings.drain(..).chain(errors).collect::<Vec<_>>().join("; ");
            // The backups between the loaded backup and the target have been found corrupt.
            let is_untried = |name: &&BackupName| history.before(target).all(|it| it != *name);
            let next_backup = later.find(is_untried).map(|name| name.revision);
            return Err(Error::BeyondGap { requested, causes, time, revision, next_backup });
        }
        match target {
            RecoveryTarget::Latest => {}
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

fn revocation_in(body: &[u8]) -> Option<(CertificateOwner, Revocation)> {
    let (Command::Write { op, .. } | Command::WriteOnce { op, .. }) = decode_entry(body).ok()?.1
    else {
        return None;
    };
    match op {
        Op::Users(MetadataOp::RevokeCertificates { owner, revocation }) => {
            Some((owner, revocation))
        }
        _ => None,
    }
}
