//! Certificates in a cluster that was set up with join tokens: automatic renewal, revocation and CA
//! rotation.
//!
//! Modes: native only, because Quicraft's CA and join tokens do not exist with etcd's flags.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use harness::WAIT_TIMEOUT;
use harness::documents::{run, run_until};
use harness::machines::{Machines, Node, voters};
use harness::supervisor::Supervisor;
use quicraft::client::{Client, Options};
use quicraft::pki::Credentials;
use quicraft::quic::{PortKind, client_endpoint, dial};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

/// A three-node cluster and one client machine.
struct Deployment {
    machines: Machines,
    nodes: Vec<Node>,
    admin: PathBuf,
    laptop: PathBuf,
}

impl Deployment {
    fn new(flags: &str) -> Deployment {
        let machines = Machines::on_loopback();
        let line = |line: &str, number: usize| {
            format!("{line} {flags} --etcd-listen {}.{number}:2379", machines.net)
        };
        let mut nodes = vec![machines.start(1, &line("quicraft node --new --host 10.0.0.1", 1))];
        for number in 2..=3 {
            let next = line(&nodes[number - 2].next, number);
            nodes.push(machines.start(number, &next));
        }
        let admin = machines.machine(1);
        let laptop = machines.machine(9);
        run_until(&admin, "quicraft member list", |list| voters(list) == 3);
        Deployment { machines, nodes, admin, laptop }
    }

    /// Enrolls a client and stores its certificate on the client machine.
    fn enroll(&self, name: &str) {
        let (ok, line) = run(&self.admin, &format!("quicraft token client {name} 2>/dev/null"));
        assert!(ok, "{line}");
        let (ok, output) = run(&self.laptop, &line);
        assert!(ok, "{output}");
    }

    fn options(&self, name: &str) -> Options {
        Options {
            endpoints: (1..=3)
                .map(|number| format!("{}.{number}:7001", self.machines.net))
                .collect(),
            certs: self.laptop.join("certs"),
            name: name.to_owned(),
            timeout: WAIT_TIMEOUT,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_client_is_rejected_by_all_nodes_until_it_enrolls_again() {
    let site = Deployment::new("");
    for name in ["app", "other"] {
        site.enroll(name);
    }
    let app = site.options("app");
    let other = site.options("other");
    let names = run_until(&site.admin, "quicraft member list -o json", |_| true);
    let names: serde_json::Value = serde_json::from_str(&names).unwrap();
    let endpoint = client_endpoint().unwrap();
    let credentials = Credentials::load(&app.certs, "app").unwrap();
    let mut connections = Vec::new();
    for member in names["members"].as_array().unwrap() {
        let address = member["client_address"].as_str().unwrap().parse().unwrap();
        let name = member["name"].as_str().unwrap();
        let dialed = dial(&endpoint, address, name, &credentials, PortKind::Client).await;
        connections.push(dialed.unwrap());
    }
    assert_eq!(connections.len(), 3);
    let client = Client::connect(other).await.unwrap();
    client.put("key", "value").await.unwrap();

    let (ok, output) = run(&site.admin, "quicraft cert revoke client");
    assert!(!ok && output.contains("cannot revoke its own access"), "{output}");
    let member = names["members"][1]["name"].as_str().unwrap();
    let (ok, output) = run(&site.admin, &format!("quicraft cert revoke {member} --node"));
    assert!(!ok && output.contains("quicraft member remove"), "{output}");

    run_until(&site.admin, "quicraft cert revoke app", |_| true);
    for connection in connections {
        let reason = tokio::time::timeout(WAIT_TIMEOUT, connection.closed()).await.unwrap();
        assert!(reason.to_string().contains("certificate of app was revoked"), "{reason}");
    }
    let assert_rejected = |site: &Deployment| {
        for number in 1..=3 {
            let line = format!(
                "quicraft get key --local --name app --endpoints {}.{number}:7001",
                site.machines.net
            );
            let (ok, output) = run(&site.laptop, &line);
            assert!(!ok && output.contains("revoked"), "{line}: {output}");
        }
    };
    assert_rejected(&site);
    assert!(client.get("key").await.unwrap().is_some(), "other clients must not be affected");
    let (_, status) = run(&site.admin, "quicraft ca status");
    assert!(status.contains("revoked: client app, issued before 20"), "{status}");

    site.enroll("app");
    assert_eq!(run_until(&site.laptop, "quicraft get key --name app", |_| true), "value");
}

/// Writes and reads through the native client until `stop` is set. Returns the number of rounds.
fn native_load(
    key: &'static str,
    client: Client,
    stop: Arc<AtomicBool>,
) -> JoinHandle<Result<u64, String>> {
    tokio::spawn(async move {
        let mut round = 0_u64;
        while !stop.load(Ordering::Relaxed) {
            round += 1;
            let value = round.to_string();
            client.put(key, value.clone()).await.map_err(|error| error.to_string())?;
            let found = client.get(key).await.map_err(|error| error.to_string())?;
            assert_eq!(found.unwrap().bytes, value);
            tokio::time::sleep(PAUSE).await;
        }
        Ok(round)
    })
}

/// Writes through etcd's JSON API until `stop` is set. Each request opens a new connection with the
/// current certificate files. Returns the number of rounds.
fn etcd_load(
    certs: PathBuf,
    address: String,
    stop: Arc<AtomicBool>,
) -> JoinHandle<Result<u64, String>> {
    tokio::spawn(async move {
        let mut round = 0;
        while !stop.load(Ordering::Relaxed) {
            round += 1;
            let response = etcd_put(&certs, &address).await.map_err(|error| error.to_string())?;
            if !response.starts_with("HTTP/1.1 200") {
                return Err(response);
            }
            tokio::time::sleep(PAUSE).await;
        }
        Ok(round)
    })
}

async fn etcd_put(certs: &Path, address: &str) -> std::io::Result<String> {
    let read_certs = |file: &str| -> Vec<CertificateDer<'static>> {
        let pem = fs::read(certs.join(file)).unwrap();
        CertificateDer::pem_slice_iter(&pem).map(Result::unwrap).collect()
    };
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(read_certs("ca.crt"));
    let key = PrivateKeyDer::from_pem_file(certs.join("app.key")).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let settings = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(read_certs("app.crt"), key)
        .unwrap();
    let host = address.split(':').next().unwrap().to_owned();
    let stream = TcpStream::connect(address).await?;
    let name = ServerName::try_from(host).unwrap();
    let mut stream = TlsConnector::from(Arc::new(settings)).connect(name, stream).await?;
    let body = r#"{"key":"ZXRjZA==","value":"dg=="}"#;
    let head = "POST /v3/kv/put HTTP/1.1\r\nhost: etcd\r\ncontent-type: application/json";
    let length = body.len();
    let request = format!("{head}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_during_certificate_renewal_and_ca_rotation() {
    let site = Deployment::new("--certificate-life 30s");
    for name in ["app", "eve"] {
        site.enroll(name);
    }
    let options = site.options("app");
    let certs = options.certs.clone();
    let first = Credentials::load(&certs, "app").unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let native = native_load("app", Client::connect(options).await.unwrap(), Arc::clone(&stop));
    let eve = Options { timeout: Duration::from_secs(5), ..site.options("eve") };
    let eve = native_load("eve", Client::connect(eve).await.unwrap(), Arc::clone(&stop));
    let address = format!("{}.2:2379", site.machines.net);
    let etcd = etcd_load(certs.clone(), address, Arc::clone(&stop));
    let ca_count = || fs::read_to_string(certs.join("ca.crt")).unwrap().matches("BEGIN").count();

    let (ok, output) = run(&site.admin, "quicraft ca use");
    assert!(!ok && output.contains("quicraft ca add"), "{output}");
    for _ in 0..2 {
        run_until(&site.admin, "quicraft ca add", |_| true);
        let (ok, output) = run(&site.admin, "quicraft ca use");
        assert!(!ok && output.contains("some clients may not have renewed"), "{output}");
        // `ca use` is rejected until all clients have had time to renew their certificates.
        run_until(&site.admin, "quicraft ca use", |_| true);
        assert_eq!(ca_count(), 2);
        run_until(&site.admin, "quicraft ca drop", |_| true);
    }
    run_until(&site.admin, "quicraft cert revoke eve", |_| true);
    assert!(eve.await.unwrap().is_err(), "the revoked client still has access");
    run_until(&site.admin, "quicraft status --check", |_| true);
    // The client's next renewal removes the old CAs from its trust bundle.
    let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
    while ca_count() > 1 && !native.is_finished() {
        assert!(tokio::time::Instant::now() < deadline, "the client still trusts an old CA");
        tokio::time::sleep(PAUSE).await;
    }
    stop.store(true, Ordering::Relaxed);
    let native = native.await.unwrap();
    let etcd = etcd.await.unwrap();
    assert!(native.as_ref().is_ok_and(|rounds| *rounds > 100), "{native:?}");
    assert!(etcd.as_ref().is_ok_and(|rounds| *rounds > 100), "{etcd:?}");

    run_until(&site.admin, "quicraft audit", |table| {
        let has = |action: &str, name: &str| {
            table.lines().any(|it| it.contains(action) && it.contains(name))
        };
        ["ca.add", "ca.use", "ca.drop"].iter().all(|action| has(action, " n2 "))
            && has("cert.renew", " app ")
            && has("cert.renew", "node n2")
    });

    let last = Credentials::load(&certs, "app").unwrap();
    assert_ne!(first.authorities(), last.authorities());
    for node in &site.nodes {
        let log = fs::read_to_string(node.dir.join("log")).unwrap();
        assert!(log.matches("reloaded certificates;").count() > 4, "{log}");
    }
    let endpoint = client_endpoint().unwrap();
    let address = format!("{}.1:7001", site.machines.net).parse().unwrap();
    let dialed = dial(&endpoint, address, "n1", &first, PortKind::Client).await;
    assert!(dialed.is_err(), "a certificate from the original CA still works");
    // A node can still join after the CA rotation.
    let (ok, line) = run(&site.admin, "quicraft token node 2>/dev/null");
    assert!(ok, "{line}");
    let _fourth = site.machines.start(4, line.trim());
    run_until(&site.admin, "quicraft member list", |list| voters(list) == 4);
}

const PAUSE: Duration = Duration::from_millis(50);

#[test]
fn the_nodes_of_a_local_cluster_rotate_the_ca_in_their_shared_directory() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Supervisor::start(dir.path());
    cluster.wait_until_complete();
    let rotate = "quicraft ca add && quicraft ca use --now && quicraft cert renew && \
                  quicraft ca drop --now";
    for _ in 0..3 {
        run_until(dir.path(), "quicraft status --check", |_| true);
        let (succeeded, output) = run(dir.path(), rotate);
        assert!(succeeded, "{output}");
    }
    run_until(dir.path(), "quicraft status --check", |_| true);
}
