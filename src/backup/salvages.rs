//! Finds the archived withdrawals that `quicraft log salvage` has discarded.
//!
//! A salvage continues the timeline from an earlier state, so later backups lack those withdrawals.
//! They are repeated on the latest state, as the operator should have done, before a restore
//! carries that state forward.

use super::catalog::History;
use super::error::Error;
use super::metadata_replay::MetadataReplay;
use super::target::Target;
use crate::store::ClusterMetadata;

/// What one salvage has kept and discarded.
pub(super) struct Salvage {
    kept: ClusterMetadata,
    /// The replay of the discarded entries on the kept state.
    discarded: MetadataReplay,
}

impl Target {
    /// The salvages between the `recovered` state, or else the first backup, and `latest`, newest
    /// first. Entries that cannot be replayed are recorded in `latest`.
    pub(super) fn salvages(
        &self,
        history: &History,
        recovered: Option<&MetadataReplay>,
        latest: &mut MetadataReplay,
    ) -> Result<Vec<Salvage>, Error> {
        let start = recovered.map(|it| it.index).or(history.backups.first().map(|it| it.index));
        let all = latest.metadata.last_restore.iter().flat_map(|it| &it.salvages);
        let mut salvages = Vec::new();
        for skipped in all.rev().filter(|it| start < Some(it.end)) {
            let base = self.metadata_before(history, recovered, skipped.start)?.or_else(|| {
                latest.gap = Some("has no backup of the state that a salvage has kept".to_owned());
                recovered.cloned()
            });
            let Some(mut replay) = base else { continue };
            let (kept, earlier_gap) = (replay.metadata.clone(), replay.gap.take());
            replay.changes.clear();
            let mut discarded = self.replay_metadata(history, replay, skipped.end)?;
            latest.gap = latest.gap.take().or(earlier_gap).or(discarded.gap.take());
            latest.has_migration |= discarded.has_migration;
            salvages.push(Salvage { kept, discarded });
        }
        // Version 0.1.1 drops the skipped indexes from a snapshot, but keeps the audit log.
        let audited = latest.metadata.audit.salvages();
        if recovered.is_some_and(|it| it.metadata.audit.salvages() + salvages.len() < audited) {
            latest.gap.get_or_insert("lacks the record of what a salvage has discarded".to_owned());
        }
        Ok(salvages)
    }
}

impl Salvage {
    /// Applies the discarded withdrawals to a state that follows the salvage.
    pub(super) fn repeat_withdrawals(&self, later: &mut ClusterMetadata) {
        let mut repeated = later.clone();
        for op in &self.discarded.changes {
            repeated.apply_at(self.discarded.level, op);
        }
        // A password that was set after the salvage is newer than a discarded one.
        for (name, user) in &mut repeated.users {
            if let Some(current) = later.users.get(name)
                && self.kept.users.get(name).is_none_or(|kept| kept.password != current.password)
            {
                user.password.clone_from(&current.password);
            }
        }
        later.carry_permissions(&repeated);
        later.carry_certificate_changes(&self.discarded.metadata);
    }
}
