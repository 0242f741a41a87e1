//! Rebuilds the store from a stopped node's data directory, including uncommitted entries.
//!
//! If the quorum is permanently lost, it is unknown which of a surviving node's last entries were
//! committed. They may contain acknowledged writes, so a new cluster must include all of them.
//! Entries after a lost entry are omitted. The directory is not modified.

use std::path::Path;
use std::sync::Arc;

use super::{covers, snapshots_dir};
use crate::disk::Disk;
use crate::node::Error;
use crate::node::apply::{DecodedEntry, decode_for_store};
use crate::proto::command::Revision;
use crate::proto::level::Levels;
use crate::raft::{DataId, Index, Term};
use crate::store::{self, Store};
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
}

/// Replays a data directory into a new store.
///
/// # Errors
/// [`wal::Error::Locked`] while the node is running, [`Error::Gap`] if the start of the log is
/// lost, [`Error::LevelTooHigh`], [`Error::Inconsistent`], and I/O errors.
pub fn salvage(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Salvaged, Error> {
    if wal::identity(&**disk, &dir.join("wal"))?.data == DataId(0) {
        return Err(Error::Older(dir.to_owned()));
    }
    let found = snapshots_dir(disk, dir).newest(STORE)?;
    let covered = found.loaded.as_ref().map(|(_, meta)| (meta.index, meta.term));
    let at = covered.unwrap_or_default();
    let corrupt = &found.corrupt[..];
    let mut store = match found.loaded {
        Some((store, _)) => store,
        None => Store::new(STORE)?,
    };
    let mut last = at;
    let mut committed_revision = store.revision();
    let report = wal::read(disk, &dir.join("wal"), covered, |report, meta, body| {
        covers(dir, at.0, corrupt, report.base.0)?;
        let (index, decoded) = decode_for_store(meta, body, &Levels::OWN);
        match decoded {
            DecodedEntry::Command(owner, command) => _ = store.apply(index, owner, &command),
            DecodedEntry::Nothing => store.advance(index),
            DecodedEntry::Raised(needed) => {
                let path = dir.to_owned();
                let supported = Levels::OWN.highest;
                return Err(Error::LevelTooHigh {
                    path,
                    what: "data directory",
                    needed,
                    supported,
                });
            }
            DecodedEntry::Unknown => {
                let reason = format!("entry {index} holds a command unknown to this quicraft");
                return Err(Error::Inconsistent { dir: dir.to_owned(), reason });
            }
        }
        last = (index, meta.term);
        if index <= report.hard_state.commit_index {
            committed_revision = store.revision();
        }
        Ok(())
    })?;
    covers(dir, at.0, corrupt, report.base.0)?;
    Ok(Salvaged {
        store,
        last,
        committed: report.hard_state.commit_index.clamp(report.base.0, last.0),
        committed_revision,
        corruption: report.corruptions.into_iter().next(),
    })
}

/// Options that reserve enough address space for the largest store.
const STORE: store::Options = store::Options::new(u64::MAX, 0);
