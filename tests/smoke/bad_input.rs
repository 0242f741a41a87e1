//! Invalid input of every kind is rejected, with a single clear error line where a user is
//! involved, and the cluster stays available.

use std::fs::{self, Permissions};
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use harness::rng::Rng;
use harness::{Cluster, binary, create_certs, free_ports, test_size, until};
use quicraft::client::{Client, Error, ScanRequest, TIMEOUT_MAX};

/// Runs a node that must reject its input with exit code 2, and returns its error line.
fn startup_error(command: Command) -> String {
    exit_error(command, 2)
}

/// Runs a node that must exit with `code`, and returns its error line.
fn exit_error(mut command: Command, code: i32) -> String {
    let output = command.stderr(Stdio::piped()).output().unwrap();
    error_line(&output, code)
}

/// Checks that a command failed with `code` and did not panic, and returns its error line.
fn error_line(output: &Output, code: i32) -> String {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{text}");
    assert!(!text.contains("panicked"), "{text}");
    let last = text.lines().last().unwrap_or_default().to_owned();
    assert!(last.starts_with("error: "), "{text}");
    last
}

#[test]
fn the_syntax_of_other_tools_gets_one_tip() {
    for (line, tip) in [
        ("init", "`quicraft node --init`"),
        ("serve", "`quicraft node`"),
        ("server --config node.toml", "`quicraft node`"),
        ("start", "`quicraft manual start.md`"),
        ("cert generate", "`quicraft cert init`"),
        ("scan a z", "--from KEY --to KEY"),
        ("-o json ls a z", "--from KEY --to KEY"),
        ("client put k v", "top-level commands"),
        ("restore backup.snap", "restore.md"),
        ("statu", "'status'"),
    ] {
        let output = Command::new(binary()).args(line.split(' ')).output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{line}: {text}");
        assert!(text.contains(tip) && text.matches("tip:").count() == 1, "{line}: {text}");
    }
}

#[test]
fn a_bad_configuration_is_rejected_with_its_line_number() {
    let cluster = Cluster::builder().prepare();
    for (text, needles) in [
        ("nam = \"n1\"", ["n1.toml:1: unknown key `nam`", "did you mean `name`?"]),
        ("\nheartbeat = 5", ["n1.toml:2: heartbeat = \"5\"", "expected a duration"]),
        ("\u{1}\u{2}", ["n1.toml:1: ", ""]),
        ("name = \"n7\"\n[[members]]", ["n1.toml:2: ", "missing"]),
    ] {
        fs::write(cluster.path("n1.toml"), text).unwrap();
        let line = startup_error(cluster.node_command(0));
        assert!(needles.iter().all(|needle| line.contains(needle)), "{line}");
    }
    fs::write(cluster.path("n1.toml"), [0xFF, 0xFD]).unwrap();
    assert!(startup_error(cluster.node_command(0)).contains("cannot read n1.toml"));
    fs::remove_file(cluster.path("n1.toml")).unwrap();
    assert!(startup_error(cluster.node_command(0)).contains("cannot read n1.toml"));
}

#[test]
fn invalid_and_missing_certificates_are_reported_by_file_name() {
    let cluster = Cluster::builder().size(2).prepare();
    let key = cluster.path("certs/n1.key");
    fs::set_permissions(&key, Permissions::from_mode(0o644)).unwrap();
    assert!(startup_error(cluster.node_command(0)).contains("n1.key"));
    fs::set_permissions(&key, Permissions::from_mode(0o600)).unwrap();

    let original = fs::read(&key).unwrap();
    fs::write(&key, fs::read(cluster.path("certs/n2.key")).unwrap()).unwrap();
    assert!(startup_error(cluster.node_command(0)).contains("n1.key"));
    fs::write(&key, original).unwrap();

    let certificate = cluster.path("certs/n1.crt");
    let original = fs::read(&certificate).unwrap();
    fs::write(&certificate, "garbage").unwrap();
    assert!(startup_error(cluster.node_command(0)).contains("n1.crt"));
    fs::remove_file(&certificate).unwrap();
    // Exit code 1 lets a supervisor retry, because the certificate volume may be mounted late.
    assert!(exit_error(cluster.node_command(0), 1).contains("n1.crt"));
    fs::write(&certificate, original).unwrap();

    create_certs(&cluster.path("foreign"), 1);
    fs::copy(cluster.path("foreign/ca.crt"), cluster.path("certs/ca.crt")).unwrap();
    assert!(startup_error(cluster.node_command(0)).contains("ca.crt"));
}

#[tokio::test]
async fn a_directory_or_port_in_use_is_rejected() {
    let cluster = Cluster::start(1).await;
    let second = |client: u16, peer: u16, code| {
        let mut command = cluster.node_command(0);
        command.args(["--client-listen", &format!("127.0.0.1:{client}")]);
        command.args(["--peer-listen", &format!("127.0.0.1:{peer}")]);
        exit_error(command, code)
    };
    let (client, peer) = free_ports(1)[0];
    let line = second(client, peer, 4);
    assert!(line.contains("n1 is already running at"), "{line}");
    let taken = cluster.endpoint(0);
    let line = second(taken.rsplit(':').next().unwrap().parse().unwrap(), peer, 2);
    assert!(line.contains(&taken) && line.contains("in use"), "{line}");
}

#[tokio::test]
async fn the_data_of_another_node_or_cluster_is_rejected() {
    let mut cluster = Cluster::start(2).await;
    for i in 0..2 {
        assert_eq!(cluster.term(i).await.code(), Some(0));
    }
    let mut command = cluster.node_command(0);
    command.args(["--data", "data/n2"]);
    assert!(startup_error(command).contains("data/n2"));
    create_certs(&cluster.path("foreign"), 2);
    let mut command = cluster.node_command(0);
    command.args(["--certs", "foreign"]);
    assert!(startup_error(command).contains("data/n1"));
    // Neither attempt changed anything.
    (0..2).for_each(|i| cluster.spawn(i));
    cluster.leader().await;
}

#[test]
fn a_full_disk_at_startup_gives_a_clear_error() {
    let cluster = Cluster::builder().prepare();
    // A file size limit simulates a full disk: WAL preallocation fails.
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' XFSZ; ulimit -f 8; exec \"$0\" node --config n1.toml", binary()]);
    command.current_dir(cluster.path("")).stdin(Stdio::null()).stdout(Stdio::null());
    assert!(exit_error(command, 1).contains("data/n1"));
}

#[tokio::test]
async fn foreign_clients_and_clients_on_the_peer_port_are_rejected() {
    let cluster = Cluster::start(1).await;
    create_certs(&cluster.path("foreign"), 1);
    let connect = |endpoint: String, certs: &str| {
        let client = Client::builder().endpoints([endpoint]).certs(cluster.path(certs), "client");
        client.timeout(Duration::from_secs(3)).connect()
    };
    assert!(connect(cluster.endpoint(0), "foreign").await.is_err());
    assert!(connect(cluster.peer_endpoint(0), "certs").await.is_err());
    assert!(connect(cluster.endpoint(0), "nowhere").await.is_err());
    assert_serving(&cluster).await;
}

#[tokio::test]
async fn invalid_keys_and_values_are_rejected_with_the_limit() {
    let cluster = Cluster::builder().settings("value_max = \"1KiB\"").start().await;
    let client = cluster.client().await;
    assert!(matches!(client.put("", "v").await, Err(Error::KeyInvalid { bytes: 0 })));
    assert!(matches!(client.put(vec![1; 3 << 20], "v").await, Err(Error::KeyInvalid { .. })));
    assert!(matches!(client.put("k", [b'v'; 1025]).await, Err(Error::TooLarge { limit: 1024 })));
    client.put([b'k'; 4096], [b'v'; 1024]).await.unwrap();
    client.put("k", "").await.unwrap();
    for (args, code, needle) in [
        (&["put", "", "v"][..], 2, "key"),
        (&["get", "nothing here"][..], 1, ""),
        (&["put", "k", &"v".repeat(1025)][..], 4, "1024"),
        (&["put", "k", "@no such file"][..], 2, "no such file"),
        (&["put", "k", "@bob"][..], 2, "write @@"),
        (&["append", "k", "@bob"][..], 2, "write @@"),
    ] {
        let output = cluster.cli(args);
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(code), "{args:?}: {text}");
        assert!(text.contains(needle) && text.lines().count() <= 2, "{args:?}: {text}");
    }
    assert_serving(&cluster).await;
}

#[tokio::test]
async fn a_timeout_of_any_length_is_accepted() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client_for(vec![cluster.endpoint(0)], Duration::MAX).await;
    assert_eq!(client.timeout(), TIMEOUT_MAX);
    let client = client.with_timeout(Duration::MAX);
    client.put("key", "value").await.unwrap();
    assert!(client.get("key").await.unwrap().is_some());
    assert_eq!(client.scan(ScanRequest::default()).await.unwrap().finish().await.unwrap().rows, 1);
    harness::until("a status", async || client.status_all().await.remove(0).status.ok()).await;
}

#[tokio::test]
async fn garbage_datagrams_on_both_ports_change_nothing() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut rng = Rng::new(1);
    for i in 0..test_size(200, 2000) {
        let mut datagram = rng.bytes(1 + i * 7 % 1400);
        if i % 3 == 0 {
            datagram[0] |= 0xC0; // QUIC long header, as in the first packet of a connection
        }
        for endpoint in [cluster.endpoint(leader), cluster.peer_endpoint(leader)] {
            // Ignore errors: a full socket buffer is equivalent to a lost datagram.
            let _ = socket.send_to(&datagram, endpoint);
        }
    }
    assert_serving(&cluster).await;
    cluster.converge().await;
}

#[test]
fn a_command_reports_an_unreachable_cluster() {
    let cluster = Cluster::builder().prepare();
    let output = cluster.cli(&["get", "key"]);
    let line = error_line(&output, 3);
    assert!(line.contains("is the cluster running?"), "{line}");
}

async fn assert_serving(cluster: &Cluster) {
    let client = cluster.client().await;
    until("a write", async || client.put("serves", "yes").await.ok()).await;
    assert_eq!(&client.get("serves").await.unwrap().unwrap().bytes[..], b"yes");
}

#[tokio::test]
async fn literal_values_are_never_read_from_a_file_or_standard_input() {
    let cluster = Cluster::start(1).await;
    for value in ["-", "@n1.toml", "@@"] {
        let txn = format!("if value k = {value}\nthen append k {value}\n");
        fs::write(cluster.path("txn"), &txn).unwrap();
        let lines = format!(
            "put --literal k {value} --if-value {value}{value}\ntxn --literal\n{txn}commit\n\
             txn\nappend --literal k {value}\ncommit\nappend --literal k {value}\n"
        );
        fs::write(cluster.path("lines"), lines).unwrap();
        for line in [&format!("put --literal -- k {value}"), "txn --literal txn", "shell"] {
            let input = fs::File::open(cluster.path("lines")).unwrap();
            let mut command = cluster.command();
            command.arg("--timeout=60s").args(line.split(' ')).stdin(input);
            let output = command.output().unwrap();
            assert!(output.status.success(), "{line}: {output:?}");
        }
        assert_eq!(cluster.cli(&["get", "k"]).stdout, value.repeat(4).as_bytes());
    }
}

#[test]
fn mistaken_paths_and_addresses_are_reported_with_their_setting() {
    let cluster = Cluster::builder().size(3).prepare();
    fs::create_dir(cluster.path("elsewhere")).unwrap();
    let run = |dir: &str, flags: &str, code: i32, expected: &str| {
        let mut command = cluster.command();
        command.current_dir(cluster.path(dir)).args(["node", "--check", "--config"]);
        let output = command.args(flags.split(' ')).output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(code) && text.contains(expected), "{output:?}");
    };
    run("elsewhere", "../n1.toml", 2, "certs/ca.crt is in ..;");
    run("elsewhere", "../n1.toml --certs ../certs --init", 2, "data/n1 is in ..;");
    run("", "n1.toml --host db.example", 0, "ignoring a flag: --host is db.example");
    run("", "n1.toml --data ~/n1", 2, "~ is not expanded");
    // An older version may have created such a directory.
    fs::rename(cluster.path("data"), cluster.path("~")).unwrap();
    run("", "n1.toml --data ~/n1", 0, "");
    let text = fs::read_to_string(cluster.path("n1.toml")).unwrap();
    fs::write(cluster.path("n1.toml"), text.replace("peer = \"127.", "peer = \"10.")).unwrap();
    run("", "n1.toml --data ~/n1", 2, "no other member can reach peer_listen 127.");
}
