//! `quicraft node --new --restore`: the drill of `docs/restore.md`, and what it means for clients,
//! old nodes and repeated commands.
//!
//! Modes: native only, because `--new --restore` is a form of `quicraft node`. `restore.rs` and
//! `etcd_cluster::restored` restore with etcd's flags.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use harness::WAIT_TIMEOUT;
use harness::documents::{blocks, run, run_until, shell, until_durable};
use harness::joiner::run_until_exit;
use harness::machines::{Machines, Node, voters};
use harness::s3::FakeS3;
use harness::short_lived::reissue;
use quicraft::pki::Credentials;
use quicraft::tls::{ServerVerifier, client};

const PAGE: &str = include_str!("../../../docs/restore.md");
const NEW: &str = "quicraft node --new --host 10.0.0.1 --name n1";

/// Returns the line in the page's `sh` blocks that starts with `start`.
fn line(start: &str) -> &'static str {
    blocks(PAGE, "sh").concat().into_iter().find(|line| line.starts_with(start)).unwrap()
}

/// Runs a command until it succeeds, and returns its output.
fn ok(dir: &Path, line: &str) -> String {
    run_until(dir, line, |_| true)
}

fn put(dir: &Path, key: &str) -> u64 {
    ok(dir, &format!("quicraft put {key} value 2>/dev/null")).trim().parse().unwrap()
}

/// Runs a node that must exit, and returns its exit code and its message.
fn refused(machines: &Machines, number: usize, line: &str) -> (Option<i32>, String) {
    let line = format!("exec {}", line.replace("10.0.0", &machines.net));
    let output = run_until_exit(&mut shell(&machines.machine(number), &line));
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// Starts a node that prints no join command, and appends its logs to the machine's `log`.
fn restart(machines: &Machines, number: usize, line: &str) -> Node {
    let line = format!("exec {}", line.replace("10.0.0", &machines.net));
    Node::spawn(&machines.machine(number), &line)
}

/// Starts three nodes with `first` and the join commands that they print.
fn three_nodes(machines: &Machines, first: &str) -> Vec<Node> {
    let mut nodes = vec![machines.start(1, first)];
    for number in 2..=3 {
        let join = format!("{} --name n{number}", nodes[number - 2].next);
        nodes.push(machines.start(number, &join));
    }
    run_until(&machines.machine(1), "quicraft member list", |list| voters(list) == 3);
    nodes
}

/// Joins `n2`, and waits until its WAL has the cluster's entries and their commit index.
fn second_node(machines: &Machines, first: &Node) -> Node {
    let second = machines.start(2, &format!("{} --name n2", first.next));
    until_durable(&first.dir, "n2");
    // The commit index is written lazily, with later entries.
    put(&first.dir, "joined");
    until_durable(&first.dir, "n2");
    second
}

/// Enrolls the client `name` on machine `number`, and returns that machine's directory.
fn enroll(machines: &Machines, number: usize, name: &str) -> PathBuf {
    let login = ok(&machines.machine(1), &format!("quicraft token client {name} 2>/dev/null"));
    let dir = machines.machine(number);
    ok(&dir, &login);
    dir
}

/// Calls the etcd API at `host` with the certificate `name` in `dir`, and returns the response.
fn etcd(dir: &Path, name: &str, host: &str, path: &str, body: &str) -> String {
    let call = || -> Option<String> {
        let credentials = Credentials::load(&dir.join("certs"), name).unwrap();
        let verifier = Arc::new(ServerVerifier::new(&credentials, None));
        let config = Arc::new(client(b"http/1.1", &credentials, verifier).unwrap());
        let tls = rustls::ClientConnection::new(config, host.to_owned().try_into().unwrap());
        let tcp = TcpStream::connect((host, 2379)).ok()?;
        tcp.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let mut stream = rustls::StreamOwned::new(tls.unwrap(), tcp);
        let head = format!("POST /v3/{path} HTTP/1.1\r\nhost: {host}:2379\r\nconnection: close");
        write!(stream, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).ok()?;
        let mut response = Vec::new();
        // The connection may end without a TLS alert, after the response.
        let _ = stream.read_to_end(&mut response);
        String::from_utf8(response).ok()
    };
    call().unwrap_or_default()
}

/// Like [`etcd`], but retries until the call succeeds.
fn etcd_ok(dir: &Path, host: &str, path: &str, body: &str) -> String {
    let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
    loop {
        let response = etcd(dir, "app", host, path, body);
        if response.starts_with("HTTP/1.1 200") {
            return response;
        }
        assert!(std::time::Instant::now() < deadline, "{path}: {response}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn three_destroyed_machines_are_restored_with_three_commands() {
    let machines = Machines::on_loopback();
    let [safe, backups] = [8, 9].map(|number| machines.machine(number));
    let [safe, backups] = [&safe, &backups].map(|dir| dir.to_str().unwrap());
    let localize = |line: &str| {
        let line = line.replace("/mnt/safe", safe).replace("s3://bucket/prod", backups);
        line.replace("0.0.0.0:2379", "10.0.0.1:2379")
    };
    let [first, third] = [1, 3].map(|number| format!("{}.{number}", machines.net));
    let nodes = three_nodes(&machines, &format!("{NEW} --etcd-listen 10.0.0.1:2379"));
    let admin = machines.machine(1);
    ok(&admin, &localize(line("cp ")));
    let [app, eve] = [(4, "app"), (5, "eve")].map(|(number, name)| enroll(&machines, number, name));
    // The key is `a` and the value `b`, in base64.
    etcd_ok(&app, &first, "kv/put", r#"{"key": "YQ==", "value": "Yg=="}"#);
    put(&eve, "before");
    ok(&admin, "quicraft cert revoke eve");
    ok(&admin, &format!("quicraft backup enable {backups}"));
    ok(&admin, "quicraft backup now");
    let last = put(&app, "last");
    drop(nodes);
    (1..=3).for_each(|number| fs::remove_dir_all(machines.machine(number)).unwrap());

    let restore = format!("{} --name n1", localize(line("quicraft node")));
    let _nodes = three_nodes(&machines, &restore);

    let found = etcd_ok(&app, &third, "kv/range", r#"{"key": "YQ=="}"#);
    assert!(found.contains("Yg=="), "{found}");
    etcd_ok(&app, &first, "kv/put", r#"{"key": "YQ==", "value": "Yw=="}"#);
    assert_eq!(ok(&app, "quicraft get a 2>/dev/null"), "c");
    assert!(put(&app, "after") > last);
    assert_eq!(etcd(&eve, "eve", &first, "kv/range", r#"{"key": "YQ=="}"#), "");
    let (is_ok, output) = run(&eve, "quicraft get a");
    assert!(!is_ok && output.contains("revoked"), "{output}");
    assert!(!admin.join("certs/ca.key").exists(), "the CA key stays offline");
    let log = fs::read_to_string(admin.join("log")).unwrap();
    let resume = log.split('`').find(|it| it.starts_with("quicraft backup enable")).unwrap();
    ok(&admin, resume);
    ok(&admin, "quicraft backup now");
}

#[test]
fn a_restore_to_an_earlier_revision_keeps_later_revocations() {
    let s3 = FakeS3::start();
    let env: Vec<_> = s3.env().into_iter().map(|(name, value)| format!("{name}={value}")).collect();
    let (env, url) = (format!("env {}", env.join(" ")), s3.url("prod"));
    let machines = Machines::on_loopback();
    let node = machines.start(1, &format!("{env} {NEW}"));
    let admin = machines.machine(1);
    let [eve, bob] = [(4, "eve"), (5, "bob")].map(|(number, name)| enroll(&machines, number, name));
    let early = put(&eve, "early");
    ok(&admin, &format!("{env} quicraft backup enable '{url}'"));
    ok(&admin, &format!("{env} quicraft backup now"));
    let late = put(&eve, "late");
    ok(&admin, "quicraft cert revoke eve");
    ok(&admin, &format!("{env} quicraft backup now"));
    drop(node);

    let restore = format!("{env} {NEW} --restore '{url}' --ca-from ../1/certs");
    let (code, message) = refused(&machines, 2, &format!("{restore} --at 2001-01-01T00:00:00Z"));
    assert!(code == Some(4) && message.contains("2001"), "{code:?}: {message}");
    let node = machines.start(2, &format!("{restore} --revision {early}"));
    assert_eq!(ok(&admin, "quicraft scan"), "early\tvalue\n");
    assert!(put(&admin, "after") > late);
    let (is_ok, output) = run(&eve, "quicraft get early");
    assert!(!is_ok && output.contains("revoked"), "{output}");

    // A revocation in the restored cluster also holds after a restore to before that cluster.
    ok(&admin, "quicraft cert revoke bob");
    ok(&admin, &format!("{env} quicraft backup enable '{url}'"));
    ok(&admin, &format!("{env} quicraft backup now"));
    drop(node);
    let _node = machines.start(3, &format!("{restore} --revision {early}"));
    assert_eq!(ok(&admin, "quicraft scan"), "early\tvalue\n");
    let (is_ok, output) = run(&bob, "quicraft get early");
    assert!(!is_ok && output.contains("revoked"), "{output}");
}

#[test]
fn a_restore_keeps_prefixes_withdrawn_and_a_ca_dropped() {
    let machines = Machines::on_loopback();
    let node = machines.start(1, NEW);
    let [admin, target] = [1, 9].map(|number| machines.machine(number));
    let clients = [(4, "app --prefix a --prefix b"), (5, "free"), (6, "old")];
    let [app, free, old] = clients.map(|(number, name)| enroll(&machines, number, name));
    ok(&admin, &format!("quicraft backup enable {}", target.display()));
    let early = put(&admin, "b");
    ok(&admin, "quicraft backup now");
    put(&admin, "later");
    ok(&admin, "quicraft client deny app --prefix b");
    ok(&admin, "quicraft client grant free --prefix a");
    ok(&admin, "cp -r certs before && quicraft ca add");
    for client in [&app, &free, &old] {
        ok(client, "quicraft cert renew");
    }
    ok(&admin, "quicraft ca use --now && cp -r certs during");
    for client in [&app, &free] {
        ok(client, "quicraft cert renew");
    }
    ok(&admin, "quicraft ca drop --now && quicraft backup now");
    drop(node);

    let restore = format!("{NEW} --restore {} --revision {early}", target.display());
    let (code, message) = refused(&machines, 2, &format!("{restore} --ca-from ../1/before"));
    assert!(code == Some(2) && message.contains("had dropped CA"), "{code:?}: {message}");
    let node = machines.start(2, &format!("{restore} --ca-from ../1/during"));
    let log = fs::read_to_string(node.dir.join("log")).unwrap();
    for (name, client) in [("app", &app), ("free", &free)] {
        put(client, "a");
        assert!(run(client, "quicraft get b").1.contains("permission denied"));
        assert!(log.contains(&format!("forward: {name} is limited to readwrite a*\n")), "{log}");
    }
    assert!(!run(&old, "quicraft get b").0 && log.contains("removed from ca.crt"), "{log}");
}

#[test]
fn an_old_node_cannot_join_and_a_second_restore_has_higher_revisions() {
    let machines = Machines::on_loopback();
    let first = machines.start(1, NEW);
    let old = machines.machine(1);
    put(&old, "key");
    ok(&old, "quicraft snapshot save ../b.snap --overwrite");
    // The backup does not know this node.
    let second = second_node(&machines, &first);
    let mut revision = put(&old, "later");
    drop((first, second));

    // Machine 2 has no ca.key, only the intermediate CA.
    for (number, ca, survivor) in [(3, "../2/certs", 2), (4, "../1/certs", 3)] {
        let flags = format!("--name n{number} --restore ../b.snap --ca-from {ca}");
        let _node =
            machines.start(number, &format!("quicraft node --new --host 10.0.0.{number} {flags}"));
        let dir = machines.machine(number);
        let next = put(&dir, "after");
        assert!(next > revision, "{next} after {revision}");
        revision = next;
        assert!(!run(&dir, "quicraft get later").0);

        let join = format!("quicraft node --join 10.0.0.{number}:7001 --rejoin");
        if survivor == 2 {
            // A client ignores the old node among its endpoints, because that has no leader.
            let _old = restart(&machines, 2, "quicraft node");
            let endpoints = [2, 3].map(|number| format!("{}.{number}:7001", machines.net));
            ok(&old, &format!("quicraft get key --local --endpoints {}", endpoints[0]));
            let get =
                format!("quicraft get after --timeout 30s --endpoints {}", endpoints.join(","));
            (0..5).for_each(|_| assert_eq!(run(&old, &format!("{get} 2>/dev/null")).1, "value"));
        }
        fs::remove_dir_all(machines.machine(survivor).join("data")).unwrap();
        let (code, message) = refused(&machines, survivor, &join);
        assert!(code == Some(76) && message.contains("revoked"), "{code:?}: {message}");
        assert_eq!(voters(&ok(&dir, "quicraft member list")), 1);
    }
}

#[test]
fn an_old_node_that_renews_its_certificate_joins_only_with_a_new_token() {
    let machines = Machines::on_loopback();
    let first = machines.start(1, NEW);
    let second = second_node(&machines, &first);
    ok(&machines.machine(1), "quicraft snapshot save ../b.snap --overwrite");
    drop((first, second));
    let flags = "--name n3 --restore ../b.snap --ca-from ../2/certs";
    let _node = machines.start(3, &format!("quicraft node --new --host 10.0.0.3 {flags}"));
    let [old, new] = [2, 3].map(|number| machines.machine(number));
    put(&new, "after");

    let certs = old.join("certs");
    reissue(&certs, &certs, "n2", SystemTime::now() - Duration::from_secs(48 * 3600));
    assert!(Credentials::load(&certs, "n2").is_err(), "the certificate has expired");
    let (code, message) = refused(&machines, 2, "quicraft node --join 10.0.0.3:7001 --rejoin");
    assert!(code == Some(76) && message.contains("revoked"), "{code:?}: {message}");
    assert!(Credentials::load(&certs, "n2").is_ok(), "the node has renewed it");

    let join = ok(&new, "quicraft token node n2 2>/dev/null");
    let _joined = restart(&machines, 2, join.trim());
    run_until(&new, "quicraft member list", |list| list.contains("n2"));
}

#[test]
fn a_new_ca_ignores_old_revocations_and_a_repeated_restore_only_restarts() {
    let machines = Machines::on_loopback();
    let node = machines.start(1, NEW);
    let old = machines.machine(1);
    put(&old, "key");
    ok(&old, "quicraft cert client boss --role admin");
    ok(&old, "quicraft cert revoke client --name boss");
    ok(&old, "quicraft snapshot save ../b.snap --overwrite --name boss");
    drop(node);
    let (code, message) = refused(&machines, 1, &format!("{NEW} --restore ../b.snap"));
    assert!(code == Some(4) && message.contains("did not restore"), "{code:?}: {message}");

    let dir = machines.machine(2);
    let (code, message) = refused(&machines, 2, "quicraft snapshot restore ../b.snap");
    assert_eq!(code, Some(2), "{message}");
    let advice = message.split('`').nth(1).unwrap().replace("HOST", "10.0.0.2 --name n1");
    let (code, message) = refused(&machines, 2, &advice.replace("b.snap", "missing.snap"));
    assert!(code == Some(2) && fs::read_dir(&dir).unwrap().count() == 0, "{code:?}: {message}");
    let mut bytes = fs::read(old.join("../b.snap")).unwrap();
    let at = bytes.len() - 200;
    bytes[at] ^= 1;
    fs::write(old.join("../corrupt.snap"), bytes).unwrap();
    let (code, message) = refused(&machines, 2, &advice.replace("b.snap", "corrupt.snap"));
    assert!(code == Some(4) && message.contains("corrupt at"), "{code:?}: {message}");

    let node = machines.start(2, &advice);
    assert_eq!(ok(&dir, "quicraft get key"), "value");
    put(&dir, "after");
    assert!(!ok(&dir, "quicraft ca status").contains("revoked: client"));
    drop(node);
    // These are the files of a restore that was killed just before it recorded its completion.
    ok(&dir, "rm node.toml && mv data/n1/restored data/n1/restoring");
    let node = machines.start(2, &advice);
    assert_eq!(ok(&dir, "quicraft get after"), "value");
    drop(node);
    fs::remove_file(old.join("../b.snap")).unwrap();
    let _node = restart(&machines, 2, &advice);
    assert_eq!(ok(&dir, "quicraft get after"), "value");
}

#[test]
fn the_data_directory_of_a_stopped_node_is_restored() {
    let machines = Machines::on_loopback();
    let node = machines.start(1, NEW);
    let before = put(&machines.machine(1), "key");
    let restore = "quicraft node --new --host 10.0.0.2 --restore ../1/data/n1 --ca-from ../1/certs";
    let (code, message) = refused(&machines, 2, restore);
    assert!(code == Some(4) && message.contains("is locked"), "{code:?}: {message}");
    drop(node);
    let _node = machines.start(2, restore);
    let old_client = format!("--certs ../1/certs --endpoints {}.2:7001", machines.net);
    assert_eq!(ok(&machines.machine(2), &format!("quicraft get key {old_client}")), "value");
    assert!(put(&machines.machine(2), "after") > before);
}

#[test]
fn a_restore_that_is_repeated_with_another_ca_is_refused() {
    let machines = Machines::on_loopback();
    let node = machines.start(1, NEW);
    put(&machines.machine(1), "key");
    ok(&machines.machine(1), "quicraft snapshot save ../b.snap --overwrite");
    drop(node);

    let dir = machines.machine(2);
    let restore = "quicraft node --new --host 10.0.0.2 --name n2 --restore ../b.snap";
    drop(machines.start(2, restore));
    let with_ca = format!("{restore} --ca-from ../1/certs");
    let (code, message) = refused(&machines, 2, &with_ca);
    assert!(code == Some(4) && message.contains("other arguments"), "{code:?}: {message}");

    // The record of an earlier release has no flags, and a service repeats its command.
    fs::remove_file(dir.join("data/n2/restore-flags")).unwrap();
    let node = restart(&machines, 2, &with_ca);
    let warning = ok(&dir, "grep 'ignoring --ca-from' log");
    assert!(warning.contains("move data/n2 and certs away"), "{warning}");
    drop(node);

    ok(&dir, "mkdir away && mv data/n2 certs away");
    let _node = restart(&machines, 2, &with_ca);
    let old_client = format!("--certs ../1/certs --endpoints {}.2:7001", machines.net);
    assert_eq!(ok(&dir, &format!("quicraft get key {old_client}")), "value");
}

#[test]
fn a_later_cluster_needs_a_flag_that_a_repeated_restore_cannot_change() {
    let machines = Machines::on_loopback();
    let [admin, second, third, target] = [1, 2, 3, 9].map(|number| machines.machine(number));
    let back_up = format!("quicraft backup enable {} && quicraft backup now", target.display());
    let node = machines.start(1, NEW);
    enroll(&machines, 4, "app --prefix a --prefix b");
    ok(&admin, &back_up);
    let original = ok(&target, "ls").trim().to_owned();
    drop(node);
    let restore = |number: usize| {
        let source = format!("--restore ../9/{original} --ca-from ../1/certs");
        format!("quicraft node --new --host 10.0.0.{number} --name n{number} {source}")
    };

    // A plain restore prints a few lines, without the terms of the harder cases.
    let node = machines.start(2, &restore(2));
    let log = fs::read_to_string(second.join("log")).unwrap();
    for word in ["withdraw", "successor", "entry", "member list", "only member", "also has"] {
        assert!(!log.contains(word), "{word}: {log}");
    }
    ok(&second, "quicraft client deny app --prefix b");
    ok(&second, &back_up);
    let later = ok(&target, &format!("ls | grep -vxF {original}")).trim().to_owned();
    drop(node);

    let [as_rehearsal, as_successor] =
        ["rehearsal", "successor"].map(|it| format!("--{it} {later}"));
    let (code, message) = refused(&machines, 3, &restore(3));
    assert_eq!(code, Some(4), "{message}");
    for part in ["gives \"app\" fewer permissions", &as_rehearsal, &as_successor] {
        assert!(message.contains(part), "{part}: {message}");
    }
    let first = format!("{} {as_rehearsal}", restore(3));
    drop(machines.start(3, &first));
    let corrected = format!("{} {as_successor}", restore(3));
    for other in [&corrected, &restore(3), &format!("{first} --allow-missing-withdrawals")] {
        let (code, message) = refused(&machines, 3, other);
        assert!(code == Some(4) && message.contains(&as_rehearsal), "{other}: {message}");
    }
    let node = restart(&machines, 3, &first);
    put(&third, "key");
    drop(node);

    // The record of an earlier release has no flags, and a service repeats its command.
    fs::remove_file(third.join("data/n3/restore-flags")).unwrap();
    let _node = restart(&machines, 3, &corrected);
    ok(&third, &format!("grep -F 'warning: ignoring {as_successor}' log"));
    assert_eq!(ok(&third, "quicraft get key"), "value");
}

#[test]
fn a_restore_with_the_ca_files_from_before_a_rotation_warns() {
    let machines = Machines::on_loopback();
    let node = machines.start(1, NEW);
    let admin = machines.machine(1);
    ok(&admin, "cp -r certs before && quicraft ca add");
    let (is_ok, output) = run(&admin, "quicraft ca use --now");
    assert!(is_ok && output.contains("Store ca.crt and the new ca.key"), "{output}");
    ok(&admin, "quicraft cert renew && quicraft snapshot save ../b.snap --overwrite");
    drop(node);

    for (number, ca, note) in
        [(2, "before", "warning: ca.crt lacks CA"), (3, "certs", "stay valid")]
    {
        let flags = format!("--host 10.0.0.{number} --restore ../b.snap --ca-from ../1/{ca}");
        let node = machines.start(number, &format!("quicraft node --new {flags}"));
        let log = fs::read_to_string(node.dir.join("log")).unwrap();
        assert!(log.contains(note) && log.contains("stay valid") == (ca == "certs"), "{log}");
    }
}

#[test]
fn a_restore_that_has_not_written_its_configuration_blocks_the_default_node() {
    let machines = Machines::on_loopback();
    quicraft::datadir::reserve_for_restore(&machines.machine(1).join("data/host")).unwrap();
    for line in ["quicraft node", "quicraft node --init"] {
        let (_, error) = refused(&machines, 1, line);
        assert!(error.contains("data/host") && error.contains("repeat the restore"), "{error}");
    }
}
