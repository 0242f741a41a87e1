//! TLS for dialing an etcd client port, configured as `etcdctl` is, or an S3 server.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio_rustls::TlsConnector;

use super::external::{External, ExternalError, ExternalFiles};
use super::hosts::verify_host;

/// The client configuration for `--cacert`, `--cert` with `--key`, and
/// `--insecure-skip-tls-verify`. Without `ca`, the system's CAs are trusted if the `server` feature
/// is enabled, and none otherwise. The caller sets the ALPN protocols.
///
/// # Errors
/// If a file is unusable.
pub fn etcd_client(
    ca: Option<&Path>,
    cert_and_key: Option<(&Path, &Path)>,
    skips_verification: bool,
) -> Result<ClientConfig, ExternalError> {
    let (cert, key) = cert_and_key.map(|(cert, key)| (cert.to_owned(), key.to_owned())).unzip();
    let files = ExternalFiles { cert, key, ca: ca.map(Path::to_owned), ..Default::default() };
    let mut external = External::load(&files)?;
    #[cfg(feature = "server")]
    if ca.is_none() && !skips_verification {
        let system = rustls_native_certs::load_native_certs().certs;
        external.roots = Some(crate::pki::chain::Roots::new(system));
    }
    let key = external.key.take();
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the default provider supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(EtcdVerifier { external, skips_verification }));
    Ok(match key {
        Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
        None => builder.with_no_client_auth(),
    })
}

/// A verifier that accepts the same servers as a Go client that trusts these certificates.
#[cfg(feature = "storage")]
pub(crate) fn external_verifier(
    trusted: Vec<CertificateDer<'static>>,
) -> Arc<dyn ServerCertVerifier> {
    Arc::new(EtcdVerifier { external: External::trusting(trusted), skips_verification: false })
}

/// Loads the files for [`etcd_client`], and offers these ALPN protocols.
pub(crate) fn etcd_connector(
    ca: Option<&Path>,
    cert_and_key: Option<(&Path, &Path)>,
    skips_verification: bool,
    protocols: &[&[u8]],
) -> Result<TlsConnector, ExternalError> {
    let mut config = etcd_client(ca, cert_and_key, skips_verification)?;
    config.alpn_protocols = protocols.iter().map(|it| it.to_vec()).collect();
    Ok(Arc::new(config).into())
}

#[derive(Debug)]
struct EtcdVerifier {
    external: External,
    skips_verification: bool,
}

impl ServerCertVerifier for EtcdVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if !self.skips_verification {
            self.external.verify_server(end_entity, intermediates, now)?;
            verify_host(end_entity, &server_name.to_str())?;
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}
