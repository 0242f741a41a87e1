//! Writes every kind of data to a node, and checks what the node returns for that data.
//!
//! [`fill`] writes the data with CLI commands. [`Expected`] has the responses of a release to
//! queries, and compares them with the responses of a later version.

use std::cell::LazyCell;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use quicraft::datadir::node_dir;
use quicraft::disk::{Disk, OsDisk};
use quicraft::node::{Salvaged, salvage};
use serde_json::{Value as Json, json};

use crate::layout::latest_or_all;
use crate::node::Node;

/// Starts a node with just enough data for its responses to have every field.
pub(crate) async fn small_node() -> Node {
    let node = Node::bootstrap().await;
    fill(&node, "one");
    add_clients(&node, "one");
    add_grants(&node, "one");
    node.enable_backups().await;
    node.post("/v3/kv/range", &json!({"key": "AA=="}), "");
    node
}

/// Starts a node and writes every kind of data to it. None of the recorded queries has run yet.
pub(crate) async fn populated_node() -> Node {
    let node = small_node().await;
    // Enough keys for a snapshot with several shards.
    add_bulk_keys(&node, 2400);
    node.cluster.until_archived().await;
    // The node keeps these snapshots, and purges the WAL that the older one covers. Later changes
    // are only in the WAL.
    node.run("snapshot save first.snap");
    node.run("put bulk/00001 changed");
    node.run("snapshot save second.snap");
    fill(&node, "two");
    add_clients(&node, "two");
    add_grants(&node, "two");
    add_users(&node);
    node.cluster.until_archived().await;
    node
}

/// Writes keys with history, leases, a transaction, and writes with and without a session. All keys
/// start with `prefix`.
pub(crate) fn fill(node: &Node, prefix: &str) {
    let lines = "put PART/ann guest\nput PART/bob guest\nappend PART/bob ', soon more'\n\
                 put PART/ann admin\nput PART/carl guest\ndel PART/carl\n\
                 put PART/session ann --ttl 30d\nput PART/theme dark --if-absent\n\
                 txn\nif exists PART/ann\nthen\n  put PART/stock 4\n  del PART/theme\nend\n\
                 commit\nput PART/binary @bytes\n";
    fs::write(node.cluster.path("bytes"), [0, 255, b'\n']).unwrap();
    node.script(&lines.replace("PART", prefix));
    node.run(&format!("put {prefix}/once 1"));
    let granted: Json = serde_json::from_str(&node.run("lease grant 1h")).unwrap();
    let lease = granted["lease"].as_str().unwrap();
    let status: Json = serde_json::from_str(&node.run("status")).unwrap();
    let next = status["nodes"][0]["oldest_revision"].as_u64().unwrap() + 1;
    node.script(&format!(
        "put {prefix}/leased 1 --lease {lease}\nlease revoke {lease}\ncompact {next}\n"
    ));
}

/// Imports keys, some with values in shared files.
pub(crate) fn add_bulk_keys(node: &Node, keys: usize) {
    let row = |number: usize| {
        let value = format!("{number:05}").repeat(if number.is_multiple_of(20) { 60 } else { 16 });
        format!("{}\n", json!({"key": format!("bulk/{number:05}"), "value": value}))
    };
    fs::write(node.cluster.path("bulk.jsonl"), (0..keys).map(row).collect::<String>()).unwrap();
    node.run("import bulk.jsonl");
}

/// Enrolls the clients `app-GROUP` and `revoked-GROUP` with tokens, revokes the second client, and
/// leaves one join token unused.
fn add_clients(node: &Node, group: &str) {
    for name in ["app", "revoked"] {
        let issued: Json =
            serde_json::from_str(&node.run(&format!("token client {name}-{group}"))).unwrap();
        let token = issued["token"].as_str().unwrap();
        node.run_plain(&format!("login {} --token {token}", node.cluster.endpoint(0)));
    }
    node.run_plain(&format!("cert revoke revoked-{group}"));
    node.run("token node");
}

/// Checks that the enrolled clients of a release are still accepted, and the revoked ones are not.
pub(crate) fn check_clients(node: &Node) {
    for group in latest_or_all(vec!["one", "two"]) {
        // The samples have authentication, and no etcd user for these clients.
        node.run(&format!("member list --name app-{group}"));
        assert_denied(node, &format!("get one/ann --name app-{group}"));
        let output = node.cluster.cli(&["get", "one/ann", "--name", &format!("revoked-{group}")]);
        let message = String::from_utf8_lossy(&output.stderr).replace("revoked-", "");
        assert!(!output.status.success() && message.contains("revoked"), "{message}");
    }
}

/// Enrolls the client `confined-GROUP`, which may write `GROUP/ann` and read `GROUP/bob`.
fn add_grants(node: &Node, group: &str) {
    let issued = node.run(&format!("token client confined-{group} --prefix {group}/ann"));
    let issued: Json = serde_json::from_str(&issued).unwrap();
    let token = issued["token"].as_str().unwrap();
    node.run_plain(&format!("login {} --token {token}", node.cluster.endpoint(0)));
    node.run(&format!("client grant confined-{group} --read-prefix {group}/bob"));
    assert_denied(node, &format!("get {group}/once --name confined-{group}"));
}

/// Checks that the confined clients of a release have neither lost nor gained permissions.
pub(crate) fn check_grants(node: &Node) {
    for group in latest_or_all(vec!["one", "two"]) {
        node.run(&format!("put {group}/ann owner --name confined-{group}"));
        node.run(&format!("get {group}/bob --name confined-{group}"));
        assert_denied(node, &format!("put {group}/bob owner --name confined-{group}"));
        assert_denied(node, &format!("get {group}/once --name confined-{group}"));
    }
}

fn assert_denied(node: &Node, command: &str) {
    let output = node.cluster.cli(&command.split(' ').collect::<Vec<_>>());
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && message.contains("denied"), "{command}: {message}");
}

/// Checks that the audit log starts with the records in `file`.
pub(crate) async fn check_audit(node: &Node, file: &Path) {
    let mut current = node.cluster.audit(&[]).await.into_iter();
    for recorded in read_lines(file) {
        let current = current.next().unwrap_or_default();
        assert!(is_compatible(&recorded, &current), "{recorded}\nbut got {current}");
    }
}

/// Adds the root user and a user with read permission on some keys, then enables etcd auth.
fn add_users(node: &Node) {
    for (path, body) in [
        ("user/add", json!({"name": "root", "password": PASSWORD})),
        ("user/grant", json!({"user": "root", "role": "root"})),
        ("role/add", json!({"name": "reader"})),
        ("role/grant", json!({"name": "reader", "perm": {"key": "YQ==", "range_end": "Yg=="}})),
        ("user/add", json!({"name": "ann", "password": "of ann"})),
        ("user/grant", json!({"user": "ann", "role": "reader"})),
        ("enable", json!({})),
    ] {
        node.post(&format!("/v3/auth/{path}"), &body, "");
    }
}

/// The responses that a release gave to queries about its data.
pub(crate) struct Expected(Vec<Json>);

impl Expected {
    pub(crate) fn read(path: &Path) -> Expected {
        Expected(read_lines(path))
    }

    /// Checks that replaying the WAL produces the same state hash as in its release. Otherwise old
    /// and new nodes would diverge during a rolling upgrade.
    pub(crate) fn check_state(&self, data: &Path) {
        let salvaged = replay(data);
        let current = json!({
            "index": salvaged.last.0.0,
            "state_hash": format!("{:016x}", salvaged.store.state_hash()),
            "tokens": salvaged.store.metadata().enrollment.join_tokens.len(),
        });
        assert!(
            is_compatible(&self.0[0], &current),
            "{}: {current}, expected {}",
            data.display(),
            self.0[0]
        );
    }

    /// Repeats the recorded queries. Skips historical reads after a restore, which drops history.
    pub(crate) fn check(&self, node: &Node, is_restored: bool) {
        let check = |query: &Json, current: Json| {
            assert!(is_compatible(&query["gives"], &current), "{query}\nbut got {current}");
        };
        let commands = self.0.iter().filter_map(|query| Some((query, query["run"].as_str()?)));
        let (queries, commands): (Vec<_>, Vec<_>) =
            commands.filter(|(_, run)| !is_restored || !depends_on_revision(run)).unzip();
        assert!(!commands.is_empty(), "no query applies");
        for (query, output) in queries.into_iter().zip(node.run_all(&commands)) {
            check(query, rows(&output));
        }
        let token = LazyCell::new(|| login(node));
        for query in &self.0 {
            if let Json::String(path) = &query["post"] {
                check(query, node.post(path, &query["body"], &token));
            }
        }
    }
}

/// Loads the snapshot of a stopped node, and applies its WAL.
pub(crate) fn replay(data: &Path) -> Salvaged {
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    salvage(&disk, &node_dir(data)).unwrap()
}

pub(crate) fn read_lines(path: &Path) -> Vec<Json> {
    let text = fs::read_to_string(path).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Parses JSON Lines output into an array.
pub(crate) fn rows(output: &str) -> Json {
    output.lines().map(|line| serde_json::from_str::<Json>(line).unwrap()).collect()
}

/// A restore discards the history and skips revisions.
fn depends_on_revision(command: &str) -> bool {
    command.contains("--rev") || command.contains("--count") || command.starts_with("history")
}

pub(crate) fn login(node: &Node) -> String {
    let user = json!({"name": "root", "password": PASSWORD});
    node.post("/v3/auth/authenticate", &user, "")["token"].as_str().unwrap().to_owned()
}

/// Whether the current JSON value matches the recorded one. Objects may have gained fields.
fn is_compatible(recorded: &Json, current: &Json) -> bool {
    match (recorded, current) {
        (Json::Object(recorded), Json::Object(current)) => recorded.iter().all(|(name, value)| {
            current.get(name).is_some_and(|current| is_compatible(value, current))
        }),
        (Json::Array(recorded), Json::Array(current)) => {
            recorded.len() == current.len()
                && recorded
                    .iter()
                    .zip(current)
                    .all(|(recorded, current)| is_compatible(recorded, current))
        }
        _ => recorded == current,
    }
}

const PASSWORD: &str = "of root";
