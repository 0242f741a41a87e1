//! A single-threaded cluster with in-memory disks. Each round ticks every node once and delivers
//! messages in order.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use quicraft::disk::{Disk, MemDisk};
use quicraft::node::{self, Input, Node, OpenOptions, Opening, Output, RequestBody, Settings};
use quicraft::proto;
use quicraft::proto::client::Status;
use quicraft::proto::command::{Command, Level, Outcome, Principal, SessionId};
use quicraft::proto::level::Levels;
use quicraft::proto::peer::FetchEntries;
use quicraft::raft::{
    Body, Bootstrap, Config, DataId, Index, MemberKey, Message, NodeId, ReadId, RoleKind,
};
use quicraft::store;
use quicraft::wal::{self, Batch, Writer};

use crate::responses::{Response, Responses};
use crate::snapshots::{Lost, checkpoint, compact};

pub(crate) struct TestNode {
    pub(crate) disk: MemDisk,
    pub(crate) dir: PathBuf,
    pub(crate) running: Option<(Node, Writer)>,
    pub(crate) input: Input,
    pub(crate) responses: Responses,
    /// Whether the last turn has asked for another one.
    pub(crate) has_more_work: bool,
}

impl TestNode {
    /// Whether the turns of this node or of its peers have left it anything to process.
    fn needs_turn(&self) -> bool {
        let input = &self.input;
        self.has_more_work
            || !input.messages.is_empty()
            || !input.persisted.is_empty()
            || !input.resources.is_empty()
            || !input.compacted.is_empty()
            || !input.value_reads.is_empty()
            || !input.checkpoints.is_empty()
            || !input.snapshots_sent.is_empty()
            || !input.snapshots_received.is_empty()
    }
}

pub(crate) struct Cluster {
    pub(crate) cells: Vec<TestNode>,
    pub(crate) isolated: Option<usize>,
    /// The node whose disk hangs.
    hung: Option<usize>,
    /// The time on all clocks, wall and monotonic. It advances only when a test changes it.
    pub(crate) now_ms: u64,
    /// How far each node's wall clock is ahead.
    pub(crate) ahead_ms: Vec<i64>,
    /// Which background work is dropped or fails.
    pub(crate) lost: Lost,
    pub(crate) snapshot_log_bytes: u64,
    pub(crate) replay_bytes: Option<u64>,
    pub(crate) snapshot_copies: Option<store::snapshot::Copies>,
    pub(crate) store_bytes_max: u64,
    pub(crate) slice_keys: usize,
    pub(crate) quota_bytes: Option<u64>,
    pub(crate) memory: node::MemoryLimits,
    pub(crate) retention: node::Retention,
    /// The largest store that any node has had at the end of a turn.
    pub(crate) store_bytes_peak: u64,
    /// A node whose compactions do not report back, and their results.
    pub(crate) delayed_compactions: Option<(usize, Vec<Option<store::CompactedShards>>)>,
    /// A node whose value reads do not run, and those reads.
    pub(crate) delayed_reads: Option<(usize, Vec<node::ValueReadJob>)>,
    /// The nodes that start with another store limit.
    pub(crate) smaller_stores: std::collections::BTreeMap<usize, u64>,
    next_request: u64,
    starts: u64,
    pub(crate) snapshots_sent: usize,
    /// The index of an unknown command at which a node had to stop.
    pub(crate) unknown: Option<Index>,
    /// The unsupported feature level that made a node stop.
    pub(crate) level: Option<Level>,
    /// The feature levels that each node knows.
    pub(crate) levels: Vec<Levels>,
    /// The store options for nodes that start from now on.
    pub(crate) store: store::Options,
    /// The nodes that a leader has found to have lost acknowledged entries.
    pub(crate) outdated: BTreeSet<usize>,
    /// The IDs of all read index requests that followers sent.
    pub(crate) read_ids: Vec<ReadId>,
    /// The messages that were delivered since a test set this to `Some`.
    pub(crate) delivered: Option<Vec<Message>>,
}

pub(crate) fn disk(disk: &MemDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

pub(crate) const CLUSTER: [u8; 16] = *b"cluster of tests";
pub(crate) const STORE: store::Options = store::Options::new(256 << 20, 7);

/// The bootstrap configuration of a cluster of `size` nodes.
pub(crate) fn bootstrap(size: usize) -> Bootstrap {
    Bootstrap::of((1..=size as u64).map(|id| (NodeId(id), format!("n{id}"))))
}

impl Cluster {
    pub(crate) fn new(size: usize) -> Cluster {
        Cluster::with_snapshots_every(size, u64::MAX)
    }

    pub(crate) fn with_snapshots_every(size: usize, snapshot_log_bytes: u64) -> Cluster {
        Cluster::with_limits(size, snapshot_log_bytes, 128 << 20)
    }

    pub(crate) fn with_limits(
        size: usize,
        snapshot_log_bytes: u64,
        store_bytes_max: u64,
    ) -> Cluster {
        let cells = (0..size).map(|node| TestNode {
            disk: MemDisk::new(),
            dir: PathBuf::from(format!("n{}", node + 1)),
            running: None,
            input: Input::default(),
            responses: Responses::default(),
            has_more_work: false,
        });
        let mut cluster = Cluster {
            cells: cells.collect(),
            isolated: None,
            hung: None,
            now_ms: 1_000_000,
            ahead_ms: vec![0; size],
            lost: Lost::Nothing,
            snapshot_log_bytes,
            replay_bytes: None,
            snapshot_copies: None,
            store_bytes_max,
            quota_bytes: None,
            memory: node::MemoryLimits::default(),
            retention: node::Retention { revisions: 1000, age_ms: 3_600_000, interval_ms: 0 },
            store_bytes_peak: 0,
            delayed_compactions: None,
            delayed_reads: None,
            slice_keys: quicraft::batch_size::COMMAND_SLICE_KEYS.get(),
            smaller_stores: std::collections::BTreeMap::new(),
            next_request: 1,
            starts: 0,
            snapshots_sent: 0,
            unknown: None,
            level: None,
            levels: vec![Levels::OWN; size],
            store: STORE,
            outdated: BTreeSet::new(),
            read_ids: Vec::new(),
            delivered: None,
        };
        for node in 0..size {
            let options = cluster.options(node);
            node::init(&options, bootstrap(size)).unwrap();
            cluster.start(node);
        }
        cluster
    }

    pub(crate) fn options(&self, node: usize) -> OpenOptions {
        OpenOptions {
            dir: self.cells[node].dir.clone(),
            disk: Arc::new(self.cells[node].disk.clone()),
            // A different ID on each start, as in a real process. The directory keeps the first.
            identity: wal::Identity {
                cluster: CLUSTER,
                node: NodeId(node as u64 + 1),
                data: DataId(1000 * (node as u64 + 1) + self.starts),
            },
            log: wal::Options {
                segment_bytes: 64 << 10,
                io: wal::LogIo::default(),
                cache_bytes: wal::MEMORY_BYTES,
                prepare_on_thread: false,
                salt_seed: self.starts,
                entries_retained: 8,
            },
            store: self.store,
            raft: Config {
                id: NodeId(node as u64 + 1),
                data: DataId(0),
                member_key: MemberKey::Name,
                election_ticks: 10,
                heartbeat_ticks: 2,
                seed: self.starts,
                append_bytes_max: 16 << 10,
                append_entries_max: 64,
                window_bytes_max: 64 << 10,
                uncommitted_bytes_max: 8 << 20,
                has_leases: false,
            },
            settings: Settings {
                quota_bytes: self.quota_bytes.map(quicraft::proto::size::PlainBytes),
                name: format!("n{}", node + 1),
                cluster: "test".to_owned(),
                configured: std::collections::BTreeMap::new(),
                seeds: std::collections::BTreeMap::new(),
                value_bytes_max: 1 << 20,
                txn_operations_max: 128,
                slice_keys: self.slice_keys,
                store_bytes_max: *self.smaller_stores.get(&node).unwrap_or(&self.store_bytes_max),
                memory: self.memory,
                snapshot_log_bytes: self.snapshot_log_bytes,
                replay_bytes: self.replay_bytes,
                snapshot_copies: self.snapshot_copies,
                retention: self.retention,
                levels: self.levels[node],
            },
            initial_members: std::collections::BTreeMap::new(),
            has_peers: false,
        }
    }

    pub(crate) fn start(&mut self, node: usize) {
        self.starts += 1;
        let opened = match node::open(self.options(node)) {
            Ok(Opening::Ready(opened)) => *opened,
            Ok(Opening::Repair(repair)) => panic!("{:?}", repair.corruptions()),
            Err(error) => panic!("{error}"),
        };
        self.cells[node].running = Some((opened.node, opened.writer));
    }

    /// The entries that a node would supply to repair a peer's WAL.
    pub(crate) fn fetch(&self, node: usize, want: &FetchEntries) -> Option<Batch> {
        let (node, _) = self.cells[node].running.as_ref().expect("the node is running");
        node.fetch(want)
    }

    /// Power cut: unsynced writes are lost.
    pub(crate) fn crash(&mut self, node: usize) {
        let cell = &mut self.cells[node];
        cell.responses.disconnect();
        cell.running = None;
        cell.input = Input::default();
        cell.disk.crash();
    }

    /// Tries to start a node on an empty disk, and returns the error.
    pub(crate) fn start_wiped(&mut self, node: usize) -> String {
        self.cells[node].disk = MemDisk::new();
        self.cells[node].dir = self.cells[node].dir.with_extension("wiped");
        match node::open(self.options(node)) {
            Ok(_) => panic!("a node without its data came back"),
            Err(error) => error.to_string(),
        }
    }

    /// Creates and starts a node on a new disk whose `nth` fsync fails, followed by a power
    /// failure. Returns whether the first attempt failed.
    pub(crate) fn start_after_broken_init(&mut self, node: usize, nth: u64) -> bool {
        self.cells[node].running = None;
        self.cells[node].disk = MemDisk::new();
        self.cells[node].dir = self.cells[node].dir.with_extension(format!("broken{nth}"));
        let size = self.cells.len();
        self.cells[node].disk.fail_sync(nth);
        let broke = node::init(&self.options(node), bootstrap(size)).is_err();
        self.starts += 1;
        self.cells[node].disk.crash();
        if broke {
            node::init(&self.options(node), bootstrap(size))
                .unwrap_or_else(|e| panic!("{nth}: {e}"));
        }
        self.start(node);
        broke
    }

    /// Introduces all nodes to the leader, as their connections would.
    pub(crate) fn connect_to(&mut self, leader: usize) {
        let all = (1..).map(NodeId).zip(self.levels.iter().map(|levels| levels.highest));
        self.cells[leader].input.levels.extend(all);
        self.run(10);
    }

    /// Restarts all nodes with these versions, and returns the new leader.
    pub(crate) fn restart_as(&mut self, versions: &[Levels]) -> usize {
        (0..versions.len()).for_each(|node| self.crash(node));
        self.levels = versions.to_vec();
        (0..versions.len()).for_each(|node| self.start(node));
        self.elect()
    }

    /// Advertises a node's highest supported level to all nodes.
    pub(crate) fn announce(&mut self, node: usize) {
        let said = (NodeId(node as u64 + 1), self.levels[node].highest);
        for cell in &mut self.cells {
            cell.input.levels.push(said);
        }
    }

    pub(crate) fn level(&self, node: usize) -> Level {
        self.status(node).level
    }

    pub(crate) fn hang_disk(&mut self, node: usize) {
        self.hung = Some(node);
    }

    pub(crate) fn isolate(&mut self, node: usize) {
        self.isolated = Some(node);
    }

    pub(crate) fn heal(&mut self) {
        self.isolated = None;
    }

    /// Runs until a node that is not isolated is the leader and has committed its whole log.
    pub(crate) fn elect(&mut self) -> usize {
        for _ in 0..500 {
            self.run(1);
            let leader = (0..self.cells.len()).find(|&node| {
                let leads = self.cells[node].running.as_ref().is_some_and(|(node, _)| {
                    node.role() == RoleKind::Leader
                        && node.status().commit_index == node.status().last_log_index
                });
                leads && self.isolated != Some(node)
            });
            if let Some(leader) = leader {
                return leader;
            }
        }
        panic!("no leader");
    }

    /// Runs `rounds` rounds, each with one tick and several turns on every node.
    pub(crate) fn run(&mut self, rounds: usize) {
        for _ in 0..rounds {
            for node in 0..self.cells.len() {
                self.cells[node].input.ticks += 1;
            }
            self.turns();
        }
    }

    /// Runs one turn on every node without a tick, and up to five more on the nodes that have work.
    pub(crate) fn turns(&mut self) {
        for pass in 0..6 {
            for node in 0..self.cells.len() {
                if pass == 0 || self.cells[node].needs_turn() {
                    self.turn(node);
                }
            }
        }
    }

    pub(crate) fn turn(&mut self, at: usize) {
        let cell = &mut self.cells[at];
        let Some((node, writer)) = &mut cell.running else { return };
        let mut input = std::mem::take(&mut cell.input);
        input.now_ms = self.now_ms.saturating_add_signed(self.ahead_ms[at]);
        input.clock_ms = self.now_ms;
        let mut output = Output::default();
        node.step_in(&mut input, &mut output);
        let work = std::mem::take(&mut output.log_work);
        // Writes to a hung disk never complete.
        if !work.is_empty() && self.hung != Some(at) {
            cell.input.persisted.push(writer.write_and_sync(work).unwrap());
        }
        node.step_out(&mut output);
        output.responses.send();
        cell.has_more_work = output.has_more_work;
        self.store_bytes_peak = self.store_bytes_peak.max(node.status().store_bytes);
        cell.responses.collect();
        assert!(output.failure.is_none() && output.conflicts.is_empty());
        self.outdated.extend(output.lost.map(|_| at));
        self.unknown = output.unknown.or(self.unknown);
        self.level = output.level.or(self.level);
        if let Some(shard) = output.catch_up.take() {
            cell.input.compacted.push(Some(shard.run()));
        }
        if let Some((_, delayed)) = self.delayed_reads.as_mut().filter(|it| it.0 == at) {
            delayed.append(&mut output.value_reads);
        }
        cell.input.value_reads.extend(output.value_reads.drain(..).map(|job| job.run()));
        let term = node.term();
        if let Some(job) = output.compaction.take() {
            compact(cell, job, self.lost);
        }
        if let Some((_, delayed)) = self.delayed_compactions.as_mut().filter(|it| it.0 == at) {
            delayed.append(&mut cell.input.compacted);
        }
        if let Some(job) = output.checkpoint.take() {
            checkpoint(cell, job, self.lost);
        }
        for to in std::mem::take(&mut output.send_snapshots) {
            self.send_snapshot(at, to, term);
        }
        for (to, resources) in output.resources {
            let to = to.0 as usize - 1;
            let is_cut = self.isolated == Some(at) || self.isolated == Some(to);
            if let Some(cell) = self.cells.get_mut(to).filter(|it| it.running.is_some() && !is_cut)
            {
                cell.input.resources.push((NodeId(at as u64 + 1), resources));
            }
        }
        for (message, batches) in output.messages {
            self.deliver(message, batches);
        }
    }

    fn deliver(&mut self, message: Message, batches: Vec<Batch>) {
        let from = message.from.0 as usize - 1;
        let to = message.to.0 as usize - 1;
        let is_cut = self.isolated == Some(from) || self.isolated == Some(to);
        if is_cut || self.cells.get(to).is_none_or(|cell| cell.running.is_none()) {
            return;
        }
        if let Body::ReadIndex { id } = message.body {
            self.read_ids.push(id);
        }
        self.delivered.iter_mut().for_each(|all| all.push(message.clone()));
        // Use the real wire encoding.
        let mut bytes = Vec::new();
        proto::peer::encode_message(&message, &mut bytes);
        for batch in batches {
            bytes.extend_from_slice(&batch.bytes());
        }
        let decoded = node::decode_message(&bytes.into()).unwrap();
        self.cells[to].input.messages.push(decoded);
    }

    pub(crate) fn send(&mut self, node: usize, body: RequestBody) -> u64 {
        let request_id = self.next_request;
        self.next_request += 1;
        let cell = &mut self.cells[node];
        cell.input.requests.push(cell.responses.request(request_id, body));
        request_id
    }

    pub(crate) fn send_write(&mut self, node: usize, command: &Command<'_>) -> u64 {
        self.send_write_as(node, Principal(1), command)
    }

    pub(crate) fn send_get(&mut self, node: usize, key: &str) -> u64 {
        let request_id = self.next_request;
        self.next_request += 1;
        let cell = &mut self.cells[node];
        cell.input.requests.push(cell.responses.get(request_id, key));
        request_id
    }

    pub(crate) fn response(&self, node: usize, request: u64) -> Option<Response> {
        self.cells[node].responses.given.get(&request).cloned()
    }

    pub(crate) fn wait(&mut self, node: usize, request: u64) -> Response {
        for _ in 0..200 {
            if let Some(response) = self.response(node, request) {
                return response;
            }
            self.run(1);
        }
        panic!("request {request} at node {node} gets no response");
    }

    pub(crate) fn write(&mut self, node: usize, command: &Command<'_>) -> Outcome {
        let request = self.send_write(node, command);
        match self.wait(node, request) {
            Response::Outcome(outcome) => outcome,
            response => panic!("{response:?}"),
        }
    }

    pub(crate) fn get(&mut self, node: usize, key: &str) -> Response {
        let request = self.send_get(node, key);
        self.wait(node, request)
    }

    pub(crate) fn open_session(&mut self, node: usize) -> SessionId {
        match self.write(node, &Command::OpenSession) {
            Outcome::SessionOpened(session) => session,
            outcome => panic!("{outcome:?}"),
        }
    }

    pub(crate) fn status(&self, node: usize) -> Status {
        self.cells[node].running.as_ref().unwrap().0.status()
    }

    /// Runs until all running nodes are at the same index, and compares their states.
    pub(crate) fn expect_equal_states(&mut self) {
        for _ in 0..500 {
            self.run(1);
            let running = (0..self.cells.len()).filter(|&n| self.cells[n].running.is_some());
            let states: Vec<(u64, u64, u64)> = running
                .map(|node| self.status(node))
                .map(|status| (status.applied_index, status.state_hash, status.last_log_index))
                .collect();
            if states.iter().all(|state| state.0 == states[0].0 && state.0 == state.2) {
                assert!(states.iter().all(|state| *state == states[0]), "{states:?}");
                return;
            }
        }
        let statuses: Vec<Status> = (0..self.cells.len()).map(|node| self.status(node)).collect();
        panic!("the nodes never agree: {statuses:#?}");
    }
}
