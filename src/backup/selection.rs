//! Selects the timeline to recover from a target that holds several.
//!
//! An idle cluster uploads nothing, so the target cannot show whether a restored cluster has
//! replaced the original or was only a rehearsal. A timeline is therefore selected only if no other
//! cluster existed at the recovery target.

use super::catalog::History;
use super::error::Error;
use super::names::{BackupName, Timeline, format_time};
use super::replay::RecoveryTarget;
use super::target::Target;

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
    /// The URL of a timeline with backups of the cluster that has this name, if there is one.
    ///
    /// # Errors
    /// If the target cannot be read.
    pub fn find_cluster(&self, cluster: &str) -> Result<Option<String>, Error> {
        for timeline in self.all_timelines()?.iter().filter(|it| it.cluster == cluster) {
            if !self.backup_names(timeline)?.is_empty() {
                return Ok(Some(self.url(&timeline.to_string())));
            }
        }
        Ok(None)
    }

    /// All timelines that are not empty, in the order of their oldest backups.
    pub(super) fn histories(&self) -> Result<Vec<History>, Error> {
        let mut histories = Vec::new();
        for timeline in self.all_timelines()? {
            let is_selected = self.is_selected(&timeline);
            match self.history(timeline.clone()) {
                // Another cluster's backups may belong to another user.
                Err(_) if !is_selected => {
                    let backups = Vec::new();
                    histories.push(History { timeline, backups, parent: None, is_scheduled: true });
                }
                Ok(it) if it.backups.is_empty() && !(is_selected && it.is_scheduled) => {}
                history => histories.push(history?),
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
            && scheduled.is_schedule_of(single)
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
        let is_later_restore = |other: &&History| {
            !may_contain(other)
                && (other.parent_in(all).is_some() || other.is_schedule_of(original))
        };
        if others.iter().all(is_later_restore) {
            Ok((original, Some(ambiguity)))
        } else {
            Err(ambiguity)
        }
    }

    fn describe(&self, history: &History, all: &[History]) -> String {
        // The URL is meant to be pasted into a shell, and may contain `?`, `&` or spaces.
        let url = self.url(&history.timeline.to_string()).replace('\'', r"'\''");
        let state = match self.latest_time_ms(&history.timeline) {
            Ok(Some(time_ms)) => format!("latest state: {}", format_time(time_ms)),
            _ if history.backups.is_empty() => "archived entries, but no backup".to_owned(),
            _ => "unreadable".to_owned(),
        };
        let origin = match history.parent_in(all) {
            Some(parent) => format!("; restored from {}", parent.timeline),
            None if history.started_empty() => "; started empty".to_owned(),
            None => String::new(),
        };
        format!("\n  '{url}'  ({state}{origin})")
    }

    /// The time of the last archived write, or of the newest backup if no write follows it.
    fn latest_time_ms(&self, timeline: &Timeline) -> Result<Option<u64>, Error> {
        let Some((_, newest)) = self.backup_span(timeline)? else { return Ok(None) };
        let archived = self.archived_ranges(timeline, newest.index)?;
        Ok(self.restorable_times(&[newest], &archived)?.pop().map(|period| *period.end()))
    }
}
