//! Repair of a corrupt WAL from a replica with the same entries.

use super::*;

/// Two WALs with the same 60 entries in three terms. Their bytes on disk differ, and one also
/// contains entries that were truncated and replaced.
fn replicas() -> [(MemDisk, Rig); 2] {
    replicas_with_replaced_entries(7)
}

fn replicas_with_replaced_entries(count: u64) -> [(MemDisk, Rig); 2] {
    [1, 2].map(|number| {
        let disk = MemDisk::new();
        let options = Options { salt_seed: number, ..options(LogIo::Write) };
        let dir = Path::new("/data/wal");
        let mut rig = Rig::open(Arc::new(disk.clone()), dir, options).unwrap();
        rig.log.save_hard_state(hard(1, number, 0));
        rig.append(20, 1, 300);
        rig.sync();
        if number == 1 {
            // These entries are later replaced by a new leader.
            rig.append(count, 1, 500);
            rig.sync();
            rig.log.truncate(Index(21));
        }
        rig.log.save_hard_state(hard(2, 2, 15));
        rig.append(20, 2, 700);
        rig.sync();
        rig.log.save_hard_state(hard(3, 3, 33));
        for _ in 0..10 {
            rig.append(2, 3, 100);
            rig.sync();
        }
        rig.writer.idle().unwrap();
        (disk, rig)
    })
}

/// The result of trying to repair a WAL.
#[derive(Debug, PartialEq, Eq)]
enum RepairOutcome {
    /// The WAL was intact.
    Intact,
    /// The WAL was repaired with this many entries from the replica.
    Repaired(usize),
    /// It is unknown which entries were lost, so the WAL cannot be repaired.
    Unknown,
}

fn open_corrupt(disk: &MemDisk, rig: &Rig) -> OpenOutcome {
    open(Arc::new(disk.clone()), &rig.dir, OWNER, rig.options).unwrap()
}

/// Repairs a WAL from its replica and compares the result with the original content.
fn repair(disk: &MemDisk, rig: &Rig, replica: &Rig, chunk: usize) -> RepairOutcome {
    let mut corrupt = match open_corrupt(disk, rig) {
        OpenOutcome::Intact(_) => return RepairOutcome::Intact,
        OpenOutcome::Corrupt(corrupt) => *corrupt,
    };
    assert!(!corrupt.corruptions().is_empty());
    if !corrupt.is_repairable() {
        return RepairOutcome::Unknown;
    }
    let mut fetched = 0;
    while let Some(gap) = corrupt.missing().first().copied() {
        assert_eq!(replica.log.term(gap.anchor.0), Some(gap.anchor.1), "{gap:?}");
        let last = gap.last.min(gap.first.plus(chunk as u64 - 1));
        for batch in replica.log.read(gap.first, last, usize::MAX).unwrap() {
            fetched += batch.len();
            corrupt.supply(batch).unwrap();
        }
    }
    corrupt.repair().unwrap();
    let repaired = Rig::open(Arc::new(disk.clone()), &rig.dir, rig.options).unwrap();
    assert_eq!(repaired.contents(), rig.contents());
    assert_eq!(repaired.recovered.hard_state.term, Term(3));
    assert_eq!(repaired.recovered.hard_state.voted_for, Some(NodeId(3)));
    assert_eq!(repaired.files(".mend").len(), 0);
    let mut repaired = repaired.reopen();
    repaired.append(3, 4, 10);
    repaired.sync();
    let contents = repaired.contents();
    assert_eq!(repaired.reopen().contents(), contents);
    RepairOutcome::Repaired(fetched)
}

#[test]
fn a_corrupt_wal_is_repaired_from_a_replica() {
    let (with, unknown) = repair_each_sector(replicas());
    assert!(unknown < with / 5, "{with} repaired, {unknown} not");
}

/// If a truncation is lost with all entries that replaced the truncated ones, the indexes of the
/// intact entries continue to increase, and only the number of lost records reveals the truncation.
#[test]
fn a_repair_does_not_keep_the_entries_of_a_lost_truncation() {
    repair_each_sector(replicas_with_replaced_entries(2));
}

/// Corrupts and repairs 512 bytes, and then 4,096 bytes, at each written sector. Returns how many
/// of these WALs were repaired, and how many could not be.
fn repair_each_sector([(disk, rig), (_, replica)]: [(MemDisk, Rig); 2]) -> (usize, usize) {
    assert_eq!(rig.contents(), replica.contents());
    let (mut with, mut unknown) = (0, 0);
    for name in rig.files(".wal") {
        let path = rig.dir.join(&name);
        let bytes = disk.dump(&path).unwrap();
        let written = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        for sector in 0..written.div_ceil(512) {
            for length in [512, 4096] {
                let copy = disk.fork();
                let start = sector * 512;
                copy.tamper(&path, |bytes| {
                    let end = (start + length).min(bytes.len());
                    bytes[start..end].fill(0xA5);
                });
                match repair(&copy, &rig, &replica, 1 + sector % 5) {
                    RepairOutcome::Intact => assert!(start < 4096, "{name} at {start}"),
                    RepairOutcome::Repaired(_) => with += 1,
                    RepairOutcome::Unknown => unknown += 1,
                }
            }
        }
    }
    assert!(with > 100, "{with} repaired, {unknown} not");
    (with, unknown)
}

#[test]
fn lost_segments_are_repaired() {
    let [(disk, rig), (_, replica)] = replicas();
    let names = rig.files(".wal");
    assert!(names.len() >= 3, "{names:?}");
    for (index, name) in names.iter().enumerate() {
        let path = rig.dir.join(name);
        for how in 0..4 {
            let copy = disk.fork();
            match how {
                0 => copy.remove(&path).unwrap(),
                1 => copy.tamper(&path, |bytes| bytes.fill(0)),
                2 => copy.tamper(&path, |bytes| bytes.truncate(100)),
                _ => copy.tamper(&path, |bytes| bytes[..4096].fill(7)),
            }
            let is_last = index + 1 == names.len();
            match repair(&copy, &rig, &replica, 3) {
                RepairOutcome::Repaired(count) => {
                    assert!(!is_last && count > 0, "{name}, {how}: {count}")
                }
                RepairOutcome::Unknown => assert!(is_last || index == 0, "{name}, {how}"),
                RepairOutcome::Intact => panic!("{name}, {how}"),
            }
        }
    }
}

#[test]
fn two_corrupt_ranges_are_both_repaired() {
    let [(disk, rig), (_, replica)] = replicas();
    // Fork the disk, because `rig` still holds the directory lock.
    let disk = disk.fork();
    let names = rig.files(".wal");
    for name in &names[..2] {
        disk.tamper(&rig.dir.join(name), |bytes| bytes[5000..5400].fill(1));
    }
    assert!(matches!(repair(&disk, &rig, &replica, 100), RepairOutcome::Repaired(2..)));
}

#[test]
fn entries_covered_by_a_snapshot_are_not_fetched() {
    let [(disk, rig), _] = replicas();
    // Fork the disk, because `rig` still holds the directory lock.
    let disk = disk.fork();
    let names = rig.files(".wal");
    disk.tamper(&rig.dir.join(&names[0]), |bytes| bytes[4096..9000].fill(1));
    let OpenOutcome::Corrupt(mut corrupt) = open_corrupt(&disk, &rig) else { panic!("intact") };
    corrupt.discard_through((Index(25), Term(2)));
    assert!(corrupt.is_repairable() && corrupt.missing().is_empty(), "{:?}", corrupt.missing());
    corrupt.repair().unwrap();
    let repaired = Rig::open(Arc::new(disk), &rig.dir, rig.options).unwrap();
    assert_eq!(repaired.log.base(), (Index(25), Term(2)));
    assert_eq!(repaired.contents(), rig.contents()[25..]);
}

#[test]
fn unexpected_entries_are_rejected() {
    let [(disk, rig), (_, replica)] = replicas();
    // Fork the disk, because `rig` still holds the directory lock.
    let disk = disk.fork();
    disk.tamper(&rig.dir.join(&rig.files(".wal")[0]), |bytes| bytes[6000..6700].fill(1));
    let OpenOutcome::Corrupt(mut corrupt) = open_corrupt(&disk, &rig) else { panic!("intact") };
    let gap = corrupt.missing()[0];
    let wrong = replica.log.read(gap.first.next(), gap.last.next(), usize::MAX).unwrap().remove(0);
    assert_eq!(corrupt.supply(wrong).unwrap_err(), UnexpectedEntries);
    let long = replica.log.read(gap.first, gap.last.next(), usize::MAX).unwrap().remove(0);
    assert_eq!(corrupt.supply(long).unwrap_err(), UnexpectedEntries);
    assert_eq!(corrupt.missing(), [gap]);
}

#[test]
fn a_corrupt_wal_serves_its_trusted_entries() {
    let [(disk, rig), (_, replica)] = replicas();
    // Fork the disk, because `rig` still holds the directory lock.
    let disk = disk.fork();
    disk.tamper(&rig.dir.join(&rig.files(".wal")[0]), |bytes| bytes[6000..6700].fill(1));
    let OpenOutcome::Corrupt(corrupt) = open_corrupt(&disk, &rig) else { panic!("intact") };
    let gap = corrupt.missing()[0];
    let anchor = (Index(60), Term(3));
    let read = |first, last| corrupt.read(anchor, first, last, usize::MAX);
    assert!(read(gap.first, gap.last).is_none());
    for (first, last) in [(Index(1), Index(60)), (gap.last.next(), Index(60))] {
        let batch = read(first, last).unwrap();
        let same = replica.log.read(first, batch.last_index(), usize::MAX).unwrap();
        let same: Vec<Entry> = same.iter().flat_map(Batch::entries).collect();
        assert_eq!(batch.entries().collect::<Vec<_>>(), same);
    }
    assert_eq!(read(Index(1), Index(60)).unwrap().last_index(), gap.first.previous());
    assert!(corrupt.read((Index(60), Term(2)), Index(1), Index(2), usize::MAX).is_none());
    assert!(corrupt.read((Index(61), Term(3)), Index(1), Index(2), usize::MAX).is_none());
}

#[test]
fn a_crash_during_repair_leaves_a_repairable_or_repaired_wal() {
    let [(disk, rig), (_, replica)] = replicas();
    disk.tamper(&rig.dir.join(&rig.files(".wal")[0]), |bytes| bytes[6000..6700].fill(1));
    let (mut before, mut after) = (0, 0);
    for changes in 0.. {
        let copy = disk.fork();
        let OpenOutcome::Corrupt(mut corrupt) = open_corrupt(&copy, &rig) else { panic!("intact") };
        while let Some(gap) = corrupt.missing().first().copied() {
            for batch in replica.log.read(gap.first, gap.last, usize::MAX).unwrap() {
                corrupt.supply(batch).unwrap();
            }
        }
        copy.cut_power_after(changes);
        let done = corrupt.repair().is_ok();
        let is_pending =
            |path: &std::path::PathBuf| path.extension().is_some_and(|it| it == "mend");
        assert!(!done || !copy.files().iter().any(is_pending));
        copy.crash_keeping(|_, sector| sector as u64 % 3 == changes % 3);
        let unopened: Arc<dyn crate::disk::Disk> = Arc::new(copy.clone());
        let report = crate::wal::verify(&unopened, &rig.dir).unwrap();
        let mut dumped = String::new();
        crate::wal::dump(&copy, &rig.dir, &mut |item| {
            if let crate::wal::Item::Segment { path, .. } = item {
                dumped += path.to_str().unwrap();
            }
        })
        .unwrap();
        let is_dumped = dumped.contains(".mend") == copy.files().iter().any(is_pending);
        match repair(&copy, &rig, &replica, 50) {
            RepairOutcome::Intact => {
                assert!(report.corruptions.is_empty() && is_dumped, "power cut after {changes}");
                assert_eq!(report.last, rig.log.last_index());
                let repaired = Rig::open(Arc::new(copy), &rig.dir, rig.options).unwrap();
                assert_eq!(repaired.contents(), rig.contents(), "power cut after {changes}");
                after += 1;
            }
            RepairOutcome::Repaired(_) => before += 1,
            RepairOutcome::Unknown => panic!("power cut after {changes}"),
        }
        if done {
            break;
        }
    }
    assert!(before > 5 && after > 1, "{before} before and {after} after");
}
