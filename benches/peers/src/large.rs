//! Large stores. One server of each system holds gigabytes. It saves all of them while clients read
//! and write at a steady rate.
//!
//! Quicraft makes its own snapshot, Redis its RDB file. etcd's data always lie in one file, and it
//! sends a copy. Before each save a hundredth of the keys is changed. The last of several saves
//! counts, since later ones may cost less. Then the server starts again, and a second one joins it.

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

use crate::joining::join;
use crate::load::{self, Dice, Settings};
use crate::peer::{Connection, Peer};
use crate::rest::first_read;
use crate::servers::{Binaries, Running, Setup};

/// The results of one system.
struct Seen {
    /// What the machine uses more than before the server started, without the page cache.
    steady_mb: f64,
    peak_mb: f64,
    save: Duration,
    written_mb: f64,
    quiet: Latencies,
    saving: Latencies,
    restart: Duration,
    /// Until a second server has caught up, and the latencies meanwhile; or why none has.
    joining: Result<(Duration, Latencies)>,
}

/// p50, p99 and p99.9 in milliseconds, of puts and gets.
type Latencies = [[f64; 3]; 2];

/// Measures all peers with so many gigabytes, and returns a table.
pub async fn compare(
    (gigabytes, value_bytes): (f64, usize),
    peers: &[Peer],
    binaries: &Binaries,
    work: &Path,
    port: u16,
) -> Result<String> {
    let mut all = Vec::new();
    // The same store serves both of Quicraft's ports.
    for &peer in peers.iter().filter(|&&peer| peer != Peer::EtcdPort) {
        let keys = (gigabytes * 1e9 / value_bytes as f64) as u64;
        let (warmup, duration) = (Duration::ZERO, Duration::ZERO);
        let settings = Settings { keys, value_bytes, warmup, duration };
        let seen = measure(peer, settings, binaries, &work.join("large"), port).await;
        let seen = seen.with_context(|| format!("{} with {gigabytes} GB", peer.name()))?;
        fs::remove_dir_all(work.join("large"))?;
        all.push((peer, seen));
    }
    let mut text = String::new();
    let mut line = |first: &str, cell: &dyn Fn(&(Peer, Seen)) -> String| {
        let cells: Vec<String> = all.iter().map(cell).collect();
        let _ = writeln!(text, "| {first} | {} |", cells.join(" | "));
    };
    let ms = |[p50, p99, p999]: [f64; 3]| format!("{p50:.1}, {p99:.1}, {p999:.1} ms");
    line(&format!("{gigabytes} GB in values of {value_bytes} B"), &|it| it.0.name().to_owned());
    line("---", &|_| "---".to_owned());
    line("memory; most during a save", &|(_, it)| {
        format!("{:.0} MB; {:.2} times as much", it.steady_mb, it.peak_mb / it.steady_mb)
    });
    line("a save", &|(_, it)| {
        format!("{:.1} s, {:.0} MB written", it.save.as_secs_f64(), it.written_mb)
    });
    line("puts: p50, p99, p99.9", &|(_, it)| ms(it.quiet[0]));
    line("during a save", &|(_, it)| ms(it.saving[0]));
    line("gets: p50, p99, p99.9", &|(_, it)| ms(it.quiet[1]));
    line("during a save", &|(_, it)| ms(it.saving[1]));
    line("restart", &|(_, it)| format!("{:.2} s", it.restart.as_secs_f64()));
    let joining = |it: &Seen, cell: &dyn Fn(&(Duration, Latencies)) -> String| {
        it.joining.as_ref().map_or_else(ToString::to_string, cell)
    };
    line("a new member", &|(_, it)| {
        joining(it, &|(took, _)| format!("{:.1} s", took.as_secs_f64()))
    });
    line("puts meanwhile", &|(_, it)| joining(it, &|(_, latencies)| ms(latencies[0])));
    line("gets meanwhile", &|(_, it)| joining(it, &|(_, latencies)| ms(latencies[1])));
    Ok(text)
}

async fn measure(
    peer: Peer,
    settings: Settings,
    binaries: &Binaries,
    work: &Path,
    port: u16,
) -> Result<Seen> {
    let one = Setup { nodes: 1, leases: false, rdb: true, large: true };
    let before_mb = used_mb()?;
    // Quicraft's settings can be changed from the second start on.
    Running::start((peer, one), binaries, work, port).await?.stop();
    let mut running = Running::start((peer, one), binaries, work, port).await?;
    let connection = Connection::open(&running).await?;
    write_keys(&connection, settings, 0, 1).await?;
    let (mut save, mut written_mb, mut peak_mb) = (Duration::ZERO, 0.0, 0.0_f64);
    let mut saving = Latencies::default();
    for round in 1..=SAVES {
        write_keys(&connection, settings, round, CHANGED_SHARE).await?;
        sleep(CALM).await;
        let (written, begun) = (written_kb()?, Instant::now());
        let saved = save_all(connection.clone());
        let work = async {
            let mut peak_mb = 0.0_f64;
            let mut watch = std::pin::pin!(saved);
            loop {
                tokio::select! {
                    done = &mut watch => return done.map(|()| (peak_mb, begun.elapsed())),
                    () = sleep(SAMPLE) => peak_mb = peak_mb.max(used_mb()? - before_mb),
                }
            }
        };
        let (done, latencies) = steady_load(&connection, settings, work).await?;
        let (peak, took) = done?;
        peak_mb = peak_mb.max(peak);
        written_mb = (written_kb()? - written) as f64 / 1e3;
        (save, saving) = (took, latencies);
    }
    sleep(CALM).await;
    let quiet = steady_load(&connection, settings, sleep(QUIET)).await?.1;
    sleep(CALM).await;
    let steady_mb = used_mb()? - before_mb;
    drop(connection);
    running.stop();
    let begun = Instant::now();
    running = Running::spawn_all((peer, one), binaries, work, port)?;
    first_read(&running, &load::key(settings.keys / 2), begun).await?;
    let restart = begun.elapsed();
    let mut joining = Err(anyhow!("no memory for two"));
    if memory_mb("MemAvailable:")? > steady_mb * 1.05 {
        let (connection, begun) = (Connection::open(&running).await?, Instant::now());
        let joined = join(&mut running, connection.clone(), binaries, port + 390);
        let (joined, latencies) = steady_load(&connection, settings, joined).await?;
        joining = joined.map(|()| (begun.elapsed(), latencies));
    }
    Ok(Seen { steady_mb, peak_mb, save, written_mb, quiet, saving, restart, joining })
}

/// Writes one in so many keys, from the `first` on. They are spread over all keys.
async fn write_keys(
    connection: &Connection,
    settings: Settings,
    first: u64,
    one_in: usize,
) -> Result<()> {
    let mut numbers = (first..settings.keys).step_by(one_in).peekable();
    let lot = (LOT_BYTES / settings.value_bytes).clamp(1, LOT_MAX);
    let (mut dice, mut requests) = (Dice(first + u64::from(CLIENTS)), JoinSet::new());
    while numbers.peek().is_some() {
        let rows = numbers.by_ref().take(lot).map(|number| {
            let mut value = vec![0; settings.value_bytes];
            dice.fill(&mut value);
            (load::key(number), value)
        });
        let (mut connection, rows) = (connection.clone(), rows.collect());
        requests.spawn(async move { connection.put_all(rows).await });
        if requests.len() > LOTS_AT_ONCE {
            requests.join_next().await.context("there are some")???;
        }
    }
    requests.join_all().await.into_iter().collect()
}

/// Lets the server save all of its data.
async fn save_all(connection: Connection) -> Result<()> {
    match connection {
        // The first bytes come when the node has its snapshot.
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
                sleep(SAMPLE).await;
                text = redis::cmd("INFO").arg("persistence").query_async(&mut client).await?;
            }
            if !text.contains("rdb_last_bgsave_status:ok") {
                bail!("{text}");
            }
        }
    }
    Ok(())
}

/// Reads and writes at a steady rate until `work` is done. Latencies count from the time when a
/// request was due.
async fn steady_load<T>(
    connection: &Connection,
    settings: Settings,
    work: impl Future<Output = T>,
) -> Result<(T, Latencies)> {
    let histogram = || Histogram::<u64>::new_with_bounds(1, 60_000_000, 3);
    let seen = Arc::new(Mutex::new([histogram()?, histogram()?]));
    let (begun, stop) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let mut clients = JoinSet::new();
    let rate = RATE.min((BYTES_RATE / settings.value_bytes) as u32);
    for number in 0..CLIENTS {
        let (mut connection, seen, stop) = (connection.clone(), seen.clone(), stop.clone());
        clients.spawn(async move {
            let (mut dice, mut value) = (Dice(number.into()), vec![0; settings.value_bytes]);
            for turn in 0.. {
                let due = begun + Duration::from_secs(1) * (turn * CLIENTS + number) / rate;
                sleep_until(due.into()).await;
                if stop.load(Ordering::Relaxed) > 0 {
                    break;
                }
                let key = load::key(dice.next() % settings.keys);
                let is_get = dice.next() % 2 == 0;
                if is_get {
                    connection.get(&key).await?;
                } else {
                    dice.fill(&mut value);
                    connection.put(&key, &value).await?;
                }
                let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
                seen[usize::from(is_get)].saturating_record(due.elapsed().as_micros() as u64);
            }
            anyhow::Ok(())
        });
    }
    let done = work.await;
    stop.store(1, Ordering::Relaxed);
    while let Some(client) = clients.join_next().await {
        client??;
    }
    let seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
    let latencies = [0, 1].map(|kind: usize| {
        [0.5, 0.99, 0.999].map(|part| seen[kind].value_at_quantile(part) as f64 / 1e3)
    });
    Ok((done, latencies))
}

/// The memory of all programs, with what a forked one has copied. Free memory would not do: it
/// jumps by hundreds of megabytes while the system drops its cache.
fn used_mb() -> Result<f64> {
    Ok(memory_mb("AnonPages:")? + memory_mb("PageTables:")?)
}

fn memory_mb(name: &str) -> Result<f64> {
    Ok(number(&fs::read_to_string("/proc/meminfo")?, name)? as f64 * 1024.0 / 1e6)
}

/// What the machine has written to its disks, in units of 1,024 bytes.
fn written_kb() -> Result<i64> {
    number(&fs::read_to_string("/proc/vmstat")?, "pgpgout ")
}

fn number(text: &str, name: &str) -> Result<i64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    number.with_context(|| format!("the system does not tell {name}"))
}

const SAVING: &str = "rdb_bgsave_in_progress:1";
const SAVES: u64 = 3;
/// One in so many keys is changed before each save.
const CHANGED_SHARE: usize = 100;
/// Many keys are written in lots: so many at most, of about so many bytes, and so many at a time.
const LOT_MAX: usize = 128;
const LOT_BYTES: usize = 128 << 10;
const LOTS_AT_ONCE: usize = 16;
/// Requests a second, half of them puts, and the most bytes of their values.
const RATE: u32 = 2000;
const BYTES_RATE: usize = 10_000_000;
const CLIENTS: u32 = 64;
const SAMPLE: Duration = Duration::from_millis(200);
const QUIET: Duration = Duration::from_secs(10);
const CALM: Duration = Duration::from_secs(5);
