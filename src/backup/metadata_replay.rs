//! Reconstructs the latest metadata of a timeline, without loading any keys.
//!
//! It comes from the newest readable backup, changed by the archived entries after it, even beyond
//! gaps.
//!
//! A salvage continues the timeline from an earlier state, so the later backups lack the entries
//! that it has discarded. The part of the timeline before each salvage is therefore replayed too.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::error::Error;
use super::former_nodes::DatedMembership;
use super::names::format_time;
use super::selection::History;
use super::target::Target;
use crate::proto;
use crate::proto::command::{Command, Level, Op, Principal, SessionId, decode_stamped_entry};
use crate::proto::users::{MetadataOp, Secret};
use crate::raft::{EntryKind, Index};
use crate::store::ClusterMetadata;

/// The metadata of a cluster at one log index.
#[derive(Clone)]
pub(super) struct MetadataReplay {
    pub(super) metadata: ClusterMetadata,
    /// Empty if the members are those of the recovery point.
    pub(super) members: DatedMembership,
    level: Level,
    index: Index,
    /// The time of the last replayed write or, if there was none, of the initial state.
    pub(super) written_ms: u64,
    /// Whether a migration continued, which can replace the users and is not replayed.
    pub(super) has_migration: bool,
    /// A description of the first entries that could not be replayed.
    pub(super) gap: Option<String>,
    /// The permission changes that were applied. The log also has their retries.
    applied: BTreeSet<(Principal, Option<SessionId>, u64)>,
    /// Every password hash that a user has had since the initial state.
    passwords: Vec<Secret>,
}

impl Target {
    /// The metadata before each salvage that follows the `recovered` state, and then the latest.
    /// Empty if there is neither such a state nor a readable backup.
    pub(super) fn final_states(
        &self,
        history: &History,
        recovered: Option<&MetadataReplay>,
    ) -> Result<Vec<MetadataReplay>, Error> {
        let start = recovered.map(|it| it.index).or(history.backups.first().map(|it| it.index));
        let mut states = Vec::from_iter(self.metadata_before(history, recovered, END)?);
        while let Some(later) = states.first_mut()
            && let Some(salvage) = later.metadata.last_restore
            && start.is_some_and(|start| start < salvage.index && salvage.index <= later.index)
        {
            // The salvage may have returned to a password from before the recovered state.
            let Some(mut earlier) = self.metadata_before(history, None, salvage.index)? else {
                later.gap = Some("has no readable backup from before a salvage".to_owned());
                break;
            };
            earlier.passwords.extend(recovered.iter().flat_map(|it| it.passwords.clone()));
            states.insert(0, earlier);
        }
        for at in 1..states.len() {
            let (earlier, later) = states.split_at_mut(at);
            later[0].repeat_password_changes(&earlier[at - 1]);
        }
        Ok(states)
    }

    /// Whether entries after the newest readable backup cannot be replayed.
    pub(super) fn has_recent_gap(&self, history: &History) -> Result<bool, Error> {
        Ok(self.metadata_before(history, None, END)?.is_some_and(|latest| latest.gap.is_some()))
    }

    /// The metadata after the last entry that precedes `end`.
    fn metadata_before(
        &self,
        history: &History,
        recovered: Option<&MetadataReplay>,
        end: Index,
    ) -> Result<Option<MetadataReplay>, Error> {
        let from = recovered.map_or(Index(0), |it| it.index.next());
        let backups = history.backups.iter().filter(|name| (from..end).contains(&name.index));
        let part =
            History { timeline: history.timeline.clone(), backups: backups.copied().collect() };
        let base = self.newest_readable(&part)?.or_else(|| recovered.cloned());
        base.map(|base| self.replay_metadata(&part, base, end)).transpose()
    }

    /// The metadata in the newest readable backup. The archive after an older backup also has the
    /// changes in an unreadable newer one.
    fn newest_readable(&self, history: &History) -> Result<Option<MetadataReplay>, Error> {
        for name in history.backups.iter().rev() {
            let read = self.manifest(&history.timeline, name).and_then(|backup| {
                let (dir, path) = self.open_backup(&backup)?;
                dir.preview(&path).map_err(|it| self.snapshot_error(&backup.snapshot_key(), it))
            });
            match read {
                Ok(it) => {
                    let time_ms = name.time_ms;
                    let mut replay = MetadataReplay::new(&it.metadata, it.level, it.index, time_ms);
                    replay.members = DatedMembership { membership: it.membership, time_ms };
                    return Ok(Some(replay));
                }
                Err(error) if error.affects_one_object() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Replays the entries that precede `before`, and records the first gap.
    fn replay_metadata(
        &self,
        History { timeline, backups }: &History,
        mut replay: MetadataReplay,
        before: Index,
    ) -> Result<MetadataReplay, Error> {
        let mut from = Some(replay.index.next());
        let mut gap = None;
        let mut cause = None;
        while let Some(first) = from {
            let end = self.read_run(timeline, first, &mut |segment, _| {
                for (entry, body) in segment.batches.iter().flat_map(|batch| batch.borrowed()) {
                    if entry.index >= before {
                        return Ok(ControlFlow::Break(()));
                    }
                    if entry.index <= replay.index {
                        continue;
                    }
                    if entry.kind == EntryKind::Command {
                        replay.apply(body);
                    } else if entry.kind == EntryKind::Membership
                        && let Ok(membership) = proto::decode(body, "membership")
                    {
                        let time_ms = segment.committed_by(entry.index);
                        replay.members = DatedMembership { membership, time_ms };
                    }
                    replay.index = entry.index;
                }
                Ok(ControlFlow::Continue(()))
            })?;
            from = end.as_ref().and_then(|end| end.resume).filter(|index| *index < before);
            cause = cause.or(end.and_then(|end| end.corrupt.into_iter().next()));
            if from.is_some() || backups.last().is_some_and(|newest| replay.index < newest.index) {
                gap = gap.or(Some((replay.index, replay.written_ms)));
            }
        }
        replay.gap = gap.map(|(last, time_ms)| {
            let after = format!("after {last}, which was written at {}", format_time(time_ms));
            match cause {
                Some(error) => format!("has unreadable entries {after} ({error})"),
                None => format!("lacks entries {after}"),
            }
        });
        Ok(replay)
    }
}

impl MetadataReplay {
    pub(super) fn new(
        metadata: &ClusterMetadata,
        level: Level,
        index: Index,
        written_ms: u64,
    ) -> MetadataReplay {
        MetadataReplay {
            metadata: metadata.clone(),
            members: DatedMembership::default(),
            level,
            index,
            written_ms,
            has_migration: false,
            gap: None,
            applied: BTreeSet::new(),
            passwords: metadata.users.values().filter_map(|user| user.password.clone()).collect(),
        }
    }

    /// Replaces each password that precedes a salvage with the last one that was set before it.
    /// Hashes are salted, so a password that was set after the salvage has a new hash.
    fn repeat_password_changes(&mut self, before_salvage: &MetadataReplay) {
        for (name, user) in &mut self.metadata.users {
            if user.password.as_ref().is_some_and(|it| before_salvage.passwords.contains(it))
                && let Some(discarded) = before_salvage.metadata.users.get(name)
            {
                user.password.clone_from(&discarded.password);
            }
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
        if let MetadataOp::AddUser { password: Some(password), .. }
        | MetadataOp::ChangePassword { password, .. } = op
        {
            self.passwords.push(password);
        }
    }
}

/// An index that follows all entries.
const END: Index = Index(u64::MAX);
