//! TLS for a joining machine, which has no certificate and authenticates the cluster by its token.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::version::TLS13;

use super::{Rejection, ServerVerifier, TrustAnchor, client_provider};
use crate::pki::{Certificate, JoinToken, Subject, Trust};

impl ServerVerifier {
    /// Creates a verifier that accepts any node of the cluster that issued the token.
    pub fn from_token(token: JoinToken) -> ServerVerifier {
        ServerVerifier::with_anchor(TrustAnchor::Token(token), None)
    }
}

/// Returns a trust store with only the intermediate CA that the token pins, and its cluster name. A
/// node sends that CA's certificate as part of its chain.
pub(super) fn signer(
    token: &JoinToken,
    intermediates: &[CertificateDer<'_>],
) -> Result<(Trust, String), Rejection> {
    let signer = intermediates.iter().find(|it| token.pins(it));
    let signer = signer.ok_or(Rejection::ForeignAuthority)?;
    let Subject::Authority { cluster } = Certificate::parse(signer)?.subject else {
        return Err(Rejection::ForeignAuthority);
    };
    Ok((Trust::new([signer.clone().into_owned()]), cluster))
}

/// The TLS client configuration of a joining machine for these ALPN protocols.
///
/// # Errors
/// If the crypto provider lacks the required cipher suites.
pub fn pinned_client(
    protocols: &[&[u8]],
    verifier: Arc<ServerVerifier>,
) -> Result<rustls::ClientConfig, rustls::Error> {
    let mut tls = rustls::ClientConfig::builder_with_provider(client_provider())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    tls.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    tls.resumption = Resumption::disabled();
    Ok(tls)
}
