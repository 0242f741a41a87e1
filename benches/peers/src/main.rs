//! Runs the same workloads against Quicraft, etcd and Redis on this machine, in one run.
//!
//! In each round, every system is started, run through all scenarios, and stopped before the next
//! one starts. Interleaving the rounds spreads a temporary slowdown of the machine over all
//! systems. Quicraft runs three nodes with mutual TLS, etcd three nodes without TLS, and Redis one
//! server without TLS and with `appendfsync always`. All of them fsync every write before
//! acknowledging it.
//!
//! This program uses each system's client library, and saturates the servers. `src/bin/rates`
//! measures the etcd API at lower request rates, and prints the tables of
//! `docs/performance.md`.

mod footprint;
mod joining;
mod large;
mod load;
mod peer;
mod report;
mod servers;
mod streams;

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Parser;

use load::{Scenario, Settings};
use peer::{Connection, Peer, Workload};
use report::Results;
use servers::{Binaries, Servers, Setup};

#[derive(Parser)]
struct Args {
    /// Systems to benchmark
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Peer::ALL)]
    peers: Vec<Peer>,
    /// Run only this workload
    #[arg(long, value_enum)]
    only: Option<Workload>,
    /// Path of the quicraft binary
    #[arg(long, default_value = "../../target/release/quicraft")]
    quicraft: PathBuf,
    /// Path of the etcd binary
    #[arg(long, default_value = "etcd")]
    etcd: PathBuf,
    /// Path of the redis-server binary
    #[arg(long, default_value = "redis-server")]
    redis: PathBuf,
    /// Data directory of the servers, on the disk to measure; its contents are deleted first
    #[arg(long, default_value = "target/peers-data")]
    work: PathBuf,
    /// Directory for the result files
    #[arg(long, default_value = "results")]
    results: PathBuf,
    /// Number of rounds per system
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Measurement time per scenario, in milliseconds
    #[arg(long, default_value_t = 2500)]
    duration_ms: u64,
    /// Number of keys
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    /// Value size in bytes
    #[arg(long, default_value_t = 256)]
    value_size: usize,
    /// Number of keys for the restart and memory benchmark; 0 skips it
    #[arg(long, default_value_t = 1_000_000)]
    rest_keys: u64,
    /// Run only the large-store benchmark, with this many gigabytes in values of --value-size
    #[arg(long, value_delimiter = ',')]
    large: Vec<f64>,
    /// First port of a range of 400 that the servers use
    #[arg(long, default_value_t = 21_000)]
    port: u16,
}

fn main() -> Result<()> {
    let mut args = Args::parse();
    // Make the paths absolute, because each server runs in its own directory.
    for program in [&mut args.quicraft, &mut args.etcd, &mut args.redis] {
        if program.components().count() > 1
            && let Ok(absolute) = fs::canonicalize(&program)
        {
            *program = absolute;
        }
    }
    if args.work.exists() {
        fs::remove_dir_all(&args.work)?;
    }
    fs::create_dir_all(&args.work)?;
    fs::create_dir_all(&args.results)?;
    args.work = fs::canonicalize(&args.work)?;
    let binaries = Binaries {
        quicraft: args.quicraft.clone(),
        etcd: args.etcd.clone(),
        redis: args.redis.clone(),
    };
    let (mut peers, mut about) = (Vec::new(), machine(&args)?);
    for &peer in &args.peers {
        match binaries.version(peer) {
            Ok(version) => {
                about.push_str(&format!("{}: {version}\n", peer.name()));
                peers.push(peer);
            }
            Err(missing) => {
                eprintln!("{missing:#}");
                about.push_str(&format!("{}: skipped, not installed\n", peer.name()));
            }
        }
    }
    if peers.is_empty() {
        bail!("nothing to compare");
    }
    println!("{about}");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for &gigabytes in &args.large {
        let size = (gigabytes, args.value_size);
        let table = large::compare(size, &peers, &binaries, &args.work, args.port);
        println!("{}", runtime.block_on(table)?);
    }
    if !args.large.is_empty() {
        return Ok(());
    }
    let mut results = Results::default();
    for round in 1..=args.rounds {
        for &peer in &peers {
            runtime
                .block_on(run_round(&args, &binaries, peer, round, &mut results))
                .with_context(|| format!("round {round} of {}", peer.name()))?;
        }
    }
    // Skip the etcd port: it is served by the same nodes as the native port.
    for &peer in peers.iter().filter(|&&peer| args.rest_keys > 0 && peer != Peer::EtcdPort) {
        let stats = footprint::measure(peer, args.rest_keys, &binaries, &args.work, args.port);
        let stats = runtime
            .block_on(stats)
            .with_context(|| format!("restart and idle benchmark of {}", peer.name()))?;
        results.footprint.insert(peer, stats);
    }
    let table = results.table(&peers);
    println!("\n{table}");
    fs::write(args.results.join("peers.md"), format!("{}\n{table}", about.replace('\n', "\n\n")))?;
    fs::write(args.results.join("peers.csv"), results.csv())?;
    Ok(())
}

/// Runs all scenarios of one round against one system.
async fn run_round(
    args: &Args,
    binaries: &Binaries,
    peer: Peer,
    round: usize,
    results: &mut Results,
) -> Result<()> {
    let settings = Settings {
        keys: args.keys,
        value_bytes: args.value_size,
        warmup: Duration::from_millis(500),
        duration: Duration::from_millis(args.duration_ms),
    };
    let mut setup = Setup::CLUSTER;
    let mut running = Servers::start((peer, setup), binaries, &args.work, args.port).await?;
    if round == 1 {
        load::fill(&Connection::open(&running).await?, settings).await?;
    }
    let chosen =
        |workload| peer.supports(workload) && args.only.is_none_or(|only| only == workload);
    for &scenario in SCENARIOS.iter().filter(|scenario| chosen(scenario.workload)) {
        let leases = scenario.workload == Workload::LeaseGet;
        if leases != setup.leases {
            setup.leases = leases;
            running.stop();
            running = Servers::start((peer, setup), binaries, &args.work, args.port).await?;
        }
        let mut connections = Vec::with_capacity(scenario.connections);
        for _ in 0..scenario.connections {
            connections.push(Connection::open(&running).await?);
        }
        let measured = load::run(&connections, scenario, settings, &running.pids()).await?;
        for connection in connections {
            if let Connection::Quicraft(client) = connection {
                client.close().await;
            }
        }
        eprintln!("round {round} {:8} {scenario:?}: {measured:.1?}", peer.name());
        results.add(scenario, peer, measured);
    }
    Ok(())
}

/// Describes the machine and the benchmark settings, for the report's header.
fn machine(args: &Args) -> Result<String> {
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")).unwrap_or("");
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cores = std::thread::available_parallelism()?;
    Ok(format!(
        "machine: {cores} CPUs {}, Linux {}\nfsync of 4 KiB: {:.0} us (median of {SYNCS})\n{} \
         keys of 16 B, values of {} B\n",
        model.trim_start_matches([' ', '\t', ':']),
        kernel.trim(),
        sync_us(&args.work)?,
        args.keys,
        args.value_size
    ))
}

/// Median time to overwrite and fsync one 4 KiB block, in microseconds.
fn sync_us(dir: &Path) -> Result<f64> {
    let path = dir.join("sync");
    let file = File::create(&path)?;
    let mut times = Vec::with_capacity(SYNCS);
    for i in 0..=SYNCS {
        let started = Instant::now();
        file.write_all_at(&[i as u8; 4096], 0)?;
        file.sync_data()?;
        times.push(started.elapsed().as_secs_f64() * 1e6);
    }
    fs::remove_file(path)?;
    // Discard the first sample, which includes allocating the block.
    times.remove(0);
    times.sort_by(f64::total_cmp);
    Ok(times[SYNCS / 2])
}

const SYNCS: usize = 200;

const SCENARIOS: [Scenario; 8] = [
    Scenario { workload: Workload::Put, clients: 1, connections: 1 },
    Scenario { workload: Workload::Put, clients: 256, connections: 16 },
    Scenario { workload: Workload::Get, clients: 1, connections: 1 },
    Scenario { workload: Workload::Get, clients: 256, connections: 16 },
    Scenario { workload: Workload::LeaseGet, clients: 1, connections: 1 },
    Scenario { workload: Workload::Scan, clients: 64, connections: 8 },
    Scenario { workload: Workload::Watch, clients: 1000, connections: 16 },
    Scenario { workload: Workload::KeepAlive, clients: 256, connections: 16 },
];
