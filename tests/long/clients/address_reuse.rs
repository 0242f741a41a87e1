//! A client accepts the response to a node-specific request only from that node, not from another
//! node that has taken over its address.
//!
//! Modes: native only, because only a native client dials the addresses in the member list.

use std::fs::{self};
use std::process::Stdio;

use harness::{Cluster, Process, WAIT_TIMEOUT, until};
use quicraft::client::{Client, Consistency, Error, ScanRequest};
use quicraft::pki::{Authority, Issue};

/// Starts a node that takes over the addresses of node 4 and joins the cluster as `name`.
fn spawn_successor(cluster: &Cluster, name: &str, flags: &[&str]) -> Process {
    let config = fs::read_to_string(cluster.path("n4.toml")).unwrap();
    let settings = config.split("[[members]]").next().unwrap();
    let text =
        settings.replace("\"n4\"", &format!("\"{name}\"")).replace("data/n4", "data/successor");
    fs::write(cluster.path("successor.toml"), text).unwrap();
    let mut command = cluster.command();
    command.args(["node", "--config", "successor.toml", "--join", &cluster.endpoint(0)]);
    Process::spawn(command.args(flags).stdin(Stdio::null()), &cluster.path("successor.log"))
}

/// Sends each kind of node-specific request to node 4 and returns the errors.
async fn request_errors(client: &Client) -> Vec<Error> {
    let scan =
        ScanRequest { node: Some(4), consistency: Consistency::Local, ..ScanRequest::default() };
    let Err(scan_error) = client.scan(scan).await else { panic!("node 4 is gone") };
    let mut errors = vec![
        scan_error,
        client.get_local("key", Some(4)).await.expect_err("node 4 is gone"),
        client.status(4).await.expect_err("node 4 is gone"),
    ];
    let all = client.status_all().await;
    errors.extend(
        all.into_iter().filter(|one| one.member.id == 4).filter_map(|one| one.status.err()),
    );
    errors
}

#[tokio::test]
async fn a_new_node_at_the_same_address_is_not_mistaken_for_the_old_one() {
    let mut cluster = Cluster::start(4).await;
    let client = cluster.client().await;
    client.put("key", "value").await.unwrap();
    assert!(client.members().iter().any(|member| member.id == 4));
    cluster.kill9(3);
    assert!(cluster.cli(&["member", "remove", "n4"]).status.success());
    let authority = Authority::load(&cluster.path("certs")).unwrap();
    authority.issue_node("n5", &["127.0.0.1".to_owned()], Issue::default()).unwrap();
    let successor = spawn_successor(&cluster, "n5", &[]);
    until("n5 is ready", async || successor.log().contains("ready: ").then_some(())).await;

    for error in request_errors(&client).await {
        // The client learns at some point that node 4 is no longer a member.
        let text = error.to_string();
        let is_wrong_node = text.contains("node n5") && text.contains("node n4");
        assert!(is_wrong_node || error == Error::NoSuchNode { node_id: 4 }, "{error:?}");
    }
    // Requests that do not target a specific node still succeed.
    client.put("key", "value").await.unwrap();
    client.get("key").await.unwrap().unwrap();
}

#[tokio::test]
async fn a_rejoined_node_with_the_same_name_is_not_mistaken_for_the_old_one() {
    let mut cluster = Cluster::start(4).await;
    let client = cluster.client().await;
    client.put("key", "value").await.unwrap();
    cluster.kill9(3);
    let successor = spawn_successor(&cluster, "n4", &["--rejoin"]);
    until("the successor is ready", async || successor.log().contains("ready: ").then_some(()))
        .await;

    for error in request_errors(&client).await {
        let text = error.to_string();
        assert!(text.contains("node 5 (n4)") || text.contains("no node 4"), "{error:?}");
    }
}

/// Node 3 remains a member, so the client keeps dialing its address.
#[tokio::test]
async fn another_member_at_the_address_of_a_stopped_node_is_reported() {
    let mut cluster = Cluster::start(3).await;
    (1..3).for_each(|i| cluster.kill9(i));
    let address = cluster.endpoint(2);
    cluster.spawn_with(1, &["--client-listen", &address]);
    let client = cluster.client_for(vec![cluster.endpoint(0)], WAIT_TIMEOUT).await;
    until("n2 is running", async || client.put("key", "value").await.ok()).await;
    let is_wrong = |error: &Error| matches!(error, Error::WrongNode { .. });
    let status = until("a status", async || client.status(3).await.err().filter(is_wrong)).await;
    let get = async || client.get_local("key", Some(3)).await.err().filter(is_wrong);
    for text in [status, until("a get", get).await].map(|error| error.to_string()) {
        assert!(text.starts_with(&address) && text.contains("n2") && text.contains("n3"), "{text}");
    }
}
