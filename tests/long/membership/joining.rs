//! The cluster validates joining nodes: a reused name, a copied data directory or a mistyped
//! address does not get a node admitted. Clients detect a second cluster that uses the same CA.
//!
//! Modes: native only, because `--join`, `--rejoin` and `--init` are flags of `quicraft node`.
//! `etcd_cluster` covers joins with etcd's flags.

use std::fs;
use std::process::{Command, Output};
use std::time::Duration;

use harness::documents::run_until;
use harness::joiner::{Joiner, run_until_exit};
use harness::relay::Relay;
use harness::{Cluster, WAIT_TIMEOUT, free_ports, until};
use quicraft::client::{Client, Error, Manage, MemberKind};

/// Returns a command's exit code and its combined standard output and standard error.
fn outcome(output: &Output) -> (Option<i32>, String) {
    let text = [&output.stdout[..], &output.stderr].concat();
    (output.status.code(), String::from_utf8(text).unwrap())
}

/// Returns the ID and name of each member.
async fn members(cluster: &Cluster) -> Vec<(u64, String)> {
    let members = cluster.client().await.current_members().await.unwrap();
    members.into_iter().map(|member| (member.id, member.name)).collect()
}

async fn wait_for_voter(cluster: &Cluster, id: u64) {
    let is_voter = async || {
        let members = cluster.client().await.current_members().await.ok()?;
        members.iter().any(|it| it.id == id && it.kind == MemberKind::Voter).then_some(())
    };
    until("a new voter", is_voter).await;
}

/// Appends a member, with its peer and client addresses, to a node's configuration file.
fn add_to_config(
    cluster: &Cluster,
    node: &str,
    (id, name): (u64, &str),
    (peer, client): (&str, &str),
) {
    let path = cluster.path(&format!("{node}.toml"));
    let text = fs::read_to_string(&path).unwrap();
    let entry = format!("id = {id}\nname = {name:?}\npeer = {peer:?}\nclient = {client:?}\n");
    fs::write(&path, format!("{text}\n[[members]]\n{entry}")).unwrap();
}

/// Returns the peer and client addresses of a joining node.
fn addresses(joiner: &Joiner<'_>) -> (String, String) {
    let (client, peer) = joiner.ports;
    (format!("127.0.0.1:{peer}"), format!("127.0.0.1:{client}"))
}

/// Connects to a node, retrying while the node starts.
async fn client_at(cluster: &Cluster, endpoint: &str) -> Client {
    let builder = || {
        let builder =
            Client::builder().endpoints([endpoint]).certs(cluster.path("certs"), "client");
        builder.timeout(WAIT_TIMEOUT)
    };
    until("a connection", async || builder().connect().await.ok()).await
}

/// As in the manual, the new node's configuration lists only the node itself.
#[tokio::test]
async fn a_missing_join_flag_does_not_bootstrap_a_second_cluster() {
    let cluster = Cluster::start(3).await;
    let mut n4 = Joiner::prepare(&cluster, "n4");
    let (peer, client) = addresses(&n4);
    add_to_config(&cluster, "n4", (4, "n4"), (&peer, &client));
    let (code, text) = outcome(&run_until_exit(&mut n4.command(&[])));
    assert!(code == Some(1) && text.contains("quicraft node --join HOST:PORT"), "{text}");
    let (code, text) = outcome(&run_until_exit(&mut n4.command(&["--init"])));
    assert!(code == Some(2) && text.contains("quicraft node --join HOST:PORT"), "{text}");
    n4.spawn(&["--join", &cluster.endpoint(0)]);
    wait_for_voter(&cluster, 4).await;
}

#[tokio::test]
async fn init_is_rejected_if_a_configured_peer_already_has_a_cluster() {
    let mut cluster = Cluster::start(2).await;
    let n4 = Joiner::prepare(&cluster, "n4");
    let (peer, client) = addresses(&n4);
    add_to_config(&cluster, "n4", (4, "n4"), (&peer, &client));
    add_to_config(&cluster, "n4", (1, "n1"), (&cluster.peer_endpoint(0), &cluster.endpoint(0)));
    let (code, text) = outcome(&run_until_exit(&mut n4.command(&["--init"])));
    assert!(code == Some(4) && text.contains("quicraft node --join 127.0.0.1:"), "{text}");
    assert!(!cluster.path("data/n4").exists());
    drop(n4);
    // A member that has lost its data is directed to `--rejoin`, even while there is no leader.
    cluster.kill9(1);
    fs::remove_dir_all(cluster.path("data/n2")).unwrap();
    let (code, text) = outcome(&run_until_exit(cluster.node_command(1).arg("--init")));
    assert!(code == Some(4) && text.contains("quicraft node --rejoin"), "{text}");
}

#[tokio::test]
async fn clients_detect_a_second_cluster_whose_node_can_then_join_the_first() {
    let mut cluster = Cluster::start(3).await;
    cluster.client().await.put("first", "1").await.unwrap();
    // A node has a cluster fingerprint only once it has committed the bootstrap.
    cluster.converge().await;
    let mut n4 = Joiner::prepare(&cluster, "n4");
    assert!(n4.command(&["--init"]).status().unwrap().success());
    n4.spawn(&[]);
    let (_, lone) = addresses(&n4);
    let lone_client = client_at(&cluster, &lone).await;
    lone_client.put("lone", "1").await.unwrap();

    let both = [0, 1, 2].map(|i| cluster.endpoint(i)).join(",") + "," + &lone;
    for args in [&["put", "second", "2"][..], &["get", "first"], &["status", "--check"]] {
        let (code, text) = outcome(&cluster.cli(&[args, &["--endpoints", &both]].concat()));
        let is_clear = text.contains("belongs to a different cluster")
            && text.contains("n4")
            && text.contains("n1");
        assert!(code == Some(2) && is_clear, "{args:?}: {code:?}: {text}");
    }
    for client in [&lone_client, &cluster.client().await] {
        assert_eq!(client.get("second").await.unwrap(), None);
    }

    n4.kill9();
    let via = cluster.endpoint(0);
    let (code, text) = outcome(&run_until_exit(&mut n4.command(&["--join", &via])));
    assert!(code == Some(76) && text.contains(&format!("--join {via} --rejoin")), "{text}");
    n4.spawn(&["--join", &via, "--rejoin"]);
    wait_for_voter(&cluster, 4).await;
    assert!(cluster.path("data/n4/lost-1/wal").exists(), "the old data was not preserved");
    let (code, text) = outcome(&cluster.cli(&["put", "second", "2", "--endpoints", &both]));
    assert_eq!(code, Some(0), "{text}");
    // The node is now a member, so restarting it with the same flags does not add another one.
    n4.kill9();
    n4.spawn(&["--join", &via, "--rejoin"]);
    cluster.until_status(&["--check"], |it| it.code == Some(0)).await;
    assert_eq!(members(&cluster).await.len(), 4);
}

/// A member is wiped and bootstrapped as a separate cluster at its old address.
#[tokio::test]
async fn a_client_stays_with_its_cluster() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client().await;
    client.put("before", "1").await.unwrap();
    let lost = (cluster.leader().await + 1) % 3;
    cluster.kill9(lost);
    let name = format!("n{}", lost + 1);
    fs::remove_dir_all(cluster.path(&format!("data/{name}"))).unwrap();
    let config = fs::read_to_string(cluster.path(&format!("{name}.toml"))).unwrap();
    let settings = config.split("[[members]]").next().unwrap();
    fs::write(cluster.path(&format!("{name}.toml")), settings).unwrap();
    // `--init` finds the running cluster through client.toml.
    assert!(!cluster.node_command(lost).arg("--init").status().unwrap().success());
    let endpoints = fs::read_to_string(cluster.path("certs/client.toml")).unwrap();
    fs::remove_file(cluster.path("certs/client.toml")).unwrap();
    assert!(cluster.node_command(lost).arg("--init").status().unwrap().success());
    fs::write(cluster.path("certs/client.toml"), endpoints + "# Edited by hand.\n").unwrap();
    cluster.spawn(lost);
    let lone = client_at(&cluster, &cluster.endpoint(lost)).await;
    lone.put("lone", "1").await.unwrap();

    for key in 0..20 {
        let new = cluster.client().await;
        new.put(format!("new{key}"), "1").await.unwrap();
        client.put(format!("old{key}"), "1").await.unwrap();
        assert_eq!(client.get(format!("new{key}")).await.unwrap().unwrap().version, 1);
    }
    assert_eq!(lone.get("old0").await.unwrap(), None);
    let reason = "belongs to another cluster";
    cluster.until_status(&["--check"], |it| it.code == Some(4) && it.contains(reason)).await;
}

#[tokio::test]
async fn a_clone_cannot_replace_a_running_node() {
    let mut cluster = Cluster::start(3).await;
    let before = members(&cluster).await;
    for node in 0..3 {
        let name = format!("n{}", node + 1);
        let path = cluster.path(&format!("{name}.toml"));
        let original = fs::read_to_string(&path).unwrap();
        let config = original.replace(&format!("data/{name}"), "data/copy");
        let (client, peer) = free_ports(1)[0];
        let moved = [
            (cluster.endpoint(node), format!("127.0.0.1:{client}")),
            (cluster.peer_endpoint(node), format!("127.0.0.1:{peer}")),
        ];
        let (settings, list) = config.split_once("[[members]]").unwrap();
        let replace = |text: &str| {
            let replace = |text: String, (old, new): &(String, String)| text.replace(old, new);
            moved.iter().fold(text.to_owned(), replace)
        };
        // Copies on the same machine, on another machine with the old addresses, and with new ones.
        let copies = [
            (config.clone(), 2, "in use"),
            (format!("{}[[members]]{list}", replace(settings)), 1, "a different n"),
            (replace(&config), 1, "and cannot be replaced"),
        ];
        for (copy, code, reason) in copies {
            // Overwriting the file is safe, because the running node has already read it.
            fs::write(&path, copy).unwrap();
            let output = run_until_exit(cluster.node_command(node).arg("--rejoin"));
            let (actual, text) = outcome(&output);
            assert!(actual == Some(code) && text.contains(reason), "{name}: {actual:?}: {text}");
            assert_eq!(members(&cluster).await, before);
        }
        fs::write(&path, original).unwrap();
    }
    for node in 0..3 {
        assert!(cluster.is_running(node));
    }
    run_until(&cluster.path(""), "quicraft status --check", |_| true);
}

/// Simulates copying a complete data directory to another machine.
#[tokio::test]
async fn a_copied_data_directory_cannot_run_as_a_second_node() {
    let mut cluster = Cluster::start(3).await;
    cluster.client().await.put("key", "1").await.unwrap();
    cluster.converge().await;
    // `cp` fails if the node renames a temporary file during the copy.
    cluster.pause(2).await;
    let mut copy = Command::new("cp");
    let copied = copy.args(["-r", "data/n3", "data/copy"]).current_dir(cluster.path("")).status();
    cluster.resume(2);
    assert!(copied.unwrap().success());
    let (client, peer) = free_ports(1)[0];
    let config = fs::read_to_string(cluster.path("n3.toml")).unwrap();
    let config = config.replace("data/n3", "data/copy");
    let config = config.replace(&cluster.endpoint(2), &format!("127.0.0.1:{client}"));
    let config = config.replace(&cluster.peer_endpoint(2), &format!("127.0.0.1:{peer}"));
    fs::write(cluster.path("n3.toml"), config).unwrap();
    for flags in [&[][..], &["--rejoin"], &["--join", &cluster.endpoint(0)]] {
        let (code, text) = outcome(&run_until_exit(cluster.node_command(2).args(flags)));
        let is_clear = text.contains(&format!("is already running at {}", cluster.endpoint(2)));
        assert!(code == Some(4) && is_clear, "{flags:?}: {code:?}: {text}");
    }
    // Once its process has exited, the node itself can move to the new addresses.
    cluster.kill9(2);
    fs::remove_dir_all(cluster.path("data/copy")).unwrap();
    fs::rename(cluster.path("data/n3"), cluster.path("data/copy")).unwrap();
    cluster.spawn(2);
    cluster.client().await.put("key", "2").await.unwrap();
    let moved = client_at(&cluster, &format!("127.0.0.1:{client}")).await;
    until("the moved node catches up", async || {
        let value = moved.get_local("key", Some(3)).await.ok()??;
        (&value.bytes[..] == b"2").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_mistyped_address_is_reported_and_changes_nothing() {
    let cluster = Cluster::start(1).await;
    let mut n4 = Joiner::prepare(&cluster, "n4");
    let (peer, client) = addresses(&n4);
    let wrong = format!("127.0.0.1:{}", free_ports(1)[0].1);
    let config = fs::read_to_string(cluster.path("n4.toml")).unwrap();
    // The peer address is either unused or belongs to another node.
    for wrong in [&wrong, &cluster.peer_endpoint(0)] {
        fs::write(cluster.path("n4.toml"), &config).unwrap();
        add_to_config(&cluster, "n4", (4, "n4"), (wrong, &client));
        let joined = run_until_exit(&mut n4.command(&["--join", &cluster.endpoint(0)]));
        let (code, text) = outcome(&joined);
        assert!(code == Some(1) && text.contains(wrong), "{code:?}: {text}");
        assert_eq!(members(&cluster).await.len(), 1);
    }
    // A wrong client address is only logged, because clients may use a different network.
    fs::write(cluster.path("n4.toml"), &config).unwrap();
    add_to_config(&cluster, "n4", (4, "n4"), (&peer, &wrong));
    n4.spawn(&["--join", &cluster.endpoint(0)]);
    wait_for_voter(&cluster, 2).await;
    let line = "cannot reach this node's advertised client address";
    until(line, async || {
        let log = fs::read_to_string(cluster.path("n4.log")).unwrap();
        (log.contains(line) && log.contains(&wrong)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_node_can_advertise_an_address_that_it_does_not_listen_on() {
    let cluster = Cluster::start(1).await;
    let mut n4 = Joiner::prepare(&cluster, "n4");
    let (_, client) = addresses(&n4);
    let n1 = cluster.peer_endpoint(0).rsplit_once(':').unwrap().1.parse().unwrap();
    let relay = Relay::start(&[n1, n4.ports.1], Duration::ZERO);
    let front = format!("127.0.0.1:{}", relay.front_ports[1]);
    add_to_config(&cluster, "n4", (4, "n4"), (&front, &client));
    n4.spawn(&["--join", &cluster.endpoint(0)]);
    wait_for_voter(&cluster, 2).await;
}

#[tokio::test]
async fn removing_by_an_ambiguous_name_is_rejected() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let lost = (leader + 1) % 3;
    cluster.kill9(lost);
    let name = format!("n{}", lost + 1);
    let add = Manage::Add {
        name: name.clone(),
        peer_address: "127.0.0.1:9".to_owned(),
        client_address: "127.0.0.1:8".to_owned(),
        data: 7,
        stays: true,
        rejoins: true,
    };
    assert_eq!(cluster.client().await.manage(&add).await, Ok(4));
    let (code, text) = outcome(&cluster.cli(&["member", "remove", &name]));
    assert!(
        code == Some(2) && text.contains("id 4 is a learner") && text.contains("--id"),
        "{text}"
    );
    let (code, text) = outcome(&cluster.cli(&["member", "remove", &name, "--id", "4"]));
    assert_eq!(code, Some(0), "{text}");
    cluster.spawn(lost);
    cluster.converge().await;
    // While the member is running, no other node can replace it.
    let refused = cluster.client().await.manage(&add).await;
    assert!(matches!(refused, Err(Error::Invalid { .. })), "{refused:?}");
}
