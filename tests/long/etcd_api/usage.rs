//! `quicraft top`, `quicraft du` and the metrics by client, with clients on all ports.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use harness::rpc::Connection;
use harness::web::free_address;
use harness::{self, Cluster, until, web};
use quicraft::client::{Client, prefix};
use quicraft::proto::usage::Size;
use serde_json::{Value as Json, json};
use tokio::net::TcpStream;

const ANONYMOUS: &str = "anybody@127.0.0.1";

/// Starts a cluster whose nodes all have an etcd port.
async fn start(nodes: usize) -> (Cluster, Vec<SocketAddr>) {
    let mut cluster = Cluster::builder().size(nodes).prepare();
    let addresses: Vec<SocketAddr> = (0..nodes).map(|_| free_address()).collect();
    for (i, address) in addresses.iter().enumerate() {
        cluster.spawn_with(i, &["--etcd-listen", &address.to_string(), "--etcd-tls", "off"]);
    }
    cluster.leader().await;
    for address in &addresses {
        until("the etcd port", async || TcpStream::connect(address).await.ok()).await;
    }
    (cluster, addresses)
}

/// Runs `top` with these arguments, and repeats `load` until it has finished.
async fn top(cluster: &Cluster, args: &[&str], mut load: impl AsyncFnMut()) -> Json {
    let mut command = Command::new(harness::binary());
    harness::clear_env(&mut command);
    command.args(["top", "-o", "json"]).args(args).current_dir(cluster.path(""));
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    while child.try_wait().unwrap().is_none() {
        load().await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    serde_json::from_slice(&child.wait_with_output().unwrap().stdout).unwrap_or_default()
}

/// A number in the row of `table` whose `field` has this value; 0 if there is no such row.
fn number(table: &Json, field: &str, value: &str, column: &str) -> u64 {
    let row = table.as_array().into_iter().flatten().find(|row| row[field] == value);
    row.map_or(0, |row| row[column].as_u64().unwrap())
}

/// Repeats a call until it succeeds. Returns the number of attempts.
async fn call(connection: &mut Connection, method: &str, request: &str) -> u64 {
    let mut attempts = 0;
    until(method, async || {
        attempts += 1;
        Some(connection.call(method, request).await.unwrap()).filter(|it| !it.starts_with("error"))
    })
    .await;
    attempts
}

async fn metrics(client: &Client, node: usize) -> String {
    let text = until("the metrics", async || client.metrics(node as u64 + 1).await.ok()).await;
    String::from_utf8(text.to_vec()).unwrap()
}

/// Repeats a command until it succeeds, and returns its output.
async fn stdout(cluster: &Cluster, args: &[&str]) -> String {
    let succeeds = async || Some(cluster.cli(args)).filter(|output| output.status.success());
    String::from_utf8(until(&args.join(" "), succeeds).await.stdout).unwrap()
}

/// Checks that each kind of load appears in `top`. On a slow machine, that takes several runs.
async fn check_kinds_of_load(cluster: &Cluster, address: SocketAddr, other: SocketAddr) {
    let mut etcd = Connection::open(address).await;
    let mut watcher = Connection::open(other).await;
    let client = cluster.client().await;
    let value = "v".repeat(10_000);
    let pod = format!("key: \"/registry/pods/default/web\" value: \"{value}\"");
    let secrets = "key: \"/registry/secrets/\" range_end: \"/registry/secrets0\"";
    let jobs = "create_request: {key: \"job:\" range_end: \"job;\"}";
    let gateway = concat!(
        "POST /v3/kv/range HTTP/1.1\r\nhost: h\r\nconnection: close\r\n",
        "content-length: 14\r\n\r\n{\"key\":\"anNv\"}",
    );
    // The field and name of a row, one of its columns, and the least value of that column.
    let mut missing = vec![
        ("prefix", "job:", "writes", 1),
        ("prefix", "job:", "received_bytes", 10_000),
        ("prefix", "/registry/pods/", "received_bytes", 10_000),
        ("prefix", "/registry/secrets/", "sent_bytes", 10_000),
        ("prefix", "native/", "sent_bytes", 10_000),
        ("prefix", "jso", "requests", 1),
    ];
    // Only watch events make up the bytes that are sent for these prefixes.
    for prefix in ["job:", "/registry/pods/"] {
        missing
            .extend([("prefix", prefix, "watches", 1), ("prefix", prefix, "sent_bytes", 10_000)]);
    }
    for name in ["client", ANONYMOUS] {
        let columns =
            [("writes", 1), ("watches", 1), ("received_bytes", 10_000), ("sent_bytes", 10_000)];
        missing.extend(columns.map(|(column, least)| ("client", name, column, least)));
    }
    for key in ["native/a", "/registry/secrets/default/a"] {
        until("a put", async || client.put(key, &value).await.ok()).await;
    }
    until("every kind of load", async || {
        let _etcd_watch = watcher.open_stream("Watch/Watch", jobs).await.ok()?;
        let _native_watch = client.watch(prefix("/registry/pods/")).start().await.ok()?;
        let found = top(cluster, &["--interval", "2s"], async || {
            let put = client.put("job:1", &value);
            let _ = tokio::join!(put, etcd.call("KV/Put", &pod), client.get("native/a"));
            let _ = etcd.call("KV/Range", secrets).await;
            web::send(address, gateway);
        })
        .await;
        missing.retain(|&(field, name, column, least)| {
            let table = if field == "client" { "clients" } else { "prefixes" };
            number(&found[table], field, name, column) < least
        });
        eprintln!("missing: {missing:?}");
        missing.is_empty().then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_load_of_all_ports_and_nodes_is_counted_once() {
    let (mut cluster, addresses) = start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    let mut etcd = Connection::open(addresses[follower]).await;
    let attempts = call(&mut etcd, "KV/Put", "key: \"/registry/pods/default/web\"").await;
    let client = cluster.client().await;
    let mut counted = Vec::new();
    for node in 0..3 {
        let text = metrics(&client, node).await;
        assert!(!text.contains("registry"), "{text}");
        let series =
            text.lines().filter_map(|it| it.strip_prefix("quicraft_client_requests_total"));
        counted.extend(series.filter(|it| it.contains("anybody")).map(str::to_owned));
    }
    assert_eq!(counted, [format!("{{client=\"{ANONYMOUS}\",user=\"\"}} {attempts}")]);

    check_kinds_of_load(&cluster, addresses[follower], addresses[(follower + 1) % 3]).await;

    (0..3).filter(|&i| i != follower).for_each(|i| cluster.kill9(i));
    let endpoint = format!("--endpoints={}", cluster.endpoint(follower));
    let name = format!("n{}", follower + 1);
    until("a measurement without a quorum", async || {
        let found = top(&cluster, &[endpoint.as_str()], async || {
            let _ = etcd.call("KV/Range", "key: \"stale\" serializable: true").await;
        })
        .await;
        let nodes = found["nodes"].as_array()?;
        assert_eq!(nodes.len(), 3);
        assert!(nodes.iter().all(|it| it["error"].is_null() == (it["name"] == name)), "{found}");
        (number(&found["prefixes"], "prefix", "stale", "requests") > 0).then_some(())
    })
    .await;
    let text = stdout(&cluster, &["top", "--interval", "100ms", &endpoint]).await;
    assert!(text.starts_with("Load on 1 of 3 nodes"), "{text}");
    assert_eq!(text.matches(" is not included: ").count(), 2, "{text}");
    let text = stdout(&cluster, &["du", "-o", "json", &endpoint]).await;
    let du: Json = serde_json::from_str(&text).unwrap();
    assert_eq!((&du["node"], &du["may_be_stale"]), (&json!(name), &json!(true)));
    assert_eq!(number(&du["prefixes"], "prefix", "/registry/pods/", "keys"), 1, "{du}");
}

#[tokio::test]
async fn an_etcd_user_has_its_own_row_and_its_name_is_escaped() {
    let (cluster, addresses) = start(1).await;
    let mut etcd = Connection::open(addresses[0]).await;
    let user = r#"name: "e\"\033[2J" password: "e""#;
    for (method, request) in [
        ("Auth/UserAdd", "name: \"root\" password: \"r\""),
        ("Auth/UserGrantRole", "user: \"root\" role: \"root\""),
        ("Auth/UserAdd", user),
        ("Auth/AuthEnable", ""),
        ("Auth/Authenticate", user),
    ] {
        call(&mut etcd, method, request).await;
    }
    until("the user's denied requests", async || {
        let denied = async || drop(etcd.call("KV/Range", "key: \"a\"").await);
        let found = top(&cluster, &[], denied).await;
        (number(&found["clients"], "user", "e\"\x1b[2J", "requests") > 0).then_some(())
    })
    .await;
    let series = format!("requests_total{{client=\"{ANONYMOUS}\",user=\"e%22%1B%5B2J\"}} ");
    let text = metrics(&cluster.client().await, 0).await;
    assert!(text.contains(&series), "{text}");
}

#[tokio::test]
async fn du_lists_the_largest_prefixes_with_their_history() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    for (key, bytes) in [
        ("logs/a/1", 1000),
        ("logs/a/1", 100),
        ("logs/b/1", 50),
        ("user:1", 200),
        ("user:2", 200),
        ("\x1b[2J", 1),
        ("gone", 20),
    ] {
        client.put(key, vec![b'v'; bytes]).await.unwrap();
    }
    client.delete("gone").await.unwrap();
    let du = async |args: &[&str]| -> Json {
        let args = [&["du", "-o", "json"], args].concat();
        let text = stdout(&cluster, &args).await;
        // The estimate depends on the layout of the store.
        let parts =
            text.split("\"counted_bytes\":").map(|it| it.trim_start_matches(char::is_numeric));
        serde_json::from_str(&Vec::from_iter(parts).join("\"counted_bytes\":0")).unwrap()
    };
    let size = |keys: u64, bytes: u64, history_versions: u64, history_bytes: u64| {
        json!(Size { keys, bytes, history_versions, history_bytes, counted_bytes: 0 })
    };
    let row = |prefix: &str, mut size: Json| {
        size["prefix"] = prefix.into();
        size
    };
    let found = du(&["--limit", "2"]).await;
    let largest = [row("logs/", size(2, 166, 1, 1000)), row("user:", size(2, 412, 0, 0))];
    assert_eq!(found["prefixes"], json!(largest));
    assert_eq!((&found["other"], &found["total"]), (&size(1, 5, 1, 24), &size(5, 583, 2, 1024)));
    let text = stdout(&cluster, &["du"]).await;
    let labels: Vec<_> = text.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(labels, ["PREFIX", "logs/", "user:", "gone", r"\x1b[2J", "(total)"]);
    client.compact(found["revision"].as_u64().unwrap()).await.unwrap();
    until("the compacted history to be omitted", async || {
        let below = [row("logs/a/", size(1, 108, 0, 0)), row("logs/b/", size(1, 58, 0, 0))];
        (du(&["logs/"]).await["prefixes"] == json!(below)).then_some(())
    })
    .await;
    assert_eq!(du(&["nothing"]).await["total"], size(0, 0, 0, 0));
    let too_long = cluster.cli(&["du", &"x".repeat(2000)]);
    assert!(String::from_utf8_lossy(&too_long.stderr).contains("limited to 1024 bytes"));
}

#[tokio::test]
async fn du_ranks_small_keys_above_values_that_need_no_memory() {
    let cluster = Cluster::builder().settings("value_cache = '0'").start().await;
    let client = cluster.client().await;
    client.put("artifacts/1", harness::values::incompressible(500_000)).await.unwrap();
    for number in 0..100 {
        client.put(format!("visitors/{number}"), "1").await.unwrap();
    }
    let text = stdout(&cluster, &["du"]).await;
    assert!(text.lines().nth(1).unwrap().starts_with("visitors/"), "{text}");
}
