//! A backup directory on a file system that fills up, and that is unmounted.

use std::fs;
use std::sync::Arc;

use harness::mounts::{Mount, TMPFS, fill};
use quicraft::backup::{Location, Options, Target, Timeline};
use quicraft::disk::OsDisk;
use quicraft::store::snapshot::Dir;
use quicraft::store::{self, Pace, Store};

pub(crate) async fn full_or_unmounted() {
    let dir = tempfile::tempdir().unwrap();
    let mount_point = dir.path().join("backups");
    fs::create_dir(&mount_point).unwrap();
    let mount = Mount::create(&TMPFS, &dir.path().join("image"), &mount_point).unwrap();
    let mut store = Store::new(store::Options::new(64 << 20, 7)).unwrap();
    let snapshots = Dir::new(Arc::new(OsDisk), dir.path().to_owned());
    let meta = store.describe([1; 16]).meta;
    let written = store.checkpoint().write(&snapshots, &meta, &Pace::default(), &mut || ());
    let snapshot = fs::read(written.unwrap().path).unwrap();
    let location = Location::Directory(mount_point.clone());
    let target = Target::open(&location, Options::default()).unwrap();
    let timeline = Timeline { cluster: "prod".to_owned(), id: 1 };
    let back_up = || target.upload_backup(&timeline, 1, None, &mut snapshot.as_slice());
    target.prepare(&timeline).unwrap();
    back_up().unwrap();

    let filler = mount_point.join("filler");
    fill(&filler);
    let error = back_up().unwrap_err().to_string();
    assert!(error.contains("free some space, or retain fewer backups"), "{error}");
    let objects = fs::read_dir(mount_point.join(format!("{timeline}/backups"))).unwrap();
    assert_eq!(objects.count(), 2, "the failed upload left nothing behind");
    // Removing the file would free nothing while another test's child process, between fork and
    // exec, still has an inherited descriptor for it.
    fs::write(filler, "").unwrap();
    back_up().unwrap();
    let verified = target.verify(&timeline, None, 0).unwrap();
    assert_eq!((verified.backups, verified.problems.len()), (2, 0));

    drop(mount);
    let error = back_up().unwrap_err().to_string();
    assert!(error.contains("mount the same file system"), "{error}");
    assert_eq!(fs::read_dir(&mount_point).unwrap().count(), 0);
}
