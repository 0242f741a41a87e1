//! `quicraft migrate`, with the etcd port of another cluster as the source.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use harness::programs::ChildGuard;
use harness::rpc::{Connection, call_when_available};
use harness::tcp_proxy::TcpProxy;
use harness::web::free_address;
use harness::{Cluster, binary, clear_env, until};
use quicraft::client::{Change, Client, Error, LeaseId, Row, ScanRequest, Txn, key, prefix};
use rustix::process::{Pid, Signal, kill_process};

/// A cluster with an etcd port on its first node, and a native client.
struct Side {
    cluster: Cluster,
    etcd: SocketAddr,
    client: Client,
}

impl Side {
    async fn start(nodes: usize, settings: &str) -> Side {
        let mut cluster = Cluster::builder().size(nodes).settings(settings).prepare();
        let etcd = free_address();
        cluster.spawn_with(0, &["--etcd-listen", &etcd.to_string()]);
        (1..nodes).for_each(|i| cluster.spawn(i));
        cluster.leader().await;
        let client = cluster.client().await;
        Side { cluster, etcd, client }
    }

    async fn single() -> Side {
        Side::start(1, PLAIN).await
    }

    fn url(&self) -> String {
        format!("http://{}", self.etcd)
    }

    fn respawn(&mut self, i: usize) {
        let listen = if i == 0 { self.etcd.to_string() } else { "off".to_owned() };
        self.cluster.spawn_with(i, &["--etcd-listen", &listen]);
    }

    /// Starts `quicraft migrate from-etcd` with this cluster as its target.
    fn follow(&self, arguments: &str) -> ChildGuard {
        let log = File::create(self.cluster.path("migrate.log")).unwrap();
        let mut command = Command::new(binary());
        clear_env(&mut command);
        command.args(["migrate", "from-etcd"]).args(arguments.split(' '));
        command.current_dir(self.cluster.path(""));
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        ChildGuard(command.spawn().unwrap())
    }

    fn log(&self) -> String {
        fs::read_to_string(self.cluster.path("migrate.log")).unwrap()
    }

    async fn until_following(&self, revision: u64) {
        let line = format!("following: revision {revision}, lag 0 revisions");
        until(&line, async || self.log().contains(&line).then_some(())).await;
    }

    /// Runs `quicraft migrate`, checks its exit code, and returns its output.
    async fn migrate(&self, arguments: &str, code: i32) -> String {
        let mut command = Command::new(binary());
        clear_env(&mut command);
        command.arg("migrate").args(arguments.split(' ')).args(["--timeout", "30s"]);
        command.current_dir(self.cluster.path("")).stdin(Stdio::null());
        let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
        assert_eq!(output.status.code(), Some(code), "{arguments}: {output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    async fn cut_over(&self, source: &str, code: i32) -> String {
        self.migrate(&format!("from-etcd {source} --cutover --pause-timeout 5m"), code).await
    }

    /// The revision and all keys.
    async fn content(&self) -> (u64, Vec<Row>) {
        let mut scan = self.client.scan(ScanRequest::default()).await.unwrap();
        let mut rows = Vec::new();
        while let Some(row) = scan.next().await.unwrap() {
            rows.push(row);
        }
        (scan.end().unwrap().revision, rows)
    }

    async fn history(&self, first: u64, last: u64) -> Vec<Change> {
        let mut watch = self.client.watch(prefix("")).since(first).start().await.unwrap();
        let mut changes: Vec<Change> = Vec::new();
        while changes.last().is_none_or(|change| change.revision < last) {
            changes.extend(watch.next_revision().await.unwrap());
        }
        changes
    }

    async fn leases(&self) -> Vec<(LeaseId, u64, u64)> {
        let all = self.client.leases().list().await.unwrap();
        all.iter().map(|lease| (lease.id, lease.ttl_s, lease.keys)).collect()
    }

    async fn grant(&self, id: u64) -> LeaseId {
        self.client.leases().grant_as(LeaseId(id), Duration::from_secs(3600 + id)).await.unwrap();
        LeaseId(id)
    }

    async fn accepts_etcd_writes(&self) -> bool {
        !call_when_available(self.etcd, "KV/Put", r#"key: "probe""#).await.starts_with("error")
    }
}

const PLAIN: &str = "etcd_tls = \"off\"";

/// Writes each kind of revision, and returns the last one.
async fn write_round(source: &Side, round: u64) -> u64 {
    let client = &source.client;
    let name = |key: &str| format!("{round}/{key}");
    let kept = source.grant(10 * round + 1).await;
    let revoked = source.grant(10 * round + 2).await;
    source.grant(10 * round + 3).await;
    client.put("shared", name("value")).await.unwrap();
    client.put(name("large"), vec![7; 100_000]).await.unwrap();
    client.write(name("kept")).lease(kept).put("").await.unwrap();
    client.write(name("revoked")).lease(revoked).put("").await.unwrap();
    let puts = (0..100).rev().map(|n| key(name(&format!("many/{n}"))).put("value"));
    client.transact(&puts.fold(Txn::new(), Txn::then)).await.unwrap();
    client.delete_keys(prefix(name("many/1"))).await.unwrap();
    client.leases().revoke(revoked).await.unwrap()
}

/// Writes through the etcd port until it is fenced, and returns the acknowledged keys.
async fn write_until_fenced(etcd: SocketAddr) -> Vec<String> {
    let mut connection = Connection::open(etcd).await;
    let mut acknowledged = Vec::new();
    for n in 0.. {
        let key = format!("during/{n}");
        match connection.call("KV/Put", &format!("key: {key:?}")).await.unwrap() {
            response if response.contains("corrupt cluster") => break,
            response if response.starts_with("PutResponse") => acknowledged.push(key),
            _ => {}
        }
    }
    acknowledged
}

#[tokio::test]
async fn a_migration_survives_interruptions_and_loses_no_write() {
    let mut source = Side::single().await;
    // Values above the target's limit are sent in parts.
    let mut target = Side::start(3, &format!("{PLAIN}\nvalue_max = \"32KiB\"")).await;
    let oldest = write_round(&source, 1).await - 1;
    source.client.compact(oldest).await.unwrap();
    let revision = write_round(&source, 2).await;
    // The first endpoint refuses connections.
    let endpoints = format!("http://{},{}", free_address(), source.url());
    let follower = target.follow(&endpoints);
    target.until_following(revision).await;
    assert_eq!(target.history(oldest, revision).await, source.history(oldest, revision).await);
    let refused = target.client.put("other", "").await.unwrap_err();
    assert!(refused.to_string().contains("read-only"), "{refused}");
    assert!(!target.accepts_etcd_writes().await);

    let leader = target.cluster.leader().await;
    target.cluster.kill9(leader);
    let oldest = write_round(&source, 3).await;
    target.respawn(leader);
    target.until_following(oldest).await;
    source.cluster.kill9(0);
    source.respawn(0);
    source.client.compact(oldest).await.unwrap();
    source.client.leases().revoke(LeaseId(13)).await.unwrap();
    target.until_following(write_round(&source, 4).await).await;
    drop(follower);

    write_round(&source, 5).await;
    // A cutover accepts such values only in the history.
    for round in 1..=5 {
        source.client.delete(format!("{round}/large")).await.unwrap();
    }
    let (output, acknowledged) =
        tokio::join!(target.cut_over(&endpoints, 0), write_until_fenced(source.etcd));
    assert!(!output.contains("loading"), "the snapshot is not loaded again: {output}");
    let (revision, rows) = target.content().await;
    assert!(output.contains(&format!("cut over at revision {revision} ")), "{output}");
    assert!(acknowledged.iter().all(|key| rows.iter().any(|row| row.key == key.as_bytes())));
    assert_eq!((revision, rows), source.content().await);
    assert_eq!(target.history(oldest, revision).await, source.history(oldest, revision).await);
    assert_eq!(target.client.get_at("shared", oldest - 1).await, Err(Error::Compacted { oldest }));
    assert_eq!(target.leases().await, source.leases().await);
    assert_eq!(target.client.put("next", "").await.unwrap(), revision + 1);
    assert!(target.cut_over(&endpoints, 0).await.contains("the migration ended"));
    assert!(!source.accepts_etcd_writes().await);
    target.cluster.converge().await;
}

#[tokio::test]
async fn a_compaction_of_the_source_is_reported_and_repaired_by_a_reload() {
    let (source, target) = tokio::join!(Side::single(), Side::single());
    let revision = write_round(&source, 1).await;
    let mut follower = target.follow(&source.url());
    target.until_following(revision).await;
    kill_process(Pid::from_child(&follower.0), Signal::INT).unwrap();
    assert_eq!(follower.0.wait().unwrap().signal(), Some(Signal::INT.as_raw()));

    source.client.put("shared", "at the next revision").await.unwrap();
    source.client.delete_keys(prefix("1/many/2")).await.unwrap();
    source.client.put("1/many/20", "created again").await.unwrap();
    source.client.leases().revoke(LeaseId(11)).await.unwrap();
    source.client.compact(source.client.put("last", "").await.unwrap()).await.unwrap();
    let error = target.migrate(&format!("from-etcd {}", source.url()), 4).await;
    assert!(error.contains(&format!("compacted its history past revision {revision}")), "{error}");
    assert!(error.contains("--reload"), "{error}");
    target.cut_over(&format!("{} --reload", source.url()), 0).await;
    assert_eq!(target.content().await, source.content().await);
    assert_eq!(target.leases().await, source.leases().await);
}

#[tokio::test]
async fn users_are_followed_and_keep_their_passwords() {
    let (source, target) = tokio::join!(Side::single(), Side::single());
    let url = source.url();
    let follower = target.follow(&format!("{url}/"));
    target.until_following(1).await;
    let grant = r#"name: "readers" perm: {permType: READ key: "a"}"#;
    for (method, request) in [
        ("Auth/UserAdd", r#"name: "root" password: "secret""#),
        ("Auth/UserGrantRole", r#"user: "root" role: "root""#),
        ("Auth/RoleAdd", r#"name: "readers""#),
        ("Auth/RoleGrantPermission", grant),
    ] {
        call_when_available(source.etcd, method, request).await;
    }
    until("the role", async || {
        let role = call_when_available(target.etcd, "Auth/RoleGet", r#"role: "readers""#).await;
        role.contains(r#"key:"a""#).then_some(())
    })
    .await;
    drop(follower);
    call_when_available(source.etcd, "Auth/AuthEnable", "").await;
    assert!(target.cut_over(&url, 4).await.contains("add --user"));
    let error = target.cut_over(&format!("{url} --user root:wrong"), 4).await;
    assert!(error.contains("invalid user ID or password"), "{error}");
    target.cut_over(&format!("{url} --user root --password secret"), 0).await;
    assert!(!target.accepts_etcd_writes().await, "authentication is enabled");
    let login = r#"name: "root" password: "secret""#;
    let response = call_when_available(target.etcd, "Auth/Authenticate", login).await;
    assert!(response.starts_with("AuthenticateResponse"), "{response}");
    for action in ["migration.start", "migration.finish"] {
        target.cluster.until_audited(serde_json::json!({"action": action, "result": "ok"})).await;
    }
}

#[tokio::test]
async fn the_source_is_reached_with_the_tls_flags_of_etcdctl() {
    let (source, target) = tokio::join!(Side::start(1, ""), Side::single());
    source.client.put("key", "value").await.unwrap();
    let url = format!("https://{}", source.etcd);
    assert!(target.cut_over(&url, 2).await.contains("add --cacert"));
    let certs = source.cluster.path("certs");
    let identity = format!("--cert {0}/client.crt --key {0}/client.key", certs.display());
    let error = target.cut_over(&format!("{url} {identity} --cacert certs/ca.crt"), 3).await;
    assert!(error.contains("certificate"), "{error}");
    let arguments = format!("{url} {identity} --cacert {}/ca.crt", certs.display());
    let mut follower = target.follow(&arguments);
    target.until_following(2).await;
    target.cut_over(&arguments, 0).await;
    let exit = until("the idle follower's exit", async || follower.0.try_wait().unwrap()).await;
    assert!(exit.success() && target.log().contains("the migration ended"), "{}", target.log());
    assert_eq!(target.content().await, source.content().await);
}

#[tokio::test]
async fn a_failed_cutover_leaves_the_source_writable() {
    let (mut source, target) = tokio::join!(Side::single(), Side::single());
    let url = source.url();
    source.client.put("key", "first").await.unwrap();
    let error = source.cut_over(&url, 4).await;
    assert!(error.contains("the cluster is not empty"), "{error}");
    assert!(target.cluster.cli(&["cert", "client", "writer"]).status.success());
    let error = target.cut_over(&format!("{url} --name writer"), 4).await;
    assert!(error.contains("permission denied"), "{error}");
    let proxy = TcpProxy::with_delay(source.etcd.to_string(), Duration::from_millis(10));
    let slow = format!("from-etcd http://{} --cutover --pause-timeout 1ms", proxy.address);
    assert!(target.migrate(&slow, 4).await.contains("the cutover was cancelled"));
    assert!(source.accepts_etcd_writes().await);

    // The source is rolled back, and reaches the same revision with another value.
    let revision = source.content().await.0;
    source.cluster.term(0).await;
    let dir = source.cluster.path("");
    let shell = |line| Command::new("sh").args(["-c", line]).current_dir(&dir).status().unwrap();
    assert!(shell("cp -a data old").success());
    source.respawn(0);
    source.client.put("key", "second").await.unwrap();
    let follower = target.follow(&url);
    target.until_following(revision + 1).await;
    drop(follower);
    source.cluster.kill9(0);
    assert!(shell("rm -r data && mv old data").success());
    source.respawn(0);
    call_when_available(source.etcd, "KV/Range", r#"key: "key""#).await;
    source.client = source.cluster.client().await;
    assert!(target.cut_over(&url, 4).await.contains("etcd was restored or replaced"));
    source.client.put("key", "other").await.unwrap();
    let error = target.cut_over(&url, 4).await;
    assert!(error.contains("the copy differs from etcd") && error.contains("(key key)"), "{error}");
    assert!(source.accepts_etcd_writes().await);

    assert!(target.migrate("status", 0).await.starts_with("following: "));
    assert!(target.migrate("detach", 2).await.contains("add --yes"));
    target.migrate("detach --yes", 0).await;
    assert_eq!(target.client.put("key", "own").await.unwrap(), revision + 2);
    assert!(target.cut_over(&url, 4).await.contains("etcd has been writable since"));
}

#[tokio::test]
async fn only_the_fence_of_an_unfinished_cutover_is_lifted() {
    let (source, target, other) = tokio::join!(Side::single(), Side::single(), Side::single());
    let url = source.url();
    let follower = target.follow(&url);
    target.until_following(1).await;
    drop(follower);
    // Raise the alarm that the killed command would have left behind in its write pause.
    let status = target.migrate("status -o json", 0).await;
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let runner = u64::from_str_radix(status["runner"].as_str().unwrap(), 16).unwrap();
    let fence = u64::from_be_bytes(*b"QCFT\0\0\0\0") | u64::from(runner as u32);
    let alarm = format!("action: ACTIVATE alarm: CORRUPT memberID: {fence}");
    call_when_available(source.etcd, "Maintenance/Alarm", &alarm).await;
    assert!(!source.accepts_etcd_writes().await);
    let follower = target.follow(&url);
    target.until_following(1).await;
    assert!(source.accepts_etcd_writes().await);
    drop(follower);

    target.cut_over(&url, 0).await;
    let _follower = other.follow(&url);
    other.until_following(source.content().await.0).await;
    assert!(other.log().contains("another cutover has fenced it"));
    assert!(!source.accepts_etcd_writes().await);

    let alarms = call_when_available(source.etcd, "Maintenance/Alarm", "").await;
    let member = alarms.split("memberID:").nth(1).unwrap().split(',').next().unwrap();
    let disarm = format!("action: DEACTIVATE alarm: CORRUPT memberID: {member}");
    call_when_available(source.etcd, "Maintenance/Alarm", &disarm).await;
    assert!(target.cut_over(&url, 4).await.contains("etcd has been writable since"));
}

#[tokio::test]
async fn a_value_that_could_not_be_rewritten_prevents_the_cutover() {
    let source = Side::single().await;
    let target = Side::start(1, &format!("{PLAIN}\nvalue_max = \"64KiB\"")).await;
    source.client.put("large", vec![7; 100_000]).await.unwrap();
    let mut command = target.follow(&format!("{} --cutover", source.url()));
    assert!(!until("the refusal", async || command.0.try_wait().unwrap()).await.success());
    assert!(target.log().contains("raise value_max") && source.accepts_etcd_writes().await);
}
