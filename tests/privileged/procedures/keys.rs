//! Copies of private keys, and whether a node's ports accept them.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use harness::{WAIT_TIMEOUT, until};
use quicraft::pki::{Credentials, node_dns_name};
use quicraft::quic::{Error, PortKind, client_endpoint, dial};
use quinn::ConnectionError;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// The PEM files of a node or client.
#[derive(Clone)]
pub(super) struct KeyCopy {
    pub(super) name: String,
    pub(super) authorities: String,
    pub(super) certificate: String,
    key: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Port {
    Native = 7001,
    Peer = 7101,
    Etcd = 2379,
}

impl KeyCopy {
    pub(super) fn read(certs: &Path, name: &str) -> Option<KeyCopy> {
        let read = |file: &str| fs::read_to_string(certs.join(file)).ok();
        Some(KeyCopy {
            name: name.to_owned(),
            authorities: read("ca.crt")?,
            certificate: read(&format!("{name}.crt"))?,
            key: read(&format!("{name}.key"))?,
        })
    }

    /// The ports of the node on this machine that complete a TLS handshake with the key.
    pub(super) async fn accepting_ports(&self, node: &str, machine: usize) -> Vec<Port> {
        let credentials =
            match Credentials::from_pem(&self.authorities, &self.certificate, &self.key) {
                Err(quicraft::pki::Error::KeyMismatch { .. }) => return Vec::new(),
                loaded => loaded.unwrap(),
            };
        let mut ports = Vec::new();
        for port in [Port::Native, Port::Peer, Port::Etcd] {
            let address = SocketAddr::from(([10, 0, 0, machine as u8], port as u16));
            let is_accepted = match port {
                Port::Native => quic_accepts(address, node, &credentials, PortKind::Client).await,
                Port::Peer => quic_accepts(address, node, &credentials, PortKind::Peer).await,
                Port::Etcd => {
                    self.tcp_accepts(address, node_dns_name(&credentials.identity().cluster, node))
                }
            };
            if is_accepted {
                ports.push(port);
            }
        }
        ports
    }

    fn tcp_accepts(&self, address: SocketAddr, server_name: String) -> bool {
        let parse =
            |pem: &str| Vec::from_iter(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(parse(&self.authorities));
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let config = builder.with_root_certificates(roots);
        let config = config.with_client_auth_cert(parse(&self.certificate), key).unwrap();
        let tls = ClientConnection::new(Arc::new(config), server_name.try_into().unwrap()).unwrap();
        let socket = TcpStream::connect(address).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let mut stream = StreamOwned::new(tls, socket);
        stream.write_all(b"GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n").is_ok()
            && stream.read_exact(&mut [0]).is_ok()
    }
}

async fn quic_accepts(address: SocketAddr, node: &str, own: &Credentials, kind: PortKind) -> bool {
    let endpoint = client_endpoint().unwrap();
    let dialed =
        until("a handshake", async || match dial(&endpoint, address, node, own, kind).await {
            Err(Error::TimedOut { .. }) => None,
            dialed => Some(dialed),
        });
    let Ok(connection) = dialed.await else { return false };
    // In TLS 1.3, the client finishes its handshake before the server has verified its certificate.
    until("the server's verdict", async || match connection.close_reason() {
        _ if connection.stats().frame_rx.handshake_done > 0 => Some(true),
        reason => Some(matches!(reason?, ConnectionError::ApplicationClosed(_))),
    })
    .await
}
