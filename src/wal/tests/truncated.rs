//! A last segment that is shorter than its header states.

use super::*;
use crate::wal::format::BLOCK_BYTES;

/// The path of the last segment, and the offset after its last record.
fn last_segment(disk: &MemDisk, rig: &Rig) -> (PathBuf, usize) {
    let path = rig.dir.join(rig.files(".wal").last().unwrap());
    let last = disk.dump(&path).unwrap().iter().rposition(|byte| *byte != 0).unwrap();
    (path, (last + 1).next_multiple_of(BLOCK_BYTES))
}

#[test]
fn a_truncation_of_records_that_the_mark_does_not_cover_is_corruption() {
    for_each_io(|io| {
        let (disk, mut rig) = Rig::memory(io);
        for round in 0..10 {
            rig.append(2, 1, 50 * round);
            rig.sync();
        }
        let (path, end) = last_segment(&disk, &rig);
        for length in (4096..end).step_by(12) {
            let copy = disk.fork();
            copy.tamper(&path, |bytes| bytes.truncate(length));
            let copy: Arc<dyn Disk> = Arc::new(copy);
            let report = read::<Error>(&copy, &rig.dir, None, |_, _, _| Ok(())).unwrap();
            assert!(report.has_unknown_loss, "at {length}");
            let mut last = None;
            dump(&*copy, &rig.dir, &mut |item| last = Some(item)).unwrap();
            assert!(matches!(last, Some(Item::Corruption(_))), "at {length}");
            let opened = open(copy, &rig.dir, OWNER, rig.options).unwrap();
            let OpenOutcome::Corrupt(corrupt) = opened else { panic!("intact at {length}") };
            assert!(!corrupt.is_repairable(), "the end of the log is unknown at {length}");
        }
    });
}

#[test]
fn an_emptied_segment_that_the_mark_does_not_list_is_corruption() {
    let (disk, mut rig) = Rig::memory(LogIo::Write);
    let mark = rig.dir.join("wal.mark");
    let outdated = disk.dump(&mark).unwrap();
    while rig.files(".wal").len() < 2 {
        rig.append(1, 1, 1000);
        rig.sync();
    }
    let copy = disk.fork();
    copy.tamper(&mark, |bytes| *bytes = outdated);
    copy.tamper(&last_segment(&disk, &rig).0, Vec::clear);
    let opened = open(Arc::new(copy), &rig.dir, OWNER, rig.options).unwrap();
    assert!(matches!(opened, OpenOutcome::Corrupt(corrupt) if !corrupt.is_repairable()));
}

#[test]
fn the_truncation_by_an_interrupted_recovery_is_not_corruption() {
    let (disk, mut rig) = Rig::memory(LogIo::Write);
    while !last_segment(&disk, &rig).1.is_multiple_of(4096) {
        rig.append(1, 1, 0);
        rig.sync();
    }
    let (path, _) = last_segment(&disk, &rig);
    let reopen = |disk: &MemDisk| Rig::open(Arc::new(disk.clone()), &rig.dir, rig.options);
    for changes in 0.. {
        let copy = disk.fork();
        copy.cut_power_after(changes);
        if reopen(&copy).is_ok() {
            assert!(copy.dump(&path).unwrap().len() < disk.dump(&path).unwrap().len());
            break;
        }
        copy.crash_keeping(|_, _| true);
        assert_eq!(reopen(&copy).unwrap().contents(), rig.contents(), "after {changes} changes");
    }
}
