//! Records the latest membership outside the WAL and the snapshots, and finds it again when those
//! are corrupt.
//!
//! The configuration cannot substitute for this record: the first node of a cluster that was built
//! with join tokens lists only itself.
//!
//! # Invariants
//!
//! - A membership is recorded before its log entry is durable, so a node never acknowledges a
//!   membership that it could forget. Only a full disk delays the record, until space is freed.
//! - Raft never uses the record. It determines which peers to repair from, where to look for
//!   another process of this member, and whether the log has lost a committed membership.

use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::layout::snapshots_dir;
use super::{Error, Node, wire};
use crate::datadir;
use crate::disk::Disk;
use crate::raft::{DataId, Index, Membership, MembershipAt};
use crate::{proto, wal};

/// The body of the membership file.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recorded {
    /// The latest membership, with the addresses that the log lacks and this node's own addresses.
    pub(super) latest: MembershipAt,
    /// An index up to which the log was committed and durable, and so can never be truncated.
    pub(super) committed: Index,
}

impl Recorded {
    /// Reads the record of this member, and the ID of the data directory that wrote it.
    pub(super) fn read(
        disk: &dyn Disk,
        dir: &Path,
        member: wal::Identity,
    ) -> Result<Option<(Recorded, DataId)>, Error> {
        let found = wal::read_membership(disk, &datadir::wal_dir(dir))?;
        Ok(found.and_then(|(owner, body)| {
            let recorded: Recorded = proto::decode(&body, "membership").ok()?;
            let is_own = (owner.cluster, owner.node) == (member.cluster, member.node);
            (is_own && recorded.latest.membership.is_sane()).then_some((recorded, owner.data))
        }))
    }
}

impl Node {
    /// Queues the latest membership for the membership file, unless it equals `stored`.
    pub(super) fn record_membership(&mut self, stored: Option<&Membership>) {
        self.recorded_changes = self.raft.membership_changes();
        let mut latest = self.raft.latest_membership().clone();
        let members = latest.membership.members();
        for &id in &members {
            let contacts = &mut latest.membership.contacts;
            let contact = match id == self.raft.id() {
                true => self.settings.configured.get(&self.settings.name),
                false => self.contact(id).filter(|_| !contacts.contains_key(&id)),
            };
            contacts.extend(contact.map(|contact| (id, contact.clone())));
        }
        if members.is_empty() || stored == Some(&latest.membership) {
            return;
        }
        let settled = self.raft.hard_state().commit_index.min(self.raft.durable_index());
        let committed = self.raft.membership_at(settled).index.min(settled);
        let mut body = Vec::new();
        proto::encode(&Recorded { latest, committed }, &mut body);
        self.log.save_membership(body);
    }
}

/// Deletes the membership file, if there is one.
pub(super) fn remove(disk: &dyn Disk, dir: &Path) -> Result<(), Error> {
    match disk.remove(&wal::membership_path(&datadir::wal_dir(dir))) {
        Err(error) if error.is_not_found() => Ok(()),
        removed => Ok(removed.and_then(|()| disk.sync_dir(dir)).map_err(wal::Error::from)?),
    }
}

/// The latest membership that a stopped node knew, without loading its data. A directory that an
/// older version wrote has no membership file, so its WAL is scanned instead.
///
/// # Errors
/// [`wal::Error::Locked`] if the WAL must be scanned while the node is running, and I/O errors.
pub fn known_membership(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    member: wal::Identity,
) -> Result<Membership, Error> {
    if let Some((recorded, _)) = Recorded::read(&**disk, dir, member)? {
        return Ok(recorded.latest.membership);
    }
    let report = wal::verify(disk, &datadir::wal_dir(dir))?;
    newest(disk, dir, member, &report.memberships)
}

/// The newest membership in the membership file, the snapshot headers and `logged`, the intact
/// membership entries of the WAL. It is empty if none of them has one.
pub(super) fn newest(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    member: wal::Identity,
    logged: &[(Index, Vec<u8>)],
) -> Result<Membership, Error> {
    let snapshots = snapshots_dir(disk, dir);
    // Ignore errors: they are reported when the snapshots are loaded.
    let listed = snapshots.list().unwrap_or_default();
    let metas = listed.iter().filter_map(|(_, path)| snapshots.meta(path).ok());
    let saved = metas.filter(|meta| meta.cluster == member.cluster);
    let saved = saved.filter_map(|meta| decode(meta.index, &meta.membership));
    let logged = logged.iter().filter_map(|(index, body)| decode(*index, body));
    let recorded = Recorded::read(&**disk, dir, member)?.map(|(recorded, _)| recorded.latest);
    let newest = saved.chain(logged).chain(recorded).max_by_key(|at| at.index);
    Ok(newest.unwrap_or_default().membership)
}

pub(super) fn decode(index: Index, body: &[u8]) -> Option<MembershipAt> {
    let membership = proto::decode(body, "membership").and_then(wire::check_membership).ok()?;
    Some(MembershipAt { index, membership })
}

/// The names of the members, for messages.
pub(super) fn names(membership: &Membership) -> String {
    let name = |id| membership.name_of(id).map_or_else(|| id.to_string(), str::to_owned);
    membership.members().into_iter().map(name).collect::<Vec<_>>().join(", ")
}
