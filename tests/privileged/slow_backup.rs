//! A client that stops reading a backup on a small disk.

use harness::Cluster;
use harness::mounts::{Mount, TMPFS};
use harness::values::seeded;

const KEYS: usize = 100;
const VALUE_BYTES: usize = 200_000;

/// The disk cannot hold both the backup's files and the current values.
pub(crate) async fn writes_take_precedence() {
    let mut cluster = Cluster::builder().settings("segment = \"1MiB\"\n").prepare();
    let _disk = Mount::under(&cluster, 0, &TMPFS);
    cluster.spawn(0);
    let (writer, reader) = (cluster.client().await, cluster.client().await);
    let write = async |round: usize| {
        for key in 0..KEYS {
            let value = seeded(round * KEYS + key, VALUE_BYTES);
            let revision = writer.put(format!("key{key}"), value).await.unwrap();
            writer.compact(revision).await.unwrap();
        }
    };
    write(0).await;
    let mut backup = reader.snapshot().await.unwrap();
    backup.header().await.unwrap();
    write(1).await;
    write(2).await;
    let error = loop {
        match backup.next().await {
            Ok(chunk) => assert!(chunk.is_some(), "the backup has kept its files"),
            Err(error) => break error.to_string(),
        }
    };
    assert!(error.contains("writes need the disk space"), "{error}");
    cluster.kill9(0);
}
