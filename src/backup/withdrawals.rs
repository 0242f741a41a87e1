//! Finds the access that was withdrawn after a recovery point, so that a restore never widens it.
//!
//! The latest permissions of a timeline are those of its newest readable backup, changed by the
//! archived entries after it, even beyond gaps. No keys are loaded.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::error::Error;
use super::manifest::Backup;
use super::names::format_time;
use super::recovery::Recovered;
use super::target::Target;
use crate::proto::command::{Command, Level, Op, Principal, SessionId, decode_stamped_entry};
use crate::raft::{EntryKind, Index};
use crate::store::{ClusterMetadata, Withdrawal};

/// The metadata of a cluster at one log index.
struct MetadataReplay {
    metadata: ClusterMetadata,
    level: Level,
    index: Index,
    /// The time of the last replayed write or, if there was none, of the initial state.
    written_ms: u64,
    /// Whether a migration continued, which can replace the users and is not replayed.
    has_migration: bool,
    /// The permission changes that were applied. The log also has their retries.
    applied: BTreeSet<(Principal, Option<SessionId>, u64)>,
}

impl Target {
    /// Withdraws from a recovered state all access that its cluster, or a successor with the same
    /// CA, has withdrawn since. Returns what was withdrawn.
    ///
    /// # Errors
    /// If the target cannot be read.
    pub fn carry_withdrawals(&self, recovered: &mut Recovered) -> Result<Vec<Withdrawal>, Error> {
        let Recovered { store, backup: loaded, warnings, time_ms, .. } = recovered;
        let mut metadata = ClusterMetadata::clone(store.users());
        let own = self.backups(&loaded.timeline)?.backups;
        let newer = own.iter().filter(|backup| backup.index > store.applied_index());
        let base = self.newest_readable(newer);
        let base = base.unwrap_or_else(|| {
            MetadataReplay::new(&metadata, store.level(), store.applied_index(), *time_ms)
        });
        let latest = self.replay_metadata(own.last().unwrap_or(loaded), base, warnings)?;
        metadata.carry_revocations(&latest.metadata);
        metadata.carry_permissions(&latest.metadata);
        // The certificates that were issued later are still accepted.
        metadata.certificates.clone_from(&latest.metadata.certificates);

        let ended_ms = own.last().unwrap_or(loaded).time_ms.max(latest.written_ms);
        for timeline in self.all_timelines()? {
            if timeline.id == loaded.timeline.id || timeline.cluster != loaded.timeline.cluster {
                continue;
            }
            let backups = match self.backups(&timeline) {
                Ok(listing) => listing.backups,
                Err(error) => {
                    warnings.push(format!("{error}: {REPEAT}"));
                    continue;
                }
            };
            let newer = backups.iter().filter(|backup| backup.time_ms > loaded.time_ms);
            let Some(newest) = newer.clone().next_back() else { continue };
            let Some(base) = self.newest_readable(newer) else {
                warnings.push(format!("{timeline} has no readable backup: {REPEAT}"));
                continue;
            };
            let latest = self.replay_metadata(newest, base, warnings)?;
            metadata.carry_revocations(&latest.metadata);
            // A rehearsal, which ran next to this cluster, lacks grants that were never withdrawn.
            if backups[0].time_ms >= ended_ms.max(*time_ms) {
                metadata.carry_from_successor(&latest.metadata);
            }
            if metadata.allows_more_than(&latest.metadata) {
                warnings.push(format!(
                    "{timeline} has other passwords or fewer permissions, which were not adopted. \
                     Unless it was a rehearsal, {REPEAT}"
                ));
            }
        }
        let withdrawals = metadata.withdrawals_since(store.users());
        store.replace_metadata(metadata);
        Ok(withdrawals)
    }

    /// The archive after an older backup also has the changes in an unreadable newer one.
    fn newest_readable<'a>(
        &self,
        backups: impl DoubleEndedIterator<Item = &'a Backup>,
    ) -> Option<MetadataReplay> {
        backups.rev().find_map(|backup| {
            let (dir, path) = self.open_backup(backup).ok()?;
            let about = dir.preview(&path).ok()?;
            Some(MetadataReplay::new(&about.users, about.level, about.index, backup.time_ms))
        })
    }

    /// Replays the rest of the timeline whose last backup is `newest`. Warns of the first gap.
    fn replay_metadata(
        &self,
        newest: &Backup,
        mut replay: MetadataReplay,
        warnings: &mut Vec<String>,
    ) -> Result<MetadataReplay, Error> {
        let timeline = &newest.timeline;
        let mut from = Some(replay.index.next());
        let mut gap = None;
        let mut cause = None;
        while let Some(first) = from {
            let end = self.read_run(timeline, first, &mut |segment, _| {
                for (entry, body) in segment.batches.iter().flat_map(|batch| batch.borrowed()) {
                    if entry.index > replay.index && entry.kind == EntryKind::Command {
                        replay.apply(body);
                    }
                    replay.index = replay.index.max(entry.index);
                }
                Ok(ControlFlow::Continue(()))
            })?;
            from = end.as_ref().and_then(|end| end.resume);
            cause = cause.or(end.and_then(|end| end.corrupt.into_iter().next()));
            if from.is_some() || replay.index < newest.index {
                gap = gap.or(Some((replay.index, replay.written_ms)));
            }
        }
        if let Some((last, time_ms)) = gap {
            let problem = match cause {
                Some(error) => format!("has unreadable entries after {last} ({error})"),
                None => format!("lacks entries after {last}"),
            };
            warnings.push(format!(
                "{timeline} {problem}: revocations and withdrawals of permissions since {} may be \
                 missing, so repeat them",
                format_time(time_ms)
            ));
        }
        if replay.has_migration {
            warnings.push(format!("{timeline} copied further changes from etcd: {REPEAT}"));
        }
        Ok(replay)
    }
}

impl MetadataReplay {
    fn new(
        metadata: &ClusterMetadata,
        level: Level,
        index: Index,
        written_ms: u64,
    ) -> MetadataReplay {
        MetadataReplay {
            metadata: metadata.clone(),
            level,
            index,
            written_ms,
            has_migration: false,
            applied: BTreeSet::new(),
        }
    }

    fn apply(&mut self, body: &[u8]) {
        let Ok((owner, command, stamp)) = decode_stamped_entry(body) else { return };
        self.written_ms = stamp.and_then(|stamp| stamp.time_ms).unwrap_or(self.written_ms);
        let (id, op) = match command {
            Command::Write { session, seq, op: Op::Users(op), .. } => {
                ((owner, Some(session), seq), op)
            }
            Command::WriteOnce { id, op: Op::Users(op), .. } => ((owner, None, id), op),
            Command::RaiseLevel { to } => {
                self.level = self.level.max(to);
                return;
            }
            Command::Write { op: Op::Migrate { .. }, .. }
            | Command::WriteOnce { op: Op::Migrate { .. }, .. } => {
                self.has_migration = true;
                return;
            }
            _ => return,
        };
        if !op.changes_permissions() || self.applied.insert(id) {
            self.metadata.apply_at(self.level, &op);
        }
    }
}

const REPEAT: &str = "repeat any revocation or withdrawal of permissions that was recorded there";
