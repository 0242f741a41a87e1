//! The TLS versions and cipher suites that a TCP port accepts.

use rustls::SupportedCipherSuite;
use rustls::crypto::aws_lc_rs;

/// A version of the TLS protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    V1_2,
    V1_3,
}

/// The TLS versions and cipher suites that a port accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsPolicy {
    pub min: TlsVersion,
    pub max: TlsVersion,
    /// The IANA names of the allowed cipher suites; all if empty. As in etcd, the list does not
    /// apply to TLS 1.3.
    pub ciphers: Vec<String>,
}

impl Default for TlsPolicy {
    /// TLS 1.2 is enabled because etcd 3.5 and earlier clients offer nothing newer.
    fn default() -> TlsPolicy {
        TlsPolicy { min: TlsVersion::V1_2, max: TlsVersion::V1_3, ciphers: Vec::new() }
    }
}

impl TlsPolicy {
    /// Whether a client can connect with this version.
    pub fn accepts(&self, version: TlsVersion) -> bool {
        let mut suites = aws_lc_rs::DEFAULT_CIPHER_SUITES.iter();
        suites.any(|suite| version_of(suite) == version && self.allows(suite))
    }

    pub(super) fn allows(&self, suite: &SupportedCipherSuite) -> bool {
        let version = version_of(suite);
        let name = suite.suite().as_str().unwrap_or_default();
        // Go also accepts the ChaCha20 suites without their hash.
        let alias = name.strip_suffix("_SHA256").filter(|rest| rest.ends_with("POLY1305"));
        let is_listed = self.ciphers.iter().any(|it| it == name || Some(it.as_str()) == alias);
        (self.min..=self.max).contains(&version)
            && (version == TlsVersion::V1_3 || self.ciphers.is_empty() || is_listed)
    }
}

fn version_of(suite: &SupportedCipherSuite) -> TlsVersion {
    if suite.tls13().is_some() { TlsVersion::V1_3 } else { TlsVersion::V1_2 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cipher_suites_restrict_only_tls_1_2_and_have_the_names_of_go() {
        let allowed = |names: &[&str]| {
            let ciphers = names.iter().map(|name| (*name).to_owned()).collect();
            let policy = TlsPolicy { ciphers, ..TlsPolicy::default() };
            assert!(policy.accepts(TlsVersion::V1_3));
            let suites = aws_lc_rs::DEFAULT_CIPHER_SUITES.iter();
            suites.filter(|suite| suite.tls13().is_none() && policy.allows(suite)).count()
        };
        assert_eq!(allowed(&[]), 6);
        assert_eq!(allowed(&["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]), 1);
        assert_eq!(allowed(&["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"]), 1);
        assert_eq!(allowed(&["TLS_RSA_WITH_AES_128_CBC_SHA", "TLS_AES_128_GCM_SHA256"]), 0);
    }
}
