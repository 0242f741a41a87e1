//! Membership changes in a running cluster: joining, automatic promotion, rejoining after data
//! loss, removal and fencing. Also covers leadership transfer by node name.

use std::fs;
use std::process::{Command, Output};

use harness::joiner::{Joiner, run_until_exit};
use harness::{Bootstrap, Cluster, binary, clear_env, free_ports, test_native_and_etcd, until};
use quicraft::client::Manage;
use serde_json::Value;

test_native_and_etcd! {
    leadership_is_transferred_and_the_leader_is_removed_by_name,
    a_cluster_forms_with_host_names_as_addresses,
}

fn text(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout.clone()).unwrap().trim().to_owned()
}

/// Returns the name, ID and kind of each member, as reported by `member list`.
fn members(cluster: &Cluster) -> Vec<(String, u64, String)> {
    let json: Value =
        serde_json::from_str(&text(&cluster.cli(&["member", "list", "-o", "json"]))).unwrap();
    let member = |json: &Value| {
        let field = |key: &str| json[key].as_str().unwrap().to_owned();
        (field("name"), json["id"].as_u64().unwrap(), field("kind"))
    };
    json["members"].as_array().unwrap().iter().map(member).collect()
}

pub(crate) async fn wait_for(cluster: &Cluster, name: &str, id: u64, kind: &str) {
    let expected = (name.to_owned(), id, kind.to_owned());
    until(&format!("{expected:?}"), async || members(cluster).contains(&expected).then_some(()))
        .await;
}

/// Waits until `member list` shows this number of members.
async fn wait_for_count(cluster: &Cluster, count: usize) {
    until(&format!("{count} members"), async || (members(cluster).len() == count).then_some(()))
        .await;
}

/// Waits until `key` is in the local store of node `id`.
async fn wait_for_key(cluster: &Cluster, id: u64, key: &str) {
    let client = cluster.client().await;
    until("replication", async || client.get_local(key, Some(id)).await.ok().flatten()).await;
}

// Modes: native only, because it uses `--join`. `etcd_cluster` covers joins by peer URLs.
#[tokio::test]
async fn a_node_joins_loses_its_data_joins_again_and_is_removed() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client().await;
    client.put("before", "1").await.unwrap();
    let via = cluster.endpoint(0);
    let mut n4 = Joiner::prepare(&cluster, "n4");
    n4.spawn(&["--join", &via]);
    wait_for(&cluster, "n4", 4, "voter").await;
    wait_for_key(&cluster, 4, "before").await;

    // After a crash, the node is still the same member, even if it is restarted with `--join`.
    n4.kill9();
    client.put("meanwhile", "2").await.unwrap();
    n4.spawn(&["--join", &via]);
    wait_for_key(&cluster, 4, "meanwhile").await;

    // After losing its WAL or all its data, the node refuses to start and suggests `--rejoin`,
    // which replaces its old identity with a new member.
    n4.kill9();
    for lost in ["data/n4/wal", "data/n4"] {
        fs::remove_dir_all(cluster.path(lost)).unwrap();
        let refused = run_until_exit(&mut n4.command(&["--join", &via]));
        let message = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert!(!refused.status.success() && message.contains("--rejoin"), "{message}");
    }
    n4.spawn(&["--join", &via, "--rejoin"]);
    wait_for(&cluster, "n4", 5, "voter").await;
    wait_for_key(&cluster, 5, "meanwhile").await;
    // The old member is listed until the joint membership is committed.
    wait_for_count(&cluster, 4).await;

    // A removed node exits and logs the reason, both immediately and on every restart.
    assert_eq!(text(&cluster.cli(&["member", "remove", "n4"])), "n4 was removed (id 5)");
    for _ in 0..2 {
        let (code, log) = n4.wait().await;
        assert_eq!(code, Some(76), "{log}");
        assert!(log.contains("was removed from the cluster"), "{log}");
        n4.spawn(&[]);
    }
    client.put("after", "3").await.unwrap();
    wait_for_count(&cluster, 3).await;
}

// Modes: native only, because it uses `--join`. `startup::crashes` covers joins by peer URLs.
#[tokio::test]
async fn a_join_interrupted_before_the_wal_is_created_resumes() {
    let cluster = Cluster::start(3).await;
    let via = cluster.endpoint(0);
    let mut n4 = Joiner::prepare(&cluster, "n4");
    // A file size limit simulates a full disk.
    let node = format!("{} node --config n4.toml --join {via}", binary());
    let mut limited = Command::new("sh");
    clear_env(&mut limited);
    limited.args(["-c", &format!("trap '' XFSZ; ulimit -f 8; exec {node}")]);
    let output = limited.current_dir(cluster.path("")).output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    wait_for(&cluster, "n4", 4, "learner").await;
    n4.spawn(&["--join", &via]);
    wait_for(&cluster, "n4", 4, "voter").await;
}

async fn leadership_is_transferred_and_the_leader_is_removed_by_name(mode: Bootstrap) {
    let mut cluster = Cluster::builder().size(3).mode(mode).start().await;
    let client = cluster.client().await;
    client.put("k", "1").await.unwrap();
    for name in ["n2", "n3", "n3", "n1"] {
        // A leader rejects a transfer to a node that has not responded in its term.
        cluster.converge().await;
        let transfer =
            async || Some(cluster.cli(&["transfer", name])).filter(|it| it.status.success());
        assert_eq!(text(&until("a transfer", transfer).await), format!("{name} is now the leader"));
    }
    let none = cluster.cli(&["transfer", "n9"]);
    assert_eq!(none.status.code(), Some(2));
    assert!(
        String::from_utf8_lossy(&none.stderr).contains("the members are n1, n2, n3"),
        "{none:?}"
    );

    // With n3 down, removing n2 would leave the cluster without a quorum.
    cluster.converge().await;
    cluster.kill9(2);
    let refused = cluster.cli(&["member", "remove", "n2"]);
    let message = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(4), "{message}");
    assert!(message.contains("the cluster would lose quorum"), "{message}");
    cluster.spawn(2);
    client.put("k", "2").await.unwrap();
    cluster.converge().await;

    // Removing the leader makes it exit, and the cluster stays available.
    let removed = cluster.cli(&["member", "remove", "n1", "--timeout", "60s"]);
    assert_eq!(text(&removed), "n1 was removed (id 1)");
    assert_eq!(cluster.exit(0).await.success(), mode == Bootstrap::EtcdFlags, "etcd exits with 0");
    let reason = match mode {
        Bootstrap::EtcdFlags => "the member has been permanently removed from the cluster",
        _ => "was removed from the cluster",
    };
    assert!(cluster.log(0).contains(reason), "{}", cluster.log(0));
    client.put("k", "3").await.unwrap();
}

// Modes: native only, because with etcd's flags, a new member has URLs and no name.
// `cli::etcd_port` covers those arguments.
#[tokio::test]
async fn member_commands_reject_unknown_members_and_invalid_arguments() {
    let cluster = Cluster::start(3).await;
    let refused = |args: &[&str], code: i32| {
        let output = cluster.cli(args);
        let message = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(code), "{args:?}: {message}");
        message
    };
    for command in [&["member", "remove"][..], &["member", "promote"], &["transfer"]] {
        let message = refused(&[command, &["n9"]].concat(), 2);
        assert!(message.contains("the members are n1, n2, n3"), "{message}");
    }
    assert!(refused(&["member", "promote", "n2"], 2).contains("n2 is already a voter"));
    for peer in ["0.0.0.0:7104", "[::]:7104", "n4:0", "n4"] {
        refused(&["member", "add", "n4", "--peer", peer, "--client", "n4:7004"], 2);
    }
    refused(&["member", "add", "n4\x1b[2J", "--peer", "n4:7104"], 4);

    // Once a member is removed, its name is unknown, but its ID is still recognized.
    let peer = format!("127.0.0.1:{}", free_ports(1)[0].1);
    let added = text(&cluster.cli(&["member", "add", "green", "--peer", &peer, "--learner"]));
    assert_eq!(added, "green was added as a learner (id 4)");
    let client = cluster.client().await;
    let behind = client.manage(&Manage::Promote { id: 4 }).await.unwrap_err().to_string();
    assert!(behind.contains("node 4") && behind.contains("green"), "{behind}");
    assert_eq!(text(&cluster.cli(&["member", "remove", "green"])), "green was removed (id 4)");
    assert!(refused(&["member", "remove", "green"], 2).contains("the members are n1, n2, n3"));
    // Retrying a completed removal succeeds. Removing an unknown member is rejected.
    assert_eq!(client.manage(&Manage::Remove { id: 4 }).await, Ok(4));
    let unknown = client.manage(&Manage::Remove { id: 9 }).await.unwrap_err().to_string();
    assert!(unknown.contains("node 9 is not a member; the members are n1, n2, n3"), "{unknown}");
}

async fn a_cluster_forms_with_host_names_as_addresses(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).configure();
    cluster.advertise_peers(
        (0..3).map(|i| cluster.peer_endpoint(i).replace("127.0.0.1", "localhost")).collect(),
    );
    // A configuration file also lists the client addresses.
    for i in (0..3).filter(|_| mode != Bootstrap::EtcdFlags) {
        let path = cluster.path(&format!("n{}.toml", i + 1));
        let config = fs::read_to_string(&path).unwrap();
        let (settings, members) = config.split_once("[[members]]").unwrap();
        let members = members.replace("127.0.0.1", "localhost");
        fs::write(&path, format!("{settings}[[members]]{members}")).unwrap();
    }
    cluster.initialize();
    (0..3).for_each(|i| cluster.spawn(i));
    // A quorum need not include n1, and a command fails if its only endpoint is still starting.
    cluster.converge().await;
    let port = cluster.endpoint(0).replace("127.0.0.1", "https://localhost");
    let put = cluster.cli(&["put", "key", "1", "--endpoints", &port]);
    assert!(put.status.success(), "{put:?}");
    cluster.converge().await;
}
