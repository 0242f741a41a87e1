//! Feature levels that a node does not support, whether it finds them in its own WAL or learns of
//! them from a peer, and data below the floor.

use std::path::Path;
use std::sync::Arc;

use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, test_native_and_etcd, until};
use quicraft::disk::OsDisk;
use quicraft::pki::Credentials;
use quicraft::proto::closing::Closing;
use quicraft::proto::command::{Command, Level, Principal};
use quicraft::proto::encode;
use quicraft::proto::frame::{FrameKind, encode_frame};
use quicraft::proto::handshake::{TailWith, VERSIONS};
use quicraft::proto::level::{FLOOR, Levels};
use quicraft::proto::peer::PeerHello;
use quicraft::quic::{PortKind, accept, server_endpoint};
use quicraft::raft::{EntryKind, HardState, NodeId};
use quicraft::wal::{self, BatchBuilder, LogIo};

test_native_and_etcd! {
    a_node_exits_if_its_wal_needs_a_newer_version,
    a_member_below_the_floor_is_rejected,
    two_of_three_members_raise_data_at_level_8_to_the_floor,
}

/// Exit code of a node that must be upgraded.
const UPGRADE_REQUIRED: i32 = 77;

/// Appends a committed `RaiseLevel` entry to a WAL, as a newer version would.
fn raise_level(dir: &Path, to: Level) {
    let identity = wal::identity(&OsDisk, dir).unwrap();
    let options = wal::Options { segment_bytes: 4 << 20, ..wal::Options::new(LogIo::Write) };
    let opened = wal::open(Arc::new(OsDisk), dir, identity, options).unwrap();
    let wal::OpenOutcome::Intact(opened) = opened else { panic!("the WAL is corrupt") };
    let mut log = opened.log;
    let mut writer = opened.writer;
    let hard = opened.recovered.hard_state;
    let index = log.last_index().next();
    let mut body = Principal::CLUSTER.to_bytes().to_vec();
    encode(&Command::RaiseLevel { to }, &mut body);
    let mut batch = BatchBuilder::new(index);
    batch.push(hard.term, EntryKind::Command, &body);
    log.append(batch.finish());
    log.save_hard_state(HardState { commit_index: index, ..hard });
    writer.write_and_sync(log.take_pending()).unwrap();
}

async fn a_node_exits_if_its_wal_needs_a_newer_version(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).start().await;
    cluster.term(0).await;
    let needed = Level(Levels::OWN.highest.0 + 1);
    raise_level(&cluster.node_path(0, "wal"), needed);
    for _ in 0..2 {
        cluster.spawn(0);
        assert_eq!(cluster.exit(0).await, mode.exit_status(UPGRADE_REQUIRED), "{}", cluster.log(0));
    }
    let log = cluster.log(0);
    let highest = Levels::OWN.highest;
    let line = format!("is at feature level {needed}, but this quicraft supports up to {highest}");
    assert!(log.contains(&line), "{log}");
}

async fn a_member_below_the_floor_is_rejected(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).size(3).start().await;
    let data = wal::identity(&OsDisk, &cluster.node_path(1, "wal")).unwrap().data;
    let connection = cluster.connect(0, PortKind::Peer, "n2").await;
    let hello = PeerHello {
        versions: VERSIONS,
        from: NodeId(2),
        data,
        to: NodeId(1),
        to_data: None,
        bootstrap: None,
        peer_address: cluster.member_address(cluster.peer_endpoint(1)),
        client_address: cluster.endpoint(1),
        level: Level(12),
        tail: TailWith::default(),
    };
    let mut bytes = Vec::new();
    encode_frame(&mut bytes, FrameKind::PeerHello, 0, |body| encode(&hello, body));
    connection.open_uni().await.unwrap().write_all(&bytes).await.unwrap();
    let closed = tokio::time::timeout(WAIT_TIMEOUT, connection.closed()).await;
    let line = "n2 supports feature levels up to 12, and n1 requires level 13: upgrade all members \
                to quicraft 0.1.4 first";
    let quinn::ConnectionError::ApplicationClosed(closed) = closed.unwrap() else { panic!() };
    assert_eq!(closed.reason, line);
    assert_eq!(closed.error_code, Closing::BelowFloor.into(), "`TooOld` would stop the peer");
    // Log lines are written asynchronously.
    until(line, async || cluster.log(0).contains(line).then_some(())).await;
}

async fn two_of_three_members_raise_data_at_level_8_to_the_floor(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).start().await;
    cluster.stop_at_level(Level(8)).await;
    cluster.spawn(0);
    let alone = until("the replay", async || {
        cluster.statuses().await.pop().filter(|status| status.keys == 1)
    });
    assert_eq!(alone.await.level, Level(8));

    cluster.spawn(1);
    let client = cluster.client().await;
    // Level 13 is the first that allows so long a key.
    client.put("k".repeat(5000), "value").await.unwrap();
    assert_eq!(client.get("old").await.unwrap().unwrap().bytes, "value");
    until("the floor on both nodes", async || {
        let levels = Vec::from_iter(cluster.statuses().await.iter().map(|status| status.level));
        (levels == [FLOOR; 2]).then_some(())
    })
    .await;

    cluster.spawn(2);
    cluster.converge().await;
}

// Modes: native only, because the simulated peer has only the native handshake.
#[tokio::test]
async fn a_node_exits_if_a_peer_rejects_it_as_too_old() {
    let mut cluster = Cluster::builder().size(2).prepare();
    let credentials = Credentials::load(&cluster.path("certs"), "n2").unwrap();
    let address = cluster.peer_endpoint(1).parse().unwrap();
    let endpoint =
        server_endpoint(PortKind::Peer, address, &credentials, None, &Arc::default()).unwrap();
    cluster.spawn(0);
    let (connection, _) = accept(endpoint.accept().await.unwrap()).await.unwrap();
    connection.accept_uni().await.unwrap();
    let reason = " supports feature levels up to 13, and the cluster has level 14";
    connection.close(Closing::TooOld.into(), reason.as_bytes());
    assert_eq!(cluster.exit(0).await.code(), Some(UPGRADE_REQUIRED), "{}", cluster.log(0));
    let log = cluster.log(0);
    assert!(log.contains(&format!("n2 rejected this node: {reason}")), "{log}");
}
