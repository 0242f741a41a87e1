//! Imports data from older Quicraft versions: backups, and the data directories of stopped nodes.
//!
//! The source is never modified. The result is a [`Store`] with all keys and sessions, from which a
//! restore bootstraps a new cluster.
//!
//! All log entries of a data directory are applied, including those that the node did not know to
//! be committed. A write that a client retried is applied only once, as it was originally.

use std::path::Path;
use std::sync::Arc;

use super::error::Error;
use crate::datadir;
use crate::disk::Disk;
use crate::proto::command::{Command, Principal, Revision};
use crate::proto::{Malformed, decode};
use crate::raft::{DataId, EntryKind, Index};
use crate::store::snapshot::Dir;
use crate::store::{self, LegacySnapshot, Options, Store};
use crate::wal;

/// Reads a backup from an older version. `None` if the file is not such a backup.
///
/// # Errors
/// [`Error`] if the backup is corrupt.
pub fn load_backup(dir: &Dir, path: &Path) -> Result<Option<LegacySnapshot>, Error> {
    Ok(LegacySnapshot::load(dir, path)?)
}

/// Reads the data directory of a stopped node of an older version. `None` if it already uses the
/// current format.
///
/// # Errors
/// [`Error`] if the directory is corrupt, has no WAL, or is in use by a running node.
pub fn load_directory(disk: &Arc<dyn Disk>, data: &Path) -> Result<Option<LegacySnapshot>, Error> {
    let log = datadir::wal_dir(data);
    let identity = wal::identity(&**disk, &log)?;
    let snapshot = newest(&Dir::new(Arc::clone(disk), datadir::snapshots_dir(data)))?;
    // Entries name their client principal in exactly the versions that have data directory IDs.
    let has_owners = identity.data != DataId(0);
    let (covered, mut store) = match snapshot {
        Some(LegacySnapshot { store, term, .. }) => (Some((store.applied_index(), term)), store),
        None if has_owners => return Ok(None),
        None => {
            // Derive the hash seed from the cluster ID, so that all nodes build the same store.
            let seed = identity.cluster.first_chunk().expect("a cluster ID has 16 bytes");
            let hash_seed = u64::from_le_bytes(*seed);
            (None, Store::new(Options::new(u64::MAX, hash_seed))?)
        }
    };
    let start = store.applied_index();
    let report = wal::read(disk, &log, covered, |report, meta, body| {
        if report.base.0 > start {
            return Ok(());
        }
        // In older versions, the revision of a write was the index of its log entry.
        store.skip_revisions(Revision(meta.index.0.saturating_sub(1)));
        match meta.kind {
            EntryKind::Command => {
                let (owner, command) = entry(body, meta.index, has_owners)
                    .map_err(|_| Error::InvalidEntry { index: meta.index })?;
                store.apply(meta.index, owner, &command);
            }
            EntryKind::Noop | EntryKind::Membership => store.advance(meta.index),
        }
        Ok::<_, Error>(())
    })?;
    if report.base.0 > start {
        return Err(Error::Gap { snapshot: start, log: report.base.0 });
    }
    match report.corruptions.into_iter().next() {
        Some(damage) => Err(wal::Error::Corrupt(damage).into()),
        None => {
            store.skip_revisions(Revision(store.applied_index().0));
            Ok(Some(LegacySnapshot {
                cluster: identity.cluster,
                store,
                term: report.hard_state.term,
            }))
        }
    }
}

/// The newest valid snapshot, if it is from an older version.
fn newest(snapshots: &Dir) -> Result<Option<LegacySnapshot>, Error> {
    let all = match snapshots.list() {
        Err(store::Error::Disk(error)) if error.is_not_found() => Vec::new(),
        listed => listed?,
    };
    for (_, path) in all {
        match LegacySnapshot::load(snapshots, &path) {
            Err(error) if error.is_lost() => {}
            loaded => return Ok(loaded?),
        }
    }
    Ok(None)
}

/// Decodes an entry's client principal and command. Without `has_owner`, invents one per session.
fn entry(
    body: &[u8],
    index: Index,
    has_owner: bool,
) -> Result<(Principal, Command<'_>), Malformed> {
    if has_owner {
        let (owner, rest) = body.split_first_chunk().ok_or(Malformed("owner"))?;
        return Ok((Principal(u64::from_le_bytes(*owner)), command(rest)?));
    }
    let command = command(body)?;
    let owner = match &command {
        Command::OpenSession => Principal(!index.0),
        Command::CloseSession(session) | Command::Write { session, .. } => Principal(!session.0),
        _ => Principal::CLUSTER,
    };
    Ok((owner, command))
}

/// Decodes a command in the old encoding: enum tags 0 to 3 are as today, and tag 4 was `Compact`.
fn command(body: &[u8]) -> Result<Command<'_>, Malformed> {
    match body.split_first() {
        Some((0..4, _)) => decode(body, "command"),
        Some((4, below)) => Ok(Command::Compact { below: decode(below, "command")? }),
        _ => Err(Malformed("command")),
    }
}
