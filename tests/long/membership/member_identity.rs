//! Member identity with real processes: nodes that lost their data, mismatched bootstrap member
//! lists, certificates of non-members, removed members, and members that change address.
//!
//! Modes: native only, because members are identified by their certificates, and use `--init` and
//! `--rejoin`. `etcd_cluster` covers members that are identified by their peer URLs.

use std::fs;
use std::time::Duration;

use harness::isolated_init::init_isolated;
use harness::joiner::{Joiner, run_until_exit};
use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, free_ports, test_each_bootstrap, until};
use quicraft::client::{Client, Error, Manage, RoleName};
use quicraft::pki::{Authority, Credentials, Issue};
use quicraft::proto::command::Command;
use quicraft::proto::encode;
use quicraft::proto::frame::{FrameKind, encode_frame};
use quicraft::proto::handshake::{TailWith, VERSIONS};
use quicraft::proto::level::Levels;
use quicraft::proto::peer::{ForwardKind, ForwardedClient};
use quicraft::proto::peer::{PeerHello, encode_message};
use quicraft::proto::users::Login;
use quicraft::quic::{PortKind, client_endpoint, dial};
use quicraft::raft::{Body, DataId, Index, Message, NodeId, Term};
use quinn::Connection;

test_each_bootstrap! {
    each_member_in_turn_loses_its_data_and_rejoins,
    a_copy_of_a_running_member_does_not_start,
    a_removed_node_is_fenced_on_both_ports_until_it_is_added_again,
    a_replaced_member_moves_to_a_new_address,
}

/// Deletes a node's data directory and reinitializes it with `quicraft node --init`.
fn reinitialize(cluster: &Cluster, i: usize) {
    fs::remove_dir_all(cluster.path(&format!("data/n{}", i + 1))).unwrap();
    init_isolated(cluster, i);
}

/// Waits until `key` is in the local store of node `id`, and returns its value. Uses a new client
/// for each attempt, because an existing client has a stale member list.
async fn wait_for_key(cluster: &Cluster, id: u64, key: &str) -> Vec<u8> {
    let found = until("the key is replicated", async || {
        let endpoints = (0..cluster.len()).map(|i| cluster.endpoint(i)).collect();
        let client = cluster.client_for(endpoints, Duration::from_secs(5)).await;
        client.get_local(key, Some(id)).await.ok().flatten()
    });
    found.await.bytes.to_vec()
}

/// Regression test for lost writes: the leader and A acknowledge writes while B is down, then A
/// loses its data and is reinitialized.
#[tokio::test]
async fn a_node_that_lost_its_data_cannot_vote_and_must_rejoin() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let a = (leader + 1) % 3;
    let b = (leader + 2) % 3;
    cluster.converge().await;
    cluster.kill9(b);
    let client = cluster.client().await;
    for key in 0..5 {
        client.put(format!("key{key}"), "acknowledged").await.unwrap();
    }
    cluster.kill9(a);
    cluster.kill9(leader);
    let empty = format!("data/n{}", a + 1);
    fs::remove_dir_all(cluster.path(&empty)).unwrap();
    let refused = run_until_exit(&mut cluster.node_command(a));
    let message = String::from_utf8(refused.stderr).unwrap();
    let rejoin = message.find("--rejoin");
    let init = message.find("--init");
    assert!(rejoin.is_some() && rejoin < init, "--rejoin should come first: {message}");

    assert!(cluster.node_command(a).arg("--init").status().unwrap().success());
    cluster.spawn(a);
    cluster.spawn(b);
    assert_eq!(cluster.exit(a).await.code(), Some(76));
    assert!(cluster.log(a).contains("quicraft node --rejoin"), "{}", cluster.log(a));
    let rejection = "is registered with a different data directory";
    until(rejection, async || cluster.log(b).contains(rejection).then_some(())).await;
    cluster.spawn(leader);
    cluster.leader().await;
    for key in 0..5 {
        let found = client.get(format!("key{key}")).await.unwrap().expect("a write was lost");
        assert_eq!(&found.bytes[..], b"acknowledged");
    }
    // `--rejoin` sets aside the wrongly initialized directory, and a new member replaces the node.
    cluster.spawn_with(a, &["--rejoin"]);
    let found = wait_for_key(&cluster, 4, "key4").await;
    cluster.kill9(a);
    assert_eq!(found, b"acknowledged");
    assert!(cluster.path(&empty).join("lost-1/wal").exists());
}

#[tokio::test]
async fn a_node_that_lost_its_data_is_rejected_while_the_leader_is_up() {
    let mut cluster = Cluster::start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.converge().await;
    cluster.kill9(follower);
    reinitialize(&cluster, follower);
    cluster.spawn(follower);
    assert_eq!(cluster.exit(follower).await.code(), Some(76));
    assert!(cluster.log(follower).contains("--rejoin"), "{}", cluster.log(follower));
    let client = cluster.client().await;
    client.put("key", "value").await.unwrap();
}

async fn each_member_in_turn_loses_its_data_and_rejoins(bootstrap: Bootstrap) {
    let mut cluster = Cluster::builder().size(3).mode(bootstrap).start().await;
    cluster.client().await.put("key", "acknowledged").await.unwrap();
    for i in 0..3 {
        // Complete the last membership change, whose joint quorum may need this node.
        cluster.converge().await;
        cluster.kill9(i);
        fs::remove_dir_all(cluster.path(&format!("data/n{}", i + 1))).unwrap();
        for flags in [&[][..], &["--init"]] {
            let refused = run_until_exit(cluster.node_command(i).args(flags));
            assert!(!refused.status.success(), "n{} {flags:?}: {refused:?}", i + 1);
        }
        cluster.spawn_with(i, &["--rejoin"]);
        assert_eq!(wait_for_key(&cluster, i as u64 + 4, "key").await, b"acknowledged");
        cluster.until_voters(3).await;
    }
}

async fn a_copy_of_a_running_member_does_not_start(bootstrap: Bootstrap) {
    let mut cluster = Cluster::builder().size(3).mode(bootstrap).start().await;
    for i in 0..3 {
        cluster.converge().await;
        let [data, copy] = [format!("data/n{}", i + 1), format!("copy{i}")];
        cluster.pause(i).await;
        let paths = [&data, &copy].map(|name| cluster.path(name));
        assert!(std::process::Command::new("cp").arg("-a").args(paths).status().unwrap().success());
        cluster.resume(i);
        cluster.converge().await;
        let (client, peer) = free_ports(1)[0];
        let mut command = cluster.node_command(i);
        command.args(["--data", &copy, &format!("--client-listen=127.0.0.1:{client}")]);
        let refused = run_until_exit(command.arg(format!("--peer-listen=127.0.0.1:{peer}")));
        let message = String::from_utf8_lossy(&refused.stderr);
        assert!(message.contains("is already running at"), "n{}: {message}", i + 1);
    }
}

#[tokio::test]
async fn nodes_with_different_member_lists_do_not_bootstrap_together() {
    let mut cluster = Cluster::builder().size(3).configure();
    let others = fs::read_to_string(cluster.path("n1.toml")).unwrap();
    let only_n1 = &others[..others.find("\n[[members]]\nid = 2").unwrap()];
    fs::write(cluster.path("n1.toml"), only_n1).unwrap();
    for i in 0..3 {
        assert!(cluster.node_command(i).arg("--init").status().unwrap().success());
    }
    (0..3).for_each(|i| cluster.spawn(i));
    for i in [1, 2] {
        until("both lists in the log", async || {
            let log = cluster.log(i);
            let lists = ["n1 (id 1), n2 (id 2), n3 (id 3)", "bootstrapped with n1 (id 1)"];
            lists.iter().all(|list| log.contains(list)).then_some(())
        })
        .await;
    }
    let lone = cluster.client_for(vec![cluster.endpoint(0)], Duration::from_secs(20)).await;
    lone.put("key", "single-node cluster").await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    for status in cluster.statuses().await {
        let is_leader = status.role == RoleName::Leader;
        assert_eq!(is_leader, status.node_id == 1, "{status:?}");
    }
    for i in 0..3 {
        let log = cluster.log(i);
        let logged = log.lines().filter(|line| line.contains("; n1 was bootstrapped with")).count();
        assert!(logged <= 4, "the mismatch should be logged once per peer: {log}");
        assert!(i == 0 || logged > 0, "the mismatch should be logged: {log}");
        assert!(cluster.is_running(i));
    }
}

#[tokio::test]
async fn bootstrap_waits_for_all_initial_members() {
    let mut cluster = Cluster::builder().size(3).prepare();
    // Start n2 first, because n1 logs the missing members only once every 30 seconds.
    cluster.spawn(1);
    until("n2 is ready", async || cluster.log(1).contains("ready: ").then_some(())).await;
    cluster.spawn(0);
    until("the missing node is logged", async || {
        cluster.log(0).contains("cannot reach n3 yet").then_some(())
    })
    .await;
    assert!(cluster.statuses().await.iter().all(|status| status.leader.is_none()));
    let read = cluster.cli(&["get", "key", "--local", "--timeout=500ms"]);
    assert_eq!(read.status.code(), Some(3), "the node may have lost its data: {read:?}");
    let reason = "needs all of its initial members";
    cluster.until_status(&["-o", "json"], |it| it.stdout.contains(reason)).await;
    cluster.spawn(2);
    cluster.leader().await;
}

/// Connects to node `i` as the peer `from`, and sends it vote requests and a forwarded command.
async fn impersonate(
    cluster: &Cluster,
    i: usize,
    name: &str,
    (from, data): (u64, u64),
) -> Connection {
    let credentials = Credentials::load(&cluster.path("certs"), name).unwrap();
    let connection = cluster.connect(i, PortKind::Peer, name).await;
    let hello = PeerHello {
        versions: VERSIONS,
        from: NodeId(from),
        data: DataId(data),
        to: NodeId(i as u64 + 1),
        to_data: None,
        bootstrap: None,
        peer_address: "203.0.113.1:1".to_owned(),
        client_address: "203.0.113.1:2".to_owned(),
        level: Levels::OWN.highest,
        tail: TailWith::default(),
    };
    let mut bytes = Vec::new();
    encode_frame(&mut bytes, FrameKind::PeerHello, 0, |body| encode(&hello, body));
    for (kind, term) in [(false, 1 << 19), (true, 1 << 18)] {
        let body = Body::RequestVote {
            pre: kind,
            last_log_index: Index(1 << 40),
            last_log_term: Term(term - 1),
            transfer: true,
        };
        let from = hello.from;
        let data = hello.data;
        let to = hello.to;
        let message = Message { from, data, to, term: Term(term), body };
        encode_frame(&mut bytes, FrameKind::Raft, 0, |body| encode_message(&message, body));
    }
    let mut stream = connection.open_uni().await.unwrap();
    // The write fails if the node has already closed the connection, as it should.
    let _ = stream.write_all(&bytes).await;
    let forward = {
        let mut command = Vec::new();
        let mut bytes = Vec::new();
        encode(&Command::OpenSession, &mut command);
        let cluster = credentials.identity().cluster.clone();
        let uri = &format!("quicraft://{cluster}/client/client?role=admin");
        let client = ForwardedClient { uri, issued_ms: None, login: Login::Exempt };
        encode_frame(&mut bytes, FrameKind::ForwardRequest, 1, |body| {
            encode(&(ForwardKind::Write, &client), body);
            body.extend_from_slice(&command);
        });
        bytes
    };
    if let Ok((mut send, _)) = connection.open_bi().await {
        let _ = send.write_all(&forward).await;
    }
    connection
}

#[tokio::test]
async fn a_node_certificate_without_a_member_identity_changes_nothing() {
    // A long election timeout prevents spurious elections on a busy machine.
    let mut cluster =
        Cluster::builder().size(3).settings("election_timeout = \"3s\"").start().await;
    let client = cluster.client().await;
    client.put("before", "1").await.unwrap();
    let authority = Authority::load(&cluster.path("certs")).unwrap();
    for name in ["n4", "n9"] {
        authority.issue_node(name, &["127.0.0.1".to_owned()], Issue::default()).unwrap();
    }
    let before = cluster.converge().await;
    // Impostors: names that never joined, made-up IDs, and a member's certificate with a different
    // ID or data directory.
    let impostors = [("n4", 4, 4), ("n4", 99, 1), ("n9", u64::MAX, 0), ("n2", 77, 5), ("n2", 2, 5)];
    for round in 0..8 {
        for (name, id, data) in impostors {
            for i in 0..3 {
                if name != format!("n{}", i + 1) {
                    let connection = impersonate(&cluster, i, name, (id, data)).await;
                    let closed = tokio::time::timeout(WAIT_TIMEOUT, connection.closed());
                    closed.await.unwrap_or_else(|_| panic!("{name} as {id} was not rejected"));
                }
            }
        }
        client.put(format!("round{round}"), "1").await.unwrap();
    }
    let after = cluster.converge().await;
    assert_eq!(after.term, before.term, "an election was held");
    let members = cluster.cli(&["member", "list"]);
    let members = String::from_utf8(members.stdout).unwrap();
    assert!(!members.contains("203.0.113.1") && members.lines().count() <= 4, "{members}");
    for i in 0..3 {
        // A node delays the warning, because an unknown peer may be about to join.
        let warned = async || Some(cluster.log(i)).filter(|log| log.contains("rejected node"));
        let log = until("a logged rejection", warned).await;
        let rejections = log.lines().filter(|line| line.contains("rejected node")).count();
        assert!(rejections <= 12, "rejections should be logged once a minute: {log}");
        assert!(!log.contains("203.0.113.1"), "the impostor's address was dialed: {log}");
    }
}

async fn a_removed_node_is_fenced_on_both_ports_until_it_is_added_again(bootstrap: Bootstrap) {
    let cluster = Cluster::builder().size(3).mode(bootstrap).start().await;
    let via = cluster.endpoint(0);
    let mut n4 = Joiner::prepare(&cluster, "n4");
    n4.spawn(&["--join", &via]);
    let client = cluster.client().await;
    client.put("key", "1").await.unwrap();
    until("n4 is a voter", async || {
        let list = cluster.cli(&["member", "list", "-o", "json"]);
        let list: serde_json::Value = serde_json::from_slice(&list.stdout).unwrap();
        let members = list["members"].as_array().unwrap().clone();
        members.iter().any(|m| m["name"] == "n4" && m["kind"] == "voter").then_some(())
    })
    .await;
    let signer_key = cluster.certs_of("n4").join("signer.ca.key");
    let has_signer_key = fs::copy(&signer_key, cluster.path("signer-copy")).is_ok();
    // Open a connection to the client port with n4's certificate.
    let credentials = Credentials::load(&cluster.certs_of("n4"), "n4").unwrap();
    let dial_client = async || {
        let endpoint = client_endpoint().unwrap();
        let address = cluster.endpoint(0);
        dial(&endpoint, address.parse().unwrap(), "n1", &credentials, PortKind::Client).await
    };
    let live = dial_client().await.unwrap();
    // A blocking command would stall `live`, which could then see a stateless reset instead of
    // the close (RFC 9000 10.2).
    client.manage(&Manage::Remove { id: 4 }).await.unwrap();
    let (code, log) = n4.wait().await;
    assert_eq!(code, Some(76), "{log}");
    let closed = tokio::time::timeout(WAIT_TIMEOUT, live.closed()).await;
    assert!(closed.expect("the connection should be closed").to_string().contains("removed"));
    if let Ok(connection) = dial_client().await {
        let closed = tokio::time::timeout(WAIT_TIMEOUT, connection.closed()).await;
        assert!(closed.expect("a new connection should be closed").to_string().contains("removed"));
    }
    // The node has deleted this key, without which it would need a join token.
    if has_signer_key {
        fs::copy(cluster.path("signer-copy"), &signer_key).unwrap();
    }
    // A removed name cannot join again on its own, with either `--join` or `--rejoin`.
    fs::remove_dir_all(cluster.path("data/n4")).unwrap();
    for flags in [&["--join", &via][..], &["--join", &via, "--rejoin"]] {
        let refused = run_until_exit(&mut n4.command(flags));
        let message = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert!(!refused.status.success() && message.contains("removed"), "{message}");
    }
    let peer = format!("127.0.0.1:{}", n4.ports.1);
    let added = cluster.cli(&["member", "add", "n4", "--peer", &peer]);
    assert!(added.status.success(), "{added:?}");
    n4.spawn(&["--join", &via]);
    wait_for_key(&cluster, 5, "key").await;
}

#[tokio::test]
async fn a_node_certificate_cannot_read_or_write_on_the_client_port() {
    let cluster = Cluster::start(1).await;
    let node = Client::builder().endpoints([cluster.endpoint(0)]);
    let node = node.certs(cluster.path("certs"), "n1").timeout(Duration::from_secs(10));
    let node = node.connect().await.unwrap();
    assert!(matches!(node.get("key").await, Err(Error::Denied { .. })));
    assert!(matches!(node.put("key", "1").await, Err(Error::Denied { .. })));
    assert!(matches!(node.manage(&Manage::Remove { id: 1 }).await, Err(Error::Denied { .. })));
    assert!(node.status_all().await[0].status.is_ok());
}

/// After a rejoined member moves, its configured address takes precedence over the Raft log's.
async fn a_replaced_member_moves_to_a_new_address(bootstrap: Bootstrap) {
    let cluster = Cluster::builder().size(3).mode(bootstrap).start().await;
    let via = cluster.endpoint(0);
    let mut n4 = Joiner::prepare(&cluster, "n4");
    n4.spawn(&["--join", &via]);
    let client = cluster.client().await;
    client.put("first", "1").await.unwrap();
    wait_for_key(&cluster, 4, "first").await;
    n4.kill9();
    fs::remove_dir_all(cluster.path("data/n4")).unwrap();
    n4.spawn(&["--join", &via, "--rejoin"]);
    wait_for_key(&cluster, 5, "first").await;
    n4.kill9();
    // The node now has a new address, and knows its peers only from its Raft log.
    n4.configure(free_ports(1)[0]);
    client.put("second", "2").await.unwrap();
    n4.spawn(&[]);
    wait_for_key(&cluster, 5, "second").await;
}
