//! Measures the simulated latency of a fault-free cluster in one region and across three regions.
//!
//! An fsync takes 0.1 ms and the client is next to the leader, so the latency reflects the
//! protocol's round trips. It must match the theory: one round trip to the nearest follower for a
//! write or a quorum read, and none for a lease read.
//!
//! `cargo test-storage --release --test sim -- --wan` prints the table, and `.ci/full` checks it.

use quicraft::node::{RequestBody, Response};
use quicraft::proto;
use quicraft::proto::command::{Command, Op, Outcome, SessionId};
use quicraft::proto::level::FLOOR;

use crate::options::{Disk, Net, Options, Protocol, Tuning};
use crate::oracle::Violation;
use crate::work::Work;
use crate::world::{TICK_US, World};

/// A geographic placement of three nodes, with suitable Raft timeouts.
struct Layout {
    name: &'static str,
    /// The one-way latency between each pair of nodes, in microseconds.
    distances: [[u64; 3]; 3],
    heartbeat_ticks: u32,
    election_ticks: u32,
}

const LAYOUTS: [Layout; 2] = [
    Layout {
        name: "one region",
        distances: [[0, 250, 250], [250, 0, 250], [250, 250, 0]],
        heartbeat_ticks: 5,
        election_ticks: 30,
    },
    Layout {
        name: "three regions",
        distances: [[0, 35_000, 40_000], [35_000, 0, 70_000], [40_000, 70_000, 0]],
        heartbeat_ticks: 15,
        election_ticks: 150,
    },
];
const SEEDS: u64 = 12;
const PROBES: u64 = 40;
/// The number of puts in a burst, and their total size.
const BURST: u64 = 2048;
const BURST_BYTES: u64 = 8 << 20;
/// The limit on bytes in flight to one follower.
const WINDOW_BYTES: u64 = 1 << 20;
/// The allowance for turns, fsyncs and thread handoffs.
const SLACK_US: u64 = 3000;
/// The limit on a failover with hints, excluding the network.
const EARLY_ELECTION_US: u64 = 100_000;
/// The stream ID for responses to [`probe`].
pub(crate) const PROBE: u64 = u64::MAX - 1;

/// One kind of operation and its measured latencies in microseconds, each with its theoretical
/// minimum and maximum.
struct Row {
    work: &'static str,
    seen: Vec<(u64, u64, u64)>,
}

/// Runs all measurements. Returns the table, or an error if any latency is out of bounds.
pub(crate) fn check() -> Result<String, Violation> {
    let mut table = format!("{:14} {:26} {:>9} {:>9} {:>9}\n", "", "ms", "p50", "p99", "at most");
    for layout in &LAYOUTS {
        let mut rows = [
            "put",
            "get",
            "lease get",
            "put after machine failure",
            "put after process exit",
            "8 MiB, 1 MiB window",
        ]
        .map(|work| Row { work, seen: Vec::new() });
        for seed in 0..SEEDS {
            measure(layout, seed, &mut rows)?;
        }
        for row in &mut rows {
            row.seen.sort_unstable();
            let at = |share: usize| row.seen[(row.seen.len() - 1) * share / 100].0 as f64 / 1000.0;
            let most = row.seen.iter().map(|one| one.2).max().unwrap_or(0) as f64 / 1000.0;
            let name = layout.name;
            let work = row.work;
            let p50 = at(50);
            let p99 = at(99);
            table.push_str(&format!("{name:14} {work:26} {p50:9.2} {p99:9.2} {most:9.2}\n"));
            if let Some((us, least, most)) =
                row.seen.iter().find(|(us, least, most)| us < least || us > most)
            {
                return Err(format!(
                    "{name}: {work} took {us} us, expected {least} to {most}\n{table}"
                ));
            }
        }
    }
    Ok(table)
}

fn measure(layout: &Layout, seed: u64, rows: &mut [Row; 6]) -> Result<(), Violation> {
    for (leases, has_hints) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut world = World::new(options(layout, seed, leases))?;
        world.is_healed = true;
        let leader = next_leader(&mut world)?;
        let (_, opened) = probe(&mut world, leader, write(&Command::OpenSession))?;
        let Some(Outcome::SessionOpened(session)) = outcome(&opened) else {
            return Err("no session".to_owned());
        };
        let trip = 2
            * (0..3)
                .filter(|&to| to != leader)
                .map(|to| layout.distances[leader][to])
                .min()
                .unwrap_or(0);
        if has_hints {
            check_false_hints(&mut world, leader)?;
        }
        for seq in 1..=PROBES {
            let (us, _) = probe(&mut world, leader, put(session, seq))?;
            rows[0].seen.push((us, trip, trip + SLACK_US));
            let (us, _) = probe(&mut world, leader, RequestBody::Read)?;
            let (row, trip) = if leases { (2, 0) } else { (1, trip) };
            rows[row].seen.push((us, trip, trip + SLACK_US));
        }
        let us = burst(&mut world, leader, session)?;
        // The first window is sent immediately, and each later one after a round trip. Entries are
        // larger than their values, which may add a window.
        let windows = BURST_BYTES / WINDOW_BYTES;
        rows[5].seen.push((us, (windows - 1) * trip, (windows + 1) * (trip + SLACK_US)));
        world.crash(leader, false);
        if has_hints {
            world.hint_exit(leader, 1000);
        }
        let us = time_to_next_write(&mut world, session)?;
        let timeout = u64::from(layout.election_ticks) * TICK_US;
        let trips = 8 * layout.distances.as_flattened().iter().max().copied().unwrap_or(0);
        if has_hints && !leases {
            rows[4].seen.push((us, 0, EARLY_ELECTION_US + 3 * trips));
        } else {
            // No random wait follows the election timeout, and no hint shortens a lease.
            rows[3].seen.push((us, timeout / 2, timeout + EARLY_ELECTION_US + 2 * trips));
        }
    }
    Ok(())
}

/// Checks that repeated false hints at all followers cause no election.
fn check_false_hints(world: &mut World, leader: usize) -> Result<(), Violation> {
    for ticks in 1..20 {
        world.hint_exit(leader, 1000);
        let until = world.now + ticks * TICK_US;
        while world.now < until {
            world.step()?;
            if world.leader() != Some(leader) {
                return Err("false hints deposed the leader".to_owned());
            }
        }
    }
    Ok(())
}

/// Returns the time until a new leader has acknowledged a write.
fn time_to_next_write(world: &mut World, session: SessionId) -> Result<u64, Violation> {
    let killed = world.now;
    loop {
        let leader = next_leader(world)?;
        let (_, response) = probe(world, leader, put(session, PROBES + BURST + 1))?;
        match outcome(&response) {
            Some(Outcome::Written { .. }) => return Ok(world.now - killed),
            Some(other) => return Err(format!("the new leader returned {other:?}")),
            None => {}
        }
    }
}

/// Options without faults, and with no network delay other than the layout's latencies.
fn options(layout: &Layout, seed: u64, leases: bool) -> Options {
    let generated = Options::generate(seed + 1);
    let distances = layout.distances.iter().map(|row| row.to_vec()).collect();
    let tuning = Tuning { election_ticks: layout.election_ticks, has_leases: leases };
    Options {
        nodes: 3,
        starts_alone: false,
        late_members: 0,
        has_moves: false,
        // Eviction would write snapshots of the burst, which costs CPU time but no round trip.
        cache_bytes: u64::MAX,
        clients: 0,
        lockers: 0,
        watches: 0,
        has_small_disks: false,
        copies_on_write: false,
        net: Net { delay_us: 0, loss: 0, double: 0, replay: 0, distances },
        disk: Disk { sync_us: 100, ..generated.disk },
        protocol: Protocol {
            heartbeat_ticks: layout.heartbeat_ticks,
            append_bytes_max: 64 << 10,
            append_entries_max: 64,
            window_bytes_max: WINDOW_BYTES,
            uncommitted_bytes_max: 2 * BURST_BYTES,
            snapshot_log_bytes: u64::MAX,
            history_revisions: 200,
            store_bytes_max: 16 << 20,
            padding: 0,
        },
        tuning: vec![tuning; 3],
        machines: Vec::new(),
        work: Work::FREE,
        retunes: false,
        clock_permille: vec![1000; 3],
        faults: 0,
        has_exit_hints: false,
        changes_members: false,
        is_rolling: false,
        hostile: 0,
        ..generated
    }
}

/// Runs the simulation until a node becomes the leader.
fn next_leader(world: &mut World) -> Result<usize, Violation> {
    let started = world.now;
    loop {
        world.step()?;
        if let Some(leader) = world.leader()
            && world.hosts[leader].process.as_ref().is_some_and(|it| it.node.level() >= FLOOR)
        {
            return Ok(leader);
        }
        if world.now > started + TIMEOUT_US {
            return Err("no leader was elected".to_owned());
        }
    }
}

/// Sends one request to a node, and returns the latency and the response.
fn probe(world: &mut World, node: usize, body: RequestBody) -> Result<(u64, Response), Violation> {
    let started = world.now;
    world.next_request += 1;
    let request = world.next_request;
    let process = world.hosts[node].process.as_mut().ok_or("the leader is not running")?;
    process.submit(PROBE, request, body);
    world.probed = None;
    world.wake(node, 0);
    while world.now < started + TIMEOUT_US {
        world.step()?;
        if let Some((at, response)) = world.probed.take() {
            return Ok((at - started, response));
        }
    }
    Err("a healthy cluster did not respond".to_owned())
}

/// Sends a burst of puts, and returns the time until the last one is committed.
fn burst(world: &mut World, node: usize, session: SessionId) -> Result<u64, Violation> {
    let started = world.now;
    let process = world.hosts[node].process.as_mut().ok_or("the leader is not running")?;
    let target = process.node.status().last_log_index + BURST;
    let value = vec![7; (BURST_BYTES / BURST) as usize];
    for seq in PROBES + 1..=PROBES + BURST {
        let op = Op::Put { key: b"key", value: &value };
        let body = write(&Command::Write { session, seq, acked_below: PROBES + 1, op });
        process.submit(PROBE, 0, body);
    }
    world.wake(node, 0);
    while world.now < started + TIMEOUT_US {
        world.step()?;
        let process = world.hosts[node].process.as_ref().ok_or("the leader is not running")?;
        if process.node.core().hard_state().commit_index.0 >= target {
            return Ok(world.now - started);
        }
    }
    Err("a healthy cluster did not commit".to_owned())
}

fn write(command: &Command<'_>) -> RequestBody {
    let mut bytes = Vec::new();
    proto::encode(command, &mut bytes);
    RequestBody::Write { client: crate::clients::identity(0), command: bytes.into() }
}

fn put(session: SessionId, seq: u64) -> RequestBody {
    let op = Op::Put { key: b"key", value: b"value" };
    write(&Command::Write { session, seq, acked_below: seq, op })
}

fn outcome(response: &Response) -> Option<Outcome> {
    match response {
        Response::Applied(outcome) => Some(*outcome),
        _ => None,
    }
}

const TIMEOUT_US: u64 = 60_000_000;
