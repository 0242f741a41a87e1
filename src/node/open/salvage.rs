//! Rebuilds the store of a stopped node, without modifying its directory.
//!
//! If the quorum is permanently lost, it is unknown which of a surviving node's last entries were
//! committed. They may contain acknowledged writes, so a new cluster must include all of them.
//! Entries after a lost entry are omitted.

use std::path::Path;
use std::sync::Arc;

use super::{covers, snapshots_dir};
use crate::datadir;
use crate::disk::Disk;
use crate::node::Error;
use crate::node::apply::{DecodedEntry, decode_for_store};
use crate::proto::command::{Command, Op, Revision};
use crate::proto::level::Levels;
use crate::proto::range::KeyRange;
use crate::proto::txn::{NewLease, Step};
use crate::raft::{DataId, Index, Term};
use crate::store::snapshot::{self, SnapshotMeta};
use crate::store::{self, IntactKeys, Options, Scratch, SnapshotRepair, Store};
use crate::wal::{self, Corruption};

/// The state recovered from a data directory.
pub struct Salvaged {
    /// The state after the last entry.
    pub store: Store,
    /// The index and term of the last entry. Among several nodes, the one with the highest term and
    /// then the highest index is the most up to date.
    pub last: (Index, Term),
    /// The last entry that the node knows to be committed.
    pub committed: Index,
    /// The revision after applying the entry at `committed`.
    pub committed_revision: Revision,
    /// The first corruption in the WAL. Entries after the first lost entry are not applied.
    pub corruption: Option<Corruption>,
    /// What is missing if only the intact parts of a snapshot were used; see [`salvage_intact`].
    pub loss: Option<String>,
}

/// Replays a data directory into a new store.
///
/// # Errors
/// [`wal::Error::Locked`] while the node is running, [`Error::Gap`] if the start of the log is
/// lost, [`Error::LevelTooHigh`], [`Error::Inconsistent`], and I/O errors.
pub fn salvage(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Salvaged, Error> {
    check_format(disk, dir)?;
    let found = offline_snapshots(disk, dir).newest(Options::OFFLINE)?;
    let (store, covered) = match found.loaded {
        Some((store, meta)) => (store, Some((meta.index, meta.term))),
        None => (Store::new(Options::OFFLINE)?, None),
    };
    let (salvaged, log) = replay(disk, dir, store, covered, |_, _| true)?;
    covers(dir, covered.unwrap_or_default().0, &found.corrupt, log.base.0).map(|()| salvaged)
}

/// Like [`salvage`], but if no intact snapshot reaches the WAL, uses the intact parts of a
/// corrupt one. The WAL is then replayed until a command depends on a lost key or value. Some
/// values of the result may be unreadable.
///
/// # Errors
/// As [`salvage`], but [`Error::Gap`] only if no snapshot has an intact main file.
pub fn salvage_intact(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Salvaged, Error> {
    let gap = match salvage(disk, dir) {
        Err(gap @ Error::Gap { .. }) => gap,
        salvaged => return salvaged,
    };
    let snapshots = offline_snapshots(disk, dir);
    if let Some((store, meta)) = snapshots.newest_with_lost_values(Options::OFFLINE)?.loaded {
        let covered = Some((meta.index, meta.term));
        let (salvaged, log) = replay(disk, dir, store, covered, has_values)?;
        if meta.index >= log.base.0 {
            return Ok(salvaged);
        }
    }
    let snapshot = SnapshotRepair::open_newest(&snapshots, Index(0), Options::OFFLINE)?;
    let snapshot = snapshot.ok_or(gap)?;
    let (corrupt, all) = snapshot.shards();
    let &SnapshotMeta { index, term, .. } = snapshot.meta();
    let (store, intact) = snapshot.salvage();
    let is_known = |store: &Store, command: &Command<'_>| {
        is_independent(command, &intact) && has_values(store, command)
    };
    let (salvaged, _) = replay(disk, dir, store, Some((index, term)), is_known)?;
    let loss = match corrupt {
        0 => format!("the WAL does not continue the snapshot at index {index}"),
        _ => format!(
            "{corrupt} of {all} shards of the snapshot at index {index} are corrupt, and their \
             keys are missing"
        ),
    };
    Ok(Salvaged { loss: Some(loss), ..salvaged })
}

/// Whether the existing values on which a command depends are readable.
pub(super) fn has_values(store: &Store, command: &Command<'_>) -> bool {
    match command {
        Command::Write { op, .. } | Command::WriteOnce { op, .. } => store.check_values(op).is_ok(),
        _ => true,
    }
}

/// Whether a command has the same effect without the keys outside the `intact` shards.
fn is_independent(command: &Command<'_>, intact: &IntactKeys) -> bool {
    let has = |key: &[u8]| intact.covers(&KeyRange::key(key));
    let is_known = |step: &Step<'_>| match step {
        Step::If { compares, .. } => compares.iter().all(|compare| intact.covers(&compare.keys)),
        Step::Put { key, value, lease, .. } => {
            has(key) || value.replaces() && !matches!(lease, NewLease::Keep)
        }
        Step::Delete { keys, .. } => intact.covers(keys),
        Step::Select(_) => true,
    };
    match command {
        Command::Write { op, .. } | Command::WriteOnce { op, .. } => match op {
            Op::Delete { key } | Op::Append { key, .. } => has(key),
            Op::Transact(txn) => txn.steps.iter().all(is_known),
            // A lease may have keys in any shard.
            Op::RevokeLease { .. } | Op::RevokeUnused { .. } | Op::Migrate { .. } => false,
            _ => true,
        },
        Command::ExpireLeases { .. } => false,
        _ => true,
    }
}

/// Applies the entries after `covered` to `store`, up to the first that is lost or for which
/// `is_known` is false. Also returns the state of the WAL after `covered`.
pub(super) fn replay(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    mut store: Store,
    covered: Option<(Index, Term)>,
    is_known: impl Fn(&Store, &Command<'_>) -> bool,
) -> Result<(Salvaged, wal::Report), Error> {
    let at = covered.unwrap_or_default();
    let mut last = at;
    let mut loss = None;
    let mut committed_revision = store.revision();
    let report = wal::read(disk, &datadir::wal_dir(dir), covered, |report, meta, body| {
        if meta.index != last.0.next() {
            return Ok(());
        }
        if !apply(dir, &mut store, meta, body, &is_known)? {
            loss = Some(format!("entry {} depends on lost data", meta.index));
            return Ok::<_, Error>(());
        }
        last = (meta.index, meta.term);
        if meta.index <= report.hard_state.commit_index {
            committed_revision = store.revision();
        }
        Ok(())
    })?;
    let committed = report.hard_state.commit_index.max(at.0).min(last.0);
    let corruption = report.corruptions.first().cloned();
    let salvaged = Salvaged { store, last, committed, committed_revision, corruption, loss };
    Ok((salvaged, report))
}

/// Applies an entry of the WAL in `dir` and returns true, unless `is_known` rejects its command.
pub(super) fn apply(
    dir: &Path,
    store: &mut Store,
    meta: wal::EntryMeta,
    body: &[u8],
    is_known: impl Fn(&Store, &Command<'_>) -> bool,
) -> Result<bool, Error> {
    let (index, decoded) = decode_for_store(meta, body, &Levels::OWN);
    match decoded {
        DecodedEntry::Command(_, command, _) if !is_known(store, &command) => return Ok(false),
        DecodedEntry::Command(owner, command, stamp) => {
            if !has_values(store, &command) {
                return Err(store::Error::from(store::Unreadable).into());
            }
            store.apply_stamped(index, owner, &command, stamp);
        }
        DecodedEntry::Nothing => store.advance(index),
        DecodedEntry::Raised(needed) => {
            let path = dir.to_owned();
            let supported = Levels::OWN.highest;
            return Err(Error::LevelTooHigh { path, what: "data directory", needed, supported });
        }
        DecodedEntry::Unknown => {
            let reason = format!("entry {index} holds a command unknown to this quicraft");
            return Err(Error::Inconsistent { dir: dir.to_owned(), reason });
        }
    }
    Ok(true)
}

/// Rejects a directory in an old format.
pub(super) fn check_format(disk: &Arc<dyn Disk>, dir: &Path) -> Result<(), Error> {
    if wal::identity(&**disk, &datadir::wal_dir(dir))?.data == DataId(0) {
        return Err(Error::Older(dir.to_owned()));
    }
    Ok(())
}

/// The snapshots of a stopped node. Any values that are embedded in them fitted in its memory.
pub(super) fn offline_snapshots(disk: &Arc<dyn Disk>, dir: &Path) -> snapshot::Dir {
    snapshots_dir(disk, dir).offline(Scratch::Memory)
}
