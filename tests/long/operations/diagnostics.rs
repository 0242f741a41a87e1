//! Diagnostics for administrators: runtime log levels and the `quicraft debug` bundle.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use flate2::read::GzDecoder;
use harness::backups::printed;
use harness::web::free_address;
use harness::{Bootstrap, Cluster, test_native_and_etcd, until};

use crate::security::revocation::succeeds;

test_native_and_etcd! {
    an_administrator_can_change_the_log_level_temporarily,
    a_debug_bundle_is_complete_and_contains_no_secrets,
}

// Modes: native only, because only its certificates have roles. `cli::etcd_port` covers etcd users.
#[tokio::test]
async fn only_an_administrator_can_change_the_log_level() {
    let cluster = Cluster::start(1).await;
    succeeds(&cluster, "quicraft cert client app");
    let denied = cluster.cli(&["log-level", "n1", "debug", "--name", "app"]);
    assert_eq!(denied.status.code(), Some(4), "{denied:?}");
    assert!(printed(&denied).contains("with role \"readwrite\""), "{denied:?}");
}

async fn an_administrator_can_change_the_log_level_temporarily(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).settings("log_format = 'text'").start().await;
    assert!(!cluster.log(0).contains("DEBUG"));
    let run = |args: &str| {
        let output = cluster.cli(&args.split(' ').collect::<Vec<_>>());
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code(), text(output.stdout) + &text(output.stderr))
    };

    let (code, unknown) = run("log-level n7 debug");
    assert!(code == Some(2) && unknown.contains("the members are n1"), "{unknown}");

    assert_eq!(run("log-level n1 quinn=trace --for 10m").0, Some(0));
    let reset = "restored log level info";
    let logged = "client set the log level for quinn to trace for 10m";
    until("a trace line", async || cluster.log(0).contains("TRACE").then_some(())).await;
    // The change is logged after it takes effect, so a trace line can precede it.
    until(logged, async || cluster.log(0).contains(logged).then_some(())).await;
    assert!(!cluster.log(0).contains(reset));
    // A new override replaces the previous one and expires automatically.
    let (code, text) = run("log-level n1 warn --for 1ms");
    assert_eq!((code, text.as_str()), (Some(0), "set the log level of n1 to warn for 1ms\n"));
    until("the level is reset", async || cluster.log(0).contains(reset).then_some(())).await;
    assert!(cluster.log(0).contains("client set the log level to warn for 1ms"));
}

async fn a_debug_bundle_is_complete_and_contains_no_secrets(mode: Bootstrap) {
    let etcd = free_address();
    let extra = format!(
        "etcd_listen = \"{etcd}\"\netcd_tls = \"off\"\nlog_level = \"trace\"\n\
         slow_request = \"1us\"\nlog_format = \"text\"\n"
    );
    let cluster = Cluster::builder().mode(mode).settings(&extra).start().await;
    if mode == Bootstrap::EtcdFlags {
        // etcd's flags have no trace level.
        assert!(cluster.cli(&["log-level", "n1", "trace"]).status.success());
    }
    // Only the last write of a batch is logged, which may be the node's certificate record.
    until("the key in the slow-request log", async || {
        assert!(cluster.cli(&["put", "customer", "value-of-ann"]).status.success());
        cluster.log(0).contains("key=customer ").then_some(())
    })
    .await;
    let post = |path: &str, body: &str| {
        let mut stream = TcpStream::connect(etcd).unwrap();
        let length = body.len();
        let head = format!("POST {path} HTTP/1.1\r\nhost: h\r\nconnection: close\r\n");
        write!(stream, "{head}content-length: {length}\r\n\r\n{body}").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
        response
    };
    let root = r#"{"name": "root", "password": "password-of-root"}"#;
    post("/v3/auth/user/add", root);
    post("/v3/auth/user/grant", r#"{"user": "root", "role": "root"}"#);
    if mode == Bootstrap::EtcdFlags {
        post("/v3/auth/user/add", r#"{"name": "client", "options": {"no_password": true}}"#);
        post("/v3/auth/user/grant", r#"{"user": "client", "role": "root"}"#);
    }
    post("/v3/auth/enable", "");
    let response = post("/v3/auth/authenticate", root);
    let token = response.split("\"token\":\"").nth(1).unwrap().split('"').next().unwrap();

    let output = cluster.cli(&["debug", "n1", "--file", "n1.tar.gz", "--wait", "0s"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let (setting, keys) = match mode {
        Bootstrap::EtcdFlags => ("log_level = \"debug\"", ["pki/peer", "pki/server", "pki/client"]),
        _ => ("log_level = \"trace\" # n1.toml:", ["certs/ca", "certs/n1", "certs/client"]),
    };
    let mut files = unpack(&cluster.path("n1.tar.gz"));
    for (name, needle) in [
        ("version.txt", env!("CARGO_PKG_VERSION")),
        ("node.toml", setting),
        ("log.txt", " TRACE "),
        ("wal.txt", ".wal: incarnation "),
        ("disk.txt", "fsyncs of 4096 bytes took"),
        ("process.txt", "Max open files"),
        ("machine.txt", "MemTotal"),
        ("status.json", "\"takes_writes\": true"),
        ("metrics-1.txt", "quicraft_is_leader 1"),
        ("metrics-2.txt", "quicraft_is_leader 1"),
    ] {
        let text = files.get(&format!("n1/{name}")).unwrap_or_else(|| panic!("no {name}"));
        assert!(text.contains(needle), "{name} lacks {needle}: {text}");
    }
    assert!(files.values().all(|text| !text.contains("customer")), "the bundle contains a key");
    let mut secrets = vec!["value-of-ann", "password-of-root", token];
    let keys = keys.map(|name| fs::read_to_string(cluster.path(&format!("{name}.key"))).unwrap());
    secrets.extend(keys.iter().flat_map(|key| key.lines().filter(|line| !line.contains("---"))));
    assert!(secrets.len() > 5 && secrets.iter().all(|secret| secret.len() > 8), "{secrets:?}");
    files.insert("standard error".to_owned(), cluster.log(0));
    for (name, text) in &files {
        for secret in &secrets {
            assert!(!text.contains(secret), "{name} contains a secret: {secret}");
        }
    }
}

// Modes: native only, because `--report` is a flag of `quicraft node`.
#[tokio::test]
async fn a_node_that_cannot_start_can_still_write_a_debug_bundle() {
    let mut cluster = Cluster::start(1).await;
    assert!(cluster.cli(&["put", "customer", "value-of-ann"]).status.success());
    cluster.kill9(0);
    fs::rename(cluster.path("certs/n1.crt"), cluster.path("certs/lost.crt")).unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let output = cluster.cli(&["debug", "n1", "--timeout", "1s"]);
    let advice = text(&output.stderr);
    assert_eq!(output.status.code(), Some(3));
    assert!(advice.contains("quicraft node --report FILE"), "{advice}");
    assert!(!cluster.path("n1.tar.gz").exists());
    let output = cluster.cli(&["node", "--config", "n1.toml", "--report", "n1.tar.gz"]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert!(text(&output.stdout).starts_with("n1.tar.gz: 8 files, "), "{}", text(&output.stdout));
    let files = unpack(&cluster.path("n1.tar.gz"));
    for (name, needle) in [
        ("check.txt", "n1.crt"),
        ("check.txt", "\nOK (checksums verified)\n"),
        ("files.txt", "wal.mark: "),
        ("node.toml", "name = \"n1\""),
        ("wal.txt", ".wal: incarnation "),
        ("disk.txt", "fsyncs of 4096 bytes took"),
    ] {
        let text = files.get(&format!("n1/{name}")).unwrap_or_else(|| panic!("no {name}"));
        assert!(text.contains(needle), "{name} lacks {needle}: {text}");
    }
    assert!(files.values().all(|text| !text.contains("customer")), "the bundle contains a key");
}

/// Returns the contents of the files in a `.tar.gz` archive, by path.
fn unpack(path: &Path) -> BTreeMap<String, String> {
    let mut archive = tar::Archive::new(GzDecoder::new(fs::File::open(path).unwrap()));
    let files = archive.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let name = entry.path().unwrap().display().to_string();
        let mut content = Vec::new();
        entry.read_to_end(&mut content).unwrap();
        (name, String::from_utf8_lossy(&content).into_owned())
    });
    files.collect()
}
