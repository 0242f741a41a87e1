//! The trust store of one end of a connection.
//!
//! A certificate is trusted if it chains to a trusted CA, no certificate in the chain is on a CA's
//! revocation list, and the cluster has not revoked it.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;

use super::Certificate;
use super::revocation_lists::RevocationLists;
use crate::proto::users::{Revocations, revocation_of};

/// The trusted CAs with their revocation lists, and the cluster's own revocations.
#[derive(Clone, Debug)]
pub(crate) struct Trust {
    pub(crate) authorities: Arc<dyn ClientCertVerifier>,
    pub(super) lists: Arc<RevocationLists>,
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
        let verifier = |list: Option<CertificateRevocationListDer<'static>>| {
            WebPkiClientVerifier::builder_with_provider(authorities.clone(), provider.clone())
                .with_crls(list)
                // A CA need not have a revocation list.
                .allow_unknown_revocation_status()
                .build()
                .map_err(|error| rustls::Error::General(error.to_string()))
        };
        let lists = Arc::new(RevocationLists::new(lists, |list| verifier(Some(list)))?);
        Ok(Trust { authorities: verifier(None)?, lists, revocations: Arc::default() })
    }

    /// Verifies a certificate chain as a TLS client, which both nodes and clients may be. A node's
    /// server usage is checked by [`Certificate::identity`].
    pub(crate) fn verify_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        self.authorities.verify_client_cert(end_entity, intermediates, now)?;
        if self.lists.revoke(end_entity, intermediates, now) {
            return Err(rustls::CertificateError::Revoked.into());
        }
        Ok(())
    }

    /// Whether both trust stores share the same CA verifier.
    pub(crate) fn has_authorities_of(&self, other: &Trust) -> bool {
        Arc::ptr_eq(&self.authorities, &other.authorities)
    }

    /// Whether the cluster has revoked a certificate.
    pub(crate) fn has_revoked(&self, certificate: &Certificate) -> bool {
        let revocation =
            certificate.owner().and_then(|owner| revocation_of(&self.revocations, &owner));
        revocation.is_some_and(|it| it.covers(certificate.earliest_issue_ms()))
    }
}
