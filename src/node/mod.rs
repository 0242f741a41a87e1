//! The node: the Raft core, the WAL and the store, combined into a deterministic event loop.
//!
//! One iteration is called a *turn*. It consumes an [`Input`], and produces an [`Output`] and a
//! [`Response`] for each completed request. [`Node::step_in`] steps the core and produces the WAL
//! writes and messages. [`Node::step_out`] then applies and responds, so no message waits for the
//! store. [`open()`] opens a data directory, and `requests` handles client requests. Threads and
//! clocks are in [`run`]; networking is in `server`.
//!
//! # Invariants
//!
//! - A write is acknowledged only after it is committed and applied.
//! - A read gets a [`ReadView`] only after the store has applied its read index.
//! - A response that reflects new state is left in [`Output::responses`], so that the driver can
//!   publish that state first.
//! - Below the floor of the feature level, no write is appended or forwarded (see `members`).
//! - Writes that are pending when leadership is lost get `Unknown`.
//! - A turn applies at most two slices of the committed commands (see `apply`).
//! - The driver limits the requests that it admits, which bounds every queue here.

mod addresses;
mod admission;
mod apply;
mod archive;
mod authorization;
mod checkpoints;
mod cluster_limits;
mod commit_index;
mod delayed_writes;
mod divergence;
mod error;
mod history_walk;
mod io;
mod layout;
mod lessor;
mod log_time;
mod maintenance;
mod members;
mod open;
mod promise;
mod range_counts;
mod reads;
mod recorded;
mod requests;
mod response;
pub mod run;
mod settings;
mod stamps;
mod status;
mod transfer;
mod value_read_job;
mod value_reads;
mod value_repair;
mod wire;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

pub use addresses::Peer;
pub use admission::{Admission, PeerRejection};
pub use archive::{ArchiveHold, CommittedEntries};
pub use authorization::{ClientIdentity, Origin, permissions_of};
pub use divergence::Divergence;
pub use error::Error;
pub use io::{
    AddressEvent, CheckpointJob, CompactionJob, Forward, Forwarded, Input, Output,
    ReceivedSnapshot, Request, RequestBody, SendResult, SnapshotAt,
};
pub use layout::snapshots_dir;
pub use maintenance::ReaderEviction;
pub use members::MembersVersion;
pub use open::create::{
    admission_of, check, check_without_lock, init, init_learner, is_superseded,
};
pub(crate) use open::predecessors::Predecessors;
pub use open::repair::{Repair, RepairRequest, RepairStatus};
pub use open::restore::{
    NewCluster, State, adopt_origin, restore, restore_at, restore_in_term, restore_state,
};
pub use open::salvage::{Salvaged, salvage, salvage_intact};
pub use open::stopped::StoppedNode;
pub use open::truncation::{Truncation, check_truncation, truncate_log};
pub use open::{OpenOptions, Opened, Opening, data_id, open};
pub use promise::Promise;
pub use recorded::known_membership;
pub use response::{Mailbox, ReadView, Responder, Response, Responses, Slot};
pub use settings::{MemoryLimits, Retention, Settings};
pub use status::{Outcomes, Stats};
pub use transfer::{DiscardPolicy, InstallError, Transfer};
pub use value_read_job::{ValueReadJob, ValueReadResult};
pub use value_repair::{ValueRepairOutcome, ValueRepairPass, ValueRepairStep};
pub use wire::{check_membership, decode_message};

use crate::proto::client::Refusal;
use crate::proto::command::Level;
use crate::proto::lease::LeaseId;
use crate::proto::peer::{FETCH_BYTES_MAX, FetchEntries};
use crate::raft::{
    self, Effects, Event, Index, Message, NodeId, Raft, RoleKind, Term, Write, WriteId,
};
use crate::store::{CompactedShards, OperationCounts, Reader, Store};
use crate::wal::{self, Batch, BatchBuilder, Entry, Log, Ordinal};
use addresses::Announcements;
use authorization::Restrictions;
use checkpoints::Waiters;
use cluster_limits::ClusterLimits;
use commit_index::{CommitDemand, CommitHints};
use delayed_writes::DelayedWrites;
use divergence::StateComparison;
use history_walk::HistoryWalk;
use lessor::Lessor;
use log_time::LogTime;
pub use maintenance::Shortage;
use maintenance::{Growth, Maintenance};
use members::{LeaderTransfer, WaitingChange};
use reads::Reads;
use requests::Proposal;
use value_reads::ValueReads;

/// The state of one node: its Raft core, WAL and store, and the requests in progress.
pub struct Node {
    settings: Settings,
    raft: Raft,
    log: Log,
    store: Store,
    /// Raft writes that are not yet durable, each with the sequence number of its WAL record.
    writes: VecDeque<(WriteId, Ordinal)>,
    /// The leader's proposals that are not yet applied, by index.
    proposals: VecDeque<Proposal>,
    /// The store capacity reserved for `proposals`.
    growth: Growth,
    delayed: DelayedWrites,
    /// The keys that this turn may still visit in order to admit writes.
    visits_left: usize,
    /// See [`Input::is_displaced`].
    is_displaced: bool,
    restrictions: Restrictions,
    reads: Reads,
    value_reads: ValueReads,
    /// Membership changes in progress.
    changes: Vec<WaitingChange>,
    /// The value of [`Raft::membership_changes`] when the membership was last recorded.
    recorded_changes: u64,
    /// Addresses that members announced on their own connections.
    announcements: Announcements,
    /// The highest supported feature level that each member advertised.
    levels: BTreeMap<NodeId, Level>,
    /// The term and level of this leader's last proposal to raise the feature level.
    raised: Option<(Term, Level)>,
    /// See [`Node::require_initial_level`].
    initial_level: Level,
    maintenance: Maintenance,
    /// Compacted shards that have yet to replace the originals; `None` for a failed compaction.
    compacted: Vec<Option<CompactedShards>>,
    waiters: Waiters,
    comparison: StateComparison,
    log_time: LogTime,
    history_walk: Option<HistoryWalk>,
    /// The last compaction that this node proposed in order to free space.
    early_compaction: Option<(crate::proto::command::Revision, Shortage)>,
    lessor: Lessor,
    /// Lease keep-alives that must be proposed to the log in the next event-loop iteration.
    renewals: Vec<(Responder, LeaseId)>,
    limits: ClusterLimits,
    archive_hold: ArchiveHold,
    outcomes: Outcomes,
    leader_transfer: LeaderTransfer,
    commit_hints: CommitHints,
    commit_demand: CommitDemand,
}

impl Node {
    /// The first half of an event-loop iteration: turns input into WAL writes and messages.
    pub fn step_in(&mut self, input: &mut Input, output: &mut Output) {
        self.raft.set_now(input.clock_ms);
        self.log_time.set_now(input);
        let unapplied = self.store.applied_index().next()..=self.raft.last_index();
        self.lessor.set_now(input.clock_ms, unapplied);
        self.commit_demand.advance(input);
        if input.is_displaced && !self.is_displaced {
            self.is_displaced = true;
            self.step(Event::Withdraw, None, output);
        }

        // Idle ticks precede all other input, so they never shorten a timeout that it restarts.
        let idle_ticks = std::mem::take(&mut input.idle_ticks);
        for _ in 0..idle_ticks {
            self.step(Event::Tick, None, output);
        }

        for persisted in input.persisted.drain(..) {
            self.on_persisted(persisted, output);
        }
        self.update_limits(input, output);
        self.report_resources(output);

        // Install snapshots first: the leader's next `AppendEntries` assumes they are installed.
        for received in input.snapshots_received.drain(..) {
            self.on_snapshot_received(received, output);
        }
        for (message, batch) in input.messages.drain(..) {
            if batch.as_ref().is_some_and(|batch| self.should_defer_entries(&message, batch)) {
                continue;
            }
            let is_chosen = matches!(message.body, raft::Body::TimeoutNow);
            self.step(Event::Receive(message), batch, output);
            if is_chosen {
                self.leader_transfer.transferee_term = self.term();
            }
        }

        self.take_peer_events(input, output);
        if let Some(hold) = input.archive_hold.take() {
            self.archive_hold = hold;
        }
        self.take_maintenance_input(input, output);

        let ticks = std::mem::take(&mut input.ticks);
        self.value_reads.advance(ticks);
        for _ in idle_ticks..ticks {
            self.step(Event::Tick, None, output);
        }
        if ticks > 0 {
            self.follow_addresses(ticks, output);
            self.maybe_purge(output);
        }

        self.maybe_transfer_leadership(input.clock_ms, output);
        if std::mem::take(&mut input.transfer) {
            self.step(Event::Transfer(None), None, output);
        }

        self.take_requests(input, output);
        self.start_value_reads(output);

        output.log_work.extend(self.log.take_pending());
        self.publish_commit_index(ticks, output);
        output.log_work.extend(self.log.take_pending());
    }

    /// Handles what the connections to peers report besides Raft messages.
    fn take_peer_events(&mut self, input: &mut Input, output: &mut Output) {
        for (from, peer_hash) in input.state_hashes.drain(..) {
            let members = self.raft.membership();
            let found = self.comparison.on_peer_hash(from, peer_hash, self.raft.id(), members);
            output.divergences.extend(found);
        }
        for (connection, event) in input.addresses.drain(..) {
            self.announcements.on_event(connection, event);
        }
        for members in input.reported.drain(..) {
            self.step(Event::MembershipReported(members), None, output);
        }
        for peer in input.unreachable.drain(..) {
            self.step(Event::Unreachable(peer), None, output);
        }
        for hint in input.exit_hints.drain(..) {
            self.step(Event::ExitHint(hint), None, output);
        }
    }

    /// The number of ticks after which the node needs a turn even without input; at least 1. The
    /// earlier ticks need none of their own: see [`Input::idle_ticks`].
    pub fn ticks_until_due(&self) -> u32 {
        let is_applying = self.store.applied_index() < self.raft.hard_state().commit_index;
        let is_waiting = !self.delayed.is_empty() || self.raise_level_command().is_some();
        let limit = if is_applying || is_waiting { 1 } else { SLEEP_TICKS_MAX };
        let others = [self.ticks_until_hint(false), self.lessor.ticks_until_due()];
        others.into_iter().flatten().fold(self.raft.ticks_until_due(), u32::min).clamp(1, limit)
    }

    /// The second half of an event-loop iteration: applies committed entries, and produces the
    /// responses that waited for them.
    pub fn step_out(&mut self, output: &mut Output) {
        self.apply_committed(output);
        if !self.store.has_unfinished_command() {
            for compacted in std::mem::take(&mut self.compacted) {
                self.on_compacted(compacted, output);
            }
        }
        self.lessor.follow(self.leads_own_term(), &mut self.store);
        self.lessor.inherit_slice(&self.store, self.settings.slice_keys);
        self.complete_changes(&mut output.responses);
        self.complete_reads(&mut output.responses);
        output.has_more_work |= !self.renewals.is_empty() || self.lessor.is_inheriting();
        self.maintain(output);
        if output.failure.is_none() {
            self.check_invariants();
        }
    }

    /// Whether this node is the leader, and has admitted every entry that it has yet to apply.
    fn leads_own_term(&self) -> bool {
        self.raft.role() == RoleKind::Leader && self.has_applied_earlier_terms()
    }

    /// Steps the Raft core and queues its effects. `batch` holds the entries of `event`.
    fn step(&mut self, event: Event, batch: Option<Batch>, output: &mut Output) -> Effects {
        self.raft.step(event);
        let mut effects = self.raft.take_effects();
        let mut batch = batch;
        if self.recorded_changes != self.raft.membership_changes() {
            self.record_membership(None);
        }
        for (id, write) in effects.writes.drain(..) {
            let ordinal = self.write(write, &mut batch);
            self.writes.push_back((id, ordinal));
        }
        for message in effects.messages.drain(..) {
            match self.entries_of(&message) {
                Ok(batches) => output.messages.push((message, batches)),
                // A leader that cannot read its WAL must stop, so that another node takes over.
                Err(error) => output.failure = Some(error),
            }
        }
        output.send_snapshots.append(&mut effects.send_snapshots);
        output.conflicts.append(&mut effects.conflicts);
        output.lost = output.lost.or(effects.lost);
        for (id, index) in effects.reads.drain(..) {
            self.reads.confirmed(id, index);
        }
        for id in effects.reads_refused.drain(..) {
            self.refuse_reads(id);
        }
        if let Some((id, refused)) = &effects.change_aborted {
            self.abort_change(*id, refused, output);
        }
        self.on_roles(&effects);
        output.roles.append(&mut effects.roles);
        effects
    }

    fn write(&mut self, write: Write, batch: &mut Option<Batch>) -> Ordinal {
        match write {
            Write::Hard(hard_state) => self.log.save_hard_state(hard_state),
            Write::Noop { index, term } => {
                let mut builder = BatchBuilder::new(index);
                builder.push(term, raft::EntryKind::Noop, &[]);
                self.append(builder.finish())
            }
            Write::Membership { index, term, body } => {
                let mut builder = BatchBuilder::new(index);
                builder.push(term, raft::EntryKind::Membership, &body);
                self.append(builder.finish())
            }
            Write::Proposed { first, .. } => {
                let batch = batch.take().expect("a Propose event has an entry batch");
                assert_eq!(batch.first_index(), first, "the batch starts at the wrong log index");
                self.append(batch)
            }
            Write::Received { first, .. } => {
                let batch = batch.take().expect("AppendEntries comes with its entries");
                self.append(batch.slice_from(first))
            }
            Write::Truncate { from } => self.log.truncate(from),
            Write::Reset { index, term } => self.log.reset(index, term),
        }
    }

    fn append(&mut self, batch: Batch) -> Ordinal {
        self.maintenance.on_activity(batch.byte_len());
        self.log.append(batch)
    }

    /// Reads the entries that an outgoing message refers to.
    fn entries_of(&self, message: &Message) -> Result<Vec<Batch>, wal::Error> {
        let raft::Body::AppendEntries { prev_log_index, ref entries, .. } = message.body else {
            return Ok(Vec::new());
        };
        if entries.is_empty() {
            return Ok(Vec::new());
        }
        let first = prev_log_index.next();
        let last = prev_log_index.plus(entries.len() as u64);
        self.log.read(first, last, usize::MAX)
    }

    fn on_persisted(&mut self, persisted: crate::wal::Persisted, output: &mut Output) {
        if self.maintenance.disk.on_persisted(&persisted) {
            self.maintenance.update_disk_space(&self.usage());
        }
        self.log.on_persisted(persisted);
        let ordinal = self.log.persisted();
        let mut durable = None;
        while self.writes.front().is_some_and(|&(_, write)| write <= ordinal) {
            durable = self.writes.pop_front().map(|(id, _)| id);
        }
        if let Some(id) = durable {
            self.step(Event::Persisted(id), None, output);
        }
    }

    fn on_roles(&mut self, effects: &Effects) {
        let lost_leadership = effects.roles.iter().any(|&(_, role)| role != RoleKind::Leader)
            && self.raft.role() != RoleKind::Leader;
        if lost_leadership {
            self.abandon_proposals();
            self.abandon_deferred_writes();
            self.abandon_changes();
            self.renewals.drain(..).for_each(|(responder, _)| responder.refuse(Refusal::Unknown));
        }
    }

    /// The Raft core, for inspection.
    pub fn core(&self) -> &Raft {
        &self.raft
    }

    /// See [`Raft::set_round_trips`].
    pub fn set_round_trips(&mut self, round_trips: BTreeMap<raft::NodeId, Duration>) {
        self.raft.set_round_trips(round_trips);
    }

    pub fn applied(&self) -> (Index, u64) {
        (self.store.applied_index(), self.store.state_hash())
    }

    /// Whether the entry after the applied index has been applied in part.
    pub fn has_unfinished_command(&self) -> bool {
        self.store.has_unfinished_command()
    }

    pub fn operations(&self) -> OperationCounts {
        self.store.operations()
    }

    /// The size of the commands that wait for storage maintenance.
    pub fn delayed_bytes(&self) -> usize {
        self.delayed.bytes
    }

    /// See [`Input::is_displaced`].
    pub fn is_displaced(&self) -> bool {
        self.is_displaced
    }

    pub fn reader(&self) -> Reader {
        self.store.reader()
    }

    /// Reads one log entry, from memory or disk.
    ///
    /// # Errors
    /// If the entry has been purged or is corrupt.
    pub fn entry(&self, index: Index) -> Result<Entry, wal::Error> {
        self.log.entry(index)
    }

    /// The entries that a peer requested to repair its WAL, if this node has them.
    pub fn fetch(&self, want: &FetchEntries) -> Option<Batch> {
        fetch(&self.log, want)
    }

    pub fn leader(&self) -> Option<raft::NodeId> {
        self.raft.leader()
    }

    pub fn role(&self) -> RoleKind {
        self.raft.role()
    }

    /// Whether this node is the leader and is transferring leadership.
    pub fn is_transferring(&self) -> bool {
        self.raft.role() == RoleKind::Leader && self.raft.transferee().is_some()
    }

    pub fn newest_snapshot(&self) -> Option<&SnapshotAt> {
        self.maintenance.newest()
    }

    pub fn term(&self) -> Term {
        self.raft.hard_state().term
    }

    /// Checks the invariants between the Raft core, the WAL and the store after every turn, so that
    /// a node that violates one sends nothing further.
    ///
    /// # Panics
    /// If an invariant is violated.
    fn check_invariants(&self) {
        let applied = self.store.applied_index();
        let commit_index = self.raft.hard_state().commit_index;
        assert!(applied <= commit_index, "applied {applied} exceeds committed {commit_index}");
        let logged = self.log.last_index();
        let known = self.raft.last_index();
        assert_eq!(logged, known, "the WAL and the Raft core end at different entries");
        let (base, _) = self.log.base();
        assert!(base <= applied, "the log base {base} exceeds the applied index {applied}");
        let covered = self.maintenance.newest().map(|at| at.index);
        assert!(covered.is_none_or(|it| base <= it), "no snapshot covers the log base {base}");
        self.check_waiting();
    }

    /// Checks that every waiting request can still complete.
    fn check_waiting(&self) {
        let applied = self.store.applied_index();
        if let Some((first, last)) = self.proposals.front().zip(self.proposals.back()) {
            assert_eq!(self.raft.role(), RoleKind::Leader, "a non-leader has pending proposals");
            let is_open = applied < first.index && last.index <= self.raft.last_index();
            assert!(
                is_open,
                "pending proposals {} to {} must be in the log, after applied index {applied}",
                first.index, last.index
            );
        } else {
            assert!(self.growth.is_none(), "store capacity is reserved, but no write is pending");
        }
        let read = self.reads.first_ready();
        assert!(read.is_none_or(|index| index > applied), "a ready read was not served");
    }
}

/// Reads the entries that a peer requested from an intact WAL.
fn fetch(log: &Log, want: &FetchEntries) -> Option<Batch> {
    let FetchEntries { first, last, anchor } = *want;
    let is_here = log.term(anchor.0) == Some(anchor.1) && first >= log.first_index();
    if !is_here || first > last || last > anchor.0 {
        return None;
    }
    // Entries that cannot be read here may be readable on another node.
    let batches = log.read(first, last, FETCH_BYTES_MAX).ok()?;
    let mut builder = BatchBuilder::new(first);
    for (meta, body) in batches.iter().flat_map(Batch::borrowed) {
        builder.push(meta.term, meta.kind, body);
    }
    Some(builder.finish())
}

/// The longest time without a turn, which bounds the delay of all work that has no exact deadline.
/// Tokio wakes up to 64 ms early for a timer, which must still be after the next heartbeat.
const SLEEP_TICKS_MAX: u32 = 18;
