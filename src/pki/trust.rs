//! The trust store of one end of a connection.
//!
//! A certificate is trusted if it chains to a trusted CA, no certificate in the chain is on a CA's
//! revocation list, and the cluster has not revoked it.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::RootCertStore;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;

use super::Certificate;
use crate::proto::users::Revocations;

/// The trusted CAs with their revocation lists, and the cluster's own revocations.
#[derive(Clone, Debug)]
pub(crate) struct Trust {
    pub(crate) authorities: Arc<dyn ClientCertVerifier>,
    /// The raw revocation lists, kept to detect changes.
    pub(super) lists: Arc<Vec<CertificateRevocationListDer<'static>>>,
    pub(super) revocations: Arc<Revocations>,
}

impl Trust {
    /// Creates a trust store from CAs and their revocation lists.
    ///
    /// # Errors
    /// If there is no CA, or if a revocation list is corrupt.
    pub(crate) fn new(
        authorities: RootCertStore,
        lists: Vec<CertificateRevocationListDer<'static>>,
    ) -> Result<Trust, rustls::Error> {
        let authorities = Arc::new(authorities);
        let provider = Arc::new(default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(authorities, provider)
            .with_crls(lists.clone())
            // A CA need not have a revocation list.
            .allow_unknown_revocation_status();
        let verifier = verifier.build().map_err(|error| rustls::Error::General(error.to_string()));
        Ok(Trust { authorities: verifier?, lists: Arc::new(lists), revocations: Arc::default() })
    }

    /// Verifies a certificate chain as a TLS client, which both nodes and clients may be. A node's
    /// server usage is checked by [`Certificate::identity`].
    pub(crate) fn verify_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        self.authorities.verify_client_cert(end_entity, intermediates, now).map(drop)
    }

    /// Whether both trust stores share the same CA verifier.
    pub(crate) fn has_authorities_of(&self, other: &Trust) -> bool {
        Arc::ptr_eq(&self.authorities, &other.authorities)
    }

    /// Whether the cluster has revoked a certificate.
    pub(crate) fn has_revoked(&self, certificate: &Certificate) -> bool {
        let revocation =
            certificate.owner().and_then(|owner| self.revocations.get(&owner).copied());
        let before =
            revocation.map(|it| SystemTime::UNIX_EPOCH + Duration::from_millis(it.before_ms));
        before.is_some_and(|before| certificate.is_issued_before(before))
    }
}
