//! Generates closed-loop load, and measures the machine's CPU usage during each run.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use crate::peer::{Connection, Workload};
use crate::streams;

/// A workload, with its number of clients and connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scenario {
    pub workload: Workload,
    pub clients: usize,
    pub connections: usize,
}

/// Settings shared by all runs.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub keys: u64,
    pub value_bytes: usize,
    pub warmup: Duration,
    pub duration: Duration,
}

/// The results of one run.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunResult {
    pub operations_per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// Busy time of all CPUs per operation, including kernel time.
    pub busy_us: f64,
    /// The share of `busy_us` spent in the server processes.
    pub servers_us: f64,
    pub idle_percent: f64,
    pub steal_percent: f64,
    pub errors: u64,
}

/// The successes and errors of a run.
pub struct Tally {
    latencies: Mutex<Histogram<u64>>,
    errors: AtomicU64,
    /// End of the warm-up. Operations that complete earlier are not recorded.
    from: Instant,
    pub end: Instant,
}

impl Tally {
    /// Records an operation that has just completed.
    pub fn success(&self, elapsed: Duration) {
        let now = Instant::now();
        if now >= self.from && now < self.end {
            let mut latencies = self.latencies.lock().unwrap_or_else(PoisonError::into_inner);
            latencies.saturating_record(elapsed.as_micros().max(1) as u64);
        }
    }

    /// Counts an error, and backs off briefly.
    pub async fn error(&self) {
        self.errors.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Runs one scenario. `servers` lists the PIDs of the servers, for CPU accounting.
pub async fn run(
    connections: &[Connection],
    scenario: Scenario,
    settings: Settings,
    servers: &[u32],
) -> Result<RunResult> {
    let latencies = Mutex::new(Histogram::new_with_bounds(1, 60_000_000, 3)?);
    let started = Instant::now();
    let from = started + settings.warmup * if scenario.workload.is_streamed() { 6 } else { 1 };
    let end = from + settings.duration;
    let tally = Arc::new(Tally { latencies, errors: AtomicU64::new(0), from, end });
    let mut tasks = JoinSet::new();
    for client in 0..scenario.clients {
        let (connection, tally) =
            (connections[client % scenario.connections].clone(), tally.clone());
        match scenario.workload {
            Workload::Watch => tasks.spawn(streams::watch(connection, started, tally)),
            Workload::KeepAlive => tasks.spawn(streams::keep_alive(connection, tally)),
            workload => tasks.spawn(client_loop(connection, workload, settings, client, tally)),
        };
    }
    if scenario.workload == Workload::Watch {
        for writer in connections.iter().take(WRITERS) {
            let write =
                streams::write(writer.clone(), settings.value_bytes, started, tally.clone());
            tasks.spawn(write);
        }
    }
    sleep_until(from.into()).await;
    let (before, ticks_before) = (CpuTicks::now()?, cpu_ticks(servers));
    sleep_until(end.into()).await;
    let (machine, server_ticks) =
        (CpuTicks::now()?.since(before), cpu_ticks(servers) - ticks_before);
    while let Some(joined) = tasks.join_next().await {
        joined.context("a client failed")?;
    }
    let latencies = tally.latencies.lock().unwrap_or_else(PoisonError::into_inner);
    let total = (machine.busy + machine.idle + machine.steal).max(1) as f64;
    let per_operation = |ticks: u64| ticks as f64 * TICK_US / latencies.len().max(1) as f64;
    Ok(RunResult {
        operations_per_second: latencies.len() as f64 / settings.duration.as_secs_f64(),
        p50_ms: latencies.value_at_quantile(0.5) as f64 / 1e3,
        p99_ms: latencies.value_at_quantile(0.99) as f64 / 1e3,
        busy_us: per_operation(machine.busy),
        servers_us: per_operation(server_ticks),
        idle_percent: machine.idle as f64 * 100.0 / total,
        steal_percent: machine.steal as f64 * 100.0 / total,
        errors: tally.errors.load(Ordering::Relaxed),
    })
}

/// Number of writers of the watched key. A single writer's commit latency would limit the events.
const WRITERS: usize = 4;

async fn client_loop(
    mut connection: Connection,
    workload: Workload,
    settings: Settings,
    client: usize,
    tally: Arc<Tally>,
) {
    let mut rng = Rng(client as u64);
    let mut value = vec![0; settings.value_bytes];
    loop {
        let started = Instant::now();
        if started >= tally.end {
            return;
        }
        let key = key(rng.next() % settings.keys);
        let result = match workload {
            Workload::Put => {
                rng.fill(&mut value);
                connection.put(&key, &value).await
            }
            Workload::Get | Workload::LeaseGet => connection.get(&key).await,
            Workload::Scan => connection.scan(&key).await,
            Workload::Watch | Workload::KeepAlive => {
                unreachable!("handled by the `streams` module")
            }
        };
        match result {
            Ok(()) => tally.success(started.elapsed()),
            Err(_) => tally.error().await,
        }
    }
}

/// Writes all keys.
pub async fn fill(connection: &Connection, settings: Settings) -> Result<()> {
    let mut tasks = JoinSet::new();
    for first in 0..FILL_TASKS {
        let mut connection = connection.clone();
        tasks.spawn(async move {
            let (mut rng, mut value) = (Rng(first), vec![0; settings.value_bytes]);
            for number in (first..settings.keys).step_by(FILL_TASKS as usize) {
                rng.fill(&mut value);
                connection.put(&key(number), &value).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(())
}

/// Returns a key of 16 hexadecimal digits. Consecutive numbers scatter over the key space.
pub fn key(number: u64) -> String {
    format!("{:016x}", number.wrapping_mul(0x9E37_79B9_7F4A_7C15))
}

/// A pseudorandom number generator (splitmix64).
pub struct Rng(pub u64);

impl Rng {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    pub fn fill(&mut self, value: &mut [u8]) {
        for chunk in value.chunks_mut(8) {
            let bytes = self.next().to_le_bytes();
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
    }
}

/// Cumulative ticks of all CPUs, from `/proc/stat`.
#[derive(Clone, Copy, Debug)]
struct CpuTicks {
    busy: u64,
    idle: u64,
    steal: u64,
}

impl CpuTicks {
    fn now() -> Result<CpuTicks> {
        let text = fs::read_to_string("/proc/stat")?;
        let line = text.lines().next().and_then(|line| line.strip_prefix("cpu "));
        let fields: Vec<u64> =
            line.unwrap_or_default().split_whitespace().flat_map(str::parse).collect();
        let [user, nice, system, idle, iowait, irq, softirq, steal, ..] = fields[..] else {
            anyhow::bail!("unexpected format of /proc/stat");
        };
        Ok(CpuTicks { busy: user + nice + system + irq + softirq, idle: idle + iowait, steal })
    }

    fn since(self, before: CpuTicks) -> CpuTicks {
        CpuTicks {
            busy: self.busy - before.busy,
            idle: self.idle.saturating_sub(before.idle),
            steal: self.steal - before.steal,
        }
    }
}

/// Total CPU time that the given processes have used so far, in ticks.
pub fn cpu_ticks(pids: &[u32]) -> u64 {
    let of = |pid: &u32| {
        let text = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // Take the fields after the process name, which may contain spaces.
        let fields: Vec<&str> = text.rsplit(')').next().unwrap_or("").split_whitespace().collect();
        let tick = |index: usize| fields.get(index).and_then(|text| text.parse::<u64>().ok());
        tick(11).unwrap_or(0) + tick(12).unwrap_or(0)
    };
    pids.iter().map(of).sum()
}

const FILL_TASKS: u64 = 256;
/// Microseconds per tick. `/proc` reports CPU time in units of 10 ms on every architecture.
pub const TICK_US: f64 = 10_000.0;
