//! Brings a small store into the state of a large one, whose values are compressed and evicted to
//! files, and checks that a node has reached that state.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quicraft::disk::{Disk, ReadDisk};
use quicraft::store::{Options, Range, Store, Value};
use quicraft::{datadir, node};

use crate::values::compressible;
use crate::{Cluster, until};

/// The `value_cache` of [`SMALL_CACHE`].
pub const SMALL_CACHE_BYTES: u64 = 4 << 10;
/// Settings with which a node evicts values after a few hundred writes.
pub const SMALL_CACHE: &str = "value_cache = \"4KiB\"\nsnapshot_after = \"64KiB\"\n";

/// Passes values to `put` until the `logs` of the nodes report the first dictionary.
pub async fn write_until_dictionary(put: impl AsyncFn(String), logs: impl Fn() -> String) {
    // A leader trains after 8 MiB of writes, which is cheapest with few samples.
    for seed in 0..8 {
        put(compressible(seed, 1 << 20)).await;
    }
    until("a dictionary", async || {
        // If an election interrupts the training, the next one needs further writes.
        put(compressible(0, 16 << 10)).await;
        logs().contains("added compression dictionary 0").then_some(())
    })
    .await;
}

impl Cluster {
    /// Makes the cluster add its first dictionary, and compacts the history to free the samples.
    pub async fn add_dictionary(&self) {
        let client = self.client().await;
        let put = async |value| _ = client.put("sample", value).await.unwrap();
        write_until_dictionary(put, || (0..self.len()).map(|i| self.log(i)).collect()).await;
        client.compact(client.delete("sample").await.unwrap().revision).await.unwrap();
    }

    /// Overwrites the WAL of a stopped node, so that it cannot be repaired and the node rejoins.
    pub fn destroy_wal(&self, i: usize) {
        for file in fs::read_dir(self.node_path(i, "wal")).unwrap().map(Result::unwrap) {
            if file.path().extension().is_some_and(|it| it == "wal" || it == "mark") {
                let bytes = file.metadata().unwrap().len() as usize;
                fs::write(file.path(), vec![0xA5; bytes]).unwrap();
            }
        }
    }

    /// Calls [`until_evicted`] for each node of a cluster with [`SMALL_CACHE`].
    pub async fn until_evicted(&self) {
        for i in 0..self.len() {
            let data = self.path(&format!("data/n{}", i + 1));
            until_evicted(self.pid(i), &data, SMALL_CACHE_BYTES).await;
        }
    }
}

/// Waits until a node's snapshot has compressed values beyond its cache, and its process reads
/// values from files.
pub async fn until_evicted(pid: u32, data: &Path, cache_bytes: u64) {
    let is_stored = || has_compressed_in_files(data, cache_bytes).then_some(());
    until("compressed values in files", async || is_stored()).await;
    // Writing or verifying a snapshot opens the files too, but only briefly.
    let mut before = BTreeSet::new();
    until("evicted values", async || {
        let open = open_value_files(pid);
        let stays_open = !open.is_disjoint(&before);
        before = open;
        stays_open.then_some(())
    })
    .await;
}

/// The value files that a process has open. A node keeps up to 32 of them open.
pub fn open_value_files(pid: u32) -> BTreeSet<PathBuf> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    let files = descriptors.filter_map(|it| fs::read_link(it.path()).ok());
    files.filter(|path| path.extension().is_some_and(|it| it == "values")).collect()
}

/// Whether [`compressed_in_files`] finds more than the samples for a dictionary.
pub fn has_compressed_in_files(data: &Path, cache_bytes: u64) -> bool {
    compressed_in_files(data, cache_bytes).is_some_and(|keys| keys >= KEYS_MIN)
}

/// The number of keys in the newest snapshot whose value is compressed, and stays in its file with
/// this `value_cache`. Returns `None` if there is no snapshot, or a running node has replaced it.
pub fn compressed_in_files(data: &Path, cache_bytes: u64) -> Option<usize> {
    let disk: Arc<dyn Disk> = Arc::new(ReadDisk::default());
    let snapshots = node::snapshots_dir(&disk, &datadir::node_dir(data));
    let load =
        |cache_bytes| snapshots.newest(Options { cache_bytes, ..Options::OFFLINE }).ok()?.loaded;
    let in_files = keys(&load(cache_bytes)?.0, |value| value.is_in_file());
    Some(compressed_keys(&load(u64::MAX)?.0).intersection(&in_files).count())
}

/// The keys whose value is compressed and in memory.
pub fn compressed_keys(store: &Store) -> BTreeSet<Vec<u8>> {
    keys(store, |value| !value.is_in_file() && value.read_bytes() > 0)
}

fn keys(store: &Store, filter: impl Fn(Value<'_>) -> bool) -> BTreeSet<Vec<u8>> {
    let reader = store.reader();
    let rows = reader.scan(Range::ALL, reader.revision());
    rows.filter(|row| filter(row.value)).map(|row| row.key.to_vec()).collect()
}

/// More keys than the samples for a dictionary occupy.
const KEYS_MIN: usize = 10;
