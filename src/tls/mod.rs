//! TLS client and server configuration and peer certificate verification, for both QUIC and TCP.
//!
//! [`Keyring`] holds the current credentials. A [`ServerVerifier`] records why it rejected a server
//! as a [`Rejection`], because TLS itself conveys only an alert number.
//!
//! `pki::chain` verifies chains. In addition, the verifiers require an identity from this
//! cluster that is allowed on the port and has the matching extended key usage. All checks run
//! during the handshake, so every open connection has passed them.

mod external;
mod failure;
mod handshake;
mod hosts;
mod keyring;
#[cfg(feature = "server")]
mod pinned;
#[cfg(feature = "server")]
mod policy;
mod rejection_log;
#[cfg(feature = "server")]
mod tcp;

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WantsServerCert};
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, CipherSuite, ConfigBuilder, DigitallySignedStruct, DistinguishedName,
    SignatureScheme, version::TLS13,
};

#[cfg(feature = "server")]
pub use external::ExternalKeyring;
#[cfg(feature = "storage")]
pub(crate) use external::load_certificates;
#[cfg(feature = "server")]
pub(crate) use external::serial_and_validity;
pub use external::{External, ExternalError, ExternalFiles, common_name};
pub(crate) use failure::describe_sent_alert;
pub use failure::{describe, describe_io};
pub use keyring::{
    CertificateInvalid, Keyring, LAST_SECOND, revalidate, revalidate_since, time_left,
};
#[cfg(feature = "server")]
pub use pinned::pinned_client;
#[cfg(feature = "server")]
pub use policy::{TlsPolicy, TlsVersion};
pub use rejection_log::RejectionLog;
#[cfg(feature = "server")]
pub use tcp::{ClientAuth, tcp_server};

use crate::lock::Mutex;
use crate::pki::{Certificate, Credentials, Identity, Problem, Trust};

/// The kind of a node's port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// The port for traffic between nodes. Clients are rejected.
    Peer,
    /// The port for clients. Nodes may use it too.
    Client,
}

/// Why the peer's certificate was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The certificate was issued by an untrusted CA.
    #[error("its certificate was not signed by this cluster's CA")]
    ForeignAuthority,
    /// The certificate has expired or is not valid yet.
    #[error("its certificate has expired or is not valid yet: renew it, or correct the clocks")]
    OutOfTime,
    /// The certificate was issued by a trusted CA, but for another cluster.
    #[error("it belongs to cluster {found}")]
    OtherCluster { found: String },
    /// A different node than the one that was dialed responded.
    #[error("it is node {found}, not {expected}: is the address correct?")]
    WrongNode { expected: String, found: String },
    /// A client certificate was presented where a node certificate is required.
    #[error("{found} is a client, but a node certificate is required")]
    NotANode { found: String },
    /// The certificate has no usable identity.
    #[error("its certificate {0}")]
    Problem(#[from] Problem),
    /// The certificate was revoked.
    #[error("its certificate was revoked")]
    Revoked,
    /// The chain or a signature is invalid.
    #[error("its certificate is invalid: {0}")]
    Invalid(String),
}

/// The crypto provider for QUIC: TLS 1.3, preferring AES-128-GCM for speed.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites.retain(|suite| suite.tls13().is_some());
    provider.cipher_suites.sort_by_key(|s| s.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// The provider for the side that dials, which offers only X25519. A server would ask for any
/// stronger group that is offered, at the cost of a round trip. A post-quantum key share also needs
/// two Initial packets, and those are rate limited ([`crate::quic`]).
fn client_provider() -> Arc<CryptoProvider> {
    let kx_groups = vec![aws_lc_rs::kx_group::X25519];
    Arc::new(CryptoProvider { kx_groups, ..Arc::unwrap_or_clone(provider()) })
}

/// The TLS server configuration for a port with this ALPN protocol.
///
/// # Errors
/// If rustls rejects the credentials.
pub fn server(
    kind: PortKind,
    protocol: &[u8],
    credentials: &Credentials,
) -> Result<rustls::ServerConfig, rustls::Error> {
    let verifier = ClientVerifier::new(kind, credentials);
    let builder = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(verifier));
    Ok(finish(builder, &[protocol], credentials))
}

/// Applies the settings that all ports share.
fn finish(
    builder: ConfigBuilder<rustls::ServerConfig, WantsServerCert>,
    protocols: &[&[u8]],
    credentials: &Credentials,
) -> rustls::ServerConfig {
    let key = SingleCertAndKey::from(credentials.key.clone());
    let mut tls = builder.with_cert_resolver(Arc::new(key));
    tls.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    // Disable resumption: a resumed session would reuse an identity that was verified long ago.
    tls.send_tls13_tickets = 0;
    tls.session_storage = Arc::new(NoServerSessionStorage {});
    tls.max_early_data_size = 0;
    tls
}

/// The TLS client configuration for this ALPN protocol.
///
/// # Errors
/// If rustls rejects the credentials.
pub fn client(
    protocol: &[u8],
    credentials: &Credentials,
    verifier: Arc<ServerVerifier>,
) -> Result<rustls::ClientConfig, rustls::Error> {
    let mut tls = rustls::ClientConfig::builder_with_provider(client_provider())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(credentials.key.clone())));
    tls.alpn_protocols = vec![protocol.to_vec()];
    tls.resumption = Resumption::disabled();
    tls.enable_early_data = false;
    Ok(tls)
}

/// Parses the peer's certificate, which is the first in its chain.
///
/// # Errors
/// [`Problem`] if the chain is empty, or the certificate has no usable identity.
pub fn certificate(chain: &[CertificateDer<'_>]) -> Result<Certificate, Problem> {
    Certificate::parse(chain.first().ok_or(Problem::Encoding)?)
}

/// Returns the identity in a certificate whose chain is already verified, after checking that it
/// belongs to `cluster`, has the right key usage, and has not been revoked.
fn verify_identity(der: &[u8], trust: &Trust, cluster: &str) -> Result<Identity, Rejection> {
    let certificate = Certificate::parse(der)?;
    let identity = certificate.identity()?;
    if identity.cluster != cluster {
        return Err(Rejection::OtherCluster { found: identity.cluster.clone() });
    }
    if trust.has_revoked(&certificate) {
        return Err(Rejection::Revoked);
    }
    Ok(identity.clone())
}

fn require_node(identity: &Identity) -> Result<(), Rejection> {
    if identity.is_node() {
        Ok(())
    } else {
        Err(Rejection::NotANode { found: identity.name().to_owned() })
    }
}

/// Implements handshake signature verification, which is the same for client and server.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            $crate::tls::handshake::verify_tls12(message, certificate, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            $crate::tls::handshake::verify_tls13(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            $crate::pki::chain::signature::ALGORITHMS.supported_schemes()
        }
    };
}

// Declared after the macro, which they use.
mod etcd_client;
#[cfg(feature = "server")]
mod etcd_peers;
pub use etcd_client::etcd_client;
pub(crate) use etcd_client::etcd_connector;
#[cfg(feature = "storage")]
pub(crate) use etcd_client::external_verifier;
#[cfg(feature = "server")]
pub use etcd_peers::{PeerFiles, PeerTls};

/// Verifies the certificates of incoming connections on a port.
#[derive(Debug)]
struct ClientVerifier {
    trust: Trust,
    kind: PortKind,
    cluster: String,
    /// Whether clients may connect without a certificate.
    is_optional: bool,
    rejections: RejectionLog,
}

impl ClientVerifier {
    fn new(kind: PortKind, credentials: &Credentials) -> ClientVerifier {
        let trust = credentials.trust.clone();
        let cluster = credentials.identity().cluster.clone();
        ClientVerifier {
            trust,
            kind,
            cluster,
            is_optional: false,
            rejections: RejectionLog::default(),
        }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.is_optional
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trust.authorities.subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.trust.verify_chain(end_entity, intermediates, now).inspect_err(|error| {
            self.rejections.warn_of_chain(&self.kind.to_string(), end_entity, error);
        })?;
        let verified = verify_identity(end_entity, &self.trust, &self.cluster);
        let verdict = verified.and_then(|identity| match self.kind {
            PortKind::Peer => require_node(&identity),
            PortKind::Client => Ok(()),
        });
        match verdict {
            Ok(()) => Ok(ClientCertVerified::assertion()),
            Err(rejection) => {
                // The chain was verified against our CA, so the name in it is safe to log.
                let whose = Certificate::parse(end_entity).map(|found| found.subject.to_string());
                let whose = whose.unwrap_or_else(|_| "an unknown peer".to_owned());
                let port = self.kind;
                let text =
                    format!("rejected the certificate of {whose} on the {port}: {rejection}");
                self.rejections.warn(&text.clone(), text);
                Err(match rejection {
                    Rejection::Revoked => CertificateError::Revoked.into(),
                    _ => CertificateError::ApplicationVerificationFailure.into(),
                })
            }
        }
    }

    verify_signatures!();
}

/// Verifies the server's certificate for one dial: a specific node, or any node of the cluster.
#[derive(Debug)]
pub struct ServerVerifier {
    anchor: TrustAnchor,
    node_name: Option<String>,
    rejection: Mutex<Option<Rejection>>,
}

/// What a dialer uses to authenticate the cluster.
#[derive(Debug)]
enum TrustAnchor {
    /// A trust store and the cluster's name.
    Cluster(Trust, String),
    /// A join token, which pins the intermediate CA.
    #[cfg(feature = "server")]
    Token(crate::pki::JoinToken),
}

impl ServerVerifier {
    /// Creates a verifier that accepts the node `node_name`, or any node of the cluster.
    pub fn new(credentials: &Credentials, node_name: Option<&str>) -> ServerVerifier {
        let cluster = credentials.identity().cluster.clone();
        ServerVerifier::with_anchor(
            TrustAnchor::Cluster(credentials.trust.clone(), cluster),
            node_name,
        )
    }

    fn with_anchor(anchor: TrustAnchor, node_name: Option<&str>) -> ServerVerifier {
        ServerVerifier {
            anchor,
            node_name: node_name.map(str::to_owned),
            rejection: Mutex::new(None),
        }
    }

    /// Why the server's certificate was rejected, if it was.
    pub fn rejection(&self) -> Option<Rejection> {
        self.rejection.lock().clone()
    }

    fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Rejection> {
        let (trust, cluster) = match &self.anchor {
            TrustAnchor::Cluster(trust, cluster) => (trust.clone(), cluster.clone()),
            #[cfg(feature = "server")]
            TrustAnchor::Token(token) => pinned::signer(token, intermediates)?,
        };
        trust.verify_chain(end_entity, intermediates, now).map_err(chain_rejection)?;
        let identity = verify_identity(end_entity, &trust, &cluster)?;
        require_node(&identity)?;
        let Some(expected) = &self.node_name else { return Ok(()) };
        if identity.name() != expected {
            let expected = expected.clone();
            let found = identity.name().to_owned();
            return Err(Rejection::WrongNode { expected, found });
        }
        let verified = hosts::verify_host(end_entity, &server_name.to_str());
        verified.map_err(|error| chain_rejection(error.into()))
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Err(rejection) = self.verify(end_entity, intermediates, server_name, now) else {
            return Ok(ServerCertVerified::assertion());
        };
        *self.rejection.lock() = Some(rejection);
        Err(CertificateError::ApplicationVerificationFailure.into())
    }

    verify_signatures!();
}

fn chain_rejection(error: rustls::Error) -> Rejection {
    use CertificateError as E;
    match error {
        // A bad signature also means another CA: one with our CA's name but a different key.
        rustls::Error::InvalidCertificate(E::UnknownIssuer | E::BadSignature) => {
            Rejection::ForeignAuthority
        }
        rustls::Error::InvalidCertificate(
            E::Expired | E::ExpiredContext { .. } | E::NotValidYet | E::NotValidYetContext { .. },
        ) => Rejection::OutOfTime,
        rustls::Error::InvalidCertificate(E::Revoked) => Rejection::Revoked,
        rustls::Error::InvalidCertificate(error) => {
            Rejection::Invalid(format!("it {}", failure::defect(&error)))
        }
        other => Rejection::Invalid(describe(&other)),
    }
}
