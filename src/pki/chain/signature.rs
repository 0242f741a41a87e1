//! Verifies the signatures of certificates, revocation lists and handshakes.

use std::sync::LazyLock;

use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs};
use rustls::pki_types::{SignatureVerificationAlgorithm, alg_id};
use x509_parser::asn1_rs::Any;
use x509_parser::oid_registry::{OID_KEY_TYPE_EC_PUBLIC_KEY, OID_PKCS1_RSAENCRYPTION};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::public_key::PublicKey;

use super::Defect;

pub(crate) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| aws_lc_rs::default_provider().signature_verification_algorithms);

/// Whether `issuer` has signed a certificate or a revocation list, which have the same envelope.
///
/// # Errors
/// If the signature cannot be checked, because of its algorithm or the issuer's key.
pub(crate) fn is_signed_by(signed: &[u8], issuer: &X509Certificate<'_>) -> Result<bool, Defect> {
    let Some(Envelope { content, algorithm, signature }) = Envelope::parse(signed) else {
        return Ok(false);
    };
    let all = ALGORITHMS.all.iter().copied();
    let algorithms: Vec<_> = all.filter(|it| *it.signature_alg_id() == *algorithm).collect();
    if algorithms.is_empty() {
        return Err(Defect::Algorithm);
    }
    check_key(issuer)?;
    Ok(verifies(issuer, &algorithms, content, signature))
}

/// Whether the key of `signer` has signed `message` with one of these algorithms.
pub(crate) fn verifies(
    signer: &X509Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = signer.public_key();
    let mut suitable = algorithms.iter().filter(|it| *it.public_key_alg_id() == *key_type(key));
    suitable.any(|it| it.verify_signature(&key.subject_public_key.data, message, signature).is_ok())
}

/// Checks that signatures of a certificate's key can be verified.
pub(super) fn check_key(certificate: &X509Certificate<'_>) -> Result<(), Defect> {
    let key = certificate.public_key();
    if !ALGORITHMS.all.iter().any(|it| *it.public_key_alg_id() == *key_type(key)) {
        return Err(Defect::KeyType);
    }
    let Ok(PublicKey::RSA(rsa)) = key.parsed() else { return Ok(()) };
    let mut digits = rsa.modulus.iter().skip_while(|byte| **byte == 0);
    let leading_bits = digits.next().map_or(0, |byte| byte.ilog2() as usize + 1);
    match leading_bits + 8 * digits.count() {
        ..2048 => Err(Defect::ShortKey),
        2048..=8192 => Ok(()),
        _ => Err(Defect::KeyType),
    }
}

/// Whether Go can parse a key. It knows four curves, and no compressed points.
pub(super) fn is_well_formed(key: &SubjectPublicKeyInfo<'_>) -> bool {
    const P224: &[u8] = b"\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x21";
    const UNCOMPRESSED: u8 = 4;
    if key.algorithm.algorithm == OID_PKCS1_RSAENCRYPTION {
        return *key_type(key) == *alg_id::RSA_ENCRYPTION && key.parsed().is_ok();
    }
    let curves = [P224, &alg_id::ECDSA_P256, &alg_id::ECDSA_P384, &alg_id::ECDSA_P521];
    key.algorithm.algorithm != OID_KEY_TYPE_EC_PUBLIC_KEY
        || (curves.contains(&key_type(key))
            && key.subject_public_key.data.first() == Some(&UNCOMPRESSED))
}

/// The content of a key's `AlgorithmIdentifier`.
fn key_type<'a>(key: &SubjectPublicKeyInfo<'a>) -> &'a [u8] {
    let first_field = Any::from_der(key.raw).and_then(|(_, info)| Any::from_der(info.data));
    first_field.map_or(&[], |(_, algorithm)| algorithm.data)
}

/// The three fields of a signed object (RFC 5280, 4.1.1 and 5.1.1).
pub(super) struct Envelope<'a> {
    content: &'a [u8],
    algorithm: &'a [u8],
    signature: &'a [u8],
}

impl Envelope<'_> {
    pub(super) fn parse(der: &[u8]) -> Option<Envelope<'_>> {
        const SEQUENCE: u8 = 0x30;
        const BIT_STRING: u8 = 3;
        let (fields, _) = split_field(der, SEQUENCE)?;
        let (_, rest) = split_field(fields, SEQUENCE)?;
        let content = &fields[..fields.len() - rest.len()];
        let (algorithm, rest) = split_field(rest, SEQUENCE)?;
        // A BIT STRING starts with the number of its unused bits.
        let signature = split_field(rest, BIT_STRING)?.0.strip_prefix(&[0])?;
        Some(Envelope { content, algorithm, signature })
    }
}

/// Returns the content of the first field, and the following fields. No signature covers the
/// envelope, and x509-parser accepts other tags and padded lengths in it.
fn split_field(der: &[u8], tag: u8) -> Option<(&[u8], &[u8])> {
    let (rest, field) = Any::from_der(der).ok()?;
    let is_padded = matches!(der[1..], [0x81, ..0x80, ..] | [0x82..=0xff, 0, ..]);
    (der[0] == tag && !is_padded).then_some((field.data, rest))
}
