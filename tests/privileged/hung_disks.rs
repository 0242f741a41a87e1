//! Health checks agree with a put while file systems are frozen, and the nodes keep responding.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use harness::mounts::{EXT4, Mount};
use harness::rpc::{Connection, ResponseStream, text};
use harness::web::{free_address, get};
use harness::{Cluster, Printed, WAIT_TIMEOUT, until, until_output};

const STATUS: &[&str] = &["status", "--check"];

/// A file system that is frozen until this value is dropped. A process that waits for a frozen file
/// system cannot be killed.
pub(crate) struct FreezeGuard<'a>(&'a Mount);

impl FreezeGuard<'_> {
    pub(crate) fn new(disk: &Mount) -> FreezeGuard<'_> {
        disk.freeze(true);
        FreezeGuard(disk)
    }
}

impl Drop for FreezeGuard<'_> {
    fn drop(&mut self) {
        self.0.freeze(false);
    }
}

/// Freezes one disk of an idle cluster of three nodes, then a second one, and then thaws both.
pub(crate) async fn health_follows_the_quorum(log_io: &str) {
    let mut cluster = Cluster::builder().size(3).settings(log_io).prepare();
    let disks = [0, 1].map(|i| Mount::under(&cluster, i, &EXT4));
    let ports = [(); 3].map(|()| free_address());
    for (i, port) in ports.iter().enumerate() {
        cluster.spawn_with(i, &["--etcd-tls", "off", "--etcd-listen", &port.to_string()]);
    }
    cluster.leader().await;
    let client = cluster.client().await;
    client.put("key", "0").await.unwrap();
    wait_for_checks(&ports, true).await;
    let mut connection = Connection::open(ports[2]).await;
    let mut watch = connection.open_stream("Health/Watch", "").await.unwrap();
    wait_for_update(&mut watch, "status:SERVING").await;
    wait_for_command(&cluster, STATUS, 0, "").await;

    let first = FreezeGuard::new(&disks[0]);
    until("the finding", async || cluster.log(0).contains("=disk_hung").then_some(())).await;
    client.put("key", "1").await.unwrap();
    wait_for_checks(&ports[1..], true).await;
    wait_for_command(&cluster, STATUS, 4, "n1's disk has been hung").await;

    let second = FreezeGuard::new(&disks[1]);
    assert!(tokio::time::timeout(Duration::from_secs(1), client.put("key", "2")).await.is_err());
    lock_address_space(cluster.pid(1)).await;
    wait_for_update(&mut watch, "status:NOT_SERVING").await;
    wait_for_checks(&ports, false).await;
    wait_for_command(&cluster, STATUS, 3, "n2's disk has been hung").await;
    wait_for_command(&cluster, &["health"], 4, "no quorum persists").await;

    drop((first, second));
    wait_for_update(&mut watch, "status:SERVING").await;
    wait_for_checks(&ports, true).await;
    client.put("key", "3").await.unwrap();
    wait_for_command(&cluster, STATUS, 0, "").await;
    (0..3).for_each(|i| cluster.kill9(i));
}

/// Waits until every check except `/livez`, which always passes, has the expected result.
async fn wait_for_checks(ports: &[SocketAddr], is_healthy: bool) {
    for &port in ports {
        until(&format!("health {is_healthy} at {port}"), async || {
            assert_eq!(get(port, "/livez")?.code, 200);
            for path in ["/readyz", "/health"] {
                get(port, path).filter(|it| (it.code == 200) == is_healthy)?;
            }
            let mut etcd = Connection::open(port).await;
            let is_serving = etcd.call("Health/Check", "").await.ok()?.contains("status:SERVING");
            let read = etcd.call("KV/Range", "key: \"health\"");
            let limit = if is_healthy { WAIT_TIMEOUT } else { Duration::from_millis(500) };
            let read = tokio::time::timeout(limit, read).await;
            let has_read = matches!(read, Ok(Ok(text)) if text.starts_with("RangeResponse"));
            ([is_serving, has_read] == [is_healthy; 2]).then_some(())
        })
        .await;
    }
}

async fn wait_for_update(watch: &mut ResponseStream, expected: &str) {
    let update = async { while text(&watch.next().await.unwrap().unwrap()) != expected {} };
    tokio::time::timeout(WAIT_TIMEOUT, update).await.expect(expected);
}

/// Repeats a command until it exits with `code` and prints `expected`.
async fn wait_for_command(cluster: &Cluster, args: &[&str], code: i32, expected: &str) {
    let accept = |it: &Printed| it.code == Some(code) && it.contains(expected);
    until_output(cluster.command().args(args), accept).await;
}

/// Resets the peak memory usage of a process, which needs the same exclusive lock as `mmap`.
async fn lock_address_space(pid: u32) {
    let reset = std::thread::spawn(move || fs::write(format!("/proc/{pid}/clear_refs"), "5"));
    until("the address-space lock", async || reset.is_finished().then_some(())).await;
    reset.join().unwrap().unwrap();
}
