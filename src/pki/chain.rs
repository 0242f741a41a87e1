//! Verifies certificate chains on every port, with the rules of etcd, which are those of Go's
//! `crypto/x509`. Unlike webpki, they check a trusted CA like any other issuer, and accept what
//! OpenSSL creates by default: X.509 v1 certificates, and servers or clients marked as CAs.
//!
//! # Invariants
//!
//! - No chain is accepted that etcd rejects. A chain that only etcd accepts is rejected with a
//!   [`Defect`] that gives the reason.
//! - A certificate that is itself trusted needs no issuer, and issues nothing unless it is a CA.
//! - The order of the intermediate CAs does not matter.
//! - A defect of an issuer is reported only for a path that leads to a trusted CA.

mod defect;
mod names;
mod policies;
mod profile;
pub(crate) mod signature;
#[cfg(all(test, feature = "server"))]
mod tests;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, DistinguishedName, Side};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

pub(crate) use self::defect::{ChainError, Defect, Position};
use self::profile::Profile;
pub(crate) use self::profile::common_name;

/// The trusted certificates.
#[derive(Debug)]
pub(crate) struct Roots {
    certificates: Vec<CertificateDer<'static>>,
    subjects: Vec<DistinguishedName>,
}

impl Roots {
    /// Trusts these certificates, except for those that cannot be parsed.
    pub(crate) fn new(all: impl IntoIterator<Item = CertificateDer<'static>>) -> Roots {
        let with_subject = |der: CertificateDer<'static>| {
            let subject = X509Certificate::from_der(&der).ok()?.1.subject().as_raw().to_vec();
            Some((der, DistinguishedName::from(subject)))
        };
        let (certificates, subjects) = all.into_iter().filter_map(with_subject).unzip();
        Roots { certificates, subjects }
    }

    #[cfg(feature = "server")]
    pub(crate) fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// The names that a server sends to help a client choose its certificate.
    pub(crate) fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    /// Verifies the chain that `side` has presented, and returns its path: the certificate, its
    /// issuers in order, and last the trusted certificate.
    ///
    /// # Errors
    /// Why the first path to a trusted CA is invalid, or that there is none.
    pub(crate) fn verify<'a>(
        &'a self,
        leaf: &'a CertificateDer<'_>,
        intermediates: &'a [CertificateDer<'_>],
        side: Side,
        now: UnixTime,
    ) -> Result<Vec<&'a [u8]>, CertificateError> {
        let leaf = presented(leaf, Position::Leaf)?;
        let intermediates = intermediates.iter().map(|der| presented(der, Position::Intermediate));
        let intermediates = intermediates.collect::<Result<Vec<_>, _>>()?;
        let checked =
            check_usable(&leaf, side, now).and_then(|()| signature::check_key(&leaf.x509));
        checked.map_err(|defect| defect.at(Position::Leaf))?;
        if self.certificates.iter().any(|root| **root == *leaf.der) {
            return Ok(vec![leaf.der]);
        }

        let is_named = |subject: &DistinguishedName| {
            let mut chain = intermediates.iter().chain([&leaf]);
            chain.any(|it| it.x509.issuer().as_raw() == subject.as_ref())
        };
        let named = self.certificates.iter().zip(&self.subjects).filter(|(_, it)| is_named(it));
        let roots: Vec<_> = named.filter_map(|(der, _)| Profile::parse(der)).collect();
        let (roots, intermediates) = (&roots[..], &intermediates[..]);
        let mut search = Search { roots, intermediates, side, now, attempts: 0, error: None };
        let path = search.extend(&[&leaf], None);
        path.ok_or_else(|| search.error.map_or(CertificateError::UnknownIssuer, Into::into))
    }
}

/// Why a trusted certificate cannot issue certificates for `side`, if it cannot.
pub(crate) fn issuer_defect(root: &[u8], side: Side, now: UnixTime) -> Option<Defect> {
    let Some(root) = Profile::parse(root) else { return Some(Defect::Encoding) };
    let checked = check_issuer(&root, Position::Root, side, now);
    checked.and_then(|()| signature::check_key(&root.x509)).err()
}

/// As in etcd, a malformed certificate fails the handshake even if no path needs it.
fn presented(der: &[u8], position: Position) -> Result<Profile<'_>, ChainError> {
    let certificate = Profile::parse(der).ok_or(Defect::Encoding.at(position))?;
    signature::Envelope::parse(der).ok_or(Defect::Encoding.at(position))?;
    certificate.check_syntax().map_err(|defect| defect.at(position))?;
    Ok(certificate)
}

/// A depth-first search for a valid path.
struct Search<'s, 'a> {
    roots: &'s [Profile<'a>],
    intermediates: &'s [Profile<'a>],
    side: Side,
    now: UnixTime,
    attempts: usize,
    error: Option<ChainError>,
}

impl<'s, 'a> Search<'s, 'a> {
    /// Completes `path`. `unverified` is the reason why one of its signatures could not be checked.
    fn extend(
        &mut self,
        path: &[&'s Profile<'a>],
        unverified: Option<ChainError>,
    ) -> Option<Vec<&'a [u8]>> {
        let subject = path[path.len() - 1];
        let subject_position =
            if path.len() == 1 { Position::Leaf } else { Position::Intermediate };
        for (issuer, position) in self.candidates(subject) {
            self.attempts += 1;
            if self.attempts > ATTEMPTS_MAX {
                self.error.get_or_insert(Defect::TooComplex.at(Position::Leaf));
                return None;
            }
            if path.iter().any(|it| it.is_same_entity(issuer)) {
                continue;
            }
            let unverified = match signature::is_signed_by(subject.der, &issuer.x509) {
                Ok(true) => unverified,
                Ok(false) => continue,
                Err(Defect::Algorithm) => Some(Defect::Algorithm.at(subject_position)),
                Err(defect) => Some(defect.at(position)),
            };

            let path = [path, &[issuer]].concat();
            if position == Position::Intermediate {
                match self.extend(&path, unverified) {
                    Some(found) => return Some(found),
                    None => continue,
                }
            }
            match unverified.map_or_else(|| check_path(&path, self.side, self.now), Err) {
                Ok(()) => return Some(path.iter().map(|it| it.der).collect()),
                Err(error) => self.error = self.error.or(Some(error)),
            }
        }
        None
    }

    /// The certificates with the name of the issuer of `subject`, the most likely first.
    fn candidates(&self, subject: &Profile<'_>) -> Vec<(&'s Profile<'a>, Position)> {
        let roots = self.roots.iter().map(|it| (it, Position::Root));
        let all = roots.chain(self.intermediates.iter().map(|it| (it, Position::Intermediate)));
        let name = subject.x509.issuer().as_raw();
        let mut named: Vec<_> = all.filter(|(it, _)| it.x509.subject().as_raw() == name).collect();
        named.sort_by_key(|(it, position)| {
            (*position != Position::Root, it.key_id != subject.issuer_key_id)
        });
        named
    }
}

/// Checks the issuers and the constraints of a path whose signatures are valid.
fn check_path(path: &[&Profile<'_>], side: Side, now: UnixTime) -> Result<(), ChainError> {
    for (depth, issuer) in path.iter().enumerate().skip(1) {
        let position =
            if depth + 1 == path.len() { Position::Root } else { Position::Intermediate };
        check_issuer(issuer, position, side, now).map_err(|defect| defect.at(position))?;

        let intermediates_below = depth - 1;
        let path_length = issuer.basic_constraints.as_ref().and_then(|it| it.path_len_constraint);
        if path_length.is_some_and(|max| intermediates_below > max as usize) {
            return Err(Defect::PathLength.at(position));
        }
        if let Some(constraints) = &issuer.name_constraints {
            let below = path[..depth].iter().flat_map(|it| &it.names);
            names::check(constraints, below).map_err(|defect| defect.at(position))?;
        }
    }
    if policies::are_valid(path) { Ok(()) } else { Err(Defect::Policy.at(Position::Leaf)) }
}

fn check_issuer(
    issuer: &Profile<'_>,
    position: Position,
    side: Side,
    now: UnixTime,
) -> Result<(), Defect> {
    let x509 = &issuer.x509;
    issuer.check_syntax()?;
    if x509.version() == X509Version::V3 {
        if !issuer.basic_constraints.as_ref().is_some_and(|it| it.ca) {
            return Err(Defect::NotCa);
        }
    } else if position != Position::Root || !issuer.is_self_issued() {
        // Only a self-signed one can be told from a server's or client's certificate.
        return Err(Defect::Version1);
    }
    if issuer.key_usage.is_some_and(|it| it.flags != 0 && !it.key_cert_sign()) {
        return Err(Defect::KeyUsage);
    }
    check_usable(issuer, side, now)
}

/// The checks that apply to every certificate of a path.
fn check_usable(certificate: &Profile<'_>, side: Side, now: UnixTime) -> Result<(), Defect> {
    let validity = certificate.x509.validity();
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < validity.not_before.timestamp() {
        return Err(Defect::NotYetValid);
    }
    if now > validity.not_after.timestamp() {
        return Err(Defect::Expired);
    }
    if certificate.has_unknown_critical_extension() {
        return Err(Defect::CriticalExtension);
    }
    if certificate.allows(side) { Ok(()) } else { Err(Defect::ExtendedKeyUsage(side)) }
}

/// The number of issuers that one verification may try, which is also etcd's limit.
const ATTEMPTS_MAX: usize = 100;
