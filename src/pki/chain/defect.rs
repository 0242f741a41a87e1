//! Why a certificate chain is rejected. No message contains text from a certificate, because
//! anybody can present one.

use std::fmt;
use std::sync::Arc;

use rustls::{CertificateError, OtherError, Side};

/// What is wrong with one certificate, as the predicate of a sentence.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub(crate) enum Defect {
    #[error("cannot be parsed")]
    Encoding,
    #[error("is malformed ({0})")]
    Syntax(&'static str),
    #[error("has expired")]
    Expired,
    #[error("is not valid yet")]
    NotYetValid,
    #[error("has a critical extension that is not supported")]
    CriticalExtension,
    #[error(
        "lacks the extended key usage {}",
        if *.0 == Side::Client { "clientAuth" } else { "serverAuth" }
    )]
    ExtendedKeyUsage(Side),
    #[error("is not a CA certificate (it lacks CA:TRUE)")]
    NotCa,
    #[error("is not a CA certificate (X.509 v1 is accepted only for a self-signed CA)")]
    Version1,
    #[error("lacks the key usage keyCertSign")]
    KeyUsage,
    #[error("allows fewer intermediate CAs than the chain has (pathlen)")]
    PathLength,
    #[error("has name constraints that do not allow a name in the chain")]
    NameConstraint,
    #[error("lacks a certificate policy that its chain requires")]
    Policy,
    #[error("has an RSA key with fewer than 2048 bits, which is too weak")]
    ShortKey,
    #[error(
        "has an unsupported key (use RSA with 2048 to 8192 bits, ECDSA with P-256, P-384 or \
         P-521, or Ed25519)"
    )]
    KeyType,
    #[error("is signed with an unsupported algorithm, such as SHA-1 or MD5")]
    Algorithm,
    #[error("needs too many checks of issuers or names")]
    TooComplex,
}

impl Defect {
    pub(super) fn at(self, position: Position) -> ChainError {
        ChainError { position, defect: self }
    }
}

/// The role of a certificate in a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Position {
    Leaf,
    Intermediate,
    Root,
}

/// What is wrong with a chain, as the predicate of a sentence about its first certificate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ChainError {
    pub(crate) position: Position,
    pub(crate) defect: Defect,
}

impl ChainError {
    /// The error that was converted to `error`, unless rustls has its own variant for it.
    pub(crate) fn of(error: &CertificateError) -> Option<ChainError> {
        let CertificateError::Other(OtherError(other)) = error else { return None };
        other.downcast_ref().copied()
    }
}

impl fmt::Display for ChainError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let defect = self.defect;
        match self.position {
            Position::Leaf => write!(f, "{defect}"),
            Position::Intermediate => write!(f, "has an intermediate certificate that {defect}"),
            Position::Root => write!(f, "chains to an entry of the CA file that {defect}"),
        }
    }
}

impl std::error::Error for ChainError {}

/// Prefers the variants of rustls, which determine the alert that the other side receives.
impl From<ChainError> for CertificateError {
    fn from(error: ChainError) -> CertificateError {
        match (error.position, error.defect) {
            (Position::Leaf, Defect::Encoding) => CertificateError::BadEncoding,
            (Position::Leaf, Defect::Expired) => CertificateError::Expired,
            (Position::Leaf, Defect::NotYetValid) => CertificateError::NotValidYet,
            (Position::Leaf, Defect::ExtendedKeyUsage(_)) => CertificateError::InvalidPurpose,
            _ => CertificateError::Other(OtherError(Arc::new(error))),
        }
    }
}
