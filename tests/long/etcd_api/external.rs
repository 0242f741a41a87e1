//! The etcd port with certificates from an existing PKI.
//!
//! The files in `openssl` were created with the defaults of OpenSSL 3.0: a self-signed RSA
//! certificate with a PKCS#1 key, and X.509 v1 certificates with a SEC1 key.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use harness::rpc::Connection;
use harness::web::free_address;
use harness::{Cluster, until};
use quicraft::pki::{Authority, Issue, Role};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, RevokedCertParams, SanType, date_time_ymd,
};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme, SupportedProtocolVersion};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

const FILES: &str = "etcd_cert = \"server.crt\"\netcd_key = \"server.key\"\netcd_ca = \"ca.pem\"\n";
const PUT: &str = "key: \"k\" value: \"v\"";
const DENIED: &str = "error 7: etcdserver: permission denied\n";

/// A certificate chain and its key, in PEM format.
struct Pem(String, String);

impl Pem {
    fn read(cert: &Path, key: &Path) -> Pem {
        Pem(fs::read_to_string(cert).unwrap(), fs::read_to_string(key).unwrap())
    }

    fn install(&self, cluster: &Cluster) {
        fs::write(cluster.path("server.crt"), &self.0).unwrap();
        fs::write(cluster.path("server.key"), &self.1).unwrap();
    }

    fn chain(&self) -> Vec<CertificateDer<'static>> {
        CertificateDer::pem_slice_iter(self.0.as_bytes()).map(Result::unwrap).collect()
    }
}

struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    /// Creates a CA, and writes the files that [`FILES`] refers to.
    fn install(cluster: &Cluster) -> Ca {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = Ca(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap());
        fs::write(cluster.path("ca.pem"), ca.0.pem()).unwrap();
        ca.issue("server", |_| {}).install(cluster);
        ca
    }

    fn issue(&self, name: &str, adjust: impl FnOnce(&mut CertificateParams)) -> Pem {
        let mut params = CertificateParams::new(["app.example".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        adjust(&mut params);
        let key = KeyPair::generate().unwrap();
        Pem(params.signed_by(&key, &self.0).unwrap().pem(), key.serialize_pem())
    }

    /// A revocation list in DER format.
    fn revoke(&self, serial: u64) -> Vec<u8> {
        let revoked = RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: serial.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.0).unwrap().der().to_vec()
    }
}

/// Accepts any server. The tests compare the server's certificate themselves.
#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider().signature_verification_algorithms.supported_schemes()
    }
}

async fn dial(
    address: SocketAddr,
    client: &Pem,
    version: &'static SupportedProtocolVersion,
) -> Option<TlsStream<TcpStream>> {
    let key = PrivateKeyDer::from_pem_slice(client.1.as_bytes()).unwrap();
    let key = default_provider().key_provider.load_private_key(key).unwrap();
    let key = SingleCertAndKey::from(CertifiedKey::new(client.chain(), key));
    let settings = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_protocol_versions(&[version])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer))
        .with_client_cert_resolver(Arc::new(key));
    let stream = TcpStream::connect(address).await.unwrap();
    TlsConnector::from(Arc::new(settings)).connect(address.ip().into(), stream).await.ok()
}

/// Whether the port responds to a request from this client.
async fn is_served(
    address: SocketAddr,
    client: &Pem,
    version: &'static SupportedProtocolVersion,
) -> bool {
    let Some(mut stream) = dial(address, client, version).await else { return false };
    // Ignore errors: in TLS 1.3, a client learns only after the handshake that it was rejected.
    let _ = stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").await;
    let mut response = String::new();
    let _ = stream.read_to_string(&mut response).await;
    response.starts_with("HTTP/1")
}

async fn connect(address: SocketAddr, client: &Pem) -> Connection {
    Connection::from_stream(dial(address, client, &TLS13).await.unwrap()).await
}

/// Calls a method until its result is not `Unavailable`.
async fn call(client: &mut Connection, method: &str, request: &str) -> String {
    until(method, async || {
        Some(client.call(method, request).await.unwrap()).filter(|it| !it.starts_with("error 14"))
    })
    .await
}

/// Starts the nodes, each with an etcd port, and returns the addresses of those ports.
async fn start(cluster: &mut Cluster) -> Vec<SocketAddr> {
    let addresses: Vec<_> = (0..cluster.len()).map(|_| free_address()).collect();
    for (i, address) in addresses.iter().enumerate() {
        cluster.spawn_with(i, &["--etcd-listen", &address.to_string()]);
    }
    cluster.leader().await;
    for address in &addresses {
        until("the etcd port", async || TcpStream::connect(address).await.ok()).await;
    }
    addresses
}

#[tokio::test]
async fn the_common_name_is_the_etcd_user_on_every_node() {
    const NAME: &str = "system:node:Host_1.example";
    let mut cluster = Cluster::builder().size(3).settings(FILES).prepare();
    let ca = Ca::install(&cluster);
    let addresses = start(&mut cluster).await;
    let mut root = connect(addresses[0], &ca.issue("root", |_| {})).await;
    for (method, request) in [
        ("Auth/UserAdd", "name: \"root\" password: \"r\"".to_owned()),
        ("Auth/UserGrantRole", "user: \"root\" role: \"root\"".to_owned()),
        ("Auth/RoleAdd", "name: \"k\"".to_owned()),
        ("Auth/RoleGrantPermission", "name: \"k\" perm: {permType: WRITE key: \"k\"}".to_owned()),
        ("Auth/UserAdd", format!("name: \"{NAME}\" options: {{no_password: true}}")),
        ("Auth/UserGrantRole", format!("user: \"{NAME}\" role: \"k\"")),
        ("Auth/AuthEnable", String::new()),
    ] {
        let response = call(&mut root, method, &request).await;
        assert!(!response.contains("error") || response.contains("exists"), "{method}: {response}");
    }
    for address in addresses {
        let mut user = connect(address, &ca.issue(NAME, |_| {})).await;
        // A follower that has not applied `AuthEnable` would forward the put without a user.
        until("authentication on this node", async || {
            call(&mut user, "Auth/AuthStatus", "").await.contains("enabled:true").then_some(())
        })
        .await;
        let written = call(&mut user, "KV/Put", PUT).await;
        assert!(written.starts_with("PutResponse"), "{written}");
        assert_eq!(call(&mut user, "KV/Put", "key: \"other\"").await, DENIED);
        let mut unknown = connect(address, &ca.issue("n1", |_| {})).await;
        assert_eq!(call(&mut unknown, "KV/Put", PUT).await, DENIED);
    }
}

#[tokio::test]
async fn an_expiring_certificate_is_reported_by_its_common_name_until_it_is_replaced() {
    const NAME: &str = "app\"}\n\x1b[2J";
    const DAY: Duration = Duration::from_secs(86_400);
    let mut cluster = Cluster::builder().settings(FILES).prepare();
    let ca = Ca::install(&cluster);
    let address = start(&mut cluster).await[0];
    let old = ca.issue(NAME, |params| {
        params.not_before = (SystemTime::now() - 300 * DAY).into();
        params.not_after = (SystemTime::now() + 10 * DAY).into();
    });
    let until_printed = async |command: &[&str], text: &str| {
        until(text, async || {
            let output = String::from_utf8(cluster.cli(command).stdout).unwrap();
            assert!(!output.contains('\x1b'), "{output}");
            output.contains(text).then_some(())
        })
        .await;
    };
    assert!(is_served(address, &old, &TLS13).await);
    until_printed(&["status"], "[2J at 127.0.0.1 expires in 9 days").await;
    until_printed(&["client", "list"], r#"app"}\n\x1b[2J"#).await;
    until_printed(&["client", "list"], "expiring").await;
    let client = cluster.client().await;
    until("the metric", async || {
        let metrics = client.metrics(1).await.ok()?;
        String::from_utf8_lossy(&metrics)
            .contains(r#"{client="app\"}\\n\\u{1b}[2J"}"#)
            .then_some(())
    })
    .await;

    // This certificate is valid until the year 4096.
    assert!(is_served(address, &ca.issue(NAME, |_| {}), &TLS13).await);
    until_printed(&["client", "list"], "4096-01-01").await;
    cluster.until_status(&[], |it| it.code == Some(0) && !it.contains("expires")).await;
}

#[tokio::test]
async fn the_client_list_follows_the_external_files() {
    let mut cluster = Cluster::builder().settings(&format!("{FILES}etcd_crl = \"crl\"")).prepare();
    let ca = Ca::install(&cluster);
    fs::write(cluster.path("crl"), ca.revoke(1)).unwrap();
    let address = start(&mut cluster).await[0];
    let app = ca.issue("app", |params| params.serial_number = Some(200.into()));
    call(&mut connect(address, &app).await, "KV/Put", PUT).await;
    let until_listed = async |state: &str| {
        until(state, async || {
            let list = String::from_utf8(cluster.cli(&["client", "list"]).stdout).unwrap();
            list.lines().any(|row| row.starts_with("app ") && row.contains(state)).then_some(())
        })
        .await;
    };
    until_listed("valid").await;
    assert_eq!(cluster.cli(&["cert", "revoke", "app"]).status.code(), Some(4));
    fs::write(cluster.path("crl"), ca.revoke(200)).unwrap();
    until_listed("revoked").await;
    Ca::install(&cluster);
    until_listed("untrusted").await;
}

#[tokio::test]
async fn a_confinement_applies_to_the_common_name() {
    let mut cluster = Cluster::builder().settings(FILES).prepare();
    let ca = Ca::install(&cluster);
    let address = start(&mut cluster).await[0];
    let mut app = connect(address, &ca.issue("app", |_| {})).await;
    let grant = ["client", "grant", "app", "--prefix", "k"];
    until("a grant", async || cluster.cli(&grant).status.success().then_some(())).await;
    assert!(call(&mut app, "KV/Put", PUT).await.starts_with("PutResponse"));
    assert_eq!(call(&mut app, "KV/Put", "key: \"other\"").await, DENIED);
    assert_eq!(call(&mut app, "Auth/RoleAdd", "name: \"more\"").await, DENIED);
    cluster.until_audited(serde_json::json!({"client": "app", "result": "denied"})).await;
    until("the author", async || {
        let history = cluster.cli(&["history", "k"]).stdout;
        String::from_utf8_lossy(&history).contains("\tapp\tput\t").then_some(())
    })
    .await;
}

#[tokio::test]
async fn external_and_cluster_identities_are_never_confused() {
    let mut cluster =
        Cluster::builder().settings(&format!("{FILES}etcd_role = \"readwrite\"")).prepare();
    let ca = Ca::install(&cluster);
    let certs = cluster.path("certs");
    let authority = Authority::load(&certs).unwrap();
    authority.issue_client("reader", Role::ReadOnly, Issue::default()).unwrap();
    let reader = Pem::read(&certs.join("reader.crt"), &certs.join("reader.key"));
    let address = start(&mut cluster).await[0];
    assert!(!is_served(address, &reader, &TLS13).await, "only etcd_ca is trusted");

    let uri = format!("quicraft://{}/client/client?role=admin", authority.cluster());
    let uri = SanType::URI(uri.try_into().unwrap());
    let with_uri = ca.issue("client", |params| params.subject_alt_names.push(uri));
    assert!(!is_served(address, &with_uri, &TLS13).await);

    let both = ca.0.pem() + &fs::read_to_string(certs.join("ca.crt")).unwrap();
    fs::write(cluster.path("ca.pem"), both).unwrap();
    assert_eq!(call(&mut connect(address, &reader).await, "KV/Put", PUT).await, DENIED);
    until("the revocation", async || {
        cluster.cli(&["cert", "revoke", "reader"]).status.success().then_some(())
    })
    .await;
    until("a rejection", async || (!is_served(address, &reader, &TLS13).await).then_some(())).await;
    for name in ["reader", "client", "n1"] {
        let mut namesake = connect(address, &ca.issue(name, |_| {})).await;
        assert!(call(&mut namesake, "KV/Put", PUT).await.starts_with("PutResponse"), "{name}");
        assert_eq!(call(&mut namesake, "Cluster/MemberRemove", "ID: 1").await, DENIED, "{name}");
    }
}

#[tokio::test]
async fn rotated_files_are_reloaded_and_a_revoked_client_is_disconnected() {
    let mut cluster =
        Cluster::builder().settings(&format!("{FILES}etcd_crl = \"crl.der\"")).prepare();
    let old = Ca::install(&cluster);
    fs::write(cluster.path("crl.der"), old.revoke(1)).unwrap();
    let address = start(&mut cluster).await[0];
    let client = old.issue("app", |params| params.serial_number = Some(200_u64.into()));
    let presented = async |client: &Pem| {
        let stream = dial(address, client, &TLS13).await.unwrap();
        stream.get_ref().1.peer_certificates().unwrap().to_vec()
    };
    let first = presented(&client).await;
    let next = old.issue("server", |_| {});
    fs::write(cluster.path("server.crt"), &next.0).unwrap();
    assert_eq!(presented(&client).await, first, "the key has not been replaced yet");
    next.install(&cluster);
    assert_eq!(presented(&client).await, next.chain());

    let mut open = connect(address, &client).await;
    assert!(call(&mut open, "KV/Put", PUT).await.starts_with("PutResponse"));
    fs::write(cluster.path("crl.der"), old.revoke(200)).unwrap();
    assert!(!is_served(address, &client, &TLS13).await);
    until("a closed connection", async || open.call("KV/Range", "key: \"k\"").await.err()).await;

    let new = Ca::install(&cluster);
    assert!(is_served(address, &new.issue("app", |_| {}), &TLS13).await);
    assert!(!is_served(address, &old.issue("app", |_| {}), &TLS13).await);
}

#[tokio::test]
async fn a_connection_outlives_its_certificate_until_it_is_revoked() {
    let mut cluster =
        Cluster::builder().settings(&format!("{FILES}etcd_crl = \"crl.der\"")).prepare();
    let ca = Ca::install(&cluster);
    fs::write(cluster.path("crl.der"), ca.revoke(1)).unwrap();
    let address = start(&mut cluster).await[0];
    let client = ca.issue("app", |params| {
        params.serial_number = Some(200_u64.into());
        params.not_after = (SystemTime::now() + Duration::from_secs(6)).into();
    });
    let mut open = connect(address, &client).await;
    until("the expiry", async || (!is_served(address, &client, &TLS13).await).then_some(())).await;

    // After two other revocations, every connection has been verified again.
    for serial in [201_u64, 202] {
        let other = ca.issue("other", |params| params.serial_number = Some(serial.into()));
        let mut other = connect(address, &other).await;
        assert!(call(&mut other, "KV/Put", PUT).await.starts_with("PutResponse"));
        fs::write(cluster.path("crl.der"), ca.revoke(serial)).unwrap();
        until("a closed connection", async || other.call("KV/Put", PUT).await.err()).await;
    }
    assert!(call(&mut open, "KV/Put", PUT).await.starts_with("PutResponse"));
    fs::write(cluster.path("crl.der"), ca.revoke(200)).unwrap();
    until("a closed connection", async || open.call("KV/Put", PUT).await.err()).await;
}

#[tokio::test]
async fn names_and_tls_versions_can_be_restricted_on_the_etcd_and_metrics_ports() {
    let metrics = free_address();
    let settings = format!(
        "{FILES}etcd_allowed_names = \"a,b\"\netcd_allowed_hosts = \"app.example\"\n\
         etcd_tls_min = \"1.3\"\netcd_metrics_listen = \"https://{metrics}\""
    );
    let mut cluster = Cluster::builder().settings(&settings).prepare();
    let ca = Ca::install(&cluster);
    for address in [start(&mut cluster).await[0], metrics] {
        assert!(is_served(address, &ca.issue("b", |_| {}), &TLS13).await);
        assert!(!is_served(address, &ca.issue("b", |_| {}), &TLS12).await);
        assert!(!is_served(address, &ca.issue("c", |_| {}), &TLS13).await);
        let without_host = ca.issue("a", |params| params.subject_alt_names.clear());
        assert!(!is_served(address, &without_host, &TLS13).await);
        let expired = ca.issue("a", |params| params.not_after = date_time_ymd(2020, 1, 1));
        assert!(!is_served(address, &expired, &TLS13).await);
    }
}

#[tokio::test]
async fn certificates_with_the_defaults_of_openssl_are_accepted() {
    let dir = Path::new("tests/long/etcd_api/openssl");
    let read = |cert: &str, key: &str| Pem::read(&dir.join(cert), &dir.join(key));
    let mut cluster = Cluster::builder().settings(FILES).prepare();
    let self_signed = read("ca.crt", "ca.key");
    self_signed.install(&cluster);
    fs::write(cluster.path("ca.pem"), &self_signed.0).unwrap();
    let address = start(&mut cluster).await[0];
    let v1 = read("v1.crt", "v1.key");
    let wrong_key = Pem(v1.0.clone(), KeyPair::generate().unwrap().serialize_pem());
    for version in [&TLS12, &TLS13] {
        assert!(is_served(address, &self_signed, version).await);
        assert!(is_served(address, &v1, version).await);
        assert!(!is_served(address, &read("v1-other-ca.crt", "v1.key"), version).await);
        assert!(!is_served(address, &wrong_key, version).await);
    }
    v1.install(&cluster);
    let stream = dial(address, &v1, &TLS13).await.unwrap();
    assert_eq!(stream.get_ref().1.peer_certificates().unwrap(), v1.chain());
}

#[test]
fn an_unusable_file_stops_the_start_with_its_name() {
    let cluster = Cluster::builder().settings(FILES).prepare();
    let ca = Ca::install(&cluster);
    fs::write(cluster.path("server.key"), ca.issue("other", |_| {}).1).unwrap();
    for flags in [&[][..], &["--check"][..]] {
        let output = cluster.node_command(0).args(flags).output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(text.contains("cannot use server.key: it is not the key of server.crt"), "{text}");
        assert_eq!(output.status.code(), Some(2));
    }
}
