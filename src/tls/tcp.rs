//! TLS configuration for the TCP ports, which serve third-party clients.

use std::sync::Arc;

use rustls::crypto::aws_lc_rs;
use rustls::version::{TLS12, TLS13};

use super::{ClientVerifier, PortKind, finish};
use crate::pki::Credentials;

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

/// The TLS server configuration for a TCP port with these ALPN protocols. TLS 1.2 is enabled
/// because clients of etcd 3.5 and earlier offer nothing newer.
///
/// # Errors
/// If rustls rejects the credentials.
pub fn tcp_server(
    protocols: &[&[u8]],
    clients: ClientAuth,
    credentials: &Credentials,
) -> Result<rustls::ServerConfig, rustls::Error> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13, &TLS12])?;
    let builder = match clients {
        ClientAuth::Off => builder.with_no_client_auth(),
        ClientAuth::Required | ClientAuth::Optional => {
            let mut verifier = ClientVerifier::new(PortKind::Client, credentials);
            verifier.is_optional = clients == ClientAuth::Optional;
            builder.with_client_cert_verifier(Arc::new(verifier))
        }
    };
    Ok(finish(builder, protocols, credentials))
}
