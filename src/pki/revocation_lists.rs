//! The certificate revocation lists (CRLs) in `crl.pem`.
//!
//! A certificate is revoked if any list that its issuer has signed contains it, regardless of the
//! order of the lists. A list whose signature cannot be checked applies too, because a list can
//! only withdraw access.

use std::collections::BTreeSet;

use rustls::CertRevocationListError;
use rustls::pki_types::CertificateRevocationListDer;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use super::chain::signature::is_signed_by;

/// The revocation lists of a trust store.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RevocationLists(Vec<List>);

#[derive(Debug, PartialEq, Eq)]
struct List {
    der: CertificateRevocationListDer<'static>,
    issuer: Vec<u8>,
    serials: BTreeSet<Vec<u8>>,
}

impl List {
    fn names(&self, issuer: &X509Certificate<'_>) -> bool {
        self.issuer == issuer.subject().as_raw()
    }

    fn belongs_to(&self, issuer: &X509Certificate<'_>) -> bool {
        self.names(issuer) && is_signed_by(&self.der, issuer) != Ok(false)
    }
}

impl RevocationLists {
    /// Parses the lists.
    ///
    /// # Errors
    /// If a list is corrupt.
    pub(super) fn new(
        lists: Vec<CertificateRevocationListDer<'static>>,
    ) -> Result<RevocationLists, CertRevocationListError> {
        let each = lists.into_iter().map(|der| {
            let (_, parsed) = CertificateRevocationList::from_der(&der)
                .map_err(|_| CertRevocationListError::ParseError)?;
            let serials = parsed.iter_revoked_certificates().map(|it| it.raw_serial().to_vec());
            let (serials, issuer) = (serials.collect(), parsed.issuer().as_raw().to_vec());
            Ok(List { der, issuer, serials })
        });
        each.collect::<Result<_, _>>().map(RevocationLists)
    }

    /// Whether a certificate of a verified path is revoked.
    pub(super) fn revoke(&self, path: &[&[u8]]) -> bool {
        if self.0.is_empty() {
            return false;
        }
        parse(path).array_windows().any(|[subject, issuer]| {
            let mut listing = self.0.iter().filter(|it| it.serials.contains(subject.raw_serial()));
            listing.any(|list| list.belongs_to(issuer))
        })
    }

    /// The positions (from 1) of the lists that have this serial number.
    #[cfg(feature = "server")]
    pub(super) fn listing(&self, serial: &[u8]) -> Vec<usize> {
        let listing = (1..).zip(&self.0).filter(|(_, list)| list.serials.contains(serial));
        listing.map(|(position, _)| position).collect()
    }

    /// The positions (from 1) of the lists that have the name of an issuer in a verified path, but
    /// not its signature.
    pub(super) fn foreign_to(&self, path: &[&[u8]]) -> Vec<usize> {
        let issuers = parse(path.get(1..).unwrap_or_default());
        let is_foreign = |list: &List| {
            issuers.iter().any(|it| list.names(it)) && !issuers.iter().any(|it| list.belongs_to(it))
        };
        let foreign = (1..).zip(&self.0).filter(|(_, list)| is_foreign(list));
        foreign.map(|(position, _)| position).collect()
    }
}

fn parse<'a>(path: &[&'a [u8]]) -> Vec<X509Certificate<'a>> {
    path.iter().map(|der| X509Certificate::from_der(der).expect("the path is verified").1).collect()
}
