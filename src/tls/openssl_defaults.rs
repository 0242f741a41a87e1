//! Verifies the certificates that etcd accepts and webpki does not. They result from OpenSSL's
//! defaults, so existing deployments have them:
//!
//! - An X.509 v1 certificate, from `openssl x509 -req` without extensions before OpenSSL 3.2.
//! - A certificate that is marked as a CA, from `openssl req -x509`.
//! - A certificate that is one of the trusted certificates itself, usually a self-signed one.
//! - A certificate that allows its use only through `anyExtendedKeyUsage`.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, Side};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use super::ALGORITHMS;

/// Verifies a certificate of these kinds that `side` has presented. Each intermediate CA must
/// follow the certificate that it issued. Returns `None` for any other kind of certificate.
pub(super) fn verify(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    trusted: &[CertificateDer<'_>],
    side: Side,
    now: UnixTime,
) -> Option<Result<(), CertificateError>> {
    let leaf = parse(certificate)?;
    if trusted.iter().any(|it| it[..] == certificate[..]) {
        return Some(check_usable(&leaf, side, now));
    }
    let needs_any_usage = leaf.extended_key_usage().ok().flatten().is_some_and(|it| match side {
        Side::Client => it.value.any && !it.value.client_auth,
        Side::Server => it.value.any && !it.value.server_auth,
    });
    if !is_v1(&leaf) && !leaf.is_ca() && !needs_any_usage {
        return None;
    }
    let roots: Vec<_> = trusted.iter().filter_map(|der| parse(der)).collect();
    let issuers = intermediates.iter().take(INTERMEDIATES_MAX).map_while(|der| parse(der));
    let chain: Vec<_> = std::iter::once(leaf).chain(issuers).collect();
    for (depth, subject) in chain.iter().enumerate() {
        if roots.iter().any(|root| has_issued(root, subject, depth)) {
            return Some(chain[..=depth].iter().try_for_each(|it| check_usable(it, side, now)));
        }
        if !chain.get(depth + 1).is_some_and(|it| it.is_ca() && has_issued(it, subject, depth)) {
            break;
        }
    }
    Some(Err(CertificateError::UnknownIssuer))
}

/// Whether `ca` has signed `subject`, and may have `depth` intermediate CAs below it.
fn has_issued(ca: &X509Certificate<'_>, subject: &X509Certificate<'_>, depth: usize) -> bool {
    let depth_max = ca.basic_constraints().map(|it| it?.value.path_len_constraint);
    let (content, signature) = (subject.tbs_certificate.as_ref(), &subject.signature_value.data);
    ca.subject().as_raw() == subject.issuer().as_raw()
        // Name constraints are evaluated only by webpki.
        && matches!(ca.name_constraints(), Ok(None))
        && depth_max.is_ok_and(|max| max.is_none_or(|max| depth <= max as usize))
        && ca.key_usage().is_ok_and(|usage| usage.is_none_or(|it| it.value.key_cert_sign()))
        && is_signed(ca, ALGORITHMS.all, content, signature)
}

/// Checks the validity period and the extensions of a certificate.
fn check_usable(
    certificate: &X509Certificate<'_>,
    side: Side,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let validity = certificate.validity();
    let period = validity.not_before.timestamp()..=validity.not_after.timestamp();
    if !i64::try_from(now.as_secs()).is_ok_and(|now| period.contains(&now)) {
        return Err(CertificateError::Expired);
    }
    if certificate.extensions().iter().any(|it| it.critical && it.parsed_extension().unsupported())
    {
        return Err(CertificateError::UnhandledCriticalExtension);
    }
    let usage = certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    let is_allowed = usage.is_none_or(|usage| match side {
        Side::Client => usage.value.any || usage.value.client_auth,
        Side::Server => usage.value.any || usage.value.server_auth,
    });
    if is_allowed { Ok(()) } else { Err(CertificateError::InvalidPurpose) }
}

/// Verifies a TLS 1.3 handshake signature, also for a v1 certificate.
pub(super) fn verify_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    verify_tls13_signature(message, certificate, signed, &ALGORITHMS).or_else(|error| {
        let leaf = parse(certificate).filter(is_v1).ok_or(error)?;
        let key = leaf.public_key().raw.into();
        verify_tls13_signature_with_raw_key(message, &key, signed, &ALGORITHMS)
    })
}

/// Verifies a TLS 1.2 handshake signature, also for a v1 certificate.
pub(super) fn verify_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    verify_tls12_signature(message, certificate, signed, &ALGORITHMS).or_else(|error| {
        let leaf = parse(certificate).filter(is_v1).ok_or(error)?;
        let is_valid = ALGORITHMS.mapping.iter().any(|(scheme, algorithms)| {
            *scheme == signed.scheme && is_signed(&leaf, algorithms, message, signed.signature())
        });
        let valid = is_valid.then(HandshakeSignatureValid::assertion);
        valid.ok_or_else(|| CertificateError::BadSignature.into())
    })
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    let (rest, certificate) = X509Certificate::from_der(der).ok()?;
    rest.is_empty().then_some(certificate)
}

fn is_v1(certificate: &X509Certificate<'_>) -> bool {
    certificate.version() == X509Version::V1 && certificate.extensions().is_empty()
}

/// Whether the key of `signer` has signed `message` with one of these algorithms.
fn is_signed(
    signer: &X509Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = &signer.public_key().subject_public_key.data;
    algorithms.iter().any(|it| it.verify_signature(key, message, signature).is_ok())
}

const INTERMEDIATES_MAX: usize = 6;

#[cfg(test)]
#[cfg(feature = "server")]
mod tests {
    use rcgen::BasicConstraints::{Constrained, Unconstrained};
    use rcgen::{CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair};

    use super::*;

    type Ca = CertifiedIssuer<'static, KeyPair>;

    /// All certificates have the same subject, so only their signatures distinguish them.
    fn issue(by: Option<&Ca>, change: fn(&mut CertificateParams)) -> Ca {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(Unconstrained);
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        match by {
            Some(issuer) => Ca::signed_by(params, key, issuer).unwrap(),
            None => Ca::self_signed(params, key).unwrap(),
        }
    }

    fn accepts(root: &Ca, intermediate: &Ca) -> bool {
        let leaf = issue(Some(intermediate), |_| {});
        let (chain, trusted) = ([intermediate.der().clone()], [root.der().clone()]);
        verify(leaf.der(), &chain, &trusted, Side::Server, UnixTime::now()).unwrap().is_ok()
    }

    #[test]
    fn a_certificate_that_is_marked_as_a_ca_needs_a_valid_chain() {
        let root = issue(None, |_| {});
        let with_intermediate = |change| accepts(&root, &issue(Some(&root), change));
        assert!(with_intermediate(|it| it.is_ca = IsCa::Ca(Constrained(0))));
        assert!(!with_intermediate(|it| it.is_ca = IsCa::NoCa));
        assert!(!with_intermediate(|it| it.not_after = rcgen::date_time_ymd(2001, 1, 1)));
        assert!(!with_intermediate(|it| {
            it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        }));
        assert!(!accepts(&root, &issue(None, |_| {})));
        let limited = issue(None, |it| it.is_ca = IsCa::Ca(Constrained(0)));
        assert!(!accepts(&limited, &issue(Some(&limited), |_| {})));
    }
}
