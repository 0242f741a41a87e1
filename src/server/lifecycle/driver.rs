//! Runs the node's event loop on the runtime's thread.
//!
//! Each iteration (a "turn") drains the inbox, steps Raft, appends to the WAL, wakes the fsync
//! thread, queues peer messages, then applies entries, publishes the new state and responds. A
//! turn takes all pending input, so batches grow with load. A busy node also yields to the other
//! tasks, so that input accumulates and messages are sent before entries are applied. The only
//! timer is the next tick that is due.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::batching::{Batching, Writes};
use super::displaced;
use super::former_cluster::ElectionDelay;
use super::notices::Notices;
use super::read_cache::ReadCacheLimit;
use super::ticker::Ticker;
use crate::node::run::{Threads, clock_ns};
use crate::node::{Admission, Divergence, Input, MembersVersion, Node, Output};
use crate::proto::client::Status;
use crate::proto::level::Levels;
use crate::raft::{Index, NodeId, RoleKind};
use crate::server::activity::wall_clock_ms;
use crate::server::backups;
use crate::server::error::{Restart, Stop};
use crate::server::monitoring::slow::lasting::SustainedCauses;
use crate::server::monitoring::syncs::LogSyncs;
use crate::server::monitoring::timing::Timing;
use crate::server::peers::first_member::FirstMemberProbe;
use crate::server::peers::forward::Forwarder;
use crate::server::peers::links::Links;
use crate::server::peers::lost_values::ValueRepair;
use crate::server::peers::restored;
use crate::server::peers::{discovery, snapshots};
use crate::server::{Error, LeaderContact, Phase, Service};
use crate::{task, wal};

pub(crate) struct Driver {
    pub(crate) node: Node,
    /// Scratch buffer in which the next node status is built, then swapped with the published one.
    pub(crate) status: Status,
    pub(crate) threads: Threads,
    pub(crate) service: Arc<Service>,
    pub(crate) links: Links,
    pub(crate) value_repair: ValueRepair,
    /// Forwards client writes when another node is the leader.
    pub(crate) forwarder: Forwarder,
    /// For how many more turns without a batch of requests or entries the node counts as busy.
    pub(crate) busy_turns: u32,
    pub(super) batching: Batching,
    pub(crate) leader: Option<NodeId>,
    /// The membership version last applied to the peer links and to connection admission.
    pub(crate) members: Option<MembersVersion>,
    pub(crate) leaderless: Leaderless,
    pub(super) election_delay: ElectionDelay,
    pub(crate) first_member: FirstMemberProbe,
    pub(crate) notices: Notices,
    pub(super) read_cache: ReadCacheLimit,
    pub(crate) timing: Timing,
    pub(crate) syncs: LogSyncs,
    pub(crate) causes: SustainedCauses,
    /// The commit index at startup; `None` once it has been applied.
    pub(crate) replay_until: Option<Index>,
}

impl Driver {
    /// Runs the event loop until `shutdown`, then transfers leadership and stops cleanly.
    ///
    /// # Errors
    /// A restart, or a fatal error after which no write can be acknowledged, such as a WAL failure.
    pub(crate) async fn run(mut self, shutdown: impl Future<Output = ()>) -> Result<(), Stop> {
        let mut ticker = Ticker::new(Instant::now());
        let mut input = Input::default();
        let mut output = Output::default();
        let mut shutdown = std::pin::pin!(shutdown);
        let mut stopping_since: Option<Instant> = None;
        loop {
            tokio::select! {
                biased;
                () = &mut shutdown, if stopping_since.is_none() => {
                    self.replay_until = None;
                    self.service.activity.enter(Phase::Stopping);
                    stopping_since = Some(Instant::now());
                    self.update_round_trips();
                    input.transfer = true;
                }
                () = self.service.inbox.notifier.notified() => {}
                () = sleep_until(ticker.deadline()) => {}
            }
            // Input from other threads must not starve the tasks of this one.
            tokio::task::coop::consume_budget().await;
            // Yield to the network reader tasks, so that this iteration batches their input.
            self.yield_if_busy(YIELDS_BEFORE).await;
            if let Err(error) = self.turn(&mut ticker, &mut input, &mut output).await {
                // Background threads must exit before the data directory can be reopened.
                self.threads.stop(false);
                return Err(error);
            }
            if self.timing.has_responses() {
                // Yield so that the frontends can write the responses.
                self.yield_if_busy(1).await;
                self.timing.written(&self.node, &self.service.limits.accounts);
            }
            if stopping_since.is_some_and(|since| !self.should_delay_shutdown(since.elapsed())) {
                break;
            }
            let needs_tick = stopping_since.is_some() || self.batching.may_hold_writes();
            let due_ticks = if needs_tick { 1 } else { self.node.ticks_until_due() };
            self.causes.due_ticks = ticker.schedule(due_ticks);
            if self.threads.await_sync(self.node.core().awaits_persistence()) {
                self.service.inbox.notifier.notify_one();
            }
        }
        self.links.flush().await;
        self.threads.sync(self.node.last_records());
        backups::flush_at_shutdown(&self.service, &self.node).await;
        let waits = self.node.can_checkpoint_at_shutdown();
        if waits && let Some(last) = self.node.last_checkpoint() {
            self.threads.checkpoint(last);
        }
        match self.threads.shut_down(waits, &mut self.node).failure {
            Some(error) => Err(Error::Log(error).into()),
            None => Ok(()),
        }
    }

    /// Whether shutdown should wait for a leadership transfer, or for etcd connections to drain,
    /// because etcd clients never retry a write that may be in flight.
    fn should_delay_shutdown(&self, waited: Duration) -> bool {
        let calls = self.service.metrics.calls.get();
        let has_connections = calls.is_some_and(|calls| calls.has_connections());
        waited < DRAIN_TIMEOUT && (self.node.is_transferring() || has_connections)
    }

    /// Lets the other tasks run, unless there is too little work to be worth the system calls.
    async fn yield_if_busy(&mut self, times: usize) {
        let times = if self.busy_turns > 0 { times } else { 0 };
        for _ in 0..times {
            tokio::task::yield_now().await;
        }
    }

    /// Collects all input that arrived since the last event-loop iteration.
    fn gather(&mut self, ticker: &mut Ticker, input: &mut Input) -> Result<(), Stop> {
        let deadline = ticker.deadline();
        let ticks = ticker.take(Instant::now(), self.node.core().late_ticks_max());
        if ticks.total > ticks.idle {
            self.timing.ticked(deadline);
        }
        input.ticks = ticks.total;
        self.service.inbox.take(input);
        self.election_delay.filter(input, &self.node, &self.links);
        input.idle_ticks = ticks.idle;
        input.has_watchers = self.service.watches.hub.watchers() > 0;
        let entries = input.messages.iter().flat_map(|(_, batch)| batch).map(|batch| batch.len());
        let work = input.requests.len() + entries.sum::<usize>();
        self.busy_turns =
            if work >= BUSY_BATCH { BUSY_TURNS } else { self.busy_turns.saturating_sub(1) };
        input.was_read |= self.service.was_read.swap(false, Ordering::Relaxed);
        let reports = self.threads.take_reports();
        if matches!(&reports.failure, Some(wal::Error::Disk(error)) if error.is_not_found()) {
            self.service.disk.guard().displace();
        }
        input.is_displaced = self.service.is_displaced();
        let shutdown_reason = self.service.membership.take_shutdown_reason();
        if input.is_displaced {
            // Any other reason to stop would lose the data in memory.
            shutdown_reason.filter(displaced::permits).map_or(Ok(()), Err)?;
        } else {
            self.check_stop(reports.failure, shutdown_reason, reports.restart_from)?;
        }
        self.timing.was_sync_early = reports.is_sync_silent;
        input.persisted = reports.persisted;
        self.syncs.ended_ns = self.syncs.ended_ns.max(reports.persisted_ns);
        input.compacted = reports.compacted;
        input.written_bytes = reports.written_bytes;
        input.checkpoints = reports.checkpoints;
        input.snapshot_is_corrupt |= reports.snapshot_is_corrupt;
        input.remainder = reports.remainder;
        input.now_ms = wall_clock_ms();
        if input.checkpoints.iter().any(Option::is_some) {
            self.service.metrics.checkpoints.succeeded_s.set(input.now_ms / 1000);
        }
        Ok(())
    }

    /// Returns the first of the reasons to stop that applies.
    fn check_stop(
        &self,
        failure: Option<wal::Error>,
        shutdown_reason: Option<Stop>,
        restart_from: Option<Index>,
    ) -> Result<(), Stop> {
        if let Some(error) = failure {
            return Err(Error::Log(error).into());
        }
        match shutdown_reason {
            Some(Stop::Restart(Restart::AdoptOrigin(it)))
                if !restored::accept(&self.service, &Admission::of(&self.node), it) => {}
            Some(reason) => return Err(reason),
            None => {}
        }
        restart_from.map_or(Ok(()), |index| Err(Restart::LoadSnapshot { index }.into()))
    }

    /// Queues the turn's messages, snapshots and forwarded requests for the peers.
    fn send(&mut self, output: &mut Output, started_ns: u64) {
        self.send_sync_time(started_ns);
        output.resources.drain(..).for_each(|(to, own)| self.links.send_resources(to, &own));
        self.timing.sending(&output.messages);
        self.links.send(output.messages.drain(..));
        for to in output.send_snapshots.drain(..) {
            let service = Arc::clone(&self.service);
            let connection = self.links.connection(to);
            let newest = self.node.newest_snapshot().map(|at| at.index);
            let term = self.node.term();
            let name = self.node.name_of(to);
            let order = snapshots::SendRequest { to, name, term, newest };
            snapshots::send(service, connection, order);
        }
        if !output.forwards.is_empty() {
            self.forwarder.send(&self.links, &mut output.forwards);
        }
    }

    async fn turn(
        &mut self,
        ticker: &mut Ticker,
        input: &mut Input,
        output: &mut Output,
    ) -> Result<(), Stop> {
        self.gather(ticker, input)?;
        let started_ns = clock_ns();
        input.clock_ms = started_ns / 1_000_000;
        let arrived_ns = std::mem::take(&mut input.arrived_ns);
        self.service.activity.turn(input.clock_ms);
        self.service.pulse.beat(input.clock_ms);
        self.node.step_in(input, output);
        self.threads.sync(std::mem::take(&mut output.log_work));
        self.follow_members();
        let sends = !output.messages.is_empty() || !output.forwards.is_empty();
        let new_writes = output.writes + output.forwards.len() as u64;
        self.send(output, started_ns);
        let responses = self.forwarder.take_responses();
        self.timing.stepped(
            &self.node,
            output,
            arrived_ns,
            started_ns,
            &self.service.monitoring.slow_syncs,
        );
        if sends {
            // Let the peer tasks send first, so that applying entries never delays replication.
            self.yield_if_busy(YIELDS).await;
        }
        self.timing.applying(&self.node);
        self.node.step_out(output);
        self.timing.applied(&self.node, started_ns);
        for (responder, response) in responses {
            output.responses.push(responder, response);
        }
        self.publish(output, input.clock_ms);
        self.hold_writes(new_writes, started_ns);
        self.dispatch(output);
        self.value_repair.maybe_start(&self.node, &self.service, &self.links, started_ns);
        self.report(output);
        self.notices.log_due(&self.node, &self.service.auditor);
        let Service { metrics, monitoring, .. } = &*self.service;
        self.causes.update(started_ns, &self.node, metrics, monitoring);
        self.check_leaderless();
        self.first_member.poll(&self.node, self.links.context(), input.clock_ms);
        self.check_consistency(output)?;
        if std::mem::take(&mut output.has_more_work) {
            self.service.inbox.notifier.notify_one();
            // Awaiting an already signaled notifier does not yield to other tasks or timers.
            // Without this yield, the node would be unresponsive until a long backlog is applied.
            tokio::task::yield_now().await;
        }
        if let Some(needed) = output.level {
            return Err(Error::LevelTooHigh { needed, supported: Levels::OWN.highest }.into());
        }
        match (output.failure.take(), output.unknown) {
            (Some(error), _) => Err(Error::Log(error).into()),
            (None, Some(index)) => Err(Error::NewerEntry { index }.into()),
            (None, None) => Ok(()),
        }
    }

    /// Tells the inbox whether writes wait for the round of replication that is in progress.
    fn hold_writes(&mut self, new: u64, now_ns: u64) {
        let open = self.service.published().stats.writes_open + self.forwarder.pending() as u64;
        self.service.inbox.hold_writes(|waiting| {
            self.batching.after_turn(Writes { new, open, waiting: waiting as u64 }, now_ns)
        });
    }

    /// Reports a slow WAL fsync to the leader, before the append response that the fsync delayed.
    fn send_sync_time(&mut self, now_ns: u64) {
        let core = self.node.core();
        let slow = self.syncs.turn(core.last_index(), core.durable_index(), now_ns);
        let Some(time) = slow else { return };
        self.service.monitoring.slow_syncs.record(core.id(), time);
        if let Some(leader) = core.leader() {
            self.links.send_sync_time(leader, time);
        }
    }

    /// Dispatches work to the background threads, and sends the state hash to peers.
    fn dispatch(&self, output: &mut Output) {
        self.threads.set_positions(&self.node);
        // Free unused memory before the next compaction allocates more.
        self.threads.free(std::mem::take(&mut output.unused_arenas));
        if let Some(job) = output.compaction.take() {
            self.threads.compact(job);
        }
        if let Some(job) = output.checkpoint.take() {
            self.threads.checkpoint(job);
        }
        if let Some(shard) = output.catch_up.take() {
            self.threads.catch_up(shard);
        }
        for job in output.value_reads.drain(..) {
            // A hung read must not keep the ports open after the event loop has stopped.
            let service = Arc::downgrade(&self.service);
            task::spawn_blocking(move || {
                let result = job.run();
                if let Some(service) = service.upgrade() {
                    service.inbox.update(|input| input.value_reads.push(result));
                }
            });
        }
        if let Some(hash) = output.state_hash.take() {
            self.links.send_state_hash(hash);
        }
    }

    /// Publishes the node's status and read view for other tasks, then sends the turn's responses,
    /// and then wakes the watches.
    fn publish(&mut self, output: &mut Output, clock_ms: u64) {
        self.node.refresh(&mut self.status);
        let applied_index = self.status.applied_index;
        let view = self.node.read_view();
        let numbers = self.node.stats();
        let store_bytes = self.status.store_bytes + numbers.transient_bytes;
        self.service.limits.accounts.etcd.set_store_bytes(store_bytes);
        self.read_cache.update(self.node.read_cache(), &self.service, store_bytes, clock_ms);
        self.service.compressor.use_newest(view.reader.dictionaries());
        self.service.access_rules.set_leader(self.status.leader == Some(self.status.node_id));

        self.service.publish(&view, |published| {
            std::mem::swap(&mut published.status, &mut self.status);
            published.stats = numbers;
            published.lost_followers.clear();
            published.lost_followers.extend(self.node.core().lost_followers());
        });
        output.responses.send();
        let matched = self.service.watches.hub.advance(&view.reader, view.at);
        output.has_more_work |= matched < view.at;

        if let Some(last) = self.replay_until {
            let (applied, _) = self.node.applied();
            self.service.activity.replayed(applied);
            if applied >= last {
                self.replay_until = None;
                self.service.activity.enter(Phase::Running);
            }
        }
        // After the swap, `self.status` belongs to the previous turn.
        if self.status.applied_index != applied_index {
            self.service.entries_published.notify_waiters();
        }
    }

    fn update_round_trips(&mut self) {
        let traffic = &self.service.monitoring.traffic;
        let members = self.node.core().membership().members().into_iter();
        let round_trips = members.filter_map(|id| Some((id, traffic.link(id)?.rtt()))).collect();
        self.node.set_round_trips(round_trips);
    }

    /// Passes the current leader and membership to the peer links and to connection admission.
    fn follow_members(&mut self) {
        let leader = self.node.leader().map(|leader| (leader, self.node.term()));
        self.service.membership.set_leader(leader);
        self.forwarder.follow(self.node.leader());
        let version = self.node.members_version();
        if self.members != Some(version) {
            self.members = Some(version);
            self.links.follow(self.node.peers());
            // A leader that has been removed transfers its leadership.
            self.update_round_trips();
            let members = self.node.member_infos();
            self.service.published().members = members;
            self.service.membership.admission.send_replace(Arc::new(Admission::of(&self.node)));
            if self.node.core().is_superseded() {
                let by = "the replicated log".to_owned();
                self.service.membership.shut_down(Error::Superseded { by });
            }
        }
    }

    /// While there is no leader, queries peers for the membership, since the local log may not
    /// include the leader. Also logs which initial members a new cluster is waiting for.
    fn check_leaderless(&mut self) {
        let now = Instant::now();
        let leaderless = &mut self.leaderless;
        let has_leader = self.node.leader().is_some();
        if !has_leader || now >= leaderless.since + leaderless.timeout {
            // The auth state may be stale after a leaderless period or a process suspension.
            self.service.auth_is_current.store(false, Ordering::Relaxed);
        }
        if has_leader {
            (leaderless.since, leaderless.noticed) = (now, None);
            let is_isolated = self.node.core().is_isolated_leader();
            let contact =
                if is_isolated { LeaderContact::Interrupted } else { LeaderContact::Present };
            return self.service.watches.set_leader_contact(contact);
        }
        let noticed = *leaderless.noticed.get_or_insert(now);
        // As in etcd, a stream that requires a leader outlasts three election timeouts.
        let timeout = LEADERLESS_WATCH_TIMEOUT.max(leaderless.timeout * 3 / 2);
        let is_lost = now >= noticed + timeout;
        let contact = if is_lost { LeaderContact::Lost } else { LeaderContact::Interrupted };
        self.service.watches.set_leader_contact(contact);
        let membership = self.node.core().membership();
        let is_blank = membership.members().is_empty();
        let is_bootstrapping = membership.is_bootstrapping();
        let is_time = is_blank
            || self.election_delay.needs_discovery(&self.node)
            || now >= leaderless.since + leaderless.timeout;
        if is_time && now >= leaderless.next_discovery {
            leaderless.next_discovery = now + DISCOVERY_INTERVAL;
            for (name, addresses) in self.node.known_nodes() {
                task::spawn(discovery::query(Arc::clone(self.links.context()), name, addresses));
            }
        }
        if is_bootstrapping && now >= leaderless.next_log {
            leaderless.next_log = now + LOG_INTERVAL;
            let missing = self.links.missing().join(", ");
            if let Some(peer) = self.service.membership.bootstrapped_peer() {
                tracing::warn!(
                    "not bootstrapping a new cluster, because the cluster already exists according \
                     to {peer}; waiting for its leader. If this member has lost its data, see \
                     `quicraft manual membership-rules.md#majority-without-its-data`"
                );
            } else if !missing.is_empty() {
                let needed = match self.node.core().member_key() {
                    crate::raft::MemberKey::Name => "all",
                    crate::raft::MemberKey::PeerUrls => "a majority of the",
                };
                tracing::warn!(
                    "waiting for {needed} initial members to bootstrap the cluster: cannot reach \
                     {missing} yet"
                );
            }
        }
    }

    /// Returns an error, which stops the node, if its log or store conflicts with its peers'.
    fn check_consistency(&self, output: &mut Output) -> Result<(), Error> {
        if let Some((leader, index)) = output.lost {
            return Err(Error::LostEntries { by: self.node.name_of(leader), index });
        }
        if let Some((peer, index)) = output.conflicts.drain(..).next() {
            return Err(Error::Contradicted { by: self.node.name_of(peer), index });
        }
        for Divergence { index, own, others, stops } in output.divergences.drain(..) {
            self.service.metrics.turns.events.divergences.add(1);
            let others: Vec<String> = others
                .iter()
                .map(|(&id, hash)| format!("{} has {hash:016x}", self.node.name_of(id)))
                .collect();
            let others = others.join(", ");
            if stops {
                return Err(Error::Diverged { name: self.service.name(), index, own, others });
            }
            tracing::error!(
                "state hashes differ after entry {index}: this node has {own:016x}, {others}; \
                 nodes in the minority will shut down"
            );
        }
        Ok(())
    }

    /// Logs and counts role and leader changes.
    fn report(&mut self, output: &mut Output) {
        let events = &self.service.metrics.turns.events;
        for (term, role) in output.roles.drain(..) {
            match role {
                RoleKind::Leader => tracing::info!("became leader in term {term}"),
                RoleKind::Candidate => {
                    events.elections.add(1);
                    tracing::info!("started an election in term {term}");
                }
                RoleKind::Follower | RoleKind::PreCandidate => {
                    events.prevotes.add(u64::from(role == RoleKind::PreCandidate));
                    tracing::debug!("{role:?} in term {term}");
                }
            }
        }
        if self.node.leader() != self.leader {
            self.leader = self.node.leader();
            events.leader_changes.add(u64::from(self.leader.is_some()));
            let own = self.node.role() == RoleKind::Leader;
            match self.leader {
                Some(leader) if !own => {
                    let name = self.node.name_of(leader);
                    tracing::info!("following leader {name} in term {}", self.node.term());
                }
                Some(_) => {}
                None => tracing::info!("no leader"),
            }
        }
    }
}

/// Tracks how long the node has been without a leader.
pub(crate) struct Leaderless {
    /// How long to wait without a leader before querying peers for the membership.
    timeout: Duration,
    /// When the node last had a leader.
    since: Instant,
    /// When the node found that it has no leader, which is much later if it was suspended.
    noticed: Option<Instant>,
    next_discovery: Instant,
    /// When to next log the initial members that are unreachable.
    next_log: Instant,
}

impl Leaderless {
    pub(crate) fn new(timeout: Duration) -> Leaderless {
        let now = Instant::now();
        let next_log = now + BOOTSTRAP_GRACE;
        Leaderless { timeout, since: now, noticed: None, next_discovery: now, next_log }
    }
}

/// How long shutdown waits for a leadership transfer, and for etcd connections to drain.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum time for which a node without a leader keeps all watches open.
const LEADERLESS_WATCH_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a node without a leader queries its peers for the membership.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// How often the missing initial members of a new cluster are logged.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// A turn with at least this many requests and received entries makes the node busy.
const BUSY_BATCH: usize = 4;
/// The turns for which the node then stays busy. Several turns complete each batch.
const BUSY_TURNS: u32 = 16;
/// Number of yields to other tasks before each event-loop iteration, so that input accumulates.
const YIELDS_BEFORE: usize = 2;
/// Number of yields to other tasks between sending messages and applying entries.
const YIELDS: usize = 4;
/// Delay before missing initial members are first logged. A normal bootstrap finishes sooner.
const BOOTSTRAP_GRACE: Duration = Duration::from_secs(2);
