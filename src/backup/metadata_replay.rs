//! Reconstructs the metadata of a timeline, without loading any keys.
//!
//! It comes from the newest readable backup, changed by the archived entries after it, even beyond
//! gaps.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

use super::catalog::History;
use super::error::Error;
use super::names::format_time;
use super::target::Target;
use crate::proto;
use crate::proto::command::{Command, Level, Op, Principal, SessionId, decode_stamped_entry};
use crate::proto::users::MetadataOp;
use crate::raft::{EntryKind, Index, Membership};
use crate::store::ClusterMetadata;

/// A membership, and a time by which it was committed.
#[derive(Clone, Default)]
pub(super) struct DatedMembership {
    pub(super) membership: Membership,
    pub(super) time_ms: u64,
}

/// The metadata of a cluster at one log index.
#[derive(Clone)]
pub(crate) struct MetadataReplay {
    pub(crate) metadata: ClusterMetadata,
    /// Empty if the members are those of the recovery point.
    pub(super) members: DatedMembership,
    pub(crate) level: Level,
    pub(crate) index: Index,
    /// The time of the last replayed write or, if there was none, of the initial state.
    written_ms: u64,
    /// Whether a migration continued, which can replace the users and is not replayed.
    pub(super) has_migration: bool,
    /// A description of the first entries that could not be replayed.
    pub(super) gap: Option<String>,
    /// The replayed operations that have changed permissions, in order.
    pub(super) changes: Vec<MetadataOp>,
    /// The IDs of the permission changes that were applied. The log also has their retries.
    applied: BTreeSet<(Principal, Option<SessionId>, u64)>,
}

impl Target {
    /// The metadata after the last entry that precedes `end`. The replay starts no earlier than at
    /// the `recovered` state. `None` if neither that state nor a readable backup precedes `end`.
    pub(super) fn metadata_before(
        &self,
        history: &History,
        recovered: Option<&MetadataReplay>,
        end: Index,
    ) -> Result<Option<MetadataReplay>, Error> {
        let recovered = recovered.filter(|it| it.index < end);
        let from = recovered.map_or(Index(0), |it| it.index.next());
        let base = self.newest_readable(history, from..end)?.or_else(|| recovered.cloned());
        base.map(|base| self.replay_metadata(history, base, end)).transpose()
    }

    /// Whether a timeline has had the users and roles of `other` after the same number of changes.
    pub(super) fn has_had(&self, history: &History, other: &MetadataReplay) -> Result<bool, Error> {
        let other = &other.metadata;
        let is_same = |it: &ClusterMetadata| {
            (it.revision, &it.users, &it.roles, &it.confinements)
                == (other.revision, &other.users, &other.roles, &other.confinements)
        };
        let mut end = END;
        while let Some(backup) = self.newest_readable(history, Index(0)..end)? {
            if backup.metadata.revision == other.revision {
                return Ok(is_same(&backup.metadata));
            } else if backup.metadata.revision < other.revision {
                let (level, mut state) = (backup.level, backup.metadata.clone());
                return Ok(self.replay_metadata(history, backup, end)?.changes.iter().any(|op| {
                    state.apply_at(level, op);
                    is_same(&state)
                }));
            }
            end = backup.index;
        }
        Ok(false)
    }

    /// The metadata in the newest readable backup among `indexes`. The archive after an older
    /// backup also has the changes in an unreadable newer one.
    fn newest_readable(
        &self,
        history: &History,
        indexes: Range<Index>,
    ) -> Result<Option<MetadataReplay>, Error> {
        for name in history.backups.iter().rev().filter(|name| indexes.contains(&name.index)) {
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
    pub(super) fn replay_metadata(
        &self,
        History { timeline, backups, .. }: &History,
        mut replay: MetadataReplay,
        before: Index,
    ) -> Result<MetadataReplay, Error> {
        let mut from = Some(replay.index.next());
        let newest = backups.iter().rfind(|name| name.index < before);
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
            if from.is_some() || newest.is_some_and(|newest| replay.index < newest.index) {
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
    pub(crate) fn new(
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
            changes: Vec::new(),
            applied: BTreeSet::new(),
        }
    }

    /// Applies the body of a command entry.
    pub(crate) fn apply(&mut self, body: &[u8]) {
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
            self.apply_op(op);
        }
    }

    fn apply_op(&mut self, op: MetadataOp) {
        // A join token can be redeemed only once, so its ranges are recorded instead.
        let grant = match &op {
            MetadataOp::Admit { digest, .. } => self.metadata.enrollment.grants.get(digest),
            _ => None,
        };
        let grant = grant.map(|it| MetadataOp::ChangeClient(Box::new(it.as_ref().clone())));
        let before = (self.metadata.revision, self.metadata.has_auth);
        self.metadata.apply_at(self.level, &op);
        if before != (self.metadata.revision, self.metadata.has_auth) {
            self.changes.push(grant.unwrap_or(op));
        }
    }
}

/// An index that follows all entries.
pub(super) const END: Index = Index(u64::MAX);
