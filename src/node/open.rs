//! Opens a data directory: its identity, the newest valid snapshot, then the WAL after it.
//!
//! A directory is created once, by [`init`](super::init), and [`open`] rejects an empty one. A node
//! that lost its directory has forgotten its vote and the entries that it acknowledged, so under
//! its old identity it could cause acknowledged writes to be lost.

pub(super) mod create;
mod peer_export;
pub(super) mod predecessors;
pub(super) mod repair;
pub(super) mod restore;
pub(super) mod salvage;
pub(super) mod stopped;
pub(super) mod truncation;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::create::is_blank;
use self::repair::Repair;
use super::addresses::Announcements;
use super::cluster_limits::ClusterLimits;
use super::divergence::StateComparison;
use super::error::Error;
use super::layout::snapshots_dir;
use super::maintenance::{DiskUsage, Maintenance};
use super::reads::Reads;
use super::recorded::{self, Recorded};
use super::{
    CommitHints, Growth, LeaderTransfer, Lessor, LogTime, Node, Outcomes, Promise, Settings,
    SnapshotAt, wire,
};
use crate::datadir;
use crate::disk::Disk;
use crate::proto;
use crate::proto::command::Level;
use crate::raft::{
    Config, DataId, EntryKind, EntryMeta, Index, Membership, MembershipAt, NodeId, Payload, Raft,
    ReadId, Restored, TICK_MS, Term,
};
use crate::store::snapshot::{self, SnapshotMeta};
use crate::store::{self, Store};
use crate::wal::{self, Writer};

/// The options of [`open`] and [`init`](super::init).
#[derive(Clone)]
pub struct OpenOptions {
    pub dir: PathBuf,
    /// The disk that holds the data directory.
    pub disk: Arc<dyn Disk>,
    /// The expected identity. Its data directory ID is used only for a new directory; an existing
    /// one keeps its own.
    pub identity: wal::Identity,
    pub log: wal::Options,
    pub store: store::Options,
    pub raft: Config,
    pub settings: Settings,
    /// The initial members from the configuration, by ID, for a node that cannot read its own WAL.
    pub initial_members: BTreeMap<NodeId, String>,
    /// Whether the configuration lists other nodes. Members may have been added since.
    pub has_peers: bool,
}

/// The result of opening a data directory.
pub enum Opening {
    Ready(Box<Opened>),
    /// A node whose data must first be repaired from its peers.
    Repair(Box<Repair>),
}

/// An opened node, with the WAL writer that belongs to the sync thread.
pub struct Opened {
    pub node: Node,
    pub writer: Writer,
    /// Human-readable messages about the recovery.
    pub notes: Vec<String>,
    /// The file that records how long this node may have promised not to vote (for lease reads).
    pub promise: Promise,
}

/// Opens the data directory of a node and recovers its state.
///
/// # Errors
/// [`Error`] describes the problem and the next step. The directory is then unchanged.
pub fn open(mut options: OpenOptions) -> Result<Opening, Error> {
    if !datadir::has_wal(&*options.disk, &options.dir)? {
        return Err(Error::Empty(options.dir));
    }
    options.identity = identity(&options)?;
    check_format(&options, options.identity.data)?;
    check_not_outdated(&options, options.identity.data)?;
    options.raft.data = options.identity.data;
    let dir = snapshots_dir(&options.disk, &options.dir);
    let snapshots = match dir.list() {
        Err(store::Error::Disk(error)) if error.is_not_found() => {
            dir.create().map(|()| Vec::new())?
        }
        listed => listed?,
    };
    // Other members and the backup archive may still need entries that the snapshot covers.
    let recorded = Recorded::read(&*options.disk, &options.dir, options.identity).ok().flatten();
    let is_retained = options.settings.replay_bytes.is_some()
        && recorded.is_some_and(|(it, _)| it.latest.membership.members().len() > 1);
    let is_archived = |path: &Path| dir.has_backup_schedule(path).unwrap_or(false);
    let skippable = snapshots.first().filter(|(_, path)| !is_retained && !is_archived(path));
    let covered = skippable.map_or(Index(0), |(index, _)| *index);
    if let Some((_, newest)) = snapshots.first() {
        // Ignore errors here: they are reported when the snapshot is loaded.
        options.disk.announce(&|| dir.total_bytes(newest).unwrap_or(0));
    }
    open_above(options, covered)
}

/// Rejects a directory in an old format, before anything in it is changed.
pub(super) fn check_format(options: &OpenOptions, data: DataId) -> Result<(), Error> {
    let snapshots = snapshots_dir(&options.disk, &options.dir);
    // Ignore corruption here: it is reported when the snapshot is loaded.
    let newest = snapshots.list().ok().and_then(|all| all.into_iter().next());
    let level = newest.map(|(_, path)| snapshots.level(&path));
    if data == DataId(0) || matches!(level, Some(Err(error)) if error.is_older()) {
        Err(Error::Older(options.dir.clone()))
    } else {
        Ok(())
    }
}

/// Rejects a directory that is known to have lost acknowledged entries.
pub(super) fn check_not_outdated(options: &OpenOptions, data: DataId) -> Result<(), Error> {
    if datadir::is_outdated(&*options.disk, &options.dir, data)? {
        return Err(Error::Outdated(options.dir.clone()));
    }
    Ok(())
}

/// Opens a data directory, assuming that its newest snapshot covers the log up to `covered`. If
/// that snapshot turns out to be corrupt, starts over and reads the whole WAL.
fn open_above(options: OpenOptions, covered: Index) -> Result<Opening, Error> {
    match open_log(&options, options.identity, covered)? {
        wal::OpenOutcome::Corrupt(corrupt) => repair::start(*corrupt, options, Vec::new()),
        wal::OpenOutcome::Intact(opened) if is_blank(&opened.recovered) => {
            Err(Error::Empty(options.dir))
        }
        wal::OpenOutcome::Intact(opened) => {
            let log_base = opened.recovered.base.0;
            let mut found = load_newest(&options, Some(log_base))?;
            if covered > Index(0) && self::covered(&found).0 < covered {
                drop(opened);
                return open_above(options, Index(0));
            }
            // An older snapshot and the WAL are preferred, because they restore lost values.
            if self::covered(&found).0 < log_base {
                found = accept_lost_values(&options, found)?;
            }
            let reached = self::covered(&found).0;
            match covers(&options.dir, reached, &found.corrupt, log_base) {
                Err(gap) => {
                    drop(found);
                    repair::start_snapshot(options, *opened, gap)
                }
                Ok(()) => open_intact(options, *opened, found),
            }
        }
    }
}

/// Opens a node whose WAL and snapshot are intact, unless they end before a membership that the
/// node has recorded as committed.
fn open_intact(
    options: OpenOptions,
    opened: wal::OpenedLog,
    found: snapshot::Recovery,
) -> Result<Opening, Error> {
    let stored = Recorded::read(&*options.disk, &options.dir, options.identity)?;
    let stored = stored.filter(|(_, data)| *data == options.identity.data).map(|(it, _)| it);
    let last = opened.log.last_index().max(covered(&found).0);
    if let Some(Recorded { latest, committed }) = &stored
        && *committed > last
        && latest.membership.members().len() > 1
    {
        let why = format!(
            "the log ends at entry {last}, before the membership ({}) that this node has recorded",
            recorded::names(&latest.membership)
        );
        return Ok(repair::lost(options, why, &latest.membership));
    }
    let mut opened = ready(options, opened, found)?;
    opened.node.record_membership(stored.as_ref().map(|stored| &stored.latest.membership));
    Ok(Opening::Ready(Box::new(opened)))
}

/// Loads the newest valid snapshot, and checks that this binary supports its feature level.
fn load_newest(
    options: &OpenOptions,
    log_base: Option<Index>,
) -> Result<snapshot::Recovery, Error> {
    let dir = snapshots_dir(&options.disk, &options.dir);
    dir.repair_main_file()?;
    remove_unfinished(&dir, log_base)?;
    supported(options, dir.newest(options.store)?)
}

/// Removes the files of unfinished snapshots. `log_base` is the base of the WAL, if it is known.
fn remove_unfinished(dir: &snapshot::Dir, log_base: Option<Index>) -> Result<(), store::Error> {
    let newest = dir.list()?.first().map_or(Index(0), |(index, _)| *index);
    if log_base.is_some_and(|base| newest >= base) {
        dir.remove_unfinished()
    } else {
        // The value files of a lost main file look unused, but may be the cluster's last copies.
        dir.remove_temporary()
    }
}

/// Replaces `found` with a newer snapshot that was skipped only because it has lost values.
fn accept_lost_values(
    options: &OpenOptions,
    found: snapshot::Recovery,
) -> Result<snapshot::Recovery, Error> {
    if found.corrupt.is_empty() {
        return Ok(found);
    }
    drop(found);
    let dir = snapshots_dir(&options.disk, &options.dir);
    supported(options, dir.newest_with_lost_values(options.store)?)
}

fn supported(
    options: &OpenOptions,
    found: snapshot::Recovery,
) -> Result<snapshot::Recovery, Error> {
    if let Some((store, _)) = &found.loaded {
        check_level(options, store.level(), &options.dir, "data directory")?;
    }
    Ok(found)
}

/// Checks that this binary supports the feature level that a file or directory needs.
pub(super) fn check_level(
    options: &OpenOptions,
    needed: Level,
    path: &Path,
    what: &'static str,
) -> Result<(), Error> {
    let supported = options.settings.levels.highest;
    if needed <= supported {
        return Ok(());
    }
    Err(Error::LevelTooHigh { path: path.to_owned(), what, needed, supported })
}

/// The last index that the newest valid snapshot covers, and its term.
pub(super) fn covered(found: &snapshot::Recovery) -> (Index, Term) {
    found.loaded.as_ref().map_or((Index(0), Term(0)), |(_, meta)| (meta.index, meta.term))
}

/// Checks that the snapshot, which ends at `covered`, reaches the start of the WAL.
pub(super) fn covers(
    dir: &Path,
    covered: Index,
    corrupt: &[store::Error],
    log_base: Index,
) -> Result<(), Error> {
    if covered >= log_base {
        return Ok(());
    }
    let corrupt: Vec<String> = corrupt.iter().map(ToString::to_string).collect();
    let detail =
        if corrupt.is_empty() { "there is no snapshot".to_owned() } else { corrupt.join("; ") };
    Err(Error::Gap { dir: dir.to_owned(), log_base, snapshot: covered, detail })
}

/// Builds a node from an intact WAL and the snapshot that precedes it.
fn ready(
    mut options: OpenOptions,
    opened: wal::OpenedLog,
    found: snapshot::Recovery,
) -> Result<Opened, Error> {
    let wal::OpenedLog { mut log, mut writer, mut recovered } = opened;
    let snapshots = snapshots_dir(&options.disk, &options.dir);
    let mut notes = std::mem::take(&mut recovered.notes);
    notes.extend(found.corrupt.iter().map(ToString::to_string));

    let (store, newest, snapshot_membership) = match found.loaded {
        Some((store, meta)) => {
            let membership = snapshot_membership(&options, &meta)?;
            (store, Some(SnapshotAt { index: meta.index, term: meta.term }), membership)
        }
        None => (Store::new(options.store)?, None, Membership::default()),
    };
    let covered = newest.as_ref().map_or(Index(0), |at| at.index);

    let (log_base, base_term) = recovered.base;
    let mut memberships = memberships(&options.dir, &log, &recovered)?;
    let mut entries = recovered.entries;
    let after = entries.iter().skip((covered.0 - log_base.0) as usize);
    let log_bytes = after.map(|meta| u64::from(meta.body_bytes)).sum();

    let mut base = (log_base, base_term);
    let term_at = |index: Index| match index.0 - log_base.0 {
        0 => Some(base_term),
        offset => entries.get(offset as usize - 1).map(|meta| meta.term),
    };
    if let Some(at) = &newest
        && term_at(at.index) != Some(at.term)
    {
        // The snapshot was installed, but a power failure lost the WAL's record of it.
        log.reset(at.index, at.term);
        let persisted = writer.write_and_sync(log.take_pending())?;
        log.on_persisted(persisted);
        entries.clear();
        base = (at.index, at.term);
    }

    // Quarantine corrupt snapshots only now that a valid one is loaded. Left in place, they could
    // count as one of the retained snapshots or be sent to peers.
    snapshots.quarantine(&found.corrupt)?;

    let mut hard_state = recovered.hard_state;
    hard_state.commit_index = hard_state.commit_index.max(covered);
    check_terms(&options.dir, hard_state.term, &entries)?;

    let next_read = first_read(options.raft.seed);
    let membership = MembershipAt { index: base.0, membership: snapshot_membership };
    let entries = entries.into_iter().map(|meta| EntryMeta {
        term: meta.term,
        bytes: meta.body_bytes,
        payload: match meta.kind {
            EntryKind::Noop => Payload::Noop,
            EntryKind::Command => Payload::Command,
            EntryKind::Membership => {
                memberships.remove(&meta.index).expect("every membership entry was decoded")
            }
        },
    });

    let promise = open_promise(&mut options, &mut notes)?;
    let promised_ms = promise.given_ms();
    let restored = Restored { hard_state, base, membership, promised_ms };
    let raft = Raft::new(options.raft, restored, entries);

    let newest_bytes = if newest.is_some() { store.bytes() } else { 0 };
    let disk_usage = DiskUsage::new(writer.free_bytes(), newest_bytes, snapshots.remainder());
    let settings = options.settings;
    let planner =
        Maintenance::new(settings.clone(), disk_usage, newest, log_bytes, &store.measures());

    let node = assemble(settings, raft, log, store, planner, next_read);
    Ok(Opened { node, writer, notes, promise })
}

/// Prepares the lease promise file. If the disk is too full to update it, leases are disabled.
fn open_promise(options: &mut OpenOptions, notes: &mut Vec<String>) -> Result<Promise, Error> {
    let usual_ms = u64::from(options.raft.election_ticks) * TICK_MS;
    let start = |own_ms| Promise::open(&options.disk, &options.dir, own_ms, usual_ms);
    match start(options.raft.promise_ms()) {
        Err(Error::Log(error @ wal::Error::NoSpace { .. })) => {
            notes.push(format!("lease_reads stays off until the next start: {error}"));
            options.raft.has_leases = false;
            start(0)
        }
        started => started,
    }
}

fn assemble(
    settings: Settings,
    raft: Raft,
    log: wal::Log,
    store: Store,
    maintenance: Maintenance,
    next_read: ReadId,
) -> Node {
    Node {
        settings,
        recorded_changes: raft.membership_changes(),
        commit_demand: Default::default(),
        value_reads: Default::default(),
        commit_hints: CommitHints::recovered(raft.hard_state().commit_index),
        raft,
        log,
        log_time: LogTime::opened(store.time_ms()),
        history_walk: None,
        early_compaction: None,
        lessor: Lessor::default(),
        renewals: Vec::new(),
        store,
        writes: VecDeque::new(),
        proposals: VecDeque::new(),
        growth: Growth::default(),
        restrictions: super::Restrictions::default(),
        reads: Reads::new(next_read),
        changes: Vec::new(),
        announcements: Announcements::default(),
        levels: BTreeMap::new(),
        raised: None,
        initial_level: Default::default(),
        maintenance,
        compacted: Vec::new(),
        visits_left: 0,
        delayed: Default::default(),
        is_displaced: false,
        waiters: Default::default(),
        comparison: StateComparison::default(),
        limits: ClusterLimits::default(),
        archive_hold: super::ArchiveHold::default(),
        outcomes: Outcomes::default(),
        leader_transfer: LeaderTransfer::default(),
    }
}

/// Checks that no log entry has a higher term than the persisted current term. The snapshot is
/// exempt, because it may become durable before the term is persisted.
fn check_terms(dir: &Path, term: Term, entries: &[wal::EntryMeta]) -> Result<(), Error> {
    match entries.last() {
        Some(last) if last.term > term => {
            let reason =
                format!("the WAL ends in term {}, after the node's current term", last.term);
            Err(Error::Inconsistent { dir: dir.to_owned(), reason })
        }
        Some(_) | None => Ok(()),
    }
}

/// The ID of the data directory, generated when it was created.
pub fn data_id(options: &OpenOptions) -> Result<DataId, Error> {
    Ok(identity(options)?.data)
}

/// The first read ID, which differs on each start. Otherwise a late response meant for the previous
/// process could confirm a new read with a stale index.
fn first_read(seed: u64) -> ReadId {
    let spread = (seed ^ seed >> 32).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    // Start in the lower half of the range, so that the IDs cannot overflow.
    ReadId(spread >> 1)
}

pub(super) fn open_log(
    options: &OpenOptions,
    identity: wal::Identity,
    covered: Index,
) -> Result<wal::OpenOutcome, Error> {
    let dir = datadir::wal_dir(&options.dir);
    Ok(wal::open_above(Arc::clone(&options.disk), &dir, identity, options.log, covered)?)
}

/// The expected identity, with the data directory ID stored on disk. A new directory gets the ID
/// from `options`.
pub(super) fn identity(options: &OpenOptions) -> Result<wal::Identity, Error> {
    let found = match wal::identity(&*options.disk, &datadir::wal_dir(&options.dir)) {
        Err(wal::Error::Empty(_)) => None,
        Err(wal::Error::Disk(error)) if error.is_not_found() => None,
        found => Some(found?),
    };
    // The rest of the identity is checked when the WAL is opened.
    let data = found.map_or(options.identity.data, |found| found.data);
    Ok(wal::Identity { data, ..options.identity })
}

pub(super) fn snapshot_membership(
    options: &OpenOptions,
    meta: &SnapshotMeta,
) -> Result<Membership, Error> {
    let inconsistent = |reason| Error::Inconsistent { dir: options.dir.clone(), reason };
    if meta.cluster != options.identity.cluster {
        return Err(inconsistent(format!("snapshot {} belongs to another cluster", meta.index)));
    }
    proto::decode(&meta.membership, "membership")
        .and_then(wire::check_membership)
        .map_err(|error| inconsistent(format!("the snapshot at {} holds a {error}", meta.index)))
}

/// Reads all membership entries in the WAL.
fn memberships(
    dir: &Path,
    log: &wal::Log,
    recovered: &wal::RecoveredState,
) -> Result<BTreeMap<Index, Payload>, Error> {
    let entries = recovered.entries.iter().filter(|entry| entry.kind == EntryKind::Membership);
    let payload = |entry: &wal::EntryMeta| {
        let body = log.entry(entry.index)?.body;
        let payload = wire::payload(entry.kind, &body).map_err(|error| Error::Inconsistent {
            dir: dir.to_owned(),
            reason: format!("the WAL holds a {error} at index {}", entry.index),
        })?;
        Ok((entry.index, payload))
    };
    entries.map(payload).collect()
}
