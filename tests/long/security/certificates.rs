//! Certificates in a running cluster: expiry warnings, renewal without a restart, and closing of
//! connections whose certificate has expired.
//!
//! Modes: native only, because these certificates come from Quicraft's CA. `etcd_cluster` and
//! `launchers::settings` cover external certificates.

use std::fs::{self};
use std::time::{Duration, Instant, SystemTime};

use harness::ports::free_port;
use harness::short_lived::{replace, shorten};
use harness::{Cluster, WAIT_TIMEOUT, until};
use quicraft::pki::Credentials;
use quicraft::quic::{PortKind, client_endpoint, dial};
use rustix::process::Signal;
use serde_json::Value;

/// A short certificate lifetime that still lets a busy machine start a cluster.
const SHORT: Duration = Duration::from_secs(20);

/// Waits until a certificate has expired.
async fn wait_for_expiry(expiry: SystemTime) {
    while let Ok(left) = expiry.duration_since(SystemTime::now()) {
        tokio::time::sleep(left + Duration::from_millis(10)).await;
    }
    // A certificate is still valid during its last second.
    tokio::time::sleep(Duration::from_secs(1)).await;
}

async fn wait_for_log(cluster: &Cluster, node: usize, text: &str) {
    until(text, async || cluster.log(node).contains(text).then_some(())).await;
}

#[tokio::test]
async fn a_renewed_node_stays_connected_and_an_expired_one_is_disconnected() {
    let mut cluster = Cluster::builder().size(3).prepare();
    let certs = cluster.path("certs");
    shorten(&certs, "n2", SHORT);
    let expiry = shorten(&certs, "n3", SHORT);
    (0..3).for_each(|i| cluster.spawn(i));
    cluster.leader().await;
    let client = cluster.client().await;
    client.put("before", "1").await.unwrap();
    wait_for_log(&cluster, 1, "n2's certificate expires today").await;
    assert!(!cluster.log(0).contains("expires"), "{}", cluster.log(0));
    let finding = "n2's certificate expires today";
    let text = cluster.until_status(&[], |it| it.stdout.contains(finding)).await.stdout;
    assert!(!text.contains("n1's certificate"), "{text}");
    let json = cluster.cli(&["status", "-o", "json"]).stdout;
    let json: Value = serde_json::from_slice(&json).unwrap();
    assert!(json["nodes"][0]["certificates"][0]["days_left"].as_i64().unwrap() > 300, "{json}");
    assert_eq!(json["nodes"][1]["certificates"][0]["days_left"], 0, "{json}");

    let renewed = cluster.cli(&["cert", "renew", "n2"]);
    assert!(renewed.status.success(), "{renewed:?}");
    cluster.signal(1, Signal::HUP);
    wait_for_log(&cluster, 1, "reloaded certificates;").await;
    wait_for_expiry(expiry).await;

    wait_for_log(&cluster, 2, "n3's certificate has expired").await;
    // n1 and n2 form a quorum without n3, and n2 was never restarted.
    client.put("after", "2").await.unwrap();
    let n1_and_n2 = async || {
        let one = client.get_local("after", Some(1)).await.ok()??;
        let two = client.get_local("after", Some(2)).await.ok()??;
        (one == two).then_some(())
    };
    until("n1 and n2 have applied the write", n1_and_n2).await;
    let is_expired = |line: &str| line.starts_with("n3: ") && line.contains("expired");
    cluster.until_status(&[], |it| it.stdout.lines().any(is_expired)).await;
    assert!(cluster.log(1).contains("has expired") || cluster.log(0).contains("has expired"));

    // Without SIGHUP, n3 still detects its renewed certificate and reconnects.
    assert!(cluster.cli(&["cert", "renew", "n3", "--new-key"]).status.success());
    wait_for_log(&cluster, 2, "reloaded certificates;").await;
    let fresh = cluster.client().await;
    until("n3 is back", async || fresh.get_local("after", Some(3)).await.ok()?).await;
    // The data directory stays valid after the node's private key has changed.
    cluster.term(2).await;
    cluster.spawn(2);
    cluster.converge().await;
}

#[tokio::test]
async fn a_client_is_disconnected_on_expiry_and_reconnects_after_renewal() {
    let cluster = Cluster::start(1).await;
    let certs = cluster.path("certs");
    let lifetime = Duration::from_secs(5);
    let expiry = shorten(&certs, "client", lifetime);
    let credentials = Credentials::load(&certs, "client").unwrap();
    let endpoint = client_endpoint().unwrap();
    let address = cluster.endpoint(0).parse().unwrap();
    let connection = dial(&endpoint, address, "n1", &credentials, PortKind::Client).await.unwrap();
    let client = cluster.client().await;
    client.put("key", "1").await.unwrap();

    let reason = tokio::time::timeout(WAIT_TIMEOUT, connection.closed()).await.unwrap().to_string();
    let late = SystemTime::now().duration_since(expiry - Duration::from_secs(1));
    assert!(late.is_ok(), "the connection was closed before the certificate expired");
    assert!(reason.contains("certificate of client has expired"), "{reason}");
    // Log lines are written asynchronously.
    wait_for_log(&cluster, 0, "certificate of client has expired").await;

    // New connections are rejected too, and repeated attempts are logged only once.
    for _ in 0..3 {
        if let Ok(refused) = dial(&endpoint, address, "n1", &credentials, PortKind::Client).await {
            refused.closed().await;
        }
    }
    wait_for_log(&cluster, 0, "refused by this side: ").await;
    assert_eq!(cluster.log(0).matches("refused by this side").count(), 1, "{}", cluster.log(0));

    assert!(cluster.cli(&["cert", "renew", "client"]).status.success());
    client.put("key", "2").await.unwrap();
    assert_eq!(client.get("key").await.unwrap().unwrap().bytes, "2");
}

#[tokio::test]
async fn invalid_certificates_are_not_reloaded_and_are_logged_once() {
    let cluster = Cluster::start(1).await;
    let path = cluster.path("certs/n1.crt");
    let good = fs::read(&path).unwrap();
    replace(&path, b"no certificate");
    cluster.signal(0, Signal::HUP);
    wait_for_log(&cluster, 0, "cannot reload certificates, keeping the old ones").await;
    let client = cluster.client().await;
    client.put("key", "1").await.unwrap();
    // Later polls of the certificate files do not log the error again.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let log = cluster.log(0);
    assert_eq!(log.matches("cannot reload certificates").count(), 1, "{log}");
    assert!(log.contains("n1.crt"), "{log}");
    replace(&path, &good);
    wait_for_log(&cluster, 0, "certificates are unchanged").await;
}

#[tokio::test]
async fn removing_a_ca_closes_the_connections_that_depend_on_it() {
    let cluster = Cluster::start(1).await;
    let certs = cluster.path("certs");
    let credentials = Credentials::load(&certs, "client").unwrap();
    let endpoint = client_endpoint().unwrap();
    let address = cluster.endpoint(0).parse().unwrap();
    let connection = dial(&endpoint, address, "n1", &credentials, PortKind::Client).await.unwrap();

    // Create a second CA for the same cluster, and use it to reissue the node's certificate.
    let read = |file: &str| fs::read_to_string(certs.join(file)).unwrap();
    let uri = format!("quicraft://{}/ca", credentials.identity().cluster);
    let mut params = rcgen::CertificateParams::new(vec![]).unwrap();
    params.subject_alt_names.push(rcgen::SanType::URI(uri.try_into().unwrap()));
    params.distinguished_name.push(rcgen::DnType::CommonName, "the second CA");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
    params.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
    let key = rcgen::KeyPair::generate().unwrap();
    let key_pem = key.serialize_pem();
    let authority = rcgen::CertifiedIssuer::self_signed(params, key).unwrap();
    let old = read("ca.crt");
    let new = authority.pem();
    let old_key = read("ca.key");
    replace(&certs.join("ca.key"), key_pem.as_bytes());
    {
        use std::os::unix::fs::PermissionsExt;
        let owner_only = fs::Permissions::from_mode(0o600);
        fs::set_permissions(certs.join("ca.key"), owner_only).unwrap();
    }
    // Trust both CAs during the transition.
    replace(&certs.join("ca.crt"), format!("{new}{old}").as_bytes());
    shorten(&certs, "n1", Duration::from_secs(3600));
    cluster.signal(0, Signal::HUP);
    wait_for_log(&cluster, 0, "reloaded certificates;").await;
    assert!(connection.close_reason().is_none(), "{:?}", connection.close_reason());
    assert_ne!(old_key, key_pem);

    replace(&certs.join("ca.crt"), new.as_bytes());
    cluster.signal(0, Signal::HUP);
    let reason = tokio::time::timeout(WAIT_TIMEOUT, connection.closed()).await.unwrap().to_string();
    assert!(reason.contains("is no longer trusted"), "{reason}");
}

#[tokio::test]
async fn sighup_does_not_stop_a_joining_node() {
    let mut cluster = Cluster::builder().configure();
    cluster.spawn_with(0, &["--join", "127.0.0.1:9"]);
    until("the first join attempt", async || {
        cluster.log(0).contains("not yet joined").then_some(())
    })
    .await;
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(1) {
        cluster.signal(0, Signal::HUP);
        assert!(cluster.is_running(0), "the node exited on SIGHUP");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn an_expired_ca_next_to_a_valid_one_only_causes_a_warning() {
    let mut cluster = Cluster::builder().prepare();
    let path = cluster.path("certs/ca.crt");
    let good = fs::read_to_string(&path).unwrap();
    let uri = "quicraft://test-00c0ffee/ca".to_owned();
    let mut params = rcgen::CertificateParams::new(vec![]).unwrap();
    params.subject_alt_names.push(rcgen::SanType::URI(uri.try_into().unwrap()));
    params.distinguished_name.push(rcgen::DnType::CommonName, "the \x1b[31mold one");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(2021, 1, 1);
    let old = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
    replace(&path, format!("{old}{good}").as_bytes());
    cluster.spawn(0);
    cluster.leader().await;
    wait_for_log(&cluster, 0, "certificate 1 in certs/ca.crt").await;
    let put = cluster.cli(&["put", "key", "1"]);
    let warning = String::from_utf8(put.stderr).unwrap();
    assert!(put.status.success(), "{warning}");
    for text in [cluster.log(0), warning] {
        assert!(text.contains("old one") && text.contains("2021"), "{text}");
        assert!(!text.contains('\x1b'), "{text:?}");
    }
    // A reload also warns about the expired CA, here in second position in the file.
    replace(&path, format!("{good}{old}").as_bytes());
    cluster.signal(0, Signal::HUP);
    wait_for_log(&cluster, 0, "certificate 2 in certs/ca.crt").await;
    assert!(cluster.cli(&["get", "key"]).status.success());
}

#[tokio::test]
async fn a_reverse_link_is_closed_when_the_certificate_of_its_sender_expires() {
    // n2 cannot be dialed, so its only connection is the one that it has dialed to n1.
    let mut cluster = Cluster::builder().size(2).configure();
    let listed = format!("peer = \"{}\"", cluster.peer_endpoint(1));
    let unused = format!("peer = \"127.0.0.1:{}\"", free_port());
    for node in 0..2 {
        let path = cluster.path(&format!("n{}.toml", node + 1));
        fs::write(&path, fs::read_to_string(&path).unwrap().replace(&listed, &unused)).unwrap();
        assert!(cluster.node_command(node).arg("--init").status().unwrap().success());
    }
    shorten(&cluster.path("certs"), "n1", SHORT);
    (0..2).for_each(|node| cluster.spawn(node));
    wait_for_log(&cluster, 0, "n2 cannot be dialed").await;
    wait_for_log(&cluster, 1, "closing a connection: ").await;
}

#[test]
fn a_name_that_was_left_in_a_copied_configuration_is_reported() {
    let root = tempfile::tempdir().unwrap();
    let members = [1, 2].map(|id| {
        format!("[[members]]\nid = {id}\nname = 'n{id}'\n")
            + &format!("peer = '127.0.0.1:710{id}'\nclient = '127.0.0.1:700{id}'\n")
    });
    let config = format!("name = 'n1'\n{}", members.concat());
    std::fs::write(root.path().join("node.toml"), config).unwrap();
    let line = "quicraft cert init && quicraft cert node n2 && quicraft node --init";
    let (ok, output) = harness::documents::run(root.path(), line);
    assert!(!ok && output.contains("if this node is n2, set name = \"n2\""), "{output}");
}
