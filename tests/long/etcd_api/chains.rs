//! Compares the etcd port with a real etcd on generated client chains: whether the client is
//! accepted, and as which user.
//!
//! The rules depend on the version of Go that built etcd, so the test runs etcd only if `ETCD_3_7`
//! has its path. `CHAIN_SEED` is then the first seed, `CHAINS` is their number, and
//! `UPDATE_GOLDENFILES=1` records etcd's results. Otherwise, the test uses the recorded results.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;

use harness::chains::{Chain, NAMES, Template, der, pem, sequence};
use harness::drop_in::DropIn;
use harness::rpc::Connection;
use harness::web::free_address;
use harness::{binary, test_size, until};
use quicraft::tls::{External, ExternalFiles, describe};
use rcgen::KeyPair;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// A member that requires client certificates, and has the users of [`Chain::USERS`].
struct Server {
    member: DropIn,
    address: SocketAddr,
    ca: Vec<u8>,
}

impl Server {
    async fn start(program: &str, chains: &[Chain]) -> Server {
        let (mut member, address) = (DropIn::new("n1"), free_address());
        let ca = Template::ca("ca");
        let own = Template::leaf("root").with(NAMES, false, sequence([der(0x87, &[127, 0, 0, 1])]));
        let (ca, certificate) = (ca.self_signed(), own.signed_by(&ca));
        let trusted: String = chains.iter().map(|chain| pem(&chain.trusted)).collect();
        fs::write(member.path("ca.crt"), trusted + &pem(std::slice::from_ref(&ca))).unwrap();
        fs::write(member.path("own.crt"), pem(std::slice::from_ref(&certificate))).unwrap();
        fs::write(member.path("own.key"), own.key.serialize_pem()).unwrap();
        let flags = format!(
            "--listen-client-urls=https://{address} --advertise-client-urls=https://{address} \
             --cert-file=own.crt --key-file=own.key --trusted-ca-file=ca.crt --client-cert-auth"
        );
        member.flags.extend(flags.split(' ').map(str::to_owned));
        member.start(program);
        member.logs("ready to serve client requests").await;

        let server = Server { member, address, ca };
        let dial =
            async || server.dial(std::slice::from_ref(&certificate), &own.key, &TLS13, "h2").await;
        let mut root = Connection::from_stream(until("the etcd port", dial).await).await;
        for user in Chain::USERS.into_iter().chain(["root"]) {
            let add = format!("name: \"{user}\" options: {{no_password: true}}");
            let grant = format!("user: \"{user}\" role: \"root\"");
            for (method, request) in [("Auth/UserAdd", add), ("Auth/UserGrantRole", grant)] {
                let response = root.call(method, &request).await.unwrap();
                assert!(!response.starts_with("error"), "{method}: {response}");
            }
        }
        assert!(!root.call("Auth/AuthEnable", "").await.unwrap().starts_with("error"));
        server
    }

    async fn dial(
        &self,
        chain: &[Vec<u8>],
        key: &KeyPair,
        version: &'static SupportedProtocolVersion,
        protocol: &str,
    ) -> Option<TlsStream<TcpStream>> {
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let key = default_provider().key_provider.load_private_key(key).unwrap();
        let key = CertifiedKey::new(chain.iter().cloned().map(Into::into).collect(), key);
        let mut roots = RootCertStore::empty();
        roots.add(self.ca.clone().into()).unwrap();
        let mut config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        config.alpn_protocols = vec![protocol.into()];
        let stream = TcpStream::connect(self.address).await.ok()?;
        stream.set_nodelay(true).unwrap();
        TlsConnector::from(Arc::new(config)).connect(self.address.ip().into(), stream).await.ok()
    }

    /// Returns `user` if the client is one of the users, and otherwise `unknown` or `rejected`.
    async fn result(&self, chain: &Chain) -> &'static str {
        let version = if chain.seed.is_multiple_of(4) { &TLS12 } else { &TLS13 };
        let dial =
            async |protocol| self.dial(&chain.presented, &chain.key, version, protocol).await;
        let Some(mut stream) = dial("http/1.1").await else { return "rejected" };
        // Ignore errors: in TLS 1.3, a client learns only after the handshake that it was rejected.
        let _ = stream.write_all(b"GET /version HTTP/1.0\r\n\r\n").await;
        if stream.read_u8().await.is_err() {
            return "rejected";
        }
        let mut client = Connection::from_stream(dial("h2").await.unwrap()).await;
        let response = client.call("KV/Range", "key: \"k\" serializable: true").await.unwrap();
        if response.starts_with("RangeResponse") { "user" } else { "unknown" }
    }

    /// The reason that Quicraft logs for a rejected chain.
    fn reason(&self, chain: &Chain) -> String {
        let files = ExternalFiles { ca: Some(self.member.path("ca.crt")), ..Default::default() };
        let chain: Vec<_> =
            chain.presented.iter().map(|it| CertificateDer::from(&it[..])).collect();
        let external = External::load(&files).unwrap();
        describe(&external.verify_client(&chain[0], &chain[1..], UnixTime::now()).unwrap_err())
    }
}

/// Runs etcd, and returns a line with the seed and the result for each chain.
async fn results_of_etcd(program: &str) -> String {
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let first = number("CHAIN_SEED", 0);
    let seeds: Vec<u64> = (first..first + number("CHAINS", test_size(800, 4000))).collect();
    let mut lines = String::new();
    for batch in seeds.chunks(BATCH) {
        let chains: Vec<_> = batch.iter().copied().map(Chain::generate).collect();
        let etcd = Server::start(program, &chains).await;
        for chain in &chains {
            lines.push_str(&format!("{} {}\n", chain.seed, etcd.result(chain).await));
        }
    }
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(RECORDED, &lines).unwrap();
    }
    lines
}

#[tokio::test]
async fn no_chain_is_accepted_that_etcd_rejects_and_every_other_difference_is_explained() {
    let lines = match std::env::var("ETCD_3_7") {
        Ok(program) => results_of_etcd(&program).await,
        Err(_) => fs::read_to_string(RECORDED).unwrap(),
    };
    let results: Vec<_> = lines.lines().map(|line| line.split_once(' ').unwrap()).collect();
    let mut counts = BTreeMap::<String, usize>::new();
    let mut failures = Vec::new();
    for batch in results.chunks(BATCH) {
        let chains = batch.iter().map(|(seed, _)| Chain::generate(seed.parse().unwrap()));
        let chains: Vec<_> = chains.collect();
        let node = Server::start(binary(), &chains).await;
        for (chain, &(seed, expected)) in chains.iter().zip(batch) {
            let found = node.result(chain).await;
            let mut outcome = format!("etcd: {expected}, Quicraft: {found}");
            if found == "rejected" && expected != found {
                outcome = format!("{outcome}, because {}", node.reason(chain));
            }
            if expected != found && !Chain::DIFFERENCES.iter().any(|it| outcome.contains(it)) {
                failures.push(format!("seed {seed}: {outcome}"));
            }
            *counts.entry(outcome).or_default() += 1;
        }
    }
    println!("{counts:#?}");
    assert!(failures.is_empty(), "{failures:#?}");
    assert!(counts.contains_key("etcd: user, Quicraft: user"));
}

const RECORDED: &str = "tests/etcd/chains.txt";
/// The number of chains per server. The names of their CAs must fit in one handshake message.
const BATCH: usize = 400;
