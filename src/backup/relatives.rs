//! Finds the other clusters in a target whose withdrawals and revisions a restore must respect.
//!
//! Two clusters are related if they have the same name or parent, or if one continues the other.
//! The name alone is not enough, because a restore with etcd's flags or with a new CA changes it.

use super::error::Error;
use super::names::{EMPTY_ORIGIN, Timeline};
use super::selection::History;
use super::target::Target;
use super::withdrawals::{CarryOptions, report_missing};

/// A timeline, and the ID of the timeline that it continues.
struct Link {
    timeline: Timeline,
    parent: Option<u64>,
    /// Whether the cluster started with the data of another one.
    is_restored: bool,
    /// The time of the newest backup.
    time_ms: u64,
}

impl Link {
    fn is_related_to(&self, other: &Link) -> bool {
        self.timeline.cluster == other.timeline.cluster
            || self.parent == Some(other.timeline.id)
            || other.parent == Some(self.timeline.id)
            || (self.parent.is_some() && self.parent == other.parent)
    }
}

impl Target {
    /// The declared successors and all relatives of `own`, except the rehearsals, oldest first.
    pub(super) fn related_histories(
        &self,
        own: &Timeline,
        options: &CarryOptions,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<History>, Error> {
        let mut others = self.all_timelines()?;
        others.retain(|it| it.id != own.id);
        for name in options.rehearsals.iter().chain(&options.successors) {
            let is_both = options.rehearsals.contains(name) && options.successors.contains(name);
            if is_both || others.iter().all(|it| it.to_string() != *name) {
                return Err(Error::UnrelatedTimeline(name.clone()));
            }
        }

        let mut histories = Vec::new();
        for timeline in self.relatives(own, others, options, warnings) {
            if options.rehearsals.contains(&timeline.to_string()) {
                continue;
            }
            match self.history(timeline) {
                Ok(history) => histories.push(history),
                Err(error) => report_missing(error.to_string(), options.allows_missing, warnings)?,
            }
        }
        histories.sort_by_key(|history| history.backups.first().map(|name| name.time_ms));
        Ok(histories)
    }

    /// The timelines among `all` that are related to `own`, including `own`.
    pub(super) fn related_timelines(&self, own: &Timeline, all: &[History]) -> Vec<Timeline> {
        let others = all.iter().map(|it| it.timeline.clone()).filter(|it| it != own).collect();
        // The search for withdrawals reports the same warnings.
        let mut related = self.relatives(own, others, &CarryOptions::default(), &mut Vec::new());
        related.push(own.clone());
        related
    }

    /// The timelines among `others` that are related to `own` or to a declared successor, directly
    /// or through other timelines.
    fn relatives(
        &self,
        own: &Timeline,
        others: Vec<Timeline>,
        options: &CarryOptions,
        warnings: &mut Vec<String>,
    ) -> Vec<Timeline> {
        if others.iter().all(|it| it.cluster == own.cluster) {
            return others;
        }

        let mut related = vec![self.link(own.clone(), warnings)];
        let mut unrelated: Vec<_> = others.into_iter().map(|it| self.link(it, warnings)).collect();
        while let Some(position) = unrelated.iter().position(|it| {
            options.successors.contains(&it.timeline.to_string())
                || related.iter().any(|known| known.is_related_to(it))
        }) {
            related.push(unrelated.remove(position));
        }

        // A backup that was taken without a schedule does not pass on its timeline.
        for Link { timeline, parent, is_restored, time_ms } in &unrelated {
            let is_known = options.rehearsals.contains(&timeline.to_string())
                || unrelated.iter().any(|it| Some(it.timeline.id) == *parent);
            if *is_restored && !is_known && *time_ms > related[0].time_ms {
                warnings.push(format!(
                    "{timeline} was restored from an unknown cluster. If it has replaced this \
                     one, restore with --successor {timeline}, so that its withdrawals apply"
                ));
            }
        }
        related.into_iter().skip(1).map(|link| link.timeline).collect()
    }

    /// Reads the parent of a timeline. An unreadable timeline is no error, because another
    /// cluster's backups may belong to another user.
    fn link(&self, timeline: Timeline, warnings: &mut Vec<String>) -> Link {
        let newest = self.backup_span(&timeline).ok().flatten().map(|(_, newest)| newest);
        if newest.is_none() && !self.backup_names(&timeline).is_ok_and(|all| all.is_empty()) {
            warnings.push(format!(
                "{timeline} has no readable backup. If it has replaced this cluster, repeat its \
                 revocations and withdrawals of permissions"
            ));
        }

        let time_ms = newest.as_ref().map_or(0, |backup| backup.time_ms);
        let parent = newest.and_then(|backup| backup.parent);
        let is_restored = parent.unwrap_or(timeline.id) != EMPTY_ORIGIN;
        Link { timeline, parent: parent.filter(|id| *id != EMPTY_ORIGIN), is_restored, time_ms }
    }
}
