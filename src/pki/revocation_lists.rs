//! The certificate revocation lists (CRLs) in `crl.pem`.
//!
//! A certificate is revoked if any list that its issuer has signed contains it, regardless of the
//! order of the lists. webpki alone consults only the first list with the issuer's name, and
//! rejects the certificate if another CA of that name has signed the list. Each list therefore has
//! its own verifier, which runs only for the serial numbers in that list.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertRevocationListError, CertificateError, Error};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

/// The revocation lists of a trust store.
#[derive(Debug)]
pub(super) struct RevocationLists(Vec<List>);

#[derive(Debug)]
struct List {
    der: CertificateRevocationListDer<'static>,
    serials: BTreeSet<Vec<u8>>,
    /// Verifies a chain against the trusted CAs and this list.
    verifier: Arc<dyn ClientCertVerifier>,
}

impl RevocationLists {
    /// Parses the lists. `verifier_for` builds the verifier for one of them.
    ///
    /// # Errors
    /// If a list is corrupt.
    pub(super) fn new(
        lists: Vec<CertificateRevocationListDer<'static>>,
        verifier_for: impl Fn(
            CertificateRevocationListDer<'static>,
        ) -> Result<Arc<dyn ClientCertVerifier>, Error>,
    ) -> Result<RevocationLists, Error> {
        let each = lists.into_iter().map(|der| {
            let (_, parsed) = CertificateRevocationList::from_der(&der)
                .map_err(|_| CertRevocationListError::ParseError)?;
            let serials = parsed.iter_revoked_certificates().map(|it| it.raw_serial().to_vec());
            let serials = serials.collect();
            Ok(List { serials, verifier: verifier_for(der.clone())?, der })
        });
        each.collect::<Result<_, Error>>().map(RevocationLists)
    }

    /// Whether a certificate of an otherwise valid chain is revoked.
    pub(super) fn revoke(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> bool {
        self.0.iter().any(|list| {
            let is_listed = |der: &CertificateDer<'_>| match X509Certificate::from_der(der) {
                Ok((_, certificate)) => list.serials.contains(certificate.raw_serial()),
                // Leave the decision to webpki, whose parser may accept the certificate.
                Err(_) => true,
            };
            (is_listed(end_entity) || intermediates.iter().any(is_listed))
                && list.verifier.verify_client_cert(end_entity, intermediates, now).err()
                    == Some(CertificateError::Revoked.into())
        })
    }

    /// Whether a list has this serial number. Except during a rotation, a list that is foreign to
    /// the chain `own` is ignored.
    #[cfg(feature = "server")]
    pub(super) fn contain(
        &self,
        serial: &[u8],
        own: &[CertificateDer<'_>],
        is_rotating: bool,
    ) -> bool {
        let mut listing = (1..).zip(&self.0).filter(|(_, list)| list.serials.contains(serial));
        listing.any(|(position, _)| is_rotating || self.foreign_to(own).all(|it| it != position))
    }

    /// The positions (from 1) of the lists that have the name of an issuer in this chain, but not
    /// its signature.
    pub(super) fn foreign_to(&self, chain: &[CertificateDer<'_>]) -> impl Iterator<Item = usize> {
        let is_foreign = move |list: &List| {
            let [leaf, rest @ ..] = chain else { return false };
            let verified = list.verifier.verify_client_cert(leaf, rest, UnixTime::now());
            matches!(verified, Err(Error::InvalidCertRevocationList(_)))
        };
        (1..).zip(&self.0).filter(move |(_, list)| is_foreign(list)).map(|(position, _)| position)
    }
}

impl PartialEq for RevocationLists {
    fn eq(&self, other: &RevocationLists) -> bool {
        self.0.iter().map(|list| &list.der).eq(other.0.iter().map(|list| &list.der))
    }
}
