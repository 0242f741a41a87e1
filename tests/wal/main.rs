//! Exhaustive single-fault test: injects each kind of fault at each offset of a 200-record WAL, and
//! prints a table of outcomes:
//! `FULL_TESTS=1 cargo test-storage --release --test wal -- --nocapture`.
//!
//! No acknowledged record may be lost silently, and a WAL whose acknowledged records are untouched
//! must always open.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[expect(dead_code, reason = "shared with the unit tests")]
#[path = "../../src/wal/tests/rig.rs"]
mod rig;
mod table;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use harness::test_size;
use quicraft::disk::{Disk, MemDisk, SectorFate};
use quicraft::raft::{DataId, EntryKind, HardState, Index, NodeId, Term};
use quicraft::wal::*;

use self::rig::{OWNER, Rig, hard, options};
use self::table::{Row, Table};

/// Whether a fault may have affected acknowledged records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Touched {
    /// No acknowledged record is affected, so the WAL must open.
    Nothing,
    /// An acknowledged record may be affected, so the WAL may be rejected as corrupt.
    Perhaps,
}

/// The WAL under test: 200 acknowledged records, all recorded as durable in its mark file.
struct Subject {
    disk: MemDisk,
    dir: PathBuf,
    options: Options,
    contents: Vec<Entry>,
    hard: HardState,
    /// Each file of the WAL, with the length of its written prefix.
    files: Vec<(PathBuf, usize)>,
}

fn subject(io: LogIo, owner: u64) -> Subject {
    let disk = MemDisk::new();
    let options = Options { salt_seed: owner, ..options(io) };
    let mut rig = Rig::open(Arc::new(disk.clone()), Path::new("/data/wal"), options).unwrap();
    for round in 0..100 {
        rig.append(1, 1 + round / 40, 60 + (round as usize * 37) % 190);
        rig.log.save_hard_state(hard(1 + round / 40, 1 + round / 40, round));
        rig.sync();
    }
    rig.writer.idle().unwrap();
    let contents = rig.contents();
    let hard = hard(3, 3, 99);
    let written = |path: &PathBuf| {
        let bytes = disk.dump(path).unwrap();
        bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
    };
    let named = rig.files(".wal").into_iter().chain(["wal.mark".to_owned()]);
    let files = named.map(|name| rig.dir.join(name)).map(|path| (path.clone(), written(&path)));
    Subject {
        dir: rig.dir.clone(),
        options,
        contents,
        hard,
        files: files.collect(),
        disk: disk.fork(),
    }
}

impl Subject {
    /// Injects a fault into a copy of the WAL, opens the copy, and records the outcome.
    fn check(&self, row: &mut Row, touched: Touched, fault: impl FnOnce(&MemDisk)) {
        let copy = self.disk.fork();
        fault(&copy);
        row.cases += 1;
        let opened = open(Arc::new(copy.clone()), &self.dir, OWNER, self.options);
        match opened {
            Ok(OpenOutcome::Intact(opened)) => {
                row.intact += 1;
                row.silent_losses += u64::from(!self.is_all_there(*opened));
            }
            Ok(OpenOutcome::Corrupt(corrupt))
                if corrupt.is_repairable() && corrupt.missing().is_empty() =>
            {
                row.repaired += 1;
                corrupt.repair().unwrap();
                match open(Arc::new(copy), &self.dir, OWNER, self.options) {
                    Ok(OpenOutcome::Intact(opened)) => {
                        row.silent_losses += u64::from(!self.is_all_there(*opened));
                    }
                    other => panic!("reopening after repair gave {other:?}"),
                }
            }
            Ok(OpenOutcome::Corrupt(_)) | Err(Error::Foreign { .. }) => {
                row.refused += 1;
                row.wrong_refusals += u64::from(touched == Touched::Nothing);
            }
            Err(error) => panic!("{error}"),
        }
    }

    fn is_all_there(&self, opened: OpenedLog) -> bool {
        let OpenedLog { log, writer, recovered } = opened;
        let hard = recovered.hard_state;
        let is_long = log.last_index().0 == self.contents.len() as u64;
        let rig = Rig {
            disk: Arc::new(self.disk.clone()),
            dir: self.dir.clone(),
            options: self.options,
            log,
            writer,
            recovered,
        };
        is_long && hard == self.hard && rig.contents() == self.contents
    }

    /// Whether a fault in `range` of a file can affect an acknowledged record. Segment headers and
    /// the mark are stored twice.
    fn touches(&self, index: usize, range: std::ops::Range<usize>) -> Touched {
        let (path, written) = &self.files[index];
        let is_mark = path.ends_with("wal.mark");
        let is_one_copy = range.end <= 2048 || (range.start >= 2048 && range.end <= 4096);
        if is_mark || is_one_copy || range.start >= *written {
            Touched::Nothing
        } else {
            Touched::Perhaps
        }
    }

    fn bytes(&self, index: usize) -> Vec<u8> {
        self.disk.dump(&self.files[index].0).unwrap()
    }
}

/// Flips one or all bits of each WAL byte at an even (`half` = 0) or odd (`half` = 1) offset.
fn flips(half: usize) -> Table {
    let subject = subject(LogIo::Write, 42);
    let mut table = Table::default();
    for index in 0..subject.files.len() {
        for at in (half..subject.bytes(index).len()).step_by(test_size(202, 2)) {
            let flip = if at % 3 == 0 { 0xff } else { 1 << (at % 8) };
            let touched = subject.touches(index, at..at + 1);
            let path = &subject.files[index].0;
            subject.check(table.row("a byte flipped"), touched, |disk| {
                disk.tamper(path, |bytes| bytes[at] ^= flip);
            });
        }
    }
    table
}

/// Truncates each WAL file to every even (`half` = 0) or odd (`half` = 1) length.
fn prefixes(half: usize) -> Table {
    let subject = subject(LogIo::Write, 42);
    let mut table = Table::default();
    for (index, (path, written)) in subject.files.iter().enumerate() {
        // Only the blank record header after the last record shows that no record is missing.
        let is_last_segment = index + 2 == subject.files.len();
        let needed = written.next_multiple_of(64) + if is_last_segment { 64 } else { 0 };
        for length in (half..subject.bytes(index).len()).step_by(test_size(202, 2)) {
            let is_mark = path.ends_with("wal.mark");
            let touched =
                if is_mark || length >= needed { Touched::Nothing } else { Touched::Perhaps };
            subject.check(table.row("a file truncated"), touched, |disk| {
                disk.tamper(path, |bytes| bytes.truncate(length));
            });
        }
    }
    table
}

fn sectors() -> Table {
    let subject = subject(LogIo::Write, 42);
    let mut table = Table::default();
    for index in 0..subject.files.len() {
        let path = &subject.files[index].0;
        let count = subject.bytes(index).len() / 512;
        for sector in (0..count).step_by(test_size(3, 1)) {
            let range = sector * 512..sector * 512 + 512;
            let touched = subject.touches(index, range.clone());
            subject.check(table.row("a sector zeroed"), touched, |disk| {
                disk.tamper(path, |bytes| bytes[range.clone()].fill(0));
            });
            for other in [(sector + 1) % count, (sector * 7 + 3) % count] {
                let second = other * 512..other * 512 + 512;
                let both = [touched, subject.touches(index, second.clone())];
                // Swapping two sectors may corrupt both copies of a header, and a record moved past
                // the end of the WAL looks like corruption.
                let is_apart = sector * 512 >= subject.files[index].1
                    && second.start >= subject.files[index].1;
                let touched = if both == [Touched::Nothing; 2] && is_apart {
                    Touched::Nothing
                } else {
                    Touched::Perhaps
                };
                subject.check(table.row("two sectors swapped"), touched, |disk| {
                    disk.tamper(path, |bytes| {
                        let first = bytes[range.clone()].to_vec();
                        bytes.copy_within(second.clone(), range.start);
                        bytes[second.clone()].copy_from_slice(&first);
                    });
                });
            }
        }
    }
    table
}

fn segments() -> Table {
    let subject = subject(LogIo::Write, 42);
    let mut table = Table::default();
    let foreigner = MemDisk::new();
    let owner = Identity { node: NodeId(9), ..OWNER };
    let Ok(OpenOutcome::Intact(_)) =
        open(Arc::new(foreigner.clone()), &subject.dir, owner, subject.options)
    else {
        panic!("cannot create a WAL")
    };
    let segments: Vec<&PathBuf> = subject
        .files
        .iter()
        .map(|(path, _)| path)
        .filter(|path| !path.ends_with("wal.mark"))
        .collect();
    let foreign = foreigner.dump(segments[0]).unwrap();
    let segment_path = |number: usize| subject.dir.join(format!("{number:016x}.wal"));
    assert_eq!(segments.last(), Some(&&segment_path(segments.len())));
    let next = segment_path(segments.len() + 1);
    let put = |disk: &MemDisk, path: &Path, bytes: &[u8]| {
        if disk.dump(path).is_none() {
            disk.create(path).unwrap();
            disk.sync_dir(&subject.dir).unwrap();
        }
        disk.tamper(path, |now| *now = bytes.to_vec());
    };
    for (index, path) in segments.iter().enumerate() {
        let own = subject.disk.dump(path).unwrap();
        for other in segments.iter().skip(index + 1) {
            let theirs = subject.disk.dump(other).unwrap();
            subject.check(table.row("two segments swapped"), Touched::Perhaps, |disk| {
                put(disk, path, &theirs);
                put(disk, other, &own);
            });
            subject.check(table.row("a segment copied over another"), Touched::Perhaps, |disk| {
                put(disk, other, &own);
            });
        }
        let row = table.row("a segment duplicated after the last");
        subject.check(row, Touched::Nothing, |disk| put(disk, &next, &own));
        let row = table.row("a segment replaced by another node's");
        subject.check(row, Touched::Perhaps, |disk| put(disk, path, &foreign));
        let row = table.row("a segment deleted");
        subject.check(row, Touched::Perhaps, |disk| disk.remove(path).unwrap());
    }
    let row = table.row("another node's segment after the last");
    subject.check(row, Touched::Nothing, |disk| put(disk, &next, &foreign));
    let row = table.row("the mark deleted");
    subject
        .check(row, Touched::Nothing, |disk| disk.remove(&subject.dir.join("wal.mark")).unwrap());
    table
}

/// Runs a workload once per fsync in it, failing that fsync and then cutting the power.
fn syncs(io: LogIo) -> Table {
    let mut table = Table::default();
    for nth in (1..).step_by(test_size(7, 1)) {
        let (disk, mut rig) = Rig::memory(io);
        disk.fail_sync(nth);
        let mut acknowledged = (0, HardState::default());
        let mut has_failed = false;
        for round in 0..100 {
            rig.append(1, 1 + round / 40, 60 + (round as usize * 37) % 190);
            rig.log.save_hard_state(hard(1 + round / 40, 1, round));
            has_failed = rig.try_sync().is_err() || (round % 10 == 9 && rig.writer.idle().is_err());
            if has_failed {
                break;
            }
            acknowledged = (round + 1, hard(1 + round / 40, 1, round));
        }
        if !has_failed {
            return table;
        }
        let wanted = rig.contents();
        for keep in 0..3 {
            let copy = disk.fork();
            copy.crash_with(keep == 2, |_, sector| match keep {
                0 => SectorFate::Lost,
                1 if sector % 2 == 0 => SectorFate::Kept,
                1 => SectorFate::Lost,
                _ => SectorFate::Kept,
            });
            let row = table.row("a sync failed");
            row.cases += 1;
            match Rig::open(Arc::new(copy), &rig.dir, rig.options) {
                Ok(again) => {
                    row.intact += 1;
                    let found = again.contents();
                    let is_prefix = found.len() <= wanted.len() && found == wanted[..found.len()];
                    let is_there = found.len() as u64 >= acknowledged.0
                        && again.recovered.hard_state.term >= acknowledged.1.term;
                    row.silent_losses += u64::from(!is_prefix || !is_there);
                }
                Err(Error::Corrupt(_)) => {
                    row.refused += 1;
                    row.wrong_refusals += 1;
                }
                Err(error) => panic!("{error}"),
            }
        }
    }
    table
}

/// Cuts the power while an unsynced batch spans eight sectors, and loses each subset of those
/// sectors in turn.
fn subsets(io: LogIo) -> Table {
    let mut table = Table::default();
    let (disk, mut rig) = Rig::memory(io);
    for _ in 0..20 {
        rig.append(1, 1, 100);
        rig.sync();
    }
    let before = rig.contents();
    rig.append(9, 1, 380);
    let wanted = rig.contents();
    disk.fail_sync(1);
    rig.try_sync().unwrap_err();
    let mut dirty = Vec::new();
    disk.fork().crash_keeping(|_, sector| {
        dirty.push(sector);
        false
    });
    assert_eq!(dirty.len(), 9, "the first sector also holds durable records");
    for lost in (0..1_u32 << 8).step_by(test_size(5, 1)) {
        let copy = disk.fork();
        copy.crash_keeping(|_, sector| {
            let index = dirty.iter().position(|dirty| *dirty == sector).unwrap();
            index == 0 || lost & (1 << (index - 1)) == 0
        });
        let row = table.row("a set of the last batch's sectors lost");
        row.cases += 1;
        match Rig::open(Arc::new(copy), &rig.dir, rig.options) {
            Ok(again) => {
                row.intact += 1;
                let found = again.contents();
                let is_prefix = found.len() <= wanted.len() && found == wanted[..found.len()];
                row.silent_losses += u64::from(!is_prefix || found.len() < before.len());
            }
            Err(error) => {
                eprintln!("{error}");
                row.refused += 1;
                row.wrong_refusals += 1;
            }
        }
    }
    table
}

#[test]
fn no_single_fault_loses_what_was_acknowledged() {
    // Both I/O modes produce identical files, so corruption needs testing in only one.
    let [write, map] = [LogIo::Write, LogIo::Map].map(|io| subject(io, 42));
    assert_eq!(write.files, map.files);
    for index in 0..write.files.len() {
        assert!(write.bytes(index) == map.bytes(index), "{:?}", write.files[index]);
    }
    let mut table = Table::default();
    std::thread::scope(|scope| {
        let threads = [
            scope.spawn(|| {
                [flips(0), prefixes(0), sectors(), syncs(LogIo::Write), subsets(LogIo::Write)]
            }),
            scope.spawn(|| {
                [flips(1), prefixes(1), segments(), syncs(LogIo::Map), subsets(LogIo::Map)]
            }),
        ];
        for thread in threads {
            thread.join().unwrap().into_iter().for_each(|part| table.take(part));
        }
    });
    table.check();
}
