//! Creates the data directory of a new cluster's node from the state of another cluster.
//!
//! A blank WAL is created first, then the snapshot, and the WAL is written last. A directory with a
//! blank WAL counts as empty, so an interrupted restore can be repeated.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::create::create_directory;
use super::{OpenOptions, check_level, identity, snapshot_membership, snapshots_dir};
use crate::datadir;
use crate::node::Error;
use crate::proto::command::Revision;
use crate::proto::restore::RestoreOrigin;
use crate::proto::users::{
    ALL_NODES, CertificateOwner, Revocation, Revocations, all_nodes_before_ms, revocation_of,
};
use crate::raft::{Bootstrap, HardState, INDEX_MAX, Index, Membership, NodeId, Term};
use crate::store::snapshot::{self, Preview, SnapshotInfo, SnapshotMeta};
use crate::store::{self, Pace, Rebase, Recovery, Store};
use crate::wal;

/// The replicated state from which a new cluster starts.
pub enum State {
    /// A snapshot file, which is copied without being loaded.
    File { dir: snapshot::Dir, path: PathBuf },
    /// A store, and the ID of its cluster (all zeros if it is unknown).
    Store { store: Box<Store>, cluster: [u8; 16] },
}

/// The identity of a cluster that starts from a [`State`]. It must be the same on all its nodes.
#[derive(Clone, Debug)]
pub struct NewCluster {
    /// The names of the initial voters.
    pub members: BTreeMap<NodeId, String>,
    /// Distinguishes the cluster from all others with the same CA; see [`Bootstrap::origin`].
    pub origin: [u8; 16],
    /// The highest member ID that the old cluster is known to have assigned.
    pub last_member_id: u64,
    pub rebase: Rebase,
}

impl State {
    /// Summarizes the state.
    ///
    /// # Errors
    /// If the start of the file is unreadable or corrupt.
    pub fn preview(&self) -> Result<Preview, Error> {
        match self {
            State::File { dir, path } => Ok(dir.preview(path)?),
            State::Store { store, cluster } => Ok(store.preview(*cluster)),
        }
    }

    /// Identifies the state, equally on all nodes that read it from the same source.
    ///
    /// # Errors
    /// If the end of the file is unreadable.
    pub fn digest(&self) -> Result<[u8; 16], Error> {
        match self {
            State::File { dir, path } => Ok(dir.digest(path)?),
            State::Store { store, cluster } => Ok(store.digest(*cluster)),
        }
    }

    /// Writes the first snapshot of the new cluster.
    fn write(
        &mut self,
        to: &snapshot::Dir,
        meta: impl FnOnce(Index) -> SnapshotMeta,
        rebase: &Rebase,
        pace: &Pace,
        extends: bool,
    ) -> Result<SnapshotInfo, store::Error> {
        match self {
            State::File { dir, path } => {
                to.clear()?;
                to.restore_from(dir, path, Some(rebase), |old| meta(old.index))
            }
            State::Store { store, .. } => {
                store.rebase(rebase);
                let meta = meta(store.applied_index());
                let mut checkpoint = store.checkpoint();
                checkpoint.verify_all = !extends;
                let info = checkpoint.replace_all(to, &meta, pace)?;
                // A snapshot tolerates lost values, but a new cluster has no peer to supply them.
                if store.has_corrupt_values() { Err(store::Unreadable.into()) } else { Ok(info) }
            }
        }
    }
}

/// Creates the data directory of an initial member of `new`, and returns its first revision.
///
/// # Errors
/// [`Error::NotEmpty`] if the directory already holds a node's data, [`Error::TooManySkipped`],
/// [`Error::LevelTooHigh`], and snapshot and I/O errors.
pub fn restore_state(
    options: &OpenOptions,
    state: &mut State,
    new: &NewCluster,
) -> Result<Revision, Error> {
    let bootstrap = Bootstrap { members: new.members.clone(), origin: new.origin };
    let membership = Membership::succeeding(bootstrap, new.last_member_id);
    restore_in_term(options, state, &new.rebase, &membership, Term(1), &Pace::default(), false)
}

/// Like [`restore_state`], for a cluster that starts with this membership and term. With
/// `extends`, the state continues any snapshot in the directory, whose files have just been written
/// and verified, and are reused without being read.
///
/// # Errors
/// As [`restore_state`].
pub fn restore_in_term(
    options: &OpenOptions,
    state: &mut State,
    rebase: &Rebase,
    membership: &Membership,
    term: Term,
    pace: &Pace,
    extends: bool,
) -> Result<Revision, Error> {
    let Preview { level, index, revision, .. } = state.preview()?;
    if let State::File { path, .. } = state {
        check_level(options, level, path, "snapshot")?;
    }
    let skipped = rebase.revision.0.saturating_sub(revision.0);
    if skipped >= INDEX_MAX - index.0.max(revision.0) {
        return Err(Error::TooManySkipped { index, skipped });
    }

    let snapshots = snapshots_dir(&options.disk, &options.dir);
    let has_snapshots = snapshots.list().is_ok_and(|all| !all.is_empty());
    if has_snapshots && !extends && !datadir::has_wal(&*options.disk, &options.dir)? {
        // The snapshots of a node that has lost its WAL may be the last copy of its data.
        return Err(Error::NotEmpty(options.dir.clone()));
    }

    // The node sizes its segments and its ballast file when it starts, in the space that is left.
    let mut small = options.clone();
    small.log.segment_bytes = options.log.segment_bytes.min(1 << 20);
    let wal::OpenedLog { mut log, mut writer, .. } = create_directory(&small)?;

    let cluster = options.identity.cluster;
    let membership = membership.encode();
    let meta = |index| SnapshotMeta { cluster, index, term, membership };
    let written = state.write(&snapshots, meta, rebase, pace, extends);
    if written.is_err() {
        // Ignore errors: a blank WAL counts as empty too.
        if options.disk.remove_dir(&datadir::snapshots_dir(&options.dir)).is_ok() {
            let _ = options.disk.remove_dir(&datadir::wal_dir(&options.dir));
        }
    }
    let SnapshotInfo { index, term, revision, .. } = written?;
    if extends {
        snapshots.retain(1)?;
    }

    // Clients wait for a takeover. The running node makes any copies that are missing here.
    if !pace.is_loaded_next && snapshots.update_main_copy(index, pace).is_ok() {
        while let Ok(Some(_)) = snapshots.copy_key_file(index, pace) {}
    }

    log.reset(index, term);
    log.save_hard_state(HardState { term, voted_for: None, commit_index: index });
    writer.write_and_sync(log.take_pending())?;
    Ok(revision)
}

/// Like [`restore_state`], for `members` that restore the same state independently of each other.
/// The revision is advanced by `skipped`.
///
/// # Errors
/// As [`restore_state`].
pub fn restore(
    options: &OpenOptions,
    members: BTreeMap<NodeId, String>,
    state: State,
    skipped: u64,
) -> Result<Revision, Error> {
    let first = Revision(state.preview()?.revision.0.saturating_add(skipped));
    let origin = origin(state.digest()?, skipped);
    restore_member(options, members, state, first, origin)
}

/// Like [`restore`], for members that each propose a `first` revision, and agree on one of them
/// with [`adopt_origin`].
///
/// # Errors
/// As [`restore`].
pub fn restore_at(
    options: &OpenOptions,
    members: BTreeMap<NodeId, String>,
    state: State,
    first: Revision,
) -> Result<Revision, Error> {
    let origin = RestoreOrigin::new(state.digest()?, first);
    restore_member(options, members, state, first, origin.to_bytes())
}

fn restore_member(
    options: &OpenOptions,
    members: BTreeMap<NodeId, String>,
    mut state: State,
    first: Revision,
    origin: [u8; 16],
) -> Result<Revision, Error> {
    let found = state.preview()?;
    let keeps_ca = found.cluster == options.identity.cluster;
    let revocations = if keeps_ca { other_nodes(&found, &members) } else { Revocations::new() };
    let recovery = Some(Recovery::restore(found.revision.0));
    let rebase = Rebase { keeps_ca, revocations, recovery, ..Rebase::to(first) };
    let new = NewCluster { members, origin, last_member_id: found.membership.last_id, rebase };
    restore_state(options, &mut state, &new)
}

/// Revokes the old certificates of all nodes but `members`, because the new membership does not
/// record which nodes were removed. Uses the replicated clock, on which all members agree.
fn other_nodes(old: &Preview, members: &BTreeMap<NodeId, String>) -> Revocations {
    let known = &old.metadata.enrollment.revocations;
    let node = |name: &str| CertificateOwner { is_node: true, name: name.to_owned() };
    let before = |before_ms| Revocation { before_ms, until_ms: u64::MAX };
    let latest_ms = all_nodes_before_ms(known, old.time_ms);
    let unchanged = members.values().map(|name| {
        (node(name), before(revocation_of(known, &node(name)).map_or(0, |it| it.before_ms)))
    });
    unchanged.chain([(node(ALL_NODES), before(latest_ms))]).collect()
}

/// Replaces the data of a stopped member that has committed nothing since [`restore_at`] with the
/// data of a restore at `origin`. The member keeps its term, its vote and its data directory ID.
///
/// # Errors
/// Snapshot and I/O errors.
pub fn adopt_origin(options: OpenOptions, origin: RestoreOrigin) -> Result<(), Error> {
    let (data, identity) = (options.dir.clone(), identity(&options)?);
    let hard_state = wal::verify(&options.disk, &datadir::wal_dir(&data))?.hard_state;
    let _lock = datadir::lock_wal(&*options.disk, &data)?;
    let from = snapshots_dir(&options.disk, &data);
    let (_, path) = from.list()?.into_iter().next().ok_or_else(|| Error::Empty(data.clone()))?;
    let recovery = from.preview(&path)?.metadata.audit.unreported.clone();
    // The restore has already dropped whatever belonged to another CA.
    let rebase =
        Rebase { recovery, may_rewind: true, keeps_ca: true, ..Rebase::to(origin.revision()) };
    let mut membership = snapshot_membership(&options, &from.meta(&path)?)?;
    if !membership.is_bootstrapping() {
        // A repair has just received the snapshot of a running cluster.
        return Ok(());
    }
    membership.bootstrap.origin = origin.to_bytes();

    let staged = OpenOptions { dir: datadir::stage_forced(&data)?, identity, ..options };
    let wal::OpenedLog { mut log, mut writer, .. } = create_directory(&staged)?;
    let meta = |old| SnapshotMeta { membership: membership.encode(), ..old };
    let to = snapshots_dir(&staged.disk, &staged.dir);
    let SnapshotInfo { index, term, .. } = to.restore_main_file(&from, &path, &rebase, meta)?;
    // Ignore errors: the running node makes a copy that is missing.
    let _ = to.update_main_copy(index, &Pace::default());
    log.reset(index, term);
    log.save_hard_state(HardState { commit_index: index, ..hard_state });
    writer.write_and_sync(log.take_pending())?;
    drop((log, writer));
    Ok(datadir::install_rewritten(&data)?)
}

/// A value that identifies what a cluster was restored from. Nodes that were restored from
/// different snapshots, or skipped a different number of revisions, belong to different clusters.
fn origin(digest: [u8; 16], skipped: u64) -> [u8; 16] {
    let digest = u128::from_le_bytes(digest).wrapping_add(u128::from(skipped));
    // Zero is reserved for clusters that started empty.
    digest.max(1).to_le_bytes()
}
