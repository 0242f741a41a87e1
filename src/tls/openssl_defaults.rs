//! Verifies two kinds of client certificate that etcd accepts and webpki does not. Both result from
//! OpenSSL's defaults, so existing deployments have them:
//!
//! - An X.509 v1 certificate, from `openssl x509 -req` without extensions before OpenSSL 3.2. It
//!   must be signed directly by a trusted CA.
//! - A self-signed certificate that is marked as a CA, from `openssl req -x509`. It must be one of
//!   the trusted certificates itself.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use super::{ALGORITHMS, TlsVersion};

/// Verifies a client certificate of either kind. Returns `None` for any other certificate.
pub(super) fn verify(
    certificate: &CertificateDer<'_>,
    trusted: &[CertificateDer<'_>],
    now: UnixTime,
) -> Option<Result<(), CertificateError>> {
    let leaf = parse(certificate)?;
    let is_trusted = trusted.iter().any(|it| it[..] == certificate[..]);
    if !is_trusted && !is_v1(&leaf) {
        return None;
    }
    let is_issuer = |ca: X509Certificate<'_>| {
        // Name constraints are evaluated only by webpki.
        ca.subject().as_raw() == leaf.issuer().as_raw()
            && matches!(ca.name_constraints(), Ok(None))
            && is_signed(
                &ca,
                ALGORITHMS.all,
                leaf.tbs_certificate.as_ref(),
                &leaf.signature_value.data,
            )
    };
    let is_for_clients = leaf
        .extended_key_usage()
        .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.client_auth || usage.value.any));
    let validity = leaf.validity().not_before.timestamp()..=leaf.validity().not_after.timestamp();
    Some(if !is_trusted && !trusted.iter().filter_map(|der| parse(der)).any(is_issuer) {
        Err(CertificateError::UnknownIssuer)
    } else if !i64::try_from(now.as_secs()).is_ok_and(|now| validity.contains(&now)) {
        Err(CertificateError::Expired)
    } else if is_for_clients {
        Ok(())
    } else {
        Err(CertificateError::InvalidPurpose)
    })
}

/// Verifies the handshake signature of a v1 certificate. Returns `None` for any other certificate.
pub(super) fn verify_handshake(
    version: TlsVersion,
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Option<Result<HandshakeSignatureValid, Error>> {
    let leaf = parse(certificate).filter(is_v1)?;
    if version == TlsVersion::V1_3 {
        let key = leaf.public_key().raw.into();
        return Some(verify_tls13_signature_with_raw_key(message, &key, signed, &ALGORITHMS));
    }
    let is_valid = ALGORITHMS.mapping.iter().any(|(scheme, algorithms)| {
        *scheme == signed.scheme && is_signed(&leaf, algorithms, message, signed.signature())
    });
    let valid = is_valid.then(HandshakeSignatureValid::assertion);
    Some(valid.ok_or_else(|| CertificateError::BadSignature.into()))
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
