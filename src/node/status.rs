//! The node's status and statistics, built from counters that its components already keep, and
//! published after each event-loop iteration.

use super::{Node, ReaderEviction, Settings};
use crate::proto::client::{PeerStatus, RoleName, Status};
use crate::proto::report::UndoObstacle;
use crate::proto::size::{PlainBytes, StoredBytes};
use crate::raft::{NodeId, RoleKind};
use crate::store::{DictionarySet, OperationCounts};
use crate::wal::DiskSpace;

/// The status of a node that has applied nothing and does not vote.
pub(super) fn blank(settings: &Settings, id: NodeId) -> Status {
    let name = settings.name.clone();
    let cluster = settings.cluster.clone();
    let version = env!("QUICRAFT_VERSION").to_owned();
    let level_supported = settings.levels.highest;
    Status { node_id: id.0, name, cluster, version, level_supported, ..Status::default() }
}

/// Statistics for metrics that are not part of the status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Counts of client writes by outcome.
    pub outcomes: Outcomes,
    pub operations: OperationCounts,
    /// Client writes that are in the log but not yet applied.
    pub writes_open: u64,
    /// The number of open client sessions.
    pub sessions: u64,
    /// The live keys, plus the deleted keys that no memory compaction has removed yet.
    pub retained_keys: u64,
    /// Bytes of the store that are unused or needed only by older revisions.
    pub dead_bytes: u64,
    /// The store's memory beyond its counted size: unevicted values, and replaced shards.
    pub transient_bytes: u64,
    /// How much larger the store would be without compression, and with its live values in memory.
    pub saved_bytes: u64,
    pub read_cache_bytes: u64,
    /// The share of the large values that counts toward `store_max`.
    pub cached_permille: u64,
    /// An estimate of how much the store can grow if it discards as much history as it may.
    pub store_available_bytes: StoredBytes,
    /// An upper bound on how much of its history the store has space to write again.
    pub restorable_bytes: PlainBytes,
    /// An estimate of the history in the store's size that gives way to new data.
    pub discardable_bytes: u64,
    pub undo_obstacle: Option<UndoObstacle>,
    /// The dictionaries that the store's values use.
    pub dictionaries: DictionarySet,
    /// Whether the disk is full, so that writes that add data are rejected.
    pub is_disk_full: bool,
    /// Whether such writes are rejected, or wait for disk space.
    pub lacks_headroom: bool,
    /// Whether the store is full, so that writes that add data are rejected.
    pub is_store_full: bool,
    /// The member whose `store_max` limits the store, if it is smaller than this node's.
    pub store_limited_by: Option<u64>,
    /// A member whose full disk leaves no quorum with space, so that new data is rejected.
    pub disks_limited_by: Option<u64>,
    /// A running voter whose disk is full, whether or not the quorum needs it.
    pub full_voter: Option<u64>,
    /// The store size that this node would need, if it is too small to catch up with the leader.
    pub store_bytes_needed: Option<u64>,
    /// Whether even the disk reserve is used up, so that the WAL is waiting for space.
    pub waits_for_space: bool,
    /// Whether this node follows a leader that leaves the feature level below the floor.
    pub is_held_below_floor: bool,
    /// Which long reads must release the replaced memory or files that the node needs.
    pub reader_eviction: ReaderEviction,
    /// The index that precedes the first entry in the WAL.
    pub log_base: u64,
}

/// Counts of client writes by outcome since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcomes {
    pub applied: u64,
    /// Writes rejected before they were appended to the log.
    pub refused: u64,
    /// Writes that were in the log but not applied when leadership was lost.
    pub unknown: u64,
}

impl Node {
    pub fn stats(&self) -> Stats {
        let usage = &self.usage();
        Stats {
            outcomes: self.outcomes,
            operations: self.store.operations(),
            writes_open: self.proposals.len() as u64,
            sessions: self.store.sessions() as u64,
            retained_keys: self.store.nodes(),
            dead_bytes: usage.store.cheap_superseded,
            read_cache_bytes: self.store.read_cache().bytes(),
            cached_permille: self.store.cached_permille(),
            transient_bytes: self.store.unevicted_bytes() + self.store.retired_bytes(),
            saved_bytes: self.store.saved_bytes()
                + self.store.uncached_bytes().saturating_sub(usage.store.known_garbage),
            store_available_bytes: self.maintenance.store_available_bytes(usage),
            restorable_bytes: self.maintenance.restorable_bytes(usage),
            discardable_bytes: self.maintenance.discardable_bytes(usage),
            undo_obstacle: self.undo_obstacle(usage),
            dictionaries: self.store.used_dictionaries(),
            is_disk_full: self.maintenance.disk.space() != DiskSpace::Available,
            lacks_headroom: !self.maintenance.disk.has_headroom(),
            is_store_full: self.maintenance.is_known_full(usage),
            store_limited_by: self.store_limited_by().map(|NodeId(id)| id),
            disks_limited_by: self.disks_limited_by().map(|NodeId(id)| id),
            full_voter: self.full_voter().map(|NodeId(id)| id),
            store_bytes_needed: self.store_bytes_needed(),
            waits_for_space: self.maintenance.disk.space() == DiskSpace::Exhausted,
            is_held_below_floor: self.is_below_floor()
                && self.remote_leader().is_some()
                && self.has_applied_earlier_terms(),
            reader_eviction: self.maintenance.reader_eviction(),
            log_base: self.log.base().0.0,
        }
    }

    pub fn status(&self) -> Status {
        let mut status = blank(&self.settings, self.raft.id());
        self.refresh(&mut status);
        status
    }

    /// Updates an earlier status of this node in place.
    pub fn refresh(&self, status: &mut Status) {
        let hard = self.raft.hard_state();
        status.role = match self.raft.role() {
            RoleKind::Follower => RoleName::Follower,
            RoleKind::PreCandidate => RoleName::PreCandidate,
            RoleKind::Candidate => RoleName::Candidate,
            RoleKind::Leader => RoleName::Leader,
        };
        status.term = hard.term.0;
        status.leader = self.raft.leader().map(|NodeId(id)| id);
        status.commit_index = hard.commit_index.0;
        status.level = self.store.level();
        status.applied_index = self.store.applied_index().0;
        status.revision = self.store.revision().0;
        status.leases = self.store.leases() as u64;
        status.last_log_index = self.raft.last_index().0;
        status.durable_index = self.raft.durable_index().0;
        status.snapshot_index = self.maintenance.newest_index().0;
        status.log_bytes = self.raft.log_bytes();
        status.keys = self.store.keys();
        status.store_bytes = self.store.counted_bytes();
        status.oldest_revision = self.store.oldest().0;
        status.state_hash = self.store.state_hash();
        status.is_disk_full = self.maintenance.disk.space() != DiskSpace::Available;
        let followers = self.raft.followers().into_iter();
        status.peers.clear();
        status.peers.extend(followers.map(|follower| PeerStatus {
            id: follower.id.0,
            match_index: follower.match_index.0,
            alive: follower.is_alive,
        }));
    }
}
