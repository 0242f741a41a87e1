//! Benchmarks large stores. A single server of each system holds gigabytes of data, and saves it
//! while clients read and write at a constant rate.
//!
//! To save, Quicraft takes a snapshot, Redis writes its RDB file, and etcd streams a copy of its
//! database file. Before each save, 1% of the keys is modified. The last of several saves is
//! reported, because later saves may be cheaper. The server then restarts, and a second one joins.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use hdrhistogram::Histogram;
use quicraft::client::TIMEOUT_MAX;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use crate::footprint::first_read;
use crate::joining::join;
use crate::load::{self, Rng, Settings};
use crate::peer::{Connection, Peer};
use crate::servers::{Binaries, Servers, Setup};

/// The results of one system.
struct LargeResult {
    /// Growth of the machine's memory usage since before the server started, excluding page cache.
    steady_mb: f64,
    peak_mb: f64,
    save: Duration,
    written_mb: f64,
    baseline: Latencies,
    saving: Latencies,
    restart: Duration,
    /// Time for a second server to catch up and the latencies during that time, or why it failed.
    joining: Result<(Duration, Latencies)>,
}

/// p50, p99 and p99.9 latency in milliseconds, for puts and for gets.
type Latencies = [[f64; 3]; 2];

/// Benchmarks each system with `gigabytes` of data, and returns a Markdown table.
pub async fn compare(
    (gigabytes, value_bytes): (f64, usize),
    peers: &[Peer],
    binaries: &Binaries,
    work: &Path,
    port: u16,
) -> Result<String> {
    let mut all = Vec::new();
    // Skip the etcd port: it serves the same store as the native port.
    for &peer in peers.iter().filter(|&&peer| peer != Peer::EtcdPort) {
        let keys = (gigabytes * 1e9 / value_bytes as f64) as u64;
        let (warmup, duration) = (Duration::ZERO, Duration::ZERO);
        let settings = Settings { keys, value_bytes, warmup, duration };
        let stats = measure(peer, settings, binaries, &work.join("large"), port).await;
        let stats = stats.with_context(|| format!("{} with {gigabytes} GB", peer.name()))?;
        fs::remove_dir_all(work.join("large"))?;
        all.push((peer, stats));
    }
    let mut text = String::new();
    let mut line = |first: &str, cell: &dyn Fn(&(Peer, LargeResult)) -> String| {
        let cells: Vec<String> = all.iter().map(cell).collect();
        let _ = writeln!(text, "| {first} | {} |", cells.join(" | "));
    };
    let ms = |[p50, p99, p999]: [f64; 3]| format!("{p50:.1}, {p99:.1}, {p999:.1} ms");
    line(&format!("{gigabytes} GB in values of {value_bytes} B"), &|it| it.0.name().to_owned());
    line("---", &|_| "---".to_owned());
    line("memory; peak during a save", &|(_, it)| {
        format!("{:.0} MB; {:.2} times", it.steady_mb, it.peak_mb / it.steady_mb)
    });
    line("save", &|(_, it)| {
        format!("{:.1} s, {:.0} MB written", it.save.as_secs_f64(), it.written_mb)
    });
    line("put p50, p99, p99.9", &|(_, it)| ms(it.baseline[0]));
    line("put during a save", &|(_, it)| ms(it.saving[0]));
    line("get p50, p99, p99.9", &|(_, it)| ms(it.baseline[1]));
    line("get during a save", &|(_, it)| ms(it.saving[1]));
    line("restart", &|(_, it)| format!("{:.2} s", it.restart.as_secs_f64()));
    let joining = |it: &LargeResult, cell: &dyn Fn(&(Duration, Latencies)) -> String| {
        it.joining.as_ref().map_or_else(ToString::to_string, cell)
    };
    line("adding a second server", &|(_, it)| {
        joining(it, &|(elapsed, _)| format!("{:.1} s", elapsed.as_secs_f64()))
    });
    line("put while adding it", &|(_, it)| joining(it, &|(_, latencies)| ms(latencies[0])));
    line("get while adding it", &|(_, it)| joining(it, &|(_, latencies)| ms(latencies[1])));
    Ok(text)
}

async fn measure(
    peer: Peer,
    settings: Settings,
    binaries: &Binaries,
    work: &Path,
    port: u16,
) -> Result<LargeResult> {
    let one = Setup { nodes: 1, leases: false, rdb: true, large: true };
    let before_mb = used_mb()?;
    // Start twice: Quicraft's first start writes the configuration that the second one edits.
    Servers::start((peer, one), binaries, work, port).await?.stop();
    let mut running = Servers::start((peer, one), binaries, work, port).await?;
    let connection = Connection::open(&running).await?;
    write_keys(&connection, settings, 0, 1).await?;
    let (mut save, mut written_mb, mut peak_mb) = (Duration::ZERO, 0.0, 0.0_f64);
    let mut saving = Latencies::default();
    for round in 1..=SAVES {
        write_keys(&connection, settings, round, CHANGED_SHARE).await?;
        sleep(SETTLE_TIME).await;
        let (written, started) = (written_kb()?, Instant::now());
        let saved = save_all(connection.clone());
        let work = async {
            let mut peak_mb = 0.0_f64;
            let mut watch = std::pin::pin!(saved);
            loop {
                tokio::select! {
                    done = &mut watch => return done.map(|()| (peak_mb, started.elapsed())),
                    () = sleep(SAMPLE_INTERVAL) => peak_mb = peak_mb.max(used_mb()? - before_mb),
                }
            }
        };
        let (done, latencies) = steady_load(&connection, settings, work).await?;
        let (peak, elapsed) = done?;
        peak_mb = peak_mb.max(peak);
        written_mb = (written_kb()? - written) as f64 / 1e3;
        (save, saving) = (elapsed, latencies);
    }
    sleep(SETTLE_TIME).await;
    let baseline = steady_load(&connection, settings, sleep(BASELINE)).await?.1;
    sleep(SETTLE_TIME).await;
    let steady_mb = used_mb()? - before_mb;
    drop(connection);
    running.stop();
    let started = Instant::now();
    running = Servers::spawn_all((peer, one), binaries, work, port)?;
    first_read(&running, &load::key(settings.keys / 2), started).await?;
    let restart = started.elapsed();
    let mut joining = Err(anyhow!("not enough memory for two servers"));
    if memory_mb("MemAvailable:")? > steady_mb * 1.05 {
        let (connection, started) = (Connection::open(&running).await?, Instant::now());
        let joined = join(&mut running, connection.clone(), binaries, port + 390);
        let (joined, latencies) = steady_load(&connection, settings, joined).await?;
        joining = joined.map(|()| (started.elapsed(), latencies));
    }
    Ok(LargeResult { steady_mb, peak_mb, save, written_mb, baseline, saving, restart, joining })
}

/// Writes every `one_in`-th key, starting at key number `first`.
async fn write_keys(
    connection: &Connection,
    settings: Settings,
    first: u64,
    one_in: usize,
) -> Result<()> {
    let mut numbers = (first..settings.keys).step_by(one_in).peekable();
    let batch = (BATCH_BYTES / settings.value_bytes).clamp(1, BATCH_MAX);
    let (mut rng, mut requests) = (Rng(first + u64::from(CLIENTS)), JoinSet::new());
    while numbers.peek().is_some() {
        let rows = numbers.by_ref().take(batch).map(|number| {
            let mut value = vec![0; settings.value_bytes];
            rng.fill(&mut value);
            (load::key(number), value)
        });
        let (mut connection, rows) = (connection.clone(), rows.collect());
        requests.spawn(async move { connection.put_all(rows).await });
        if requests.len() > BATCHES_IN_FLIGHT {
            requests.join_next().await.context("no request is in flight")???;
        }
    }
    requests.join_all().await.into_iter().collect()
}

/// Makes the server save all of its data, and waits for the save to finish.
async fn save_all(connection: Connection) -> Result<()> {
    match connection {
        // The node sends the first bytes only after its snapshot is complete.
        Connection::Quicraft(client) => {
            client.with_timeout(TIMEOUT_MAX).snapshot().await?.next().await?;
        }
        Connection::Etcd(client) => {
            let mut stream = client.maintenance_client().snapshot().await?;
            while stream.message().await?.is_some() {}
        }
        Connection::Redis(mut client) => {
            redis::cmd("BGSAVE").query_async::<()>(&mut client).await?;
            let mut text = String::from(SAVING);
            while text.contains(SAVING) {
                sleep(SAMPLE_INTERVAL).await;
                text = redis::cmd("INFO").arg("persistence").query_async(&mut client).await?;
            }
            if !text.contains("rdb_last_bgsave_status:ok") {
                bail!("{text}");
            }
        }
    }
    Ok(())
}

/// Reads and writes at a constant rate until `work` completes. Latency is measured from each
/// request's scheduled time, to avoid coordinated omission.
async fn steady_load<T>(
    connection: &Connection,
    settings: Settings,
    work: impl Future<Output = T>,
) -> Result<(T, Latencies)> {
    let histogram = || Histogram::<u64>::new_with_bounds(1, 60_000_000, 3);
    let stats = Arc::new(Mutex::new([histogram()?, histogram()?]));
    let (started, stop) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let mut clients = JoinSet::new();
    let rate = RATE.min((BYTES_RATE / settings.value_bytes) as u32);
    for number in 0..CLIENTS {
        let (mut connection, stats, stop) = (connection.clone(), stats.clone(), stop.clone());
        clients.spawn(async move {
            let (mut rng, mut value) = (Rng(number.into()), vec![0; settings.value_bytes]);
            for seq in 0.. {
                let due = started + Duration::from_secs(1) * (seq * CLIENTS + number) / rate;
                sleep_until(due.into()).await;
                if stop.load(Ordering::Relaxed) > 0 {
                    break;
                }
                let key = load::key(rng.next() % settings.keys);
                let is_get = rng.next() % 2 == 0;
                if is_get {
                    connection.get(&key).await?;
                } else {
                    rng.fill(&mut value);
                    connection.put(&key, &value).await?;
                }
                let mut stats = stats.lock().unwrap_or_else(PoisonError::into_inner);
                stats[usize::from(is_get)].saturating_record(due.elapsed().as_micros() as u64);
            }
            anyhow::Ok(())
        });
    }
    let done = work.await;
    stop.store(1, Ordering::Relaxed);
    while let Some(client) = clients.join_next().await {
        client??;
    }
    let stats = stats.lock().unwrap_or_else(PoisonError::into_inner);
    let latencies = [0, 1].map(|kind: usize| {
        [0.5, 0.99, 0.999].map(|quantile| stats[kind].value_at_quantile(quantile) as f64 / 1e3)
    });
    Ok((done, latencies))
}

/// Memory used by all processes, including copy-on-write pages of forked children. Free memory is
/// not usable here: it jumps by hundreds of megabytes while the kernel drops its page cache.
fn used_mb() -> Result<f64> {
    Ok(memory_mb("AnonPages:")? + memory_mb("PageTables:")?)
}

fn memory_mb(name: &str) -> Result<f64> {
    Ok(number(&fs::read_to_string("/proc/meminfo")?, name)? as f64 * 1024.0 / 1e6)
}

/// Total KiB that the machine has written to its disks.
fn written_kb() -> Result<i64> {
    number(&fs::read_to_string("/proc/vmstat")?, "pgpgout ")
}

fn number(text: &str, name: &str) -> Result<i64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    number.with_context(|| format!("the kernel does not report {name}"))
}

const SAVING: &str = "rdb_bgsave_in_progress:1";
const SAVES: u64 = 3;
/// One in this many keys is modified before each save.
const CHANGED_SHARE: usize = 100;
/// Limits of bulk writes: keys per batch, approximate bytes per batch, and batches in flight.
const BATCH_MAX: usize = 128;
const BATCH_BYTES: usize = 128 << 10;
const BATCHES_IN_FLIGHT: usize = 16;
/// Requests per second, half of them puts. `BYTES_RATE` lowers the rate for large values.
const RATE: u32 = 2000;
const BYTES_RATE: usize = 10_000_000;
const CLIENTS: u32 = 64;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
const BASELINE: Duration = Duration::from_secs(10);
const SETTLE_TIME: Duration = Duration::from_secs(5);
