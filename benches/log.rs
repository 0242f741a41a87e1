//! Benchmarks the WAL: `cargo bench --bench log`.
//!
//! - A 1 KiB append and its fsync, with pwrite and with mmap, interleaved with a raw pwrite and
//!   fdatasync as the baseline. Reports latency and write amplification at the block device.
//! - Put throughput of a three-node cluster, alternating between pwrite and mmap.
//! - Recovery of a 1 GiB WAL, compared with a sequential read of the same files.
//!
//! All files are stored under `target/tmp`. `LOG_BENCH_APPENDS`, `LOG_BENCH_MIB` and
//! `LOG_BENCH_SECONDS` set the size of each measurement.

#![allow(clippy::unwrap_used, reason = "a benchmark panics on failure")]

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use harness::Cluster;
use hdrhistogram::Histogram;
use quicraft::disk::OsDisk;
use quicraft::raft::{DataId, EntryKind, Index, NodeId, Term};
use quicraft::wal::{self, BatchBuilder, Identity, LogIo, OpenOutcome, OpenedLog, Options};

const OWNER: Identity = Identity { cluster: [1; 16], node: NodeId(1), data: DataId(1) };
const BODY_BYTES: usize = 1024;
/// Number of appends before switching to the next I/O mode.
const BATCH: usize = 100;
const ROUNDS: usize = 5;
const IO_MODES: [(&str, LogIo); 2] = [("write", LogIo::Write), ("map", LogIo::Map)];

fn main() {
    if std::env::args().any(|argument| argument == "--test") {
        return;
    }
    let setting = |name: &str, default: usize| {
        std::env::var(name).map_or(default, |value| value.parse().unwrap())
    };
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    appends(dir.path(), setting("LOG_BENCH_APPENDS", 5000));
    recovery(dir.path(), setting("LOG_BENCH_MIB", 1024));
    cluster(setting("LOG_BENCH_SECONDS", 4));
}

fn open(dir: &Path, io: LogIo) -> OpenedLog {
    let outcome = wal::open(Arc::new(OsDisk), dir, OWNER, Options::new(io)).unwrap();
    let OpenOutcome::Intact(opened) = outcome else { panic!("the WAL is corrupt") };
    *opened
}

/// Appends one batch of `count` entries of `bytes` bytes each, and fsyncs it.
fn append(log: &mut OpenedLog, count: usize, bytes: usize) {
    let mut builder = BatchBuilder::new(log.log.last_index().next());
    let body = vec![0x5a; bytes];
    (0..count).for_each(|_| {
        builder.push(Term(1), EntryKind::Command, &body);
    });
    log.log.append(builder.finish());
    let persisted = log.writer.write_and_sync(log.log.take_pending()).unwrap();
    log.log.on_persisted(persisted);
}

/// Total bytes written so far to the block device that stores `dir`.
fn device_bytes(dir: &Path) -> Option<u64> {
    let device = fs::metadata(dir).ok()?.dev();
    let major = libc::major(device);
    let minor = libc::minor(device);
    let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    Some(stat.split_whitespace().nth(6)?.parse::<u64>().ok()? * 512)
}

/// An append method under test, and its results.
struct Subject<'a> {
    name: &'static str,
    append: Box<dyn FnMut() + 'a>,
    micros: Histogram<u64>,
    device_bytes: Option<u64>,
}

fn appends(dir: &Path, count: usize) {
    println!("{count} appends of {BODY_BYTES} B with one fsync each, modes interleaved");
    let bare = fs::File::create(dir.join("bare")).unwrap();
    for page in 0..16 << 10 {
        bare.write_all_at(&[0; 4096], page * 4096).unwrap();
    }
    bare.sync_all().unwrap();
    let mut logs = IO_MODES.map(|(name, io)| (name, open(&dir.join(name), io)));
    let mut offset = 0;
    let bare_append = || {
        bare.write_all_at(&[0x5a; BODY_BYTES + 64], offset).unwrap();
        bare.sync_data().unwrap();
        offset += BODY_BYTES as u64 + 64;
    };
    let mut subjects = vec![subject("bare", Box::new(bare_append))];
    for (name, log) in &mut logs {
        subjects.push(subject(name, Box::new(|| append(log, 1, BODY_BYTES))));
    }
    // Wait for segment preallocation to finish, so that it is not counted as append cost.
    std::thread::sleep(Duration::from_secs(3));
    for _ in 0..count.div_ceil(BATCH) {
        for subject in &mut subjects {
            let before = device_bytes(dir);
            for _ in 0..BATCH {
                let started = Instant::now();
                (subject.append)();
                subject.micros.record(started.elapsed().as_micros() as u64).unwrap();
            }
            let grown = device_bytes(dir).zip(before).map(|(after, before)| after - before);
            subject.device_bytes = subject.device_bytes.zip(grown).map(|(all, more)| all + more);
        }
    }
    let bare_p50 = subjects[0].micros.value_at_quantile(0.5) as f64;
    for Subject { name, micros, device_bytes, .. } in &subjects {
        let p50 = micros.value_at_quantile(0.5);
        let p99 = micros.value_at_quantile(0.99);
        let appended = (micros.len() * BODY_BYTES as u64) as f64;
        let written = device_bytes.map_or_else(
            || "unknown".to_owned(),
            |bytes| format!("{:.1}", bytes as f64 / appended),
        );
        println!(
            "  {name:<6} p50 {p50:>5} us, p99 {p99:>6} us, {:.2} times the bare p50; write \
             amplification {written}",
            p50 as f64 / bare_p50
        );
    }
}

fn subject<'a>(name: &'static str, append: Box<dyn FnMut() + 'a>) -> Subject<'a> {
    Subject { name, append, micros: Histogram::new(3).unwrap(), device_bytes: Some(0) }
}

fn recovery(dir: &Path, mebibytes: usize) {
    let path = dir.join("long");
    let mut log = open(&path, LogIo::default());
    let batch = (1 << 20) / (BODY_BYTES + 64);
    for _ in 0..mebibytes {
        append(&mut log, batch, BODY_BYTES);
    }
    let last = log.log.last_index();
    log.writer.idle().unwrap();
    drop(log);
    println!("recovery of a {mebibytes} MiB WAL with {last} entries");
    let mut best_read = f64::MAX;
    let mut best_open = f64::MAX;
    let mut bytes = 0;
    for _ in 0..3 {
        (bytes, best_read) = read_all(&path, best_read);
        let started = Instant::now();
        let log = open(&path, LogIo::default());
        best_open = best_open.min(started.elapsed().as_secs_f64());
        assert_eq!(log.log.last_index(), last);
        assert_eq!(log.log.first_index(), Index(1));
    }
    let rate = |seconds: f64| bytes as f64 / seconds / 1e9;
    println!(
        "  opened in {best_open:.2} s, {:.2} GB/s; uncached sequential read of the same files \
         {:.2} GB/s",
        rate(best_open),
        rate(best_read)
    );
}

/// Reads all files uncached. Returns their total size, and the lower of `best` and the time taken.
fn read_all(path: &Path, best: f64) -> (u64, f64) {
    let mut bytes = 0;
    let started = Instant::now();
    let mut buffer = vec![0; 1 << 20];
    for entry in fs::read_dir(path).unwrap() {
        let file = fs::File::open(entry.unwrap().path()).unwrap();
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        let length = file.metadata().unwrap().len();
        let mut offset = 0;
        while offset < length {
            let len = (length - offset).min(buffer.len() as u64) as usize;
            file.read_exact_at(&mut buffer[..len], offset).unwrap();
            offset += len as u64;
        }
        bytes += length;
    }
    (bytes, best.min(started.elapsed().as_secs_f64()))
}

fn cluster(seconds: usize) {
    println!(
        "256 B puts by 64 clients on 8 connections, three nodes, {seconds} s per run, interleaved"
    );
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut rates = [const { Vec::new() }; 2];
    for _ in 0..ROUNDS {
        for (mode, (name, _)) in IO_MODES.iter().enumerate() {
            let settings = format!("segment = \"64MiB\"\nlog_io = \"{name}\"\n");
            let cluster = runtime.block_on(Cluster::builder().size(3).settings(&settings).start());
            let duration = format!("{seconds}s");
            let output = cluster.cli(&["bench", "put", "--duration", &duration, "-o", "json"]);
            assert!(output.status.success(), "{output:?}");
            let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
            rates[mode].push(json["operations_per_second"].as_f64().expect("a rate"));
        }
    }
    for ((name, _), rates) in IO_MODES.iter().zip(&mut rates) {
        rates.sort_by(f64::total_cmp);
        println!(
            "  {name:<6} {:>7.0} puts/s, median of {ROUNDS}; best {:.0}",
            rates[ROUNDS / 2],
            rates[ROUNDS - 1]
        );
    }
    println!("  write / map ratio {:.2}", rates[0][ROUNDS / 2] / rates[1][ROUNDS / 2]);
}
