//! The Raft consensus core, as a deterministic state machine without I/O.
//!
//! Citations refer to Ongaro and Ousterhout, *In Search of an Understandable Consensus Algorithm*
//! ("Raft"), and to Ongaro's dissertation ("thesis").
//!
//! [`Raft::step`] handles one [`Event`] and never fails. The resulting [`Effects`] accumulate until
//! the caller takes them, and the caller writes, sends and applies. Time advances through
//! [`Event::Tick`] and randomness comes from a seed, so the same seed and events always produce the
//! same effects.
//!
//! Each RPC has one file that contains both the sender and the receiver: `election`, `replication`,
//! `commit_notice`, `read`, `snapshot` and `rollback`. `membership` defines the members, `change`
//! and `quorum_check` change them, and `permissions` decides which messages each may send. They
//! build on `log` (terms by index), `progress` (the leader's view of a follower), `durability` and
//! `quorum`. `latency` adapts to slow disks, and `restriction` to members that lack space.
//! `failover` decides when a leader has failed, and in which order the voters campaign.
//!
//! # Invariants
//!
//! - The core never sees a command's bytes: entries are (index, term, kind, length).
//! - Writes are asynchronous, and `Persisted` acknowledges them by ID. A node counts itself toward
//!   a commit, acknowledges entries and grants votes only once they are durable. So fsync runs in
//!   parallel with replication (thesis 10.2.1), and a slow disk does not delay heartbeats.
//! - A message is sent only after the term and vote that it reflects are durable.
//! - Input from peers never triggers an assertion. The core's own state is asserted after every
//!   event (`check_invariants`).

mod ack_timer;
mod change;
mod commit_notice;
mod durability;
mod effects;
mod election;
mod failover;
mod latency;
mod lease;
mod log;
mod membership;
mod message;
mod pace;
mod peer_urls;
mod permissions;
mod progress;
mod quorum;
mod quorum_check;
mod read;
mod receive;
mod refusal;
mod replication;
mod restriction;
mod role;
mod rollback;
mod snapshot;
mod types;
mod write_streak;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use commit_notice::NOTICE_ROUND;
pub use effects::{Effects, Refused, Write};
pub use lease::TICK_MS;
pub use membership::{Bootstrap, Change, Contact, Learner, MemberKey, Membership, MembershipAt};
pub use message::{Body, EntryMeta, Event, ExitHint, Message, Payload, ReadId, WriteId};
pub use permissions::{PeerMessage, PeerState, Roster};
pub use refusal::ChangeRefused;
pub use role::RoleKind;
pub use types::{
    DataId, EntryKind, FENCED_MAX, HardState, INDEX_MAX, Index, MEMBERS_MAX, NodeId, Restriction,
    Term,
};
pub use write_streak::WriteStreak;

use durability::Durability;
use failover::Suspicion;
use latency::ElectionBackoff;
use log::Log;
use role::{Follower, Role};

/// Raft settings. Durations are in ticks of [`TICK_MS`].
#[derive(Clone, Debug)]
pub struct Config {
    pub id: NodeId,
    /// The election timeout. While there is no leader, it is randomized up to twice this value.
    pub election_ticks: u32,
    /// The maximum interval between a leader's heartbeats.
    pub heartbeat_ticks: u32,
    /// Seeds the randomized election timeouts. Should differ between nodes and between restarts.
    pub seed: u64,
    /// Maximum size of the entries in one message. A single larger entry is still sent.
    pub append_bytes_max: u64,
    /// Maximum number of entries in one message.
    pub append_entries_max: usize,
    /// Maximum unacknowledged bytes in flight to one follower.
    pub window_bytes_max: u64,
    /// Maximum bytes of uncommitted proposals. Further proposals are rejected.
    pub uncommitted_bytes_max: u64,
    /// Enables lease reads as leader, and lease promises as follower. This setting and the election
    /// timeout may differ between nodes.
    pub has_leases: bool,
    /// The ID of this node's data directory.
    pub data: DataId,
    pub member_key: MemberKey,
}

/// The persistent state recovered at startup.
#[derive(Clone, Debug)]
pub struct Restored {
    /// Term, vote and commit index.
    pub hard_state: HardState,
    /// The index and term of the entry that precedes the first log entry.
    pub base: (Index, Term),
    /// The membership in effect just before the first log entry.
    pub membership: MembershipAt,
    /// The longest lease promise that this node may have made before the restart; see
    /// [`Config::promise_ms`].
    pub promised_ms: u64,
}

/// The Raft state machine of one node.
#[derive(Debug)]
pub struct Raft {
    config: Config,
    hard: HardState,
    role: Role,
    log: Log,
    /// A committed membership that is newer than the log, if another node has reported one.
    reported: Option<MembershipAt>,
    durability: Durability,
    /// The monotonic time last passed to [`Raft::set_now`].
    now_ms: u64,
    /// Ticks until this node's promise not to vote (for lease reads) expires.
    promise_ticks: u32,
    effects: Effects,
    election_elapsed: u32,
    election_timeout: u32,
    backoff: ElectionBackoff,
    suspicion: Option<Suspicion>,
    /// See [`Event::Withdraw`].
    is_withdrawn: bool,
    restrictions: BTreeMap<NodeId, Restriction>,
    round_trips: BTreeMap<NodeId, Duration>,
    random_state: u64,
}

/// The leader's view of one follower.
#[derive(Clone, Copy, Debug)]
pub struct FollowerStatus {
    pub id: NodeId,
    pub match_index: Index,
    /// Whether the follower responded within the election timeout.
    pub is_alive: bool,
}

impl Raft {
    /// Starts as a follower with the recovered state and log entries, all of which are durable. A
    /// sole voter campaigns immediately.
    ///
    /// # Panics
    /// If the configuration is invalid or the recovered state is inconsistent. The caller validates
    /// both first and reports a proper error.
    pub fn new(
        config: Config,
        restored: Restored,
        entries: impl IntoIterator<Item = EntryMeta>,
    ) -> Raft {
        assert!(config.heartbeat_ticks >= 1, "the heartbeat interval is zero");
        assert!(config.election_ticks > config.heartbeat_ticks, "election timeout is too short");
        assert!(config.append_entries_max >= 1, "a message must fit at least one entry");

        let (base, base_term) = restored.base;
        let mut log = Log::new(base, base_term, restored.membership);
        for meta in entries {
            log.append(meta);
        }

        let mut hard = restored.hard_state;
        hard.commit_index = hard.commit_index.clamp(base, log.last_index());

        // The snapshot's term may exceed the persisted term after a crash, so adopt it. This node
        // cannot have voted in that term, because voting would have persisted the term.
        let is_behind = hard.term < log.last_term();
        if is_behind {
            hard.term = log.last_term();
            hard.voted_for = None;
        }

        let durability = Durability::new(log.last_index());
        let random_state = config.seed ^ config.id.0.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let mut raft = Raft {
            config,
            hard,
            role: Role::Follower(Follower::default()),
            log,
            reported: None,
            durability,
            now_ms: 0,
            promise_ticks: 0,
            effects: Effects::default(),
            election_elapsed: 0,
            election_timeout: 0,
            backoff: ElectionBackoff::default(),
            suspicion: None,
            is_withdrawn: false,
            restrictions: BTreeMap::new(),
            round_trips: BTreeMap::new(),
            random_state,
        };
        if is_behind {
            raft.save_hard_state();
        }

        raft.reset_election_timer();
        let members = raft.log.membership();
        raft.promise_ticks = raft.restored_promise_ticks(restored.promised_ms, members);
        if members.voters == BTreeSet::from([raft.config.id]) && !members.is_joint() {
            // A sole voter campaigns immediately, since no other node can become leader.
            raft.election_timeout = 1;
        }

        raft.check_invariants();
        raft
    }

    pub fn step(&mut self, event: Event) {
        self.dispatch(event);
        self.maybe_finish_quorum_check();
        self.check_invariants();
    }

    /// Returns the effects of all events since the last call.
    pub fn take_effects(&mut self) -> Effects {
        std::mem::take(&mut self.effects)
    }

    pub fn id(&self) -> NodeId {
        self.config.id
    }

    pub fn data(&self) -> DataId {
        self.config.data
    }

    pub fn member_key(&self) -> MemberKey {
        self.config.member_key
    }

    pub fn role(&self) -> RoleKind {
        self.role.kind()
    }

    /// Term, vote and commit index, durable or not.
    pub fn hard_state(&self) -> HardState {
        self.hard
    }

    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Follower(follower) => follower.leader,
            Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.config.id),
        }
    }

    pub fn last_index(&self) -> Index {
        self.log.last_index()
    }

    /// The total size of the entries in the log.
    pub fn log_bytes(&self) -> u64 {
        self.log.bytes()
    }

    /// The total size of the committed entries after `index`. Counting stops at `limit`.
    pub fn committed_bytes_after(&self, index: Index, limit: u64) -> u64 {
        self.log.bytes_between(index, self.hard.commit_index, limit)
    }

    /// The last log index that is durable on this node.
    pub fn durable_index(&self) -> Index {
        self.durability.index()
    }

    /// The term of an entry, if the log still has it.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// The effective membership: the latest in the log, committed or not.
    pub fn membership(&self) -> &Membership {
        self.log.membership()
    }

    /// The effective membership, with the index of its entry.
    pub fn latest_membership(&self) -> &MembershipAt {
        self.log.latest_membership()
    }

    /// A counter that increases whenever the effective membership changes.
    pub fn membership_changes(&self) -> u64 {
        self.log.membership_changes()
    }

    /// A value that changes whenever the effective, committed or reported membership changes.
    pub fn membership_version(&self) -> (u64, Index, Index) {
        let reported = self.reported.as_ref().map_or(Index(0), |at| at.index);
        let committed = self.membership_at(self.hard.commit_index).index;
        (self.log.membership_changes(), committed, reported)
    }

    /// The memberships known to this node, used to authorize peers.
    pub fn roster(&self) -> Roster<'_> {
        let latest = self.log.latest_membership();
        let reported = self.reported.as_ref().filter(|at| at.index > latest.index);
        Roster {
            latest: &latest.membership,
            committed: &self.membership_at(self.hard.commit_index).membership,
            reported: reported.map(|at| &at.membership),
        }
    }

    /// Whether this node's member ID is bound to another data directory, so it cannot participate.
    pub fn is_superseded(&self) -> bool {
        self.roster().peer_state(self.config.id, self.config.data) == PeerState::DataDirMismatch
    }

    /// Adopts a membership reported by another node if it is newer than all known ones.
    fn on_membership_reported(&mut self, members: MembershipAt) {
        let newest = self.reported.as_ref().map_or(Index(0), |at| at.index);
        let is_newer = members.index > newest.max(self.log.latest_membership().index);
        if is_newer && members.membership.is_sane() && members.index.0 < INDEX_MAX {
            self.reported = Some(members);
        }
    }

    pub fn membership_at(&self, index: Index) -> &MembershipAt {
        self.log.membership_at(index)
    }

    /// The leader's view of each follower; empty on other nodes.
    pub fn followers(&self) -> Vec<FollowerStatus> {
        let Role::Leader(leader) = &self.role else { return Vec::new() };
        let timeout = self.config.election_ticks;
        let peers = leader.peers.iter();
        peers
            .map(|(&id, p)| FollowerStatus {
                id,
                match_index: p.match_index,
                is_alive: p.silent_ticks < timeout,
            })
            .collect()
    }

    /// Bytes that this leader has proposed but not committed. Exceeds
    /// [`Config::uncommitted_bytes_max`] by at most one proposal.
    pub fn uncommitted_bytes(&self) -> u64 {
        let Role::Leader(leader) = &self.role else { return 0 };
        leader.uncommitted_bytes
    }

    /// The target of the leadership transfer in progress.
    pub fn transferee(&self) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        leader.transfer.as_ref().map(|transfer| transfer.to)
    }

    /// The number of ticks until a heartbeat or an election may be due; at least 1. The caller may
    /// deliver the earlier ticks late, provided that they precede the events that followed them.
    ///
    /// A follower counts each tick of the second half of its election timeout as it happens, so a
    /// pause of its own process cannot use up the timeout.
    pub fn ticks_until_due(&self) -> u32 {
        let ticks = match &self.role {
            Role::Leader(leader) if leader.transfer.is_none() => {
                self.config.heartbeat_ticks.saturating_sub(leader.heartbeat_elapsed)
            }
            Role::Follower(Follower { leader: Some(_), .. }) if self.suspicion.is_none() => {
                (self.config.election_ticks / 2).saturating_sub(self.election_elapsed)
            }
            Role::Leader(_) | Role::Follower(_) | Role::Candidate(_) => 1,
        };
        ticks.max(1)
    }

    /// Whether [`Event::Persisted`] may have an effect now. If not, the caller may delay it until
    /// the next event: a leader's own fsync commits nothing before enough followers have responded.
    pub fn awaits_persistence(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return true };
        let reachable = self.log.membership().quorum_index(|voter| {
            leader.peers.get(&voter).map_or(self.log.last_index(), |peer| peer.match_index)
        });
        reachable > self.hard.commit_index
            || leader.quorum_check.is_some()
            || !self.durability.is_hard_state_durable()
    }

    /// All members except this node.
    fn peers(&self) -> BTreeSet<NodeId> {
        let mut members = self.log.membership().members();
        members.remove(&self.config.id);
        members
    }

    fn send(&mut self, to: NodeId, body: Body) {
        self.send_with_term(to, self.hard.term, body);
    }

    fn send_with_term(&mut self, to: NodeId, term: Term, body: Body) {
        let message = Message { from: self.config.id, data: self.config.data, to, term, body };
        if self.durability.is_hard_state_durable() {
            self.effects.messages.push(message);
        } else if !self.durability.is_full() {
            self.durability.defer(message);
        }
    }

    fn save_hard_state(&mut self) {
        let id = self.durability.on_hard_state();
        self.effects.writes.push((id, Write::Hard(self.hard)));
    }

    /// The next pseudorandom number (splitmix64).
    fn random(&mut self) -> u64 {
        self.random_state = self.random_state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.random_state;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// Becomes a follower in `term`, of `leader` if it is known.
    fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        assert!(term >= self.hard.term, "the term decreased: {term} < {}", self.hard.term);
        self.refuse_reads();
        if term > self.hard.term {
            self.hard.term = term;
            self.hard.voted_for = None;
            self.save_hard_state();
        }
        self.reset_election_timer();
        self.change_role(Role::Follower(Follower { leader, ..Follower::default() }));
    }

    fn change_role(&mut self, role: Role) {
        let before = self.role.kind();
        self.role = role;
        if self.role.kind() != before {
            self.effects.roles.push((self.hard.term, self.role.kind()));
        }
        self.check_invariants();
    }

    /// Asserts the invariants that hold between events.
    fn check_invariants(&self) {
        let last = self.log.last_index();
        assert!(self.hard.commit_index <= last, "commit {} > last {last}", self.hard.commit_index);
        assert!(self.log.base() <= self.hard.commit_index, "an uncommitted entry was compacted");
        assert!(self.durability.index() <= last, "durable {} > {last}", self.durability.index());
        assert!(self.log.last_term() <= self.hard.term, "an entry is newer than the current term");
        match &self.role {
            Role::Follower(follower) => {
                assert!(follower.verified_index <= last, "{} > {last}", follower.verified_index);
                assert!(follower.leader != Some(self.config.id), "a node cannot follow itself");
            }
            Role::Candidate(candidate) => {
                let own_vote = self.hard.voted_for == Some(self.config.id);
                assert!(candidate.pre || own_vote, "a candidate did not vote for itself");
            }
            Role::Leader(leader) => {
                let own_term = self.log.term_at(leader.noop_index) == Some(self.hard.term)
                    || leader.noop_index < self.log.base();
                assert!(own_term, "the leader's first entry is not from its current term");
                assert!(
                    !leader.peers.contains_key(&self.config.id),
                    "the leader is listed among its own peers"
                );
            }
        }
    }

    /// One tick: elections, heartbeats, check-quorum, timeouts.
    fn on_tick(&mut self) {
        self.election_elapsed = self.election_elapsed.saturating_add(1);
        self.promise_ticks = self.promise_ticks.saturating_sub(1);
        self.durability.on_tick();
        self.backoff.on_tick(self.durability.is_hard_state_durable());
        match &mut self.role {
            Role::Follower(follower) => {
                follower.reads.values_mut().for_each(|age| *age += 1);
                self.refuse_old_reads();
                self.maybe_campaign();
            }
            Role::Candidate(_) => self.maybe_campaign(),
            Role::Leader(_) => self.on_leader_tick(),
        }
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            // A follower without a leader rejects the requests of its own caller.
            Event::Tick
            | Event::Receive(_)
            | Event::Persisted(_)
            | Event::ExitHint(_)
            | Event::SnapshotReceived { .. }
                if self.is_withdrawn => {}
            Event::Withdraw => {
                self.is_withdrawn = true;
                self.become_follower(self.hard.term, None);
            }

            Event::Tick => self.on_tick(),
            Event::Receive(message) => self.receive(message),
            Event::Propose(bytes) => self.on_propose(&bytes),
            Event::Read(id) => self.on_read(id),
            Event::Persisted(id) => self.on_persisted(id),
            Event::Unreachable(peer) => self.on_unreachable(peer),
            Event::ExitHint(hint) => self.on_exit_hint(hint),
            Event::Compact(index) => self.on_compact(index),
            Event::SnapshotSent { to, index } => self.on_snapshot_sent(to, index),
            Event::SnapshotReceived { from, data, term, index, index_term, membership } => {
                self.on_snapshot_received(from, data, term, index, index_term, membership);
            }
            Event::BroadcastCommit => self.send_commit_notices(),
            Event::RequestNotices(wanted) => self.request_notices(wanted),
            Event::DiskBlocking => self.on_disk_blocking(),
            Event::Restrict(restrictions) => self.on_restrict(restrictions),
            Event::Transfer(to) => self.on_transfer(to),
            Event::MembershipReported(members) => self.on_membership_reported(members),
            Event::ChangeMembers { change, contacts } => self.on_change_members(&change, contacts),
            Event::RecordAddresses(contacts) => self.on_record_addresses(contacts),
        }
    }
}
