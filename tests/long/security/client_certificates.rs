//! `quicraft client list`, `quicraft cert renew` at a client, and the finding for a client that
//! does not renew its certificate.
//!
//! Modes: native only, because Quicraft's CA and join tokens do not exist with etcd's flags.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use harness::documents::{run, run_until, shell};
use harness::programs::ChildGuard;
use harness::short_lived::reissue;
use harness::web::free_address;
use harness::{Bootstrap, Cluster, until};
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use quicraft::pki::Credentials;
use quicraft::tls::{ServerVerifier, client};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

/// Enrolls a client on a machine of its own, and returns the directory of that machine.
fn enroll(cluster: &Cluster, machine: &str, client: &str) -> PathBuf {
    let token = format!("quicraft token client {client} 2>/dev/null");
    let login = run_until(&cluster.path(""), &token, |_| true);
    let dir = cluster.path(machine);
    fs::create_dir(&dir).unwrap();
    run_until(&dir, login.trim(), |_| true);
    dir
}

/// A running `quicraft cert renew --watch`.
struct Sidecar {
    child: ChildGuard,
    dir: PathBuf,
}

impl Sidecar {
    async fn start(dir: &Path, arguments: &str) -> Sidecar {
        let line = format!("exec quicraft cert renew --watch {arguments} 2>log");
        let _ = fs::remove_file(dir.join("log"));
        let child = ChildGuard::start(&mut shell(dir, &line));
        let sidecar = Sidecar { child, dir: dir.to_owned() };
        until("the sidecar's first line", async || (!sidecar.log().is_empty()).then_some(())).await;
        sidecar
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    async fn exit_code(&mut self) -> Option<i32> {
        until("the sidecar's exit", async || self.child.0.try_wait().unwrap()).await.code()
    }

    async fn terminate(mut self) {
        kill_process(Pid::from_child(&self.child.0), Signal::TERM).unwrap();
        assert_eq!(self.exit_code().await, Some(0), "{}", self.log());
    }
}

/// Opens an HTTP/2 connection with the current certificate files. Also returns their expiry time.
async fn connect(
    certs: &Path,
    name: &str,
    address: SocketAddr,
) -> Result<(SendRequest<Full<Bytes>>, SystemTime), Box<dyn std::error::Error + Send + Sync>> {
    let credentials = Credentials::load(certs, name)?;
    let verifier = Arc::new(ServerVerifier::new(&credentials, None));
    let connector = TlsConnector::from(Arc::new(client(b"h2", &credentials, verifier)?));
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let stream = connector.connect(address.ip().into(), stream).await?;
    let (sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok((sender, credentials.not_after()))
}

/// Writes over a long-lived connection until `stop` is set. Like etcd's Go client, it reads its
/// files only to connect, and resends only a request that the node has certainly not processed.
/// Returns the number of writes, or the first failure.
fn etcd_load(
    dir: &Path,
    name: &'static str,
    address: SocketAddr,
    stop: &Arc<AtomicBool>,
) -> JoinHandle<Result<u64, String>> {
    let (certs, stop) = (dir.join("certs"), Arc::clone(stop));
    tokio::spawn(async move {
        let mut writes = 0;
        while !stop.load(Ordering::Relaxed) {
            let connected = connect(&certs, name, address).await;
            let (mut sender, expiry) = connected.map_err(|error| error.to_string())?;
            while !stop.load(Ordering::Relaxed) && sender.ready().await.is_ok() {
                let request = hyper::Request::post(format!("https://{address}/v3/kv/put"));
                let request = request.body(Full::from(r#"{"key":"aw==","value":"dg=="}"#));
                let response = match sender.try_send_request(request.unwrap()).await {
                    Ok(response) if response.status() == 200 => response,
                    Ok(response) => return Err(format!("{response:?}")),
                    Err(error) if error.message().is_some() => break,
                    Err(error) if format!("{error:?}").contains("GoAway") => break,
                    Err(error) => return Err(format!("{error:?}")),
                };
                response.collect().await.map_err(|error| error.to_string())?;
                writes += 1;
                sleep(Duration::from_millis(20)).await;
            }
            if SystemTime::now() > expiry {
                return Err("the connection lasted until its certificate expired".to_owned());
            }
        }
        Ok(writes)
    })
}

/// The client and the text of each finding about a client, sorted by client.
fn client_findings(status: &str) -> Vec<(String, String)> {
    let status: Json = serde_json::from_str(status).unwrap();
    let findings = status["findings"].as_array().unwrap().iter();
    let of_client = |it: &Json| Some((it["client"].as_str()?.into(), it["text"].as_str()?.into()));
    let mut found: Vec<_> = findings.filter_map(of_client).collect();
    found.sort();
    found
}

/// 30 seconds is the minimum of `certificate_life`. `LIFETIMES=5` runs the test for longer.
#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_client_fails_no_request_with_the_sidecar_and_is_reported_without_it() {
    let lifetimes: f64 = std::env::var("LIFETIMES").map_or(1.5, |count| count.parse().unwrap());
    let address = free_address();
    let settings = format!("certificate_life = \"30s\"\netcd_listen = \"{address}\"");
    let cluster = Cluster::builder().mode(Bootstrap::Tokens).settings(&settings).start().await;
    let admin = cluster.path("");
    let stop = Arc::new(AtomicBool::new(false));
    let app = enroll(&cluster, "app", "app");
    let end = SystemTime::now() + Duration::from_secs(30).mul_f64(lifetimes);
    // The first run of the reload command fails.
    let reload = r#"-- sh -c 'test -e ran || ! touch ran && echo "$0" >>reloads' '$HOME; *'"#;
    let sidecar = Sidecar::start(&app, reload).await;
    let load = etcd_load(&app, "app", address, &stop);
    // `billing` has no sidecar. One replica of `web` has a copy of the files that are renewed.
    let billing = etcd_load(&enroll(&cluster, "billing", "billing"), "billing", address, &stop);
    let web = enroll(&cluster, "web", "web");
    assert!(run(&admin, "cp -r web replica").0);
    let _web_sidecar = Sidecar::start(&web, "").await;
    let _web = etcd_load(&web, "web", address, &stop);
    let _replica = etcd_load(&cluster.path("replica"), "web", address, &stop);
    run_until(&enroll(&cluster, "gone", "gone"), "quicraft put key value", |_| true);

    let status = "sleep 0.3; quicraft status -o json 2>/dev/null";
    for (name, problem) in [("billing", "is not being renewed"), ("web", "has not loaded the new")]
    {
        run_until(&admin, status, |status| {
            let found = client_findings(status);
            found.iter().any(|(client, text)| client == name && text.contains(problem))
                && found.iter().all(|(client, _)| client != "app" && client != "gone")
        });
    }
    let client = cluster.client().await;
    until("the metric and the log line", async || {
        let metrics = client.metrics(1).await.ok()?;
        let series = "quicraft_client_certificate_expiry_timestamp_seconds{client=\"billing\"}";
        let is_logged = cluster.log(0).contains("the certificate of client billing at 127.0.0.1");
        (String::from_utf8_lossy(&metrics).contains(series) && is_logged).then_some(())
    })
    .await;

    assert!(billing.await.unwrap().is_err(), "billing is locked out");
    while SystemTime::now() < end && !load.is_finished() {
        sleep(Duration::from_millis(100)).await;
    }
    stop.store(true, Ordering::Relaxed);
    let writes = load.await.unwrap();
    assert!(writes.as_ref().is_ok_and(|writes| *writes > 0), "{writes:?}\n{}", sidecar.log());
    until("a reload after each renewal", async || {
        let reloads = fs::read_to_string(app.join("reloads")).ok()?;
        let renewals = sidecar.log().matches("is valid until").count() - 1;
        (reloads == "$HOME; *\n".repeat(renewals)).then_some(())
    })
    .await;
    assert!(sidecar.log().contains("sh exited with code 1; retrying"), "{}", sidecar.log());
    sidecar.terminate().await;
}

/// Reads a watch until it reports an event. Returns false if it ends first.
async fn has_event(watch: &mut Incoming) -> bool {
    while let Some(Ok(frame)) = timeout(Duration::from_secs(90), watch.frame()).await.unwrap() {
        if frame.data_ref().is_some_and(|data| String::from_utf8_lossy(data).contains("events")) {
            return true;
        }
    }
    false
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_watch_outlives_renewals_until_its_client_loses_access() {
    let address = free_address();
    let settings = format!("certificate_life = \"30s\"\netcd_listen = \"{address}\"");
    let cluster = Cluster::builder().mode(Bootstrap::Tokens).settings(&settings).start().await;
    let admin = cluster.path("");
    let start = async |name: &str| {
        let dir = enroll(&cluster, name, name);
        let (mut sender, expiry) = connect(&dir.join("certs"), name, address).await.unwrap();
        let request = hyper::Request::post(format!("https://{address}/v3/watch"));
        let request = request.body(Full::from(r#"{"create_request":{"key":"aw=="}}"#));
        let watch = sender.send_request(request.unwrap()).await.unwrap().into_body();
        (watch, Sidecar::start(&dir, "").await, expiry, sender)
    };
    let (mut revoked, _sidecar, _, _first) = start("revoked").await;
    let (mut lapsed, sidecar, expiry, _second) = start("lapsed").await;
    while SystemTime::now() < expiry + Duration::from_secs(5) {
        run_until(&admin, "quicraft put k v", |_| true);
        assert!(has_event(&mut revoked).await && has_event(&mut lapsed).await);
        sleep(Duration::from_secs(1)).await;
    }
    sidecar.terminate().await;
    run_until(&admin, "quicraft cert revoke revoked", |_| true);
    run_until(&admin, "quicraft put k v", |_| true);
    assert!(!has_event(&mut revoked).await);
    assert!(has_event(&mut lapsed).await);
    assert!(!has_event(&mut lapsed).await, "the last renewal expires");
}

/// Waits until the list has these clients, each as `NAME ROLE STATE` and whether it was seen.
fn until_listed(cluster: &Cluster, expected: &[(&str, bool)]) -> String {
    run_until(&cluster.path(""), "quicraft client list -o json 2>/dev/null", |list| {
        let list: Json = serde_json::from_str(list).unwrap();
        let found = list["clients"].as_array().unwrap().iter().map(|client| {
            let fields = ["name", "role", "state"].map(|field| client[field].as_str().unwrap());
            (fields.join(" "), client["last_seen"].is_string())
        });
        found.eq(expected.iter().map(|&(text, is_seen)| (text.to_owned(), is_seen)))
    })
}

#[tokio::test]
async fn the_list_has_the_clients_of_all_nodes_and_survives_restarts() {
    let mut cluster = Cluster::builder().size(3).mode(Bootstrap::Tokens).start().await;
    let admin = cluster.path("");
    enroll(&cluster, "unused", "unused --prefix billing/");
    assert!(run(&admin, "quicraft cert client offline --role readonly").0);
    let follower = cluster.leader().await.wrapping_add(1) % 3;
    let health =
        format!("quicraft health --name offline --endpoints {}", cluster.endpoint(follower));
    run_until(&admin, &health, |_| true);
    let expected = [
        ("client admin valid", true),
        ("offline readonly valid", true),
        ("unused readwrite valid", false),
    ];
    until_listed(&cluster, &expected);
    // A node that has not applied these records would replicate a later `last_seen`.
    cluster.converge().await;
    let before = until_listed(&cluster, &expected);
    let table = run_until(&admin, "quicraft client list", |_| true);
    assert!(table.contains("readwrite billing/*") && table.contains("never"), "{table}");
    let (is_allowed, output) = run(&admin, "quicraft client list --name offline");
    assert!(!is_allowed, "{output}");

    // The leader restarts from a snapshot, and its followers from their logs.
    run_until(&admin, "quicraft snapshot save backup.snap --overwrite", |_| true);
    (0..3).for_each(|i| cluster.kill9(i));
    (0..3).for_each(|i| cluster.spawn(i));
    cluster.converge().await;
    for name in ["n1", "n2", "n3"] {
        run_until(&admin, &format!("quicraft transfer {name}"), |_| true);
        assert_eq!(until_listed(&cluster, &expected), before);
    }
    let revoked = run_until(&admin, "quicraft cert revoke unused", |_| true);
    assert!(revoked.contains("revoked all existing certificates"), "{revoked}");
    until_listed(&cluster, &[expected[0], expected[1], ("unused readwrite revoked", false)]);
}

#[tokio::test]
async fn the_sidecar_survives_an_outage_follows_a_new_ca_and_exits_when_it_cannot_renew() {
    let mut cluster = Cluster::builder().mode(Bootstrap::Tokens).start().await;
    let admin = cluster.path("");
    let app = enroll(&cluster, "app", "app --prefix app/");
    let certs = app.join("certs");
    let file = |name: &str| fs::read_to_string(certs.join(name)).unwrap();
    let (first, key) = (file("app.crt"), file("app.key"));
    run_until(&app, "quicraft cert renew -- cp certs/app.crt loaded", |_| true);
    assert_ne!(file("app.crt"), first);
    assert_eq!((file("../loaded"), file("app.key")), (file("app.crt"), key));
    run_until(&app, "quicraft cert renew app -- false; echo $?", |output| {
        output.ends_with("renewed, but false exited with code 1\n7\n")
    });
    let (is_ok, output) = run(&app, "quicraft cert renew --new-key");
    assert!(!is_ok && output.contains("for the same key"), "{output}");

    // Another process renews the files, and the command hangs until the sidecar stops it.
    let sidecar = Sidecar::start(&app, "-- sh -c 'echo $$ >new; mv new pid; exec sleep 600'").await;
    run_until(&app, "quicraft cert renew", |_| true);
    until("the command", async || app.join("pid").exists().then_some(())).await;
    sidecar.terminate().await;
    assert!(!run(&app, "kill -0 $(cat pid)").0, "the command is still running");

    let hours_ago = |hours: u64| SystemTime::now() - Duration::from_secs(hours * 3600);
    reissue(&cluster.path("certs"), &certs, "app", hours_ago(25));
    let mut expired = Sidecar::start(&app, "").await;
    assert_eq!(expired.exit_code().await, Some(2));
    assert!(expired.log().contains("quicraft token client app"), "{}", expired.log());
    fs::write(certs.join("app.crt"), first).unwrap();

    run_until(&admin, "quicraft ca add", |_| true);
    cluster.kill9(0);
    let sidecar = Sidecar::start(&app, "--timeout 2s -- cp certs/ca.crt bundle").await;
    until("a warning", async || sidecar.log().contains("; retrying").then_some(())).await;
    cluster.spawn(0);
    run_until(&app, "cat bundle", |bundle| bundle.matches("BEGIN").count() == 2);
    sidecar.terminate().await;

    run_until(&admin, "quicraft cert revoke app", |_| true);
    let mut revoked = Sidecar::start(&app, "").await;
    assert_eq!(revoked.exit_code().await, Some(4));
    assert!(revoked.log().contains("certificate was revoked"), "{}", revoked.log());
}
