//! Writes every kind of data to a node, and records what the node returns for that data.
//!
//! [`fill`] writes the data with CLI commands. [`Expected`] stores the responses to a fixed set of
//! queries, and compares them with the responses of a later version.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use quicraft::disk::{Disk, OsDisk};
use quicraft::node::salvage;
use serde_json::{Value as Json, json};

use crate::node::Node;

/// Writes keys with history, leases, a transaction, and writes with and without a session. All keys
/// start with `prefix`.
pub(crate) fn fill(node: &Node, prefix: &str) {
    let lines = "put PART/ann guest\nput PART/bob guest\nappend PART/bob ', soon more'\n\
                 put PART/ann admin\nput PART/carl guest\ndel PART/carl\n\
                 put PART/session ann --ttl 30d\nput PART/theme dark --if-absent\n\
                 txn\nif exists PART/ann\nthen\n  put PART/stock 4\n  del PART/theme\nend\n\
                 commit\n";
    node.script(&lines.replace("PART", prefix));
    fs::write(node.cluster.path("bytes"), [0, 255, b'\n']).unwrap();
    node.run(&format!("put {prefix}/binary @bytes"));
    node.run(&format!("put {prefix}/once 1"));
    let granted: Json = serde_json::from_str(&node.run("lease grant 1h")).unwrap();
    let lease = granted["lease"].as_str().unwrap();
    node.run(&format!("put {prefix}/leased 1 --lease {lease}"));
    node.run(&format!("lease revoke {lease}"));
    let status: Json = serde_json::from_str(&node.run("status")).unwrap();
    let oldest = status["nodes"][0]["oldest_revision"].as_u64().unwrap();
    node.run(&format!("compact {}", oldest + 1));
}

/// Imports enough keys for a snapshot with several shards, some with values in shared files.
pub(crate) fn add_bulk_keys(node: &Node) {
    let row = |number: usize| {
        let value = format!("{number:05}").repeat(if number.is_multiple_of(20) { 60 } else { 16 });
        format!("{}\n", json!({"key": format!("bulk/{number:05}"), "value": value}))
    };
    fs::write(node.cluster.path("bulk.jsonl"), (0..2400).map(row).collect::<String>()).unwrap();
    node.run("import bulk.jsonl");
}

/// Enrolls the clients `app-GROUP` and `revoked-GROUP` with tokens, revokes the second client, and
/// leaves one join token unused.
pub(crate) fn add_clients(node: &Node, group: &str) {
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
    for group in ["one", "two"] {
        node.run(&format!("get one/ann --name app-{group}"));
        let output = node.cluster.cli(&["get", "one/ann", "--name", &format!("revoked-{group}")]);
        let message = String::from_utf8_lossy(&output.stderr).replace("revoked-", "");
        assert!(!output.status.success() && message.contains("revoked"), "{message}");
    }
}

/// Enrolls the client `confined-GROUP`, which may write `GROUP/ann` and read `GROUP/bob`.
pub(crate) fn add_grants(node: &Node, group: &str) {
    let issued = node.run(&format!("token client confined-{group} --prefix {group}/ann"));
    let issued: Json = serde_json::from_str(&issued).unwrap();
    let token = issued["token"].as_str().unwrap();
    node.run_plain(&format!("login {} --token {token}", node.cluster.endpoint(0)));
    node.run(&format!("client grant confined-{group} --read-prefix {group}/bob"));
    assert_denied(node, &format!("get {group}/once --name confined-{group}"));
}

/// Checks that the confined clients of a release have neither lost nor gained permissions.
pub(crate) fn check_grants(node: &Node) {
    for group in ["one", "two"] {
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
pub(crate) fn add_users(node: &Node) {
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
    /// Runs all queries against `node` and records the responses.
    pub(crate) fn record(node: &Node) -> Expected {
        let token = login(node);
        let posts = ETCD_QUERIES.iter().map(|(path, body)| {
            let body: Json = serde_json::from_str(body).unwrap();
            json!({"post": path, "body": body, "gives": node.post(path, &body, &token)})
        });
        let mut expected = Expected::record_commands(node, CLI_QUERIES);
        expected.0.extend(posts);
        expected
    }

    /// Records the state of `node`, and the output of these commands.
    pub(crate) fn record_commands(node: &Node, commands: &[&str]) -> Expected {
        let run = commands.iter().map(|run| json!({"run": run, "gives": rows(&node.run(run))}));
        let status: Json = serde_json::from_str(&node.run("status")).unwrap();
        let status = &status["nodes"][0];
        let state = json!({"index": status["applied_index"], "state_hash": status["state_hash"]});
        Expected([state].into_iter().chain(run).collect())
    }

    /// Adds the number of tokens in a stopped node's data, which no command reports.
    pub(crate) fn record_tokens(&mut self, data: &Path) {
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        let store = salvage(&disk, data).unwrap().store;
        assert!(store.shards() > 1, "the snapshot has only one shard");
        self.0[0]["tokens"] = store.users().enrollment.join_tokens.len().into();
    }

    pub(crate) fn read(path: &Path) -> Expected {
        Expected(read_lines(path))
    }

    pub(crate) fn write(&self, path: &Path) {
        write_lines(path, &self.0);
    }

    /// Checks that replaying the WAL produces the same state hash as in its release. Otherwise old
    /// and new nodes would diverge during a rolling upgrade.
    pub(crate) fn check_state(&self, data: &Path) {
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        let salvaged = salvage(&disk, data).unwrap();
        let current = json!({
            "index": salvaged.last.0.0,
            "state_hash": format!("{:016x}", salvaged.store.state_hash()),
            "tokens": salvaged.store.users().enrollment.join_tokens.len(),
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
        let has_users = self.0.iter().any(|query| query.get("post").is_some());
        let token = if has_users { login(node) } else { String::new() };
        let mut checked = 0;
        for query in &self.0 {
            let current = match (&query["run"], &query["post"]) {
                (Json::String(run), _) if !is_restored || !depends_on_revision(run) => {
                    rows(&node.run(run))
                }
                (_, Json::String(path)) => node.post(path, &query["body"], &token),
                _ => continue,
            };
            checked += 1;
            assert!(is_compatible(&query["gives"], &current), "{query}\nbut got {current}");
        }
        assert!(checked > 0, "no query was run");
    }
}

pub(crate) fn read_lines(path: &Path) -> Vec<Json> {
    let text = fs::read_to_string(path).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

pub(crate) fn write_lines(path: &Path, lines: &[Json]) {
    fs::write(path, lines.iter().map(|line| format!("{line}\n")).collect::<String>()).unwrap();
}

/// Parses JSON Lines output into an array.
fn rows(output: &str) -> Json {
    output.lines().map(|line| serde_json::from_str::<Json>(line).unwrap()).collect()
}

/// A restore discards the history and skips revisions.
fn depends_on_revision(command: &str) -> bool {
    command.contains("--rev") || command.contains("--count") || command.starts_with("history")
}

fn login(node: &Node) -> String {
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

/// CLI commands whose output depends only on the stored data.
const CLI_QUERIES: &[&str] = &[
    "export - --leased",
    "scan --count",
    "scan --rev 4",
    "scan --rev 9",
    "scan --rev 18",
    "get one/ann --rev 3",
    "scan --prefix two/ --rev 2425",
    "history --prefix one/",
    "history --prefix two/",
];
/// The paths and bodies of requests to the etcd JSON gateway.
const ETCD_QUERIES: &[(&str, &str)] = &[
    ("/v3/auth/user/list", "{}"),
    ("/v3/auth/user/get", r#"{"name": "ann"}"#),
    ("/v3/auth/role/get", r#"{"role": "reader"}"#),
    ("/v3/kv/range", r#"{"key": "b25lLw==", "range_end": "b25lMA=="}"#),
];
const PASSWORD: &str = "of root";
