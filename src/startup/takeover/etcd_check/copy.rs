//! The *copy*: a snapshot of etcd's database that a supervisor writes to the staging directory
//! while etcd serves. After the stop, a load reads only the later revisions from the database, and
//! the node's first snapshot reuses the copy's files.
//!
//! # Safety
//!
//! A load with a copy has the same readable state as a load without one:
//!
//! - The copy supplies only the key versions up to its revision, and has none from etcd's WAL,
//!   whose entries may be uncommitted. Each load reads the leases, users and alarms again.
//! - etcd commits whole revisions in order, never modifies one, and deletes versions only at or
//!   below its compaction revision, which it records first. A defragmentation, or a snapshot from
//!   the leader, preserves the revisions. A load has therefore missed nothing if, at its end, the
//!   compaction revision has not passed the copy or, without a copy, the revision that etcd had
//!   when the load started ([`Imported::is_exact`]). Otherwise the copy is discarded.
//! - A copy is used only by the process that wrote it, which has had etcd as its child since. Any
//!   other start removes it, so it cannot outlive a restore of the database.
//!
//! The copy is a cache: if it is missing or unusable, a load reads the whole database.

use std::fmt::Display;
use std::sync::Arc;

use tracing::info;

use super::checksum::Checksum;
use super::{check, check_disk, check_from, load_options};
use crate::datadir::EtcdDir;
use crate::disk::{Disk, OsDisk};
use crate::migration::{EtcdFiles, Imported, MemberState};
use crate::proto::command::Revision;
use crate::raft::Term;
use crate::server::Settings;
use crate::store::snapshot::{Copies, Dir, SnapshotMeta};
use crate::store::{Options, Pace, Scratch, Store};
use crate::{node, proto};

/// The checked data of an etcd member.
pub(crate) struct MemberData {
    pub(crate) imported: Imported,
    /// At the store's revision, unless the member has no peers to compare it with.
    pub(crate) checksum: Checksum,
    /// The revision of the copy from which the load has continued.
    pub(crate) copied: Option<Revision>,
    /// Why the load could not continue from an existing copy.
    discarded: Option<String>,
}

/// The state of the copy after a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CopyState {
    /// The check was not asked to keep a copy, or has failed.
    Missing,
    /// The check has loaded all data, so the copy lacks the writes made in the meantime.
    Behind,
    /// The check has read only the changes since the previous check.
    Current,
    /// The check has loaded all data, and its result or the previous copy was unusable.
    Discarded(String),
}

/// Loads and checks the log up to the index `through`, starting from the copy if possible.
pub(crate) fn load(
    files: &EtcdFiles,
    through: u64,
    dir: &EtcdDir,
    settings: &Settings,
) -> Result<MemberData, String> {
    let scratch = Scratch::Files(dir.member());
    let load_from = |copy: Option<Store>, mut checksum: Checksum| {
        let copied = copy.as_ref().map(Store::revision);
        let imported = check_from(copy, files, through, settings, &scratch)?;
        if copied.is_some() && !imported.is_exact {
            return Err(OVERTAKEN.to_owned());
        }
        if files.state.has_run && files.state.has_peers() && imported.is_exact {
            let store = &imported.store;
            checksum = checksum.at(&store.reader(), store.revision().0).map_err(text)?;
        }
        Ok(MemberData { imported, checksum, copied, discarded: None })
    };
    let mut discarded = None;
    if let Some(copy) = read(&files.state, dir, settings).transpose() {
        match copy.and_then(|(store, checksum)| load_from(Some(store), checksum)) {
            Ok(data) => return Ok(data),
            Err(why) => {
                info!("discarding the copy of etcd's data: {why}");
                discarded = Some(why);
            }
        }
    }
    dir.abandon_takeover().map_err(text)?;
    // The temporary files must not fill the disk of a running etcd, and a restore should fail
    // before it writes them. The database may be mostly free pages, so its size only decides
    // whether the data is measured first.
    let file_bytes = dir.database().metadata().map_or(0, |it| it.len());
    if (files.is_live() || !files.state.has_run) && check_disk(file_bytes, 0, settings).is_err() {
        check(files, settings)?;
    }
    Ok(MemberData { discarded, ..load_from(None, Checksum::default())? })
}

/// Creates or extends the copy from the files of a running etcd.
pub(crate) fn update(
    files: &EtcdFiles,
    dir: &EtcdDir,
    settings: &Settings,
) -> Result<(Imported, CopyState), String> {
    assert!(files.is_live(), "only a live read detects concurrent commits");
    if !dir.staged_node().exists() {
        info!("copying etcd's data, because all members run Quicraft");
    }
    let mut data = load(files, files.state.applied_index, dir, settings)?;
    let revision = data.imported.store.revision();
    if !data.imported.is_exact {
        info!("discarding the copy of etcd's data: {OVERTAKEN}");
        return Ok((data.imported, CopyState::Discarded(OVERTAKEN.to_owned())));
    }
    if data.copied != Some(revision) {
        write(&mut data, &files.state, dir).inspect_err(|_| drop(dir.abandon_takeover()))?;
        if data.copied.is_none() {
            info!("copied etcd's data up to revision {revision}");
        }
    }
    let state = match data.discarded {
        Some(why) => CopyState::Discarded(why),
        None if data.copied.is_some() => CopyState::Current,
        None => CopyState::Behind,
    };
    Ok((data.imported, state))
}

fn read(
    state: &MemberState,
    dir: &EtcdDir,
    settings: &Settings,
) -> Result<Option<(Store, Checksum)>, String> {
    let snapshots = snapshots(dir);
    let Some((_, path)) = snapshots.list().into_iter().flatten().next() else { return Ok(None) };
    // The long values stay in their files, but count against the limit of a snapshot's size.
    let options = load_options(settings, &Scratch::Discard).store();
    let bytes = snapshots.total_bytes(&path).map_err(text)?;
    let arena_bytes = options.arena_bytes.saturating_add(bytes);
    let options = Options { arena_bytes, cache_bytes: 0, ..options };
    let (store, meta) = Store::load(&snapshots, &path, options).map_err(text)?;
    if meta.cluster != owner(state) || meta.index.0 > state.last_index.max(store.revision().0) {
        return Err("it belongs to another log".to_owned());
    }
    Ok(Some((store, proto::decode(&meta.membership, "checksum").map_err(text)?)))
}

/// No node can open the snapshot: its cluster is the etcd member, and its membership the checksum.
fn write(data: &mut MemberData, state: &MemberState, dir: &EtcdDir) -> Result<(), String> {
    let snapshots = snapshots(dir).with_low_priority();
    dir.create_staged_node().map_err(text)?;
    snapshots.create().map_err(text)?;
    let (mut checkpoint, mut membership) = (data.imported.store.checkpoint(), Vec::new());
    checkpoint.copies = Copies::One;
    proto::encode(&data.checksum, &mut membership);
    let index = checkpoint.index();
    let meta = SnapshotMeta { cluster: owner(state), index, term: Term(1), membership };
    checkpoint.write(&snapshots, &meta, &Pace::default(), &mut || ()).map_err(text)?;
    snapshots.retain(1).map(drop).map_err(text)
}

fn snapshots(dir: &EtcdDir) -> Dir {
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    node::snapshots_dir(&disk, &dir.staged_node())
}

fn owner(state: &MemberState) -> [u8; 16] {
    (u128::from(state.cluster_id) << 64 | u128::from(state.member_id)).to_le_bytes()
}

fn text(error: impl Display) -> String {
    error.to_string()
}

const OVERTAKEN: &str = "etcd has compacted revisions before they were copied";
