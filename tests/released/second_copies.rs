//! A node that has lost snapshot files uses the second copies that a release wrote.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use harness::files::files;
use harness::storage::SMALL_CACHE_BYTES;
use harness::until;
use quicraft::disk::{Disk, ReadDisk};
use quicraft::node::snapshots_dir;
use quicraft::store::Options;

use crate::data::Expected;
use crate::layout::{ALTERNATING_SETS, KEY_COPIES, VALUE_COPIES, samples};
use crate::node::small_cache;
use crate::prepare_with_data;
use crate::sections::{newest_snapshot, section};

#[tokio::test]
async fn the_files_of_the_older_snapshot_replace_those_of_the_newest() {
    for sample in samples(ALTERNATING_SETS) {
        assert_eq!(files(&sample, "snap").len(), 2);
        assert_eq!(section(&newest_snapshot(&sample), "COPY"), None);
        start_without(&sample, &copied_files(&sample), "").await;
    }
}

#[tokio::test]
async fn the_copies_of_evicted_values_replace_their_files() {
    for sample in samples(VALUE_COPIES) {
        assert_eq!(files(&sample, "snap").len(), 1);
        assert_eq!(section(&newest_snapshot(&sample), "COPY"), Some(vec![1]));
        let lost = copied_files(&sample);
        assert!(lost.iter().any(|file| has_long_value(file)));
        start_without(&sample, &lost, &small_cache()).await;

        // The snapshot survives the loss of the original, but not that of both files.
        let node = prepare_with_data(&sample);
        let mut is_intact = Vec::new();
        for file in files(&node.data(), "values").iter().filter(|file| has_long_value(file)) {
            fs::remove_file(file).unwrap();
            is_intact.push(is_loadable(&node.data()));
        }
        assert_eq!(is_intact, [true, false]);
    }
}

#[tokio::test]
async fn the_copies_of_the_main_file_and_the_key_files_replace_them() {
    for sample in samples(KEY_COPIES) {
        assert_eq!([files(&sample, "snap").len(), files(&sample, "copy").len()], [1, 1]);
        let mut lost = copied_files(&sample);
        assert!(!lost.iter().any(|file| has_long_value(file)));
        lost.push(newest_snapshot(&sample));
        start_without(&sample, &lost, "snapshot_copies = 1").await;
    }
}

/// Starts a sample without the `lost` files. The node must use the second copy of each of them,
/// rather than an older snapshot or the WAL.
async fn start_without(sample: &Path, lost: &[PathBuf], settings: &str) {
    let mut node = prepare_with_data(sample);
    let dir = node.data().join("snapshots");
    let names = Vec::from_iter(lost.iter().map(|it| it.file_name().unwrap().to_str().unwrap()));
    for name in &names {
        fs::remove_file(dir.join(name)).unwrap();
    }
    node.start_with(settings).await;
    Expected::read(&sample.join("expected.jsonl")).check(&node, false);
    assert_eq!(files(&dir, "damaged"), [] as [PathBuf; 0], "the snapshot was rejected");
    // A node opens the copy of an evicted file without a message.
    let is_evicted = |file| settings == small_cache() && has_long_value(file);
    for (name, _) in names.into_iter().zip(lost).filter(|(_, file)| !is_evicted(file)) {
        let reports = |line: &str| line.contains("using the second copy") && line.contains(name);
        until(name, async || node.cluster.log(0).lines().any(reports).then_some(())).await;
    }
}

/// Whether a node with a small cache can load its snapshot.
fn is_loadable(data: &Path) -> bool {
    let disk: Arc<dyn Disk> = Arc::new(ReadDisk::default());
    let options = Options { cache_bytes: SMALL_CACHE_BYTES, ..Options::OFFLINE };
    snapshots_dir(&disk, data).newest(options).is_ok_and(|found| found.loaded.is_some())
}

/// The shared files in the newest snapshot's set that also exist in the other set.
fn copied_files(sample: &Path) -> Vec<PathBuf> {
    let set = usize::from(section(&newest_snapshot(sample), "EXTE").unwrap()[0]);
    let mut shared = files(sample, "values");
    shared.retain(|file| {
        let stem = file.to_str().unwrap().strip_suffix(SUFFIXES[set]);
        stem.is_some_and(|stem| Path::new(&format!("{stem}{}", SUFFIXES[1 - set])).exists())
    });
    assert!(!shared.is_empty(), "{} has no second copies", sample.display());
    shared
}

/// Whether a file contains the value of `bulk/00020`, which is too long for a key file.
fn has_long_value(file: &Path) -> bool {
    String::from_utf8_lossy(&fs::read(file).unwrap()).contains(&"00020".repeat(60))
}

const SUFFIXES: [&str; 2] = [".a.values", ".b.values"];
