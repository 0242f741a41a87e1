//! Truncates the corrupt WAL of a stopped node at its first lost entry.
//!
//! # Invariants
//!
//! - No revision or log index of a discarded entry is used again, because clients and the backup
//!   archive may have seen it. The remaining state is saved as a snapshot at a revision from the
//!   clock, as in a restore. That snapshot is durable before the WAL changes.
//! - Only a cluster's sole member discards entries. Other members could not agree on that snapshot.

use std::path::Path;
use std::sync::Arc;

use super::salvage::{Salvaged, check_format, has_values, offline_snapshots, replay};
use super::snapshots_dir;
use crate::datadir;
use crate::disk::{Disk, Reserve};
use crate::node::{Error, recorded};
use crate::proto::command::Revision;
use crate::proto::revision_clock::first_revision;
use crate::raft::{Index, Membership, Term};
use crate::store::snapshot::{self, Copies, SnapshotMeta};
use crate::store::{self, Options, Pace, Rebase, Recovery, Store};
use crate::wal;

/// What a truncation keeps.
#[derive(Clone, Copy, Debug)]
pub struct Truncation {
    /// The last entry that is kept.
    pub last: Index,
    /// Whether no entry follows it, intact or lost.
    pub is_lossless: bool,
    /// The revision of the store, which only [`truncate_log`] raises.
    pub revision: Revision,
    /// Whether the snapshot has lost values.
    pub has_lost_values: bool,
}

/// Reports what [`truncate_log`] would keep, and changes nothing.
///
/// # Errors
/// [`Error::HasOtherMembers`], [`Error::NothingToSalvage`], [`wal::Error::Locked`] while the node
/// is running, and I/O errors.
pub fn check_truncation(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Truncation, Error> {
    Ok(IntactPrefix::read(disk, dir)?.truncation())
}

/// Permanently discards a corrupt WAL's entries from the first lost one. `now_us` is the Unix time.
///
/// # Errors
/// As [`check_truncation`]. The call can be repeated.
pub fn truncate_log(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    options: wal::Options,
    now_us: u64,
) -> Result<Truncation, Error> {
    let mut prefix = IntactPrefix::read(disk, dir)?;
    let kept = prefix.truncation();
    let wal_dir = datadir::wal_dir(dir);
    let opened = wal::open(Arc::clone(disk), &wal_dir, prefix.log.identity, options)?;
    if let wal::OpenOutcome::Corrupt(mut log) = opened {
        if !kept.is_lossless {
            // The snapshot may need the space of the ballast file, which a start recreates.
            Reserve::discard(&**disk, &wal_dir)?;
            prefix.rebase(now_us);
            prefix.write_snapshot(&snapshots_dir(disk, dir))?;
        }
        log.discard_through(prefix.covered);
        log.salvage()?.ok_or(Error::NothingToSalvage)?;
        log.repair()?;
    }
    Ok(Truncation { revision: prefix.store.revision(), ..kept })
}

/// A node's state before the first lost entry.
struct IntactPrefix {
    store: Store,
    membership: Membership,
    last: (Index, Term),
    /// The last entry of the snapshot.
    covered: (Index, Term),
    /// The WAL after the snapshot.
    log: wal::Report,
    /// The errors of the newer snapshots that were skipped.
    corrupt: Vec<store::Error>,
}

impl IntactPrefix {
    fn read(disk: &Arc<dyn Disk>, dir: &Path) -> Result<IntactPrefix, Error> {
        check_format(disk, dir)?;
        let mut prefix = IntactPrefix::longest(disk, dir)?;
        let wal::Report { identity, ref memberships, base, .. } = prefix.log;
        let latest = recorded::newest(disk, dir, identity, memberships)?;
        let has_others = |it: &&Membership| it.members().iter().any(|id| *id != identity.node);
        if !prefix.is_lossless()
            && let Some(shared) = [&latest, &prefix.membership].into_iter().find(has_others)
        {
            let members = recorded::names(shared);
            return Err(Error::HasOtherMembers { dir: dir.to_owned(), members });
        }
        if prefix.covered.0 < base.0 || prefix.membership.members().is_empty() {
            return Err(Error::NothingToSalvage);
        }
        // A member that the discarded entries added and removed must stay removed.
        prefix.membership.last_id = prefix.membership.last_id.max(latest.last_id);
        prefix.membership.fenced = latest.fenced;
        Ok(prefix)
    }

    /// Starts at the newest intact snapshot. If the WAL does not lead from there to a newer
    /// snapshot that has only lost values, that snapshot has more data.
    fn longest(disk: &Arc<dyn Disk>, dir: &Path) -> Result<IntactPrefix, Error> {
        let snapshots = offline_snapshots(disk, dir);
        let from_intact = || IntactPrefix::after(disk, dir, snapshots.newest(Options::OFFLINE)?);
        let intact = from_intact()?;
        let last = intact.last.0;
        if snapshots.list_with_copy()?.first().is_none_or(|(newest, _)| *newest <= last) {
            return Ok(intact);
        }
        // Two stores may not fit in memory.
        drop(intact);
        let partial = snapshots.newest_with_lost_values(Options::OFFLINE)?;
        if super::covered(&partial).0 > last {
            return IntactPrefix::after(disk, dir, partial);
        }
        drop(partial);
        from_intact()
    }

    /// Replays the WAL after the snapshot that was `found`. An entry that needs a lost value could
    /// never be applied, so it is lost too.
    fn after(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        found: snapshot::Recovery,
    ) -> Result<IntactPrefix, Error> {
        let covered = super::covered(&found);
        let (store, saved) = match found.loaded {
            Some((store, meta)) => (store, recorded::decode(meta.index, &meta.membership)),
            None => (Store::new(Options::OFFLINE)?, None),
        };
        let (Salvaged { store, last, .. }, log) =
            replay(disk, dir, store, Some(covered), has_values)?;
        let kept = match log.memberships.iter().rfind(|(index, _)| *index <= last.0) {
            Some((index, body)) => recorded::decode(*index, body),
            None => saved,
        };
        let membership = kept.unwrap_or_default().membership;
        Ok(IntactPrefix { store, membership, last, covered, log, corrupt: found.corrupt })
    }

    fn is_lossless(&self) -> bool {
        !self.log.has_unknown_loss && self.last.0 == self.log.last && self.interrupted().is_none()
    }

    /// The audit record of a truncation that has written its snapshot, but left the WAL corrupt.
    fn interrupted(&self) -> Option<&Recovery> {
        let recovery = self.store.metadata().audit.unreported.as_ref()?;
        (recovery.action == Recovery::SALVAGE && self.log.last == self.covered.0)
            .then_some(recovery)
    }

    fn truncation(&self) -> Truncation {
        Truncation {
            last: self.last.0,
            is_lossless: self.is_lossless(),
            revision: self.store.revision(),
            has_lost_values: self.store.has_corrupt_values(),
        }
    }

    fn rebase(&mut self, now_us: u64) {
        let old = self.store.revision();
        let recovery = self.interrupted().cloned();
        self.store.rebase(&Rebase {
            now_ms: Some(now_us / 1000),
            keeps_ca: true,
            is_salvage: true,
            recovery: recovery.or_else(|| Some(Recovery::new(Recovery::SALVAGE, old.0))),
            etcd_ids: self.store.metadata().etcd_ids.as_deref().cloned(),
            ..Rebase::to(first_revision(old, now_us))
        });
    }

    fn write_snapshot(&mut self, snapshots: &snapshot::Dir) -> Result<(), store::Error> {
        let meta = SnapshotMeta {
            cluster: self.log.identity.cluster,
            index: self.store.applied_index(),
            term: self.last.1,
            membership: self.membership.encode(),
        };
        snapshots.repair_main_file()?;
        snapshots.remove_temporary()?;
        let mut checkpoint = self.store.checkpoint();
        // The running node adds the second copies, as far as the disk has space.
        checkpoint.copies = Copies::One;
        checkpoint.verify_all = true;
        checkpoint.write(snapshots, &meta, &Pace::default(), &mut || ())?;
        self.covered = (meta.index, meta.term);
        snapshots.quarantine(&self.corrupt)?;
        // The WAL will not continue the older snapshots, so they must not count as second copies.
        snapshots.retain(1).map(drop)
    }
}
