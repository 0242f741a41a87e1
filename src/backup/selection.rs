//! Selects the timeline to recover from a target that holds several.
//!
//! An idle cluster uploads nothing, so the target cannot show whether a restored cluster has
//! replaced the original or was only a rehearsal. A timeline is therefore selected only if no other
//! cluster existed at the recovery target.

use super::error::Error;
use super::names::{BackupName, EMPTY_ORIGIN, Timeline, format_time};
use super::replay::RecoveryTarget;
use super::target::Target;
use crate::raft::Index;

/// A timeline that has backups or archived entries.
pub(super) struct History {
    pub(super) timeline: Timeline,
    /// Oldest first.
    pub(super) backups: Vec<BackupName>,
}

impl History {
    /// The backups from which `target` can be reached, newest first.
    pub(super) fn before(&self, target: RecoveryTarget) -> impl Iterator<Item = &BackupName> {
        self.backups.iter().rev().filter(move |name| match target {
            RecoveryTarget::Latest => true,
            RecoveryTarget::Time(time_ms) => name.time_ms <= time_ms,
            RecoveryTarget::Revision(revision) => name.revision <= revision,
        })
    }
}

impl Target {
    /// All timelines that are not empty, in the order of their oldest backups.
    pub(super) fn histories(&self) -> Result<Vec<History>, Error> {
        let mut histories = Vec::new();
        for timeline in self.all_timelines()? {
            let backups = match self.backup_names(&timeline) {
                // Another cluster's backups may belong to another user.
                Err(_) if !self.is_selected(&timeline) => continue,
                backups => backups?,
            };
            if !backups.is_empty() || self.is_selected(&timeline) && self.has_archive(&timeline)? {
                histories.push(History { timeline, backups });
            }
        }
        histories.sort_by_key(|history| history.backups.first().map(|oldest| oldest.time_ms));
        Ok(histories)
    }

    /// Selects the only cluster, or the original if `target` precedes all clusters that were
    /// restored from it. In that case, also returns the error for an archive that ends before
    /// `target`.
    pub(super) fn select_history<'a>(
        &self,
        all: &'a [History],
        target: RecoveryTarget,
    ) -> Result<(&'a History, Option<Error>), Error> {
        let mut histories: Vec<_> =
            all.iter().filter(|it| self.is_selected(&it.timeline)).collect();
        let url = match &self.selected {
            Some(timeline) => self.url(&timeline.to_string()),
            None => self.location.to_string(),
        };
        let may_contain = |history: &History| history.before(target).next().is_some();
        if let [single, scheduled] = histories[..]
            && self.is_same_cluster(single, scheduled)?
        {
            histories = vec![if may_contain(scheduled) { scheduled } else { single }];
        }
        let (original, others) = match &histories[..] {
            [] => return Err(Error::NoBackups { url }),
            [only] => return Ok((only, None)),
            [original, others @ ..] => (*original, others),
        };
        let choices = histories.iter().map(|history| self.describe(history, all)).collect();
        let ambiguity = Error::SeveralClusters { url, choices };
        let is_later_restore =
            |other: &&History| !may_contain(other) && self.parent_of(other, all).is_some();
        if others.iter().all(is_later_restore) {
            Ok((original, Some(ambiguity)))
        } else {
            Err(ambiguity)
        }
    }

    /// Whether `single` holds the backups that a cluster took before it enabled the schedule that
    /// writes `scheduled`. Only a timeline without a schedule has no parent.
    pub(super) fn is_same_cluster(
        &self,
        single: &History,
        scheduled: &History,
    ) -> Result<bool, Error> {
        let spans = (self.backup_span(&single.timeline)?, self.backup_span(&scheduled.timeline)?);
        let (Some((_, earlier)), Some((first, later))) = spans else { return Ok(false) };
        Ok(single.timeline.cluster == scheduled.timeline.cluster
            && earlier.parent.is_none()
            && later.parent == Some(single.timeline.id)
            && earlier.index <= first
            && earlier.time_ms <= scheduled.backups[0].time_ms
            && !self.has_archive(&single.timeline)?)
    }

    fn has_archive(&self, timeline: &Timeline) -> Result<bool, Error> {
        Ok(self.segments(timeline, Index(0)).next().transpose()?.is_some())
    }

    /// The timeline among `all` that `history` is known to continue.
    fn parent_of<'a>(&self, history: &History, all: &'a [History]) -> Option<&'a Timeline> {
        let (_, newest) = self.backup_span(&history.timeline).ok()??;
        all.iter().map(|it| &it.timeline).find(|it| {
            Some(it.id) == newest.parent
                && (it.id != EMPTY_ORIGIN || it.cluster == history.timeline.cluster)
        })
    }

    fn describe(&self, history: &History, all: &[History]) -> String {
        // The URL is meant to be pasted into a shell, and may contain `?`, `&` or spaces.
        let url = self.url(&history.timeline.to_string()).replace('\'', r"'\''");
        let Some(BackupName { time_ms, revision, .. }) = history.backups.last() else {
            return format!("\n  '{url}'  (archived entries, but no backup)");
        };
        let parent = self.parent_of(history, all).map(|parent| format!("; continues {parent}"));
        let (time, parent) = (format_time(*time_ms), parent.unwrap_or_default());
        format!("\n  '{url}'  (newest backup: {time}, revision {revision}{parent})")
    }
}
