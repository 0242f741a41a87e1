//! The trust store of one end of a connection.
//!
//! A certificate is trusted if it chains to a trusted CA, no certificate in the chain is on a CA's
//! revocation list, and the cluster has not revoked it.

use std::sync::Arc;

use rustls::Side;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};

use super::Certificate;
use super::chain::Roots;
use super::revocation_lists::RevocationLists;
use crate::proto::users::{Revocations, revocation_of};

/// The trusted CAs with their revocation lists, and the cluster's own revocations.
#[derive(Clone, Debug)]
pub(crate) struct Trust {
    pub(crate) authorities: Arc<Roots>,
    pub(super) lists: Arc<RevocationLists>,
    pub(super) revocations: Arc<Revocations>,
}

impl Trust {
    /// Creates a trust store without revocations.
    pub(crate) fn new(authorities: impl IntoIterator<Item = CertificateDer<'static>>) -> Trust {
        let authorities = Arc::new(Roots::new(authorities));
        Trust { authorities, lists: Arc::default(), revocations: Arc::default() }
    }

    /// Replaces the revocation lists.
    ///
    /// # Errors
    /// If a list is corrupt.
    pub(super) fn set_lists(
        &mut self,
        lists: Vec<CertificateRevocationListDer<'static>>,
    ) -> Result<(), rustls::Error> {
        self.lists = Arc::new(RevocationLists::new(lists)?);
        Ok(())
    }

    /// Verifies a certificate chain as a TLS client, which both nodes and clients may be. A node's
    /// server usage is checked by [`Certificate::identity`].
    pub(crate) fn verify_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let path = self.authorities.verify(end_entity, intermediates, Side::Client, now)?;
        if self.lists.revoke(&path) {
            return Err(rustls::CertificateError::Revoked.into());
        }
        Ok(())
    }

    /// The positions (from 1) of the revocation lists that have the name of an issuer of this
    /// chain, but not its signature.
    pub(super) fn foreign_lists(&self, chain: &[CertificateDer<'_>]) -> Vec<usize> {
        let [leaf, rest @ ..] = chain else { return Vec::new() };
        let path = self.authorities.verify(leaf, rest, Side::Client, UnixTime::now());
        self.lists.foreign_to(&path.unwrap_or_default())
    }

    /// Whether both trust stores share the same CAs.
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
