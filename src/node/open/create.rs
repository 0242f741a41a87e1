//! Creates a data directory: for a new cluster, or for a node that joins.
//!
//! The WAL is written last. A directory with a blank WAL counts as empty, so an interrupted
//! creation can be retried.

use super::{
    OpenOptions, Opening, check_format, check_level, check_not_outdated, identity, open, open_log,
    snapshots_dir,
};
use crate::datadir;
use crate::node::recorded;
use crate::node::{Admission, Error};
use crate::proto;
use crate::raft::{Bootstrap, DataId, EntryKind, HardState, Index, Membership, PeerState, Term};
use crate::wal::{self, BatchBuilder};

/// Creates the data directory of an initial member. Its first entry is the bootstrap membership.
///
/// # Errors
/// [`Error::NotEmpty`] if the directory already holds a node's data, and I/O errors.
pub fn init(options: &OpenOptions, bootstrap: Bootstrap) -> Result<(), Error> {
    let membership = Membership::initial(bootstrap);
    let wal::OpenedLog { mut log, mut writer, .. } = create_directory(options)?;
    let mut body = Vec::new();
    proto::encode(&membership, &mut body);
    let mut builder = BatchBuilder::new(Index(1));
    builder.push(Term(1), EntryKind::Membership, &body);
    log.save_hard_state(HardState { term: Term(1), voted_for: None, commit_index: Index(1) });
    log.append(builder.finish());
    writer.write_and_sync(log.take_pending())?;
    Ok(())
}

/// Creates the data directory of a joining node, with an empty log that the leader will fill.
///
/// # Errors
/// As [`init`].
pub fn init_learner(options: &OpenOptions) -> Result<(), Error> {
    let wal::OpenedLog { mut log, mut writer, .. } = create_directory(options)?;
    // Start in term 1, the term of the bootstrap entry. No election is held in that term, so this
    // node cannot have voted in it before.
    let term = Term(1);
    log.save_hard_state(HardState { term, voted_for: None, commit_index: Index(0) });
    writer.write_and_sync(log.take_pending())?;
    Ok(())
}

/// Creates a blank WAL and the snapshot directory. A blank WAL left by an interrupted attempt is
/// reused.
pub(super) fn create_directory(options: &OpenOptions) -> Result<wal::OpenedLog, Error> {
    let opened = open_fresh(options)?;
    if !is_blank(&opened.recovered) {
        return Err(Error::NotEmpty(options.dir.clone()));
    }
    recorded::remove(&*options.disk, &options.dir)?;
    snapshots_dir(&options.disk, &options.dir).create()?;
    Ok(opened)
}

/// Checks that the data directory exists and belongs to this node, without opening it.
///
/// # Errors
/// [`Error::Empty`], [`wal::Error::Locked`] while a node is using the directory,
/// [`wal::Error::Foreign`], [`Error::LevelTooHigh`], and I/O errors.
pub fn check(options: &OpenOptions) -> Result<(), Error> {
    let data = check_identity(options)?;
    datadir::lock_wal(&*options.disk, &options.dir)?;
    check_content(options, data)
}

/// Like [`check`], for a directory that may be in use.
///
/// # Errors
/// As [`check`].
pub fn check_without_lock(options: &OpenOptions) -> Result<(), Error> {
    check_content(options, check_identity(options)?)
}

fn check_identity(options: &OpenOptions) -> Result<DataId, Error> {
    if !datadir::has_wal(&*options.disk, &options.dir)? {
        return Err(Error::Empty(options.dir.clone()));
    }
    let log = datadir::wal_dir(&options.dir);
    let found = wal::identity(&*options.disk, &log)?;
    check_format(options, found.data)?;
    wal::Identity { data: found.data, ..options.identity }.check(&log, found)?;
    Ok(found.data)
}

fn check_content(options: &OpenOptions, data: DataId) -> Result<(), Error> {
    check_not_outdated(options, data)?;
    let snapshots = snapshots_dir(&options.disk, &options.dir);
    // Ignore corruption, which can be repaired later.
    let newest = snapshots.list().ok().and_then(|all| all.into_iter().next());
    match newest.map(|(_, path)| snapshots.level(&path)) {
        Some(Ok(level)) => check_level(options, level, &options.dir, "data directory"),
        Some(Err(error)) if error.needs_newer() => Err(error.into()),
        Some(Err(_)) | None => Ok(()),
    }
}

/// The membership recorded in this directory; `None` if the directory needs repair.
///
/// # Errors
/// As [`open`].
pub fn admission_of(options: OpenOptions) -> Result<Option<Admission>, Error> {
    match open(options) {
        Ok(Opening::Ready(opened)) => Ok(Some(Admission::of(&opened.node))),
        Ok(Opening::Repair(_)) | Err(Error::Outdated(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether this directory is not bound to a member of a running cluster: it was created for a
/// bootstrap that never completed with it, its member ID is bound to another directory, it has
/// lost acknowledged entries, or the member was removed.
///
/// # Errors
/// As [`open`].
pub fn is_superseded(options: OpenOptions) -> Result<bool, Error> {
    let opening = match open(options) {
        // An empty directory's creation was interrupted before anything was logged.
        Err(Error::Empty(_) | Error::Outdated(_)) => return Ok(true),
        opened => opened?,
    };
    match opening {
        Opening::Ready(opened) => {
            let core = opened.node.core();
            let state = core.roster().peer_state(core.id(), core.data());
            Ok(matches!(
                state,
                PeerState::InitialMember | PeerState::DataDirMismatch | PeerState::Removed
            ))
        }
        Opening::Repair(_) => Ok(false),
    }
}

/// Opens the WAL of a directory that no node has used yet.
fn open_fresh(options: &OpenOptions) -> Result<wal::OpenedLog, Error> {
    match open_log(options, identity(options)?, Index(0))? {
        wal::OpenOutcome::Intact(opened) => Ok(*opened),
        wal::OpenOutcome::Corrupt(_) => Err(Error::NotEmpty(options.dir.clone())),
    }
}

/// Whether the WAL has never been written to, so that no node has voted or acknowledged entries
/// with it.
pub(super) fn is_blank(recovered: &wal::RecoveredState) -> bool {
    let has_term = recovered.hard_state.term > Term(0);
    recovered.entries.is_empty() && recovered.base.0 == Index(0) && !has_term
}
