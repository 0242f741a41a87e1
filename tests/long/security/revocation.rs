//! Revocation of certificates and join tokens: its effect on every node, and what is reported.
//!
//! Modes: native only, because Quicraft's CA and join tokens do not exist with etcd's flags.

use std::fs::{self};

use harness::documents::run;
use harness::values::incompressible;
use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, open_log, until};
use quicraft::client::Client;
use serde_json::Value as Json;

/// Runs a command that must succeed, and returns its output.
pub(crate) fn succeeds(cluster: &Cluster, line: &str) -> String {
    let (ok, output) = run(&cluster.path(""), line);
    assert!(ok, "{line}: {output}");
    output
}

/// Runs a command that must fail with `text` in its output, and returns that output.
pub(crate) fn fails(cluster: &Cluster, line: &str, text: &str) -> String {
    let (ok, output) = run(&cluster.path(""), line);
    assert!(!ok && output.contains(text), "{line}: {output}");
    output
}

/// Creates a join token, and returns the command that redeems it.
fn token(cluster: &Cluster, flags: &str) -> String {
    succeeds(cluster, &format!("quicraft token {flags} 2>/dev/null")).trim().to_owned()
}

/// Enrolls a client, whose certificate directory has its name.
fn enroll(cluster: &Cluster, name: &str, role: &str) {
    let line = token(cluster, &format!("client {name} --role {role}"));
    succeeds(cluster, &format!("{line} --certs {name}"));
}

/// Settings under which a follower needs minutes to receive a snapshot of 4 MB.
const SLOW: &str = "segment = \"64KiB\"\nsnapshot_after = \"128KiB\"\ntransfer_rate = \"16KiB\"\n\
    election_timeout = \"2s\"";

#[tokio::test]
async fn a_lagging_follower_grants_nothing_to_a_revoked_client() {
    let mut cluster =
        Cluster::builder().size(3).mode(Bootstrap::Tokens).settings(SLOW).start().await;
    enroll(&cluster, "boss", "admin");
    enroll(&cluster, "app", "readwrite");
    let client = cluster.client().await;
    client.put("early", "v").await.unwrap();
    let missing = cluster.converge().await.last_log_index;
    let lagging = if cluster.leader().await == 2 { 1 } else { 2 };
    cluster.term(lagging).await;
    cluster.until_inactive(lagging).await;
    succeeds(&cluster, "quicraft cert revoke boss && quicraft cert revoke app");
    for number in 0..64_u8 {
        client.put(format!("key {number}"), incompressible(64 << 10)).await.unwrap();
    }
    until("snapshots on the other nodes", async || {
        client.put("filler", incompressible(16 << 10)).await.unwrap();
        let all = cluster.statuses().await;
        all.iter().all(|status| status.snapshot_index > missing + 64).then_some(())
    })
    .await;
    cluster.spawn(lagging);
    let at = format!("--endpoints {}", cluster.endpoint(lagging));
    let boss = format!("--certs boss --name boss {at}");
    until("the follower knows the leader", async || {
        let all = cluster.statuses().await;
        (all.len() == 3 && all.iter().all(|status| status.leader.is_some())).then_some(())
    })
    .await;

    let name = format!("n{}", lagging + 1);
    let pinned = async |name: &str| {
        let builder = Client::builder().endpoints([cluster.endpoint(lagging)]).pinned();
        builder.certs(cluster.path(name), name).timeout(WAIT_TIMEOUT).connect().await.unwrap()
    };
    let denied = pinned("boss").await.put("stolen", "v").await.unwrap_err();
    assert!(denied.to_string().contains("revoked"), "{denied}");
    for command in ["token client fresh --role admin".to_owned(), format!("log-level {name} debug")]
    {
        fails(&cluster, &format!("quicraft {command} {boss}"), "revoked");
    }
    // The follower still accepts the connection, so it was the leader that rejected the requests.
    assert!(succeeds(&cluster, &format!("quicraft get early --local {boss}")).contains('v'));
    assert!(client.get("stolen").await.unwrap().is_none());
    // Other clients can use the follower, including one with a new certificate for a revoked name.
    enroll(&cluster, "app", "readwrite");
    pinned("app").await.put("k", "v").await.unwrap();
}

#[tokio::test]
async fn join_tokens_are_listed_and_revoked_and_end_with_their_creator() {
    let cluster = Cluster::builder().mode(Bootstrap::Tokens).start().await;
    enroll(&cluster, "ann", "admin");
    let by_ann = |what: &str| token(&cluster, &format!("{what} --certs ann --name ann"));
    let [spare, used, _node] = ["client spare --role admin", "client used", "node"].map(by_ann);
    let [first, second, kept] = ["client a", "client b", "client c"].map(|it| token(&cluster, it));
    succeeds(&cluster, &format!("{used} --certs used"));
    let list = || {
        let list: Json = serde_json::from_str(&token(&cluster, "list -o json")).unwrap();
        list["tokens"].as_array().unwrap().clone()
    };
    let id_of = |name: &str| {
        let token = list().into_iter().find(|token| token["name"] == name).unwrap();
        token["id"].as_str().unwrap().to_owned()
    };
    let secret = second.split(' ').next_back().unwrap();
    assert!(!token(&cluster, "list").contains(&secret[4..20]));
    assert_eq!(list().iter().filter(|token| token["created_by"] == "client ann").count(), 3);

    succeeds(&cluster, &format!("quicraft token revoke {}", id_of("a")));
    succeeds(&cluster, &format!("quicraft token revoke {secret}"));
    fails(&cluster, &format!("quicraft token revoke {secret}"), "no such token");
    let line = format!("quicraft token revoke {}", id_of("used"));
    fails(&cluster, &line, "`quicraft cert revoke used`");
    fails(&cluster, "quicraft token list --certs used --name used", "permission denied");
    let output = succeeds(&cluster, "quicraft cert revoke ann");
    assert!(
        output.contains("2 unused join tokens") && output.contains("used enrolled"),
        "{output}"
    );
    assert!(list().iter().all(|token| token["created_by"] != "client ann"));
    for line in [spare, first, second] {
        fails(&cluster, &format!("{line} --certs other"), "unknown token");
    }
    succeeds(&cluster, &format!("{kept} --certs other"));
}

#[tokio::test]
async fn cert_revoke_reports_its_effect() {
    let cluster = Cluster::builder().mode(Bootstrap::Tokens).start().await;
    enroll(&cluster, "billing", "readwrite");
    fails(&cluster, "quicraft cert revoke n1", "`quicraft member remove n1`");
    assert!(succeeds(&cluster, "quicraft cert revoke n1 --client").contains("n1 is not affected"));
    for _ in 0..2 {
        let output = fails(&cluster, "quicraft cert revoke biling", "misspelling of billing");
        assert!(output.starts_with("no client named biling is known"), "{output}");
    }
    // Certificates issued offline: known from a local file, from a connection, or not at all.
    succeeds(&cluster, "mkdir away && cp certs/ca.crt certs/client.toml away");
    for name in ["local", "seen", "unseen"] {
        succeeds(&cluster, &format!("quicraft cert client {name} && cp certs/{name}.* away"));
    }
    succeeds(&cluster, "rm certs/*seen.* && quicraft put k v --certs away --name seen");
    for (name, is_known) in [("local", true), ("seen", true), ("unseen", false)] {
        let output =
            succeeds(&cluster, &format!("quicraft cert revoke {name} -o json 2>/dev/null"));
        assert_eq!(serde_json::from_str::<Json>(&output).unwrap()["known"], is_known, "{name}");
        fails(&cluster, &format!("quicraft put k v --certs away --name {name}"), "revoked");
    }
}

#[tokio::test]
async fn no_join_token_is_written_to_a_log() {
    let mut cluster = Cluster::builder().mode(Bootstrap::Tokens).allocate();
    let path = cluster.log_path(0);
    let mut command = cluster.node_command(0);
    command.arg("--new").args(cluster.first_start_flags(0, "segment = \"4MiB\""));
    cluster.spawn_command(0, command.stdout(open_log(&path)));
    let text = until("advice on adding a node", async || {
        fs::read_to_string(&path).ok().filter(|text| text.contains("`quicraft token node`"))
    })
    .await;
    assert!(!text.contains("qcj_"), "{text}");
    assert_eq!(token(&cluster, "list").lines().count(), 1, "no token was created");
    assert!(token(&cluster, "node").contains("qcj_"));
}
