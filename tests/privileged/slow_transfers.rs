//! Slow snapshot transfers from a disk that cannot hold both their files and the current values.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use harness::drop_in::DropIn;
use harness::mounts::{Mount, TMPFS};
use harness::values::seeded;
use harness::{Cluster, Printed, WAIT_TIMEOUT, binary, until, until_output};
use quicraft::client::{Client, EtcdCredentials, Manage};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::small_followers::make_leader;

const KEYS: usize = 100;
const VALUE_BYTES: usize = 200_000;
const INTERRUPTED: &str = "writes need the disk space";

pub(crate) async fn writes_interrupt_a_download() {
    let (mut cluster, _disk, writer) = start(1, "256MiB").await;
    write(&writer, 0).await;
    let reader = cluster.client().await;
    let mut backup = reader.snapshot().await.unwrap();
    backup.header().await.unwrap();
    let (written, mut is_written) = watch::channel(false);
    let writes = async {
        write(&writer, 1).await;
        write(&writer, 2).await;
        written.send_replace(true);
    };
    let download = async {
        loop {
            // During the writes, read just often enough that the stream does not time out.
            _ = timeout(Duration::from_secs(5), is_written.wait_for(|it| *it)).await;
            match backup.next().await {
                Ok(chunk) => assert!(chunk.is_some(), "the backup has kept its files"),
                Err(error) => break error.to_string(),
            }
        }
    };
    let ((), error) = tokio::join!(writes, download);
    assert!(error.contains(INTERRUPTED), "{error}");
    cluster.kill9(0);
}

pub(crate) async fn writes_interrupt_a_scheduled_backup() {
    let (mut cluster, _disk, client) = start(1, "256KiB").await;
    write(&client, 0).await;
    let target = cluster.path("backups").display().to_string();
    std::fs::create_dir(&target).unwrap();
    cluster.backup(&["enable", &target]).await;
    cluster.until_backups("a running backup", |it| it["running"].is_object()).await;
    write(&client, 1).await;
    write(&client, 2).await;
    until_logged(&cluster, INTERRUPTED).await;
    cluster.kill9(0);
}

pub(crate) async fn a_member_catches_up_after_an_interruption() {
    let (mut cluster, _disk, client) = start_transfer().await;
    let term = client.local_status().await.unwrap().term;
    write(&client, 1).await;
    write(&client, 2).await;
    until_logged(&cluster, INTERRUPTED).await;
    let written = client.local_status().await.unwrap();
    assert_eq!(written.term, term, "the leader has changed");
    let catch_up = async {
        while cluster.statuses().await.iter().any(|it| it.applied_index < written.applied_index) {
            sleep(Duration::from_millis(200)).await;
        }
    };
    // Each transfer takes more than 20 s.
    timeout(4 * WAIT_TIMEOUT, catch_up).await.unwrap();
    cluster.converge().await;
    cluster.kill9(0);
}

pub(crate) enum MemberStore {
    Empty,
    Outdated,
}

/// No disk has space for two snapshots, or for the writes during a whole transfer.
pub(crate) async fn a_member_catches_up_under_continuous_writes(store: MemberStore) {
    const STORED_KEYS: usize = 130;
    let settings = "segment = '1MiB'\nelection_timeout = '2s'\ntransfer_rate = '1536KiB'\n";
    let mut cluster = Cluster::builder().size(3).settings(settings).prepare();
    let _disks = [0, 1, 2].map(|i| Mount::under(&cluster, i, &TMPFS));
    (0..3).for_each(|i| cluster.spawn(i));
    cluster.converge().await;
    let client =
        cluster.client_for(Vec::from([0, 1].map(|i| cluster.endpoint(i))), WAIT_TIMEOUT).await;
    for key in (0..STORED_KEYS).filter(|_| matches!(store, MemberStore::Outdated)) {
        replace(&client, key, STORED_KEYS + key).await;
    }
    cluster.converge().await;
    // A repair would ask n1 first.
    make_leader(&mut cluster, 1).await;
    cluster.kill9(2);
    cluster.until_inactive(2).await;
    for key in 0..STORED_KEYS {
        replace(&client, key, key).await;
    }
    let term = client.local_status().await.unwrap().term;
    cluster.spawn(2);
    let writes = async {
        for seed in 2 * STORED_KEYS..usize::MAX {
            client.put("temporary", seeded(seed, VALUE_BYTES)).await.unwrap();
            client.compact(client.delete("temporary").await.unwrap().revision).await.unwrap();
            sleep(Duration::from_millis(200)).await;
        }
    };
    let follows_log = async {
        loop {
            let written = client.local_status().await.unwrap().applied_index;
            sleep(Duration::from_secs(1)).await;
            if let [_, _, n3] = &cluster.statuses().await[..]
                && n3.applied_index > written.max(n3.snapshot_index)
            {
                break;
            }
        }
    };
    tokio::select! {
        () = writes => unreachable!(),
        result = timeout(8 * WAIT_TIMEOUT, follows_log) => result.expect("n3 has not caught up"),
    }
    assert_eq!(cluster.converge().await.term, term, "the leader has changed");
    (0..3).for_each(|i| cluster.kill9(i));
}

pub(crate) async fn a_transfer_ends_with_its_term() {
    let (mut cluster, _disk, client) = start_transfer().await;
    // A running receiver would reject the next chunk.
    cluster.pause(2).await;
    client.manage(&Manage::Transfer { to: 2 }).await.unwrap();
    until_logged(&cluster, "cannot send a snapshot to n3: the sender is not the leader").await;
    cluster.resume(2);
    cluster.converge().await;
    cluster.kill9(0);
}

pub(crate) async fn a_defragmentation_waits_for_a_download() {
    let mut member = DropIn::new("n1");
    member.start_with(binary(), |command| _ = command.env("QUICRAFT_TRANSFER_RATE", "2MiB"));
    member.put("ready", "").await;
    let builder = Client::builder().endpoints([member.client.to_string()]).timeout(WAIT_TIMEOUT);
    let client = builder.etcd_port(EtcdCredentials::default()).connect().await.unwrap();
    write(&client, 0).await;
    let mut backup = client.snapshot().await.unwrap();
    backup.header().await.unwrap();
    let request = member.request("maintenance/defragment", &serde_json::json!({}));
    let mut socket = TcpStream::connect(member.client).unwrap();
    socket.write_all(request.as_bytes()).unwrap();
    let mut status = [0; 12];
    socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    assert!(socket.read_exact(&mut status).is_err(), "a response during the download");
    while backup.next().await.unwrap().is_some() {}
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.read_exact(&mut status).unwrap();
    assert!(status.ends_with(b" 200"), "{}", status.escape_ascii());
}

/// Starts a cluster whose leader n1 has a small disk, and sends snapshots at `rate`.
async fn start(size: usize, rate: &str) -> (Cluster, Mount, Client) {
    let settings = "segment = \"1MiB\"\nelection_timeout = \"2s\"\n";
    let mut cluster = Cluster::builder().size(size).settings(settings).prepare();
    let disk = Mount::under(&cluster, 0, &TMPFS);
    cluster.spawn_with_settings(0, &format!("transfer_rate = '{rate}'"));
    (1..size).for_each(|i| cluster.spawn(i));
    cluster.converge().await;
    make_leader(&mut cluster, 0).await;
    let client = cluster.client_for(vec![cluster.endpoint(0)], WAIT_TIMEOUT).await;
    // When a node records its key, all nodes replace their connections, which ends a transfer.
    let has_keys = |it: &Printed| it.stdout.matches("revoked: node").count() == size;
    until_output(cluster.command().args(["ca", "status"]), has_keys).await;
    (cluster, disk, client)
}

/// Starts three nodes, and waits until n3 is receiving a snapshot from n1.
async fn start_transfer() -> (Cluster, Mount, Client) {
    let (mut cluster, disk, client) = start(3, "1MiB").await;
    cluster.kill9(2);
    cluster.until_inactive(2).await;
    write(&client, 0).await;
    cluster.spawn(2);
    let incoming = cluster.node_path(2, "snapshots/incoming.values.tmp");
    until("the transfer", async || incoming.exists().then_some(())).await;
    (cluster, disk, client)
}

/// Replaces all values, and keeps no history.
async fn write(client: &Client, round: usize) {
    for key in 0..KEYS {
        replace(client, key, round * KEYS + key).await;
    }
}

async fn replace(client: &Client, key: usize, seed: usize) {
    let revision = client.put(format!("key{key}"), seeded(seed, VALUE_BYTES)).await.unwrap();
    client.compact(revision).await.unwrap();
}

async fn until_logged(cluster: &Cluster, text: &str) {
    until(text, async || cluster.log(0).contains(text).then_some(())).await;
}
