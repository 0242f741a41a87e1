//! Checks liveness on machines that stay small or slow for the whole run.
//!
//! The other runs heal all faults before they expect progress. Here each node keeps its own store
//! limit, disk size and fsync time, while the cluster bootstraps, loses its leader, applies
//! commands that take longer than an election timeout, is filled until it rejects new data, and is
//! emptied again. In addition to the checks after every turn:
//!
//! - With a quorum up, a put commits unless a store or the disks of a quorum are nearly full.
//! - Deletes and history compaction always commit, and puts succeed again afterwards.
//! - No node holds more data than its store limit allows, plus one value.
//! - A running leader keeps its term, unless its disk is full or another node's disk is faster.

use harness::rng::Rng;
use quicraft::node::{Node, RequestBody, Response};
use quicraft::proto;
use quicraft::proto::client::Refusal;
use quicraft::proto::command::{Command, Op};
use quicraft::proto::lease::LeaseId;
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{NewLease, NewValue, Step, Txn};
use quicraft::raft::{NodeId, Term};
use quicraft::store::Range;

use crate::host::Host;
use crate::machines::{Machine, slow_sync_us};
use crate::options::{Net, Options, Protocol, Tuning};
use crate::oracle::Violation;
use crate::wan::PROBE;
use crate::work::Work;
use crate::world::World;

/// Whether a seed runs this check instead of injecting faults.
pub(crate) fn is_chosen(seed: u64) -> bool {
    Rng::new(seed ^ 0x4348_4F53).below(16) == 0
}

/// Options without faults or clients, with machines that differ widely.
pub(crate) fn options(seed: u64) -> Options {
    let generated = Options::generate(seed);
    let mut rng = Rng::new(seed ^ 0x4C49_5645);
    let nodes = *rng.pick(&[1, 2, 3, 3, 3, 3, 5]);
    let slow = *rng.pick(&[0, 500, 1000, 1000]);
    let common_us = rng.coin().then(|| slow_sync_us(&mut rng));
    let machine = |_| Machine {
        store_bytes_max: *rng.pick(&[256 << 10, 512 << 10, 16 << 20, 16 << 20, 16 << 20]),
        disk_bytes: *rng.pick(&[None, None, Some(DISK_BYTES_MIN), Some(2 * DISK_BYTES_MIN)]),
        sync_us: match rng.permille(slow) {
            true => common_us.unwrap_or_else(|| slow_sync_us(&mut rng)),
            false => *rng.pick(&[100, 2000, 10_000]),
        },
    };
    Options {
        starts_alone: false,
        late_members: 0,
        machines: (0..nodes).map(machine).collect(),
        nodes,
        clients: 0,
        lockers: 0,
        joiners: 0,
        watches: 0,
        copies_on_write: false,
        // As in production, a shard must exceed the 64 KiB that a memory compaction has to free.
        shard_bytes: 512 << 10,
        net: Net { delay_us: 500, loss: 0, double: 0, replay: 0, distances: Vec::new() },
        protocol: Protocol {
            heartbeat_ticks: 4,
            append_bytes_max: 64 << 10,
            append_entries_max: 64,
            window_bytes_max: 1 << 20,
            uncommitted_bytes_max: 1 << 20,
            snapshot_log_bytes: DISK_BYTES_MIN / 32,
            ..generated.protocol
        },
        tuning: vec![Tuning { election_ticks: 30, ..generated.tuning[0] }; nodes],
        work: Work { slice_keys: 2, key_us: 6000 },
        retunes: false,
        clock_permille: vec![1000; nodes],
        faults: 0,
        has_exit_hints: false,
        changes_members: false,
        is_rolling: false,
        hostile: 0,
        ..generated
    }
}

/// Runs the check on a world that was created with [`options`].
pub(crate) fn check(world: &mut World) -> Result<(), Violation> {
    world.is_healed = true;
    for host in &world.hosts {
        host.free_disk(&world.options);
    }
    let mut run = Run { world, stable: None };
    run.write("the first put", &[b"first".to_vec()], true)?;
    run.apply_large_commands()?;
    let stopped = run.world.leader().filter(|_| run.world.hosts.len() >= 3);
    if let Some(leader) = stopped {
        run.world.crash(leader, false);
        run.stable = None;
        run.write("a put after the leader was lost", &[b"second".to_vec()], true)?;
        if run.world.rng.coin() {
            run.world.start(leader)?;
            // The restarted node may have a faster disk than the new leader.
            run.stable = None;
        }
    }
    let mut keys = Vec::new();
    while keys.len() < KEYS_MAX {
        let first = keys.len();
        keys.extend((first..first + BURST).map(|key| format!("fill/{key}").into_bytes()));
        if !run.write("a put", &keys[first..], true)? {
            break;
        }
    }
    for burst in keys.chunks(4 * BURST) {
        run.write("a delete", burst, false)?;
    }
    let revision = run.world.oracle.model.state.newest();
    run.until("history compaction", |world| {
        let oldest = world.leader_node().map(|node| node.status().oldest_revision);
        oldest.is_some_and(|oldest| oldest >= revision) || world.submit(Op::Compact { revision })
    })?;
    run.write("a put after the deletes", &[b"last".to_vec()], true)?;
    run.world.coverage.count("machines: writes resume after deletes");
    Ok(())
}

struct Run<'w> {
    world: &'w mut World,
    /// The leader and term that all running nodes agreed on, if that leader has no reason to leave.
    stable: Option<(usize, Term)>,
}

impl Run<'_> {
    /// Puts or deletes the keys. Returns false if a put is rejected with good reason.
    fn write(&mut self, what: &str, keys: &[Vec<u8>], is_put: bool) -> Result<bool, Violation> {
        let mut is_full = false;
        self.world.probed = None;
        self.until(what, |world| {
            let is_open = |key: &&Vec<u8>| world.oracle.model.state.now(key).is_some() != is_put;
            let open: Vec<&Vec<u8>> = keys.iter().filter(is_open).collect();
            if is_put && matches!(world.probed, Some((_, Response::Refused(Refusal::NoSpace)))) {
                is_full = world.is_nearly_full();
            }
            if open.is_empty() || is_full {
                return true;
            }
            for key in open {
                world.submit(if is_put {
                    Op::Put { key, value: VALUE }
                } else {
                    Op::Delete { key }
                });
            }
            false
        })?;
        Ok(!is_full)
    }

    /// Writes many keys in one transaction, three times. They are removed by a range delete, by the
    /// revocation of their lease, and by its expiry.
    fn apply_large_commands(&mut self) -> Result<(), Violation> {
        let keys: Vec<_> = (0..128).map(|key| format!("many/{key}").into_bytes()).collect();
        let range = KeyRange::between(b"many/", Some(b"many0"));
        let delete =
            Op::Transact(Txn { steps: vec![Step::Delete { keys: range, previous: false }] });
        let revoke = Op::RevokeLease { id: LeaseId(2) };
        let exist = |world: &World| world.oracle.model.state.now(&keys[0]).is_some();

        for (id, ttl_s, removal) in
            [(1, 3600, Some(delete)), (2, 3600, Some(revoke)), (3, 30, None)]
        {
            let (value, lease) = (NewValue::Set(b""), NewLease::Own { id: LeaseId(id), ttl_s });
            let puts = keys.iter().map(|key| Step::Put { key, value, lease, previous: false });
            let fill = Op::Transact(Txn { steps: puts.collect() });
            self.until("a large transaction", |world| exist(world) || world.submit(fill.clone()))?;
            self.until("the removal of many keys", |world| {
                !exist(world) || removal.clone().is_some_and(|op| world.submit(op))
            })?;
        }
        self.world.coverage.count("machines: large commands applied");
        Ok(())
    }

    /// Runs the cluster, and calls `attempt` whenever the leader has no write in progress, until it
    /// returns true.
    fn until(
        &mut self,
        what: &str,
        mut attempt: impl FnMut(&mut World) -> bool,
    ) -> Result<(), Violation> {
        let deadline = self.world.now + TIMEOUT_US;
        while self.world.now < deadline {
            self.world.connect_all();
            let is_idle = |node: &Node| node.stats().writes_open == 0;
            if self.world.leader_node().is_some_and(is_idle) && attempt(self.world) {
                return Ok(());
            }
            let next = self.world.now + POLL_US;
            while self.world.now < next {
                self.world.step()?;
                self.check_term()?;
            }
            self.check_stores()?;
        }
        let last = &self.world.probed;
        Err(format!("{what} does not commit: last response {last:?}; {}", self.world.summary()))
    }

    fn check_stores(&self) -> Result<(), Violation> {
        for (at, node) in self.world.running() {
            let max = self.world.options.machine(at).store_bytes_max;
            // The store's own size is briefly higher while the halves of a shard share an extent.
            let reader = node.reader();
            let fill = KeyRange::between(b"fill/", Some(b"fill0"));
            let keys = reader.scan(Range::of(&fill), reader.revision()).count();
            let bytes = (keys * VALUE.len()) as u64;
            // Values beyond the cache do not count against the limit.
            let bytes = bytes.saturating_sub(node.stats().saved_bytes);
            if bytes > max + VALUE.len() as u64 {
                return Err(format!("n{} holds {bytes} bytes, and its limit is {max}", at + 1));
            }
        }
        Ok(())
    }

    fn check_term(&mut self) -> Result<(), Violation> {
        let world = &mut *self.world;
        let Some((leader, term)) = self.stable else {
            self.stable = world.unchallenged_leader();
            return Ok(());
        };
        let node = &world.hosts[leader].process.as_ref().ok_or("the leader has stopped")?.node;
        if node.stats().is_disk_full {
            self.stable = None;
        } else if node.term() != term || node.is_transferring() {
            return Err(format!(
                "n{} needlessly ends term {term}: {}",
                leader + 1,
                world.summary()
            ));
        }
        Ok(())
    }
}

impl World {
    fn running(&self) -> impl Iterator<Item = (usize, &Node)> {
        self.hosts.iter().filter_map(|host| Some((host.id, &host.process.as_ref()?.node)))
    }

    pub(crate) fn leader_node(&self) -> Option<&Node> {
        Some(&self.hosts[self.leader()?].process.as_ref()?.node)
    }

    /// The leader and its term, if all running nodes follow it and none has a faster disk. With
    /// equal disks, a write takes between 2/3 of one fsync and two fsyncs on any node.
    fn unchallenged_leader(&self) -> Option<(usize, Term)> {
        let leader = self.leader()?;
        let node = self.leader_node()?;
        let follows = |(at, other): (usize, &Node)| {
            let is_faster = self.hosts[at].sync_us < self.hosts[leader].sync_us;
            let is_slow = self.hosts[leader].sync_us >= 400_000;
            // A node that is still persisting its term cannot respond to heartbeats.
            let has_responded =
                other.core().term_at(other.core().durable_index()) == Some(node.term());
            other.term() == node.term() && has_responded && !(is_faster && is_slow)
        };
        let has_stepped_aside = node.stats().is_disk_full || node.is_transferring();
        (!has_stepped_aside && self.running().all(follows)).then_some((leader, node.term()))
    }

    /// Whether the data is large enough for the smallest store, or the disks of a quorum, to be
    /// full. A disk needs space for two snapshots and the WAL.
    fn is_nearly_full(&mut self) -> bool {
        let status = self.leader_node().map(Node::status).unwrap_or_default();
        let state = &self.oracle.model.state;
        let keys = state.rows_at(&KeyRange::ALL, u64::MAX).len();
        let uncached_bytes = self.leader_node().map_or(0, |node| node.stats().saved_bytes);
        let bytes = ((keys * VALUE.len()) as u64).min(status.store_bytes + uncached_bytes);
        let machine = |host: &Host| self.options.machine(host.id);
        if self.hosts.iter().any(|host| 2 * bytes > machine(host).store_bytes_max) {
            self.coverage.count("machines: smallest store full");
            return true;
        }
        let has_space = |host: &&Host| {
            host.process.is_some() && machine(host).disk_bytes.is_none_or(|disk| 8 * bytes < disk)
        };
        let is_full = self.hosts.iter().filter(has_space).count() <= self.hosts.len() / 2;
        if is_full {
            self.coverage.count("machines: disks of a quorum full");
        }
        is_full
    }

    /// Sends a write to the leader. Returns false, because the write has yet to commit.
    pub(crate) fn submit(&mut self, op: Op<'_>) -> bool {
        let Some(leader) = self.leader() else { return false };
        self.next_request += 1;
        let id = self.next_request;
        let mut bytes = Vec::new();
        proto::encode(
            &Command::WriteOnce { id, since_index: self.oracle.committed(), op },
            &mut bytes,
        );
        let body =
            RequestBody::Write { client: crate::clients::identity(0), command: bytes.into() };
        self.hosts[leader].process.as_mut().expect("the leader runs").submit(PROBE, id, body);
        self.wake(leader, 0);
        false
    }

    /// Announces each running node to all others, as its connections would. Raft messages alone do
    /// not introduce followers to each other.
    pub(crate) fn connect_all(&mut self) {
        let all: Vec<_> =
            self.running().map(|(at, _)| (at, self.hosts[at].levels.highest)).collect();
        for host in &mut self.hosts {
            let Some(process) = &mut host.process else { continue };
            let others = all.iter().filter(|(at, _)| *at != host.id);
            process.input.levels.extend(others.map(|&(at, level)| (NodeId(at as u64 + 1), level)));
        }
    }
}

const VALUE: &[u8] = &[7; 8 << 10];
/// The number of concurrent puts. Together they would take the smallest store far over its limit.
const BURST: usize = 24;
/// The number of keys after which the fill ends. They fill every disk and store that is small.
const KEYS_MAX: usize = 6 * BURST;
const DISK_BYTES_MIN: u64 = 1 << 20;
const POLL_US: u64 = 100_000;
/// The time within which a write must commit. It covers several elections on the slowest disks, and
/// the longest delays before a failed snapshot or leadership transfer is retried.
const TIMEOUT_US: u64 = 300_000_000;
