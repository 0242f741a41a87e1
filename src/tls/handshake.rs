//! Verifies handshake signatures. The functions of rustls would parse the certificate with webpki,
//! which rejects X.509 v1 and critical extensions that etcd accepts.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::{CertificateError, DigitallySignedStruct, Error};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::pki::chain::signature::{ALGORITHMS, verifies};

pub(super) fn verify_tls13(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let signer = parse(certificate)?;
    let key = signer.public_key().raw.into();
    verify_tls13_signature_with_raw_key(message, &key, signed, &ALGORITHMS)
}

pub(super) fn verify_tls12(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let signer = parse(certificate)?;
    // In TLS 1.2, a scheme does not determine the curve, so it has several algorithms.
    let is_valid = ALGORITHMS.mapping.iter().any(|(scheme, algorithms)| {
        *scheme == signed.scheme && verifies(&signer, algorithms, message, signed.signature())
    });
    if is_valid {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(CertificateError::BadSignature.into())
    }
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    Ok(X509Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)?.1)
}
