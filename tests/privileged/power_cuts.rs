//! Power cuts under the README's cluster, and on btrfs.

use std::fs;
use std::path::Path;
use std::process::Command;

use harness::Cluster;
use harness::documents::run_until;
use harness::mapped_wal::assert_appends_are_mapped;
use harness::mounts::{BTRFS, LARGE_EXT4, Mount, run};
use harness::supervisor::Supervisor;
use harness::values::seeded;

/// The README's first command writes through the map, and loses no put when all nodes are killed or
/// the power fails.
pub(crate) async fn quick_start() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("mount");
    fs::create_dir(&dir).unwrap();
    let disk = Mount::create(&LARGE_EXT4, &root.path().join("image"), &dir).unwrap();
    let put = |key: &str| drop(run_until(&dir, &format!("quicraft put {key} kept"), |_| true));
    let check =
        |key: &str| assert_eq!(run_until(&dir, &format!("quicraft get {key}"), |_| true), "kept");

    let supervisor = Supervisor::start(&dir);
    put("mapped");
    assert_appends_are_mapped(&supervisor.nodes(), async || put("mapped")).await;
    put("killed");
    supervisor.kill().await;

    let supervisor = Supervisor::restart(&dir);
    check("killed");
    put("cut");
    disk.cut_power();
    supervisor.kill().await;
    disk.unmount();
    disk.mount();

    let _supervisor = Supervisor::restart(&dir);
    ["mapped", "killed", "cut"].into_iter().for_each(check);
}

/// Cuts the power before btrfs commits its first transaction, so that mounting must replay its log.
pub(crate) async fn btrfs(log_io: &str) {
    let mut cluster =
        Cluster::builder().settings(&format!("segment = \"1MiB\"\n{log_io}")).prepare();
    let [image, copy] = ["image", "copy"].map(|name| cluster.path(name));
    let disk = Mount::with_image(&cluster, 0, &BTRFS, &image);
    cluster.spawn(0);
    let client = cluster.client().await;
    let value = |key| seeded(key, 10_000);
    for key in 0..10 {
        client.put(key.to_string(), value(key)).await.unwrap();
    }
    cluster.kill9(0);
    // Most kernels cannot shut btrfs down, but a copy of its device is what a power cut leaves.
    run(Command::new("cp").arg("--sparse=always").args([&image, &copy]));
    disk.unmount();
    run(Command::new("cp").args([&copy, Path::new(disk.device())]));
    disk.mount();
    cluster.spawn(0);
    let client = cluster.client().await;
    for key in 0..10 {
        assert_eq!(client.get(key.to_string()).await.unwrap().unwrap().bytes, value(key));
    }
    cluster.kill9(0);
}
