//! The WAL on a full disk: durable records are never lost, and writes resume once space is freed.

use std::io;

use super::*;
use crate::disk::SectorFate;
use crate::test_size::test_size;

/// Limits the disk's capacity so that `bytes` remain free.
fn set_free_bytes(disk: &MemDisk, bytes: u64) {
    disk.set_capacity(Some(disk.used_bytes() + bytes));
}

impl Rig {
    /// Appends one entry and asserts that it does not become durable.
    fn append_blocked(&mut self) {
        let before = self.log.persisted_index();
        self.append(1, 1, 500);
        self.sync();
        assert_eq!(self.log.persisted_index(), before);
        assert_eq!(self.writer.space(), DiskSpace::Exhausted);
    }

    /// Writes several segments, then fills the disk until the writer is blocked.
    fn fill(&mut self, disk: &MemDisk) {
        self.append(90, 1, 1000);
        self.sync();
        set_free_bytes(disk, 0);
        while self.writer.space() != DiskSpace::Exhausted {
            self.append(1, 1, 1000);
            self.sync();
        }
    }

    fn idle(&mut self) {
        if let Some(report) = self.writer.idle().unwrap() {
            self.log.on_persisted(report);
        }
    }
}

#[test]
fn released_space_is_measured_within_ten_small_writes() {
    let (disk, mut rig) = Rig::memory(LogIo::Map);
    for free_bytes in [10 << 20, 20 << 20, 30 << 20] {
        set_free_bytes(&disk, free_bytes);
        let is_measured = (0..10).any(|_| {
            rig.append(1, 1, 1);
            let report = rig.writer.write_and_sync(rig.log.take_pending()).unwrap();
            report.free.for_data.abs_diff(free_bytes) < 1 << 20
        });
        assert!(is_measured, "{free_bytes} bytes are free");
    }
}

#[test]
fn an_overwrite_that_needs_space_waits_for_it() {
    for_each_io(|io| {
        let (disk, mut rig) = Rig::memory(io);
        disk.copy_on_write();
        rig.append(3, 1, 500);
        rig.log.save_hard_state(hard(1, 2, 0));
        rig.sync();
        let acknowledged = rig.contents();
        // Simulate another process using all disk space, even the space that the WAL preallocated.
        let reserve = rig.writer.reserve().lend();
        disk.set_capacity(Some(0));
        rig.append_blocked();
        rig.log.save_hard_state(hard(2, 3, 0));
        rig.append_blocked();
        rig.idle();
        assert_eq!(rig.log.persisted_index(), Index(3));
        let copy = disk.fork();
        copy.set_capacity(None);
        copy.crash();
        let found = Rig::open(Arc::new(copy), &rig.dir, rig.options).unwrap();
        assert_eq!(found.contents(), acknowledged);
        assert_eq!(found.recovered.hard_state, hard(1, 2, 0));
        disk.set_capacity(None);
        drop(reserve);
        rig.idle();
        assert_eq!(
            (rig.log.persisted_index(), rig.writer.space()),
            (Index(5), DiskSpace::Available)
        );
        rig.append(2, 2, 500);
        rig.sync();
        let before = rig.contents();
        disk.crash();
        let rig = rig.reopen();
        assert_eq!(rig.contents(), before);
        assert_eq!(rig.recovered.hard_state, hard(2, 3, 0));
    });
}

/// After a failed fsync the kernel marks the lost pages clean, so a second fsync of the same file
/// would succeed and acknowledge data that is not on disk.
#[test]
fn records_of_a_failed_fsync_are_rewritten_to_another_segment() {
    for_each_io(|io| {
        let (disk, mut rig) = Rig::memory(io);
        rig.append(3, 1, 500);
        rig.sync();
        let segments = rig.files(".wal").len();
        rig.append(3, 1, 500);
        disk.fail_sync_with(1, io::ErrorKind::StorageFull);
        rig.sync();
        assert_eq!(rig.log.persisted_index(), Index(6));
        assert_eq!(rig.files(".wal").len(), segments + 1);
        rig.append(1, 1, 500);
        rig.sync();
        let before = rig.contents();
        disk.crash();
        assert_eq!(rig.reopen().contents(), before);
    });
}

#[test]
fn rewritten_records_are_read_from_the_new_segment() {
    for_each_io(|io| {
        let (disk, mut rig) = Rig::memory(io);
        rig.append(3, 1, 500);
        let before = rig.contents();
        let old = rig.files(".wal");
        disk.fail_sync_with(1, io::ErrorKind::StorageFull);
        rig.sync();
        // The kernel may drop the pages that it failed to write.
        old.iter().for_each(|old| disk.tamper(&rig.dir.join(old), |bytes| bytes.fill(0)));
        // Append enough to evict the earlier entries from the cache.
        rig.append(17, 1, 1 << 20);
        rig.sync();
        assert_eq!(rig.contents()[..before.len()], before);
    });
}

#[test]
fn restarts_on_a_full_disk_use_little_space() {
    let disk = MemDisk::new();
    let options = Options { segment_bytes: 1 << 20, ..options(LogIo::Write) };
    let dir = Path::new("/data/wal");
    let mut rig = Rig::open(Arc::new(disk.clone()), dir, options).unwrap();
    rig.append(200, 1, 20_000);
    rig.sync();
    set_free_bytes(&disk, 0);
    while rig.writer.space() != DiskSpace::Exhausted {
        rig.append(1, 1, 20_000);
        rig.sync();
    }
    let before = rig.contents();
    let last = rig.log.persisted_index().0 as usize;
    let left = |rig: &Rig| {
        let space = disk.space(dir).unwrap();
        space.free_bytes + rig.writer.reserve().reserved_bytes()
    };
    rig = rig.reopen();
    let initial = left(&rig);
    let restarts = test_size(4, 20);
    for term in 2..2 + restarts {
        rig.log.save_hard_state(hard(term, 1, 0));
        rig.sync();
        rig = rig.reopen();
        assert_eq!(rig.contents(), before[..last]);
        assert_eq!(rig.recovered.hard_state.term, Term(term));
    }
    let taken = initial.saturating_sub(left(&rig));
    assert!(taken <= restarts * 12 * 1024, "{restarts} restarts took {taken} bytes");
}

#[test]
fn a_snapshot_frees_a_disk_that_the_log_has_filled() {
    for_each_io(|io| {
        let (disk, mut rig) = Rig::memory(io);
        disk.copy_on_write();
        rig.fill(&disk);
        let last = rig.log.persisted_index();
        assert!(rig.log.is_freed_by(last) && !rig.log.is_freed_by(Index(1)));
        rig.log.snapshot_saved(last, Term(1));
        rig.log.purge(last.next());
        rig.sync();
        rig.idle();
        assert_eq!(rig.writer.space(), DiskSpace::Available);
        assert_eq!(rig.writer.reserve().reserved_bytes(), rig.writer.reserve().bytes());
    });
}

/// A leader sends a snapshot when it has already purged the entries that the follower needs.
#[test]
fn a_received_snapshot_frees_a_disk_that_the_log_has_filled() {
    for_each_io(|io| {
        let (disk, mut rig) = Rig::memory(io);
        rig.fill(&disk);
        let before = disk.used_bytes();
        rig.log.reset(rig.log.last_index().plus(100), Term(2));
        rig.sync();
        rig.idle();
        assert_eq!(rig.writer.space(), DiskSpace::Available);
        assert!(disk.used_bytes() < before);
        rig.append(2, 2, 500);
        rig.sync();
        let after = rig.contents();
        disk.crash();
        assert_eq!(rig.reopen().contents(), after);
    });
}

/// The state of a randomized test: a WAL, its disk, and the votes it has saved.
struct Scenario {
    disk: MemDisk,
    rig: Rig,
    random: u64,
    term: u64,
    votes: Vec<(Ordinal, HardState)>,
}

impl Scenario {
    fn below(&mut self, limit: u64) -> u64 {
        self.random = format::mix(self.random);
        self.random % limit
    }

    fn act(&mut self) {
        match self.below(14) {
            0 => set_free_bytes(&self.disk, self.random >> 8 & 0x7FFF),
            1 => self.disk.set_capacity(None),
            2 => {
                let nth = 1 + self.below(4);
                self.disk.fail_sync_with(nth, io::ErrorKind::StorageFull);
            }
            3 => self.rig.idle(),
            4 => {
                let index = self.rig.log.persisted_index();
                let term = self.rig.log.term(index).unwrap();
                self.rig.log.snapshot_saved(index, term);
                self.rig.log.purge(index.next());
            }
            5 => {
                let last = self.rig.log.last_index();
                if last > self.rig.log.persisted_index() {
                    self.rig.log.truncate(last);
                }
            }
            6 => self.restart(),
            _ => {
                let count = 1 + self.below(4);
                let bytes = self.below(2500) as usize;
                self.rig.append(count, 1, bytes);
                if self.below(3) == 0 {
                    self.term += 1;
                    let state = hard(self.term, 1 + self.below(3), 0);
                    self.votes.push((self.rig.log.save_hard_state(state), state));
                }
            }
        }
        self.rig.sync();
    }

    /// Cuts the power, losing random unsynced sectors, and checks that all durable records survive.
    fn restart(&mut self) {
        let wanted = self.rig.contents();
        let last = self.rig.log.persisted_index();
        let persisted = self.rig.log.persisted();
        let vote = self.votes.iter().rev().find(|(ordinal, _)| *ordinal <= persisted);
        let vote = vote.map_or(HardState::default(), |(_, state)| *state);
        let mut random = self.random;
        self.disk.crash_with(false, |_, _| {
            random = format::mix(random);
            [SectorFate::Lost, SectorFate::Kept][random as usize % 2]
        });
        let disk = self.disk.clone();
        let dir = self.rig.dir.clone();
        let options = self.rig.options;
        let open = || Rig::open(Arc::new(disk.clone()), &dir, options);
        self.rig = match open() {
            Err(Error::NoSpace { .. }) => {
                disk.set_capacity(None);
                disk.kill();
                open().unwrap()
            }
            opened => opened.unwrap(),
        };
        let found = self.rig.contents();
        assert!(self.rig.log.last_index() >= last);
        for entry in wanted.iter().filter(|entry| entry.index <= last) {
            let at = found.iter().find(|found| found.index == entry.index);
            assert!(at == Some(entry) || entry.index < self.rig.log.first_index());
        }
        let state = self.rig.recovered.hard_state;
        let is_newer = state.term > vote.term;
        assert!(is_newer || state.term == vote.term && state.voted_for == vote.voted_for);
        self.votes = vec![(Ordinal(0), state)];
    }
}

#[test]
fn durable_records_survive_an_intermittently_full_disk() {
    for seed in 0..test_size(30, 400) {
        let io = if seed % 2 == 0 { LogIo::Write } else { LogIo::Map };
        let (disk, rig) = Rig::memory(io);
        if seed % 4 < 2 {
            disk.copy_on_write();
        }
        let mut scenario = Scenario { disk, rig, random: seed, term: 0, votes: Vec::new() };
        (0..80).for_each(|_| scenario.act());
        scenario.disk.set_capacity(None);
        (0..3).for_each(|_| scenario.rig.idle());
        let last = scenario.rig.log.last_index();
        assert_eq!(
            scenario.rig.log.persisted_index(),
            last,
            "seed {seed}: blocked despite free space"
        );
        scenario.restart();
    }
}
