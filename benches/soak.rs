//! Soak test: `cargo bench --bench soak`. Memory, file descriptors, disk usage and latency must
//! stay flat, and every response is checked.
//!
//! Register clients read and write private keys, while other clients run transactions, watches,
//! locks, leases and compactions. Periodically, a node is killed and restarted, and a backup is
//! saved and verified. The test prints ten progress lines, and finally checks that all nodes have
//! the same state.
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `SOAK_SECONDS` | 60 | duration of the test |
//! | `SOAK_CLIENTS` | 64 | number of register clients; 4000 overload the cluster |
//! | `SOAK_RATE` | 0 | their total operations per second, which also paces the transaction clients; 0: closed loop |
//! | `SOAK_KEYS` | 100000 | number of register keys, all written before the measurement starts |
//! | `SOAK_VALUE` | 256 | value size in bytes |
//! | `SOAK_KILL` | 20 | seconds between kills; 0: disabled |
//! | `SOAK_BACKUP` | 15 | seconds between backups; 0: disabled |

#![allow(clippy::unwrap_used, reason = "a benchmark panics on failure")]

#[path = "soak/registers.rs"]
mod registers;
#[path = "soak/stats.rs"]
mod stats;
#[path = "soak/workloads.rs"]
mod workloads;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use harness::{Cluster, clear_env};
use registers::Load;
use stats::Stats;
use tokio::task::JoinSet;

const CONNECTIONS: usize = 8;
const LINES: u32 = 10;
/// Interval at which the nodes' resource usage is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// These settings cause frequent checkpoints, and a history that soon reaches its limit.
const SETTINGS: &str =
    "segment = \"32MiB\"\nsnapshot_after = \"64MiB\"\nhistory_revisions = 100000\n";

/// A periodic timer. It never fires if `every` is `None`.
struct Timer {
    every: Option<Duration>,
    next: Instant,
}

/// Peak resource usage of each node during one reporting interval.
struct PeakUsage {
    memory_mib: Vec<u64>,
    descriptors: Vec<usize>,
    disk_mib: Vec<u64>,
}

fn env_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |value| value.parse().unwrap())
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let clients = env_number("SOAK_CLIENTS", 64);
    let rate = env_number("SOAK_RATE", 0);
    let load = Load {
        clients,
        every: (rate > 0).then(|| Duration::from_secs_f64(clients as f64 / rate as f64)),
        keys: env_number("SOAK_KEYS", 100_000),
        value_bytes: env_number("SOAK_VALUE", 256) as usize,
    };
    let mut cluster = Cluster::builder().size(3).settings(SETTINGS).start().await;
    let (stats, tasks) = start(&cluster, load).await;
    println!(
        "{:>6} {:>8} {:>8} {:>8} {:>8} {:>8}  each node's memory (MiB), descriptors, disk (MiB)",
        "s", "op/s", "p50 ms", "p99 ms", "p99.9 ms", "errors"
    );
    let started = Instant::now();
    let step = Duration::from_secs(env_number("SOAK_SECONDS", 60)) / LINES;
    let mut kill = Timer::new("SOAK_KILL", 20);
    let mut backup = Timer::new("SOAK_BACKUP", 15);
    let mut kills = 0;
    for line in 1..=LINES {
        let mut usage = PeakUsage::new(&cluster);
        while started.elapsed() < step * line {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            usage.sample(&cluster);
            if kill.is_due() {
                let node = kills % cluster.len();
                kills += 1;
                cluster.kill9(node);
                cluster.spawn(node);
            }
            if backup.is_due() {
                save_backup(&cluster, &stats);
            }
        }
        report(&stats, started.elapsed(), step, &usage);
    }
    stats.stop();
    tasks.join_all().await;
    cluster.converge().await;
    let violations = &stats.counts().violations;
    assert!(
        violations.is_empty(),
        "{} wrong responses, first: {}",
        violations.len(),
        violations[0]
    );
}

/// Starts all clients.
async fn start(cluster: &Cluster, load: Load) -> (Stats, JoinSet<()>) {
    let endpoints: Vec<_> = (0..cluster.len()).map(|i| cluster.endpoint(i)).collect();
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(cluster.client_for(endpoints.clone(), Duration::from_secs(10)).await);
    }
    let stats = Stats::new();
    let mut tasks = JoinSet::new();
    let mut filling = JoinSet::new();
    for client in 0..load.clients {
        let connection = connections[client as usize % CONNECTIONS].clone();
        filling.spawn(registers::fill(connection, client, load));
    }
    filling.join_all().await;
    for client in 0..load.clients {
        let connection = connections[client as usize % CONNECTIONS].clone();
        tasks.spawn(registers::work(connection, client, load, stats.clone()));
    }
    workloads::open_accounts(&connections[0]).await;
    let newest_lock = Arc::default();
    for (number, client) in (0..).zip(connections) {
        tasks.spawn(workloads::transfers(client.clone(), number, load.every, stats.clone()));
        match number {
            0 => tasks.spawn(workloads::audits(client, stats.clone())),
            1 | 2 => tasks.spawn(workloads::watches(client, stats.clone())),
            3 => tasks.spawn(workloads::leases(client, stats.clone())),
            _ => tasks.spawn(workloads::locks(client, Arc::clone(&newest_lock), stats.clone())),
        };
    }
    (stats, tasks)
}

fn report(stats: &Stats, at: Duration, step: Duration, usage: &PeakUsage) {
    let mut counts = stats.counts();
    let ms = |quantile| counts.latencies.value_at_quantile(quantile) as f64 / 1000.0;
    println!(
        "{:>6.0} {:>8.0} {:>8.2} {:>8.2} {:>8.2} {:>8}  {:?} {:?} {:?}",
        at.as_secs_f64(),
        counts.latencies.len() as f64 / step.as_secs_f64(),
        ms(0.5),
        ms(0.99),
        ms(0.999),
        counts.errors.len(),
        usage.memory_mib,
        usage.descriptors,
        usage.disk_mib,
    );
    counts.errors.drain(..).take(3).for_each(|error| println!("  {error}"));
    counts.violations.iter().take(3).for_each(|violations| println!("  WRONG: {violations}"));
    counts.latencies.reset();
}

/// Saves and verifies a backup in the background, while the clients continue.
fn save_backup(cluster: &Cluster, stats: &Stats) {
    let mut command = Command::new(harness::binary());
    let stats = stats.clone();
    clear_env(&mut command);
    command.args(["snapshot", "save", "soak.snap", "--overwrite"]).current_dir(cluster.path(""));
    std::thread::spawn(move || {
        let output = command.output().unwrap();
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            stats.counts().errors.push(format!("backup failed: {stderr}"));
        }
    });
}

impl Timer {
    fn new(variable: &str, default: u64) -> Timer {
        let seconds = env_number(variable, default);
        let every = (seconds > 0).then(|| Duration::from_secs(seconds));
        Timer { every, next: Instant::now() + every.unwrap_or_default() }
    }

    fn is_due(&mut self) -> bool {
        let is_due = self.every.is_some() && Instant::now() >= self.next;
        self.next += if is_due { self.every.unwrap_or_default() } else { Duration::ZERO };
        is_due
    }
}

impl PeakUsage {
    fn new(cluster: &Cluster) -> PeakUsage {
        let count = cluster.len();
        PeakUsage {
            memory_mib: vec![0; count],
            descriptors: vec![0; count],
            disk_mib: vec![0; count],
        }
    }

    fn sample(&mut self, cluster: &Cluster) {
        for i in 0..cluster.len() {
            let pid = cluster.pid(i);
            let open = fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count);
            let disk = bytes_in(&cluster.path(&format!("data/n{}", i + 1))) >> 20;
            self.memory_mib[i] = self.memory_mib[i].max(memory_mib(pid));
            self.descriptors[i] = self.descriptors[i].max(open);
            self.disk_mib[i] = self.disk_mib[i].max(disk);
        }
    }
}

/// Anonymous resident memory of a process, in MiB. This excludes the page cache.
fn memory_mib(pid: u32) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or(0) >> 10
}

/// Total size of all files under `dir`. Tolerates files that are deleted concurrently.
fn bytes_in(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let bytes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_in(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    });
    bytes.sum()
}
