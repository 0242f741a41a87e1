//! TLS configuration for the TCP ports, which serve third-party clients.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};

use super::{
    ClientVerifier, External, PortKind, RejectionLog, TlsPolicy, TlsVersion, describe, finish,
};
use crate::pki::{Certificate, Credentials};

/// Whether a port requires client certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// Every client must present a certificate.
    Required,
    /// A client certificate is verified if it is presented.
    Optional,
    /// Client certificates are not requested.
    Off,
}

/// The TLS server configuration for a TCP port with these ALPN protocols. The certificate and the
/// CAs in `external`, if it has any, replace the node's own.
///
/// # Errors
/// If rustls rejects the credentials, or the policy allows nothing.
pub fn tcp_server(
    protocols: &[&[u8]],
    clients: ClientAuth,
    policy: &TlsPolicy,
    credentials: &Credentials,
    external: &Arc<External>,
) -> Result<rustls::ServerConfig, rustls::Error> {
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites.retain(|suite| policy.allows(suite));
    let versions = [(TlsVersion::V1_3, &TLS13), (TlsVersion::V1_2, &TLS12)];
    let accepted = versions.into_iter().filter(|(version, _)| policy.accepts(*version));
    let builder = rustls::ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&accepted.map(|(_, version)| version).collect::<Vec<_>>())?;
    let builder = match clients {
        ClientAuth::Off => builder.with_no_client_auth(),
        ClientAuth::Required | ClientAuth::Optional => {
            let mut cluster = ClientVerifier::new(PortKind::Client, credentials);
            cluster.is_optional = clients == ClientAuth::Optional;
            let external = Arc::clone(external);
            let verifier = TcpVerifier { cluster, external, rejections: RejectionLog::default() };
            builder.with_client_cert_verifier(Arc::new(verifier))
        }
    };
    let mut tls = finish(builder, protocols, credentials);
    if let Some(key) = &external.key {
        tls.cert_resolver = Arc::new(SingleCertAndKey::from(Arc::clone(key)));
    }
    Ok(tls)
}

/// Verifies client certificates against the cluster's CA, or against external CAs.
///
/// A certificate with a `quicraft://` identity must always be valid in this cluster. An external CA
/// therefore cannot issue such an identity, and listing the cluster's CA as an external one neither
/// changes the role of a certificate nor undoes its revocation.
#[derive(Debug)]
struct TcpVerifier {
    cluster: ClientVerifier,
    external: Arc<External>,
    rejections: RejectionLog,
}

impl ClientCertVerifier for TcpVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.cluster.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        match &self.external.roots {
            Some(roots) => roots.subjects(),
            None => self.cluster.root_hint_subjects(),
        }
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let has_external_ca = self.external.roots.is_some();
        let log = |why: &str| self.rejections.warn_of_certificate("etcd port", end_entity, why);
        if !has_external_ca || Certificate::parse(end_entity).is_ok() {
            let verified = self.cluster.verify_client_cert(end_entity, intermediates, now);
            if verified.is_err() && has_external_ca {
                log("it has a quicraft:// identity that is not valid in this cluster");
            }
            verified?;
        }
        let verified = self.external.verify_client(end_entity, intermediates, now);
        verified.inspect_err(|error| log(&describe(error)))?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.cluster.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.cluster.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.cluster.supported_verify_schemes()
    }
}
