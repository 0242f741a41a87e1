//! Benchmarks a backup target over six simulated months: `cargo bench --bench archive`.
//!
//! A segment is written every 2 seconds. Every hour, a backup is taken and the target is pruned and
//! merged with the default retention. After 10% of the time and at the end, the benchmark reports
//! the number of objects and the CPU time of `quicraft backup list`. It also lists segments that
//! were never merged.
//!
//! The files are stored in `TMPDIR`. `ARCHIVE_BENCH_DAYS` and `ARCHIVE_BENCH_INTERVAL_S` set the
//! duration and the time between segments.

#![allow(clippy::unwrap_used, reason = "a benchmark panics on failure")]

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use quicraft::backup::{Options, Retention, Segment, Target, Timeline};
use quicraft::disk::MemDisk;
use quicraft::raft::{EntryKind, Index, Term};
use quicraft::store::snapshot::{Dir, SnapshotMeta};
use quicraft::store::{self, Outgoing, Pace, Store};
use quicraft::wal::BatchBuilder;
use tempfile::TempDir;

fn main() {
    if std::env::args().any(|argument| argument == "--test") {
        return;
    }
    let setting =
        |name, default: u64| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let hours = setting("ARCHIVE_BENCH_DAYS", 180) * 24;
    let interval_s = setting("ARCHIVE_BENCH_INTERVAL_S", 2);
    let (mut archive, mut cursor) = (Archive::new(), Index(0));
    for hour in 1..=hours {
        (0..3600 / interval_s).for_each(|_| archive.append(interval_s));
        archive.back_up();
        let Archive { target, timeline, now_ms, .. } = &archive;
        assert!(target.prune(timeline, Retention::default(), *now_ms).unwrap().failure.is_none());
        while target.merge(timeline, &mut cursor, *now_ms, &|| false).unwrap().is_continue() {}
        if hour == hours / 10 || hour == hours {
            archive.report(&format!("{hour} hours"));
        }
    }
    let ranges = archive.target.archived_ranges(&archive.timeline, Index(0)).unwrap();
    assert_eq!(ranges.len(), 1, "the archive has no gap");

    let mut archive = Archive::new();
    for segments in [20_000, 180_000] {
        (0..segments).for_each(|_| archive.append(interval_s));
        archive.report("not merged");
    }
}

struct Archive {
    dir: TempDir,
    target: Target,
    timeline: Timeline,
    store: Store,
    now_ms: u64,
}

impl Archive {
    fn new() -> Archive {
        let dir = tempfile::tempdir().unwrap();
        let location = dir.path().to_str().unwrap().parse().unwrap();
        let target = Target::open(&location, Options::default()).unwrap();
        let timeline = Timeline { cluster: "bench".to_owned(), id: 1 };
        target.prepare(&timeline).unwrap();
        fs::create_dir(dir.path().join(format!("{timeline}/log"))).unwrap();
        let store = Store::new(store::Options::new(256 << 20, 7)).unwrap();
        let mut archive = Archive { dir, target, timeline, store, now_ms: START_MS };
        archive.append(0);
        archive.back_up();
        archive
    }

    /// Writes a segment directly, with a simulated modification time and without an fsync.
    fn append(&mut self, elapsed_s: u64) {
        self.now_ms += elapsed_s * 1000;
        let index = self.store.applied_index().next();
        self.store.advance(index);
        let mut builder = BatchBuilder::new(index);
        builder.push(Term(1), EntryKind::Command, format!("{:064}", index.0).as_bytes());
        let (batches, time_ms) = (vec![builder.finish()], self.now_ms);
        let segment = Segment { batches, time_ms, marks: Vec::new(), state_hash: None };
        let key = format!("{}/log/{1:020}-{1:020}-{1:016x}.seg", self.timeline, index.0);
        let mut file = File::create(self.dir.path().join(key)).unwrap();
        file.write_all(&segment.encode(self.timeline.id)).unwrap();
        file.set_modified(UNIX_EPOCH + Duration::from_millis(time_ms)).unwrap();
    }

    fn back_up(&mut self) {
        let dir = Dir::new(Arc::new(MemDisk::default()), "/snapshots".into());
        dir.create().unwrap();
        let index = self.store.applied_index();
        let meta = SnapshotMeta { cluster: [1; 16], index, term: Term(1), membership: Vec::new() };
        self.store.checkpoint().write(&dir, &meta, &Pace::default(), &mut || ()).unwrap();
        let snapshot = Outgoing::open(&dir, index).unwrap().unwrap().read(0, 1 << 20).unwrap();
        self.target.upload_backup(&self.timeline, self.now_ms, None, &mut &snapshot[..]).unwrap();
    }

    fn report(&self, label: &str) {
        let before = child_cpu_ms();
        for _ in 0..ROUNDS {
            let mut list = Command::new(harness::binary());
            let output = list.args(["backup", "list"]).arg(self.dir.path()).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        let (objects, cpu_ms) = (count_files(self.dir.path()), (child_cpu_ms() - before) / ROUNDS);
        let segments = self.store.applied_index();
        println!("{label}: {segments} segments, {objects} objects, listed in {cpu_ms} ms of CPU");
    }
}

fn count_files(path: &Path) -> usize {
    fs::read_dir(path).map_or(1, |all| all.map(|entry| count_files(&entry.unwrap().path())).sum())
}

/// The sum of `cutime` and `cstime` in proc_pid_stat(5), which count hundredths of a second.
fn child_cpu_ms() -> u64 {
    let stat = fs::read_to_string("/proc/self/stat").unwrap();
    stat.split(' ').skip(15).take(2).map(|ticks| ticks.parse::<u64>().unwrap() * 10).sum()
}

/// 2026-01-01T00:00:00Z.
const START_MS: u64 = 1_767_225_600_000;
const ROUNDS: u64 = 5;
