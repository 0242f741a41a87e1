//! Measures each system without load: the memory usage and restart time of a single server with
//! many small keys, and the CPU usage of an idle three-node cluster.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use tokio::time::sleep;

use crate::load::{self, Settings, TICK_US, cpu_ticks};
use crate::peer::{Connection, Peer};
use crate::servers::{Binaries, Servers, Setup};

/// The results of one system.
pub struct Footprint {
    pub keys: u64,
    /// Seconds from process start to the first successful read.
    pub restart: f64,
    pub resident_mb: f64,
    /// CPU usage per idle node, as a percentage of one core.
    pub idle_percent: f64,
}

/// Measures one system.
pub async fn measure(
    peer: Peer,
    keys: u64,
    binaries: &Binaries,
    work: &Path,
    port: u16,
) -> Result<Footprint> {
    let work = &work.join("rest");
    let one = Setup { nodes: 1, rdb: true, ..Setup::CLUSTER };
    let start = || Servers::spawn_all((peer, one), binaries, work, port);
    let mut running = Servers::start((peer, one), binaries, work, port).await?;
    let connection = Connection::open(&running).await?;
    let (warmup, duration) = (Duration::ZERO, Duration::ZERO);
    let settings = Settings { keys, value_bytes: VALUE_BYTES, warmup, duration };
    load::fill(&connection, settings).await?;
    // Let background work finish.
    sleep(SETTLE_TIME).await;
    let resident_mb = resident_mb(&running);
    close(connection).await;
    let mut restart = f64::MAX;
    for _ in 0..RESTARTS {
        running.stop();
        let started = Instant::now();
        running = start()?;
        first_read(&running, &load::key(keys / 2), started).await?;
        restart = restart.min(started.elapsed().as_secs_f64());
    }
    running.stop();
    let idle = work.join("idle");
    let three = Setup { nodes: 3, ..one };
    let running = Servers::start((peer, three), binaries, &idle, port).await?;
    sleep(SETTLE_TIME).await;
    let pids = running.pids();
    let before = cpu_ticks(&pids);
    sleep(IDLE).await;
    let ticks = cpu_ticks(&pids) - before;
    let nodes = pids.len().max(1) as f64;
    Ok(Footprint {
        keys,
        restart,
        resident_mb,
        idle_percent: ticks as f64 * TICK_US / IDLE.as_micros() as f64 * 100.0 / nodes,
    })
}

/// Retries reading `key` until it succeeds, or until the timeout since `started` expires.
pub async fn first_read(running: &Servers, key: &str, started: Instant) -> Result<()> {
    while started.elapsed() < RESTART_TIMEOUT {
        if let Ok(mut connection) = Connection::open(running).await {
            let read = connection.get(key).await;
            close(connection).await;
            if read.is_ok() {
                return Ok(());
            }
        }
        sleep(Duration::from_millis(2)).await;
    }
    bail!("{} is not serving after its restart; see {}", running.peer.name(), running.dir.display())
}

async fn close(connection: Connection) {
    if let Connection::Quicraft(client) = connection {
        client.close().await;
    }
}

/// Total resident set size of the servers, in megabytes.
fn resident_mb(running: &Servers) -> f64 {
    let of = |pid: u32| {
        let text = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok()).unwrap_or(0.0)
    };
    running.pids().into_iter().map(of).sum::<f64>() * 1024.0 / 1e6
}

const VALUE_BYTES: usize = 64;
const RESTARTS: usize = 3;
const SETTLE_TIME: Duration = Duration::from_secs(8);
const IDLE: Duration = Duration::from_secs(10);
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
