//! Matches the subject alternative names of a certificate against a host, as etcd does.
//! Unlike webpki, etcd accepts a wildcard that is followed by a single label, such as `*.etcd`.

use std::net::IpAddr;

use rustls::CertificateError;
use rustls::pki_types::ServerName;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// Checks that a certificate is valid for a host name or an IP address.
pub(super) fn verify_host(certificate: &[u8], host: &str) -> Result<(), CertificateError> {
    // A certificate has no IPv6 scope ID.
    let given = host.split('%').next().unwrap_or_default();
    let host = given.trim_end_matches('.');
    let (names, ips) = hosts_in(certificate);
    let is_valid = match host.parse::<IpAddr>() {
        Ok(ip) => ips.contains(&ip.to_canonical()),
        // A name with a trailing dot is valid only for exactly that spelling.
        Err(_) => names.iter().any(|it| matches(it, host) || it.eq_ignore_ascii_case(given)),
    };
    if is_valid {
        return Ok(());
    }
    let presented = names.into_iter().chain(ips.iter().map(IpAddr::to_string)).collect();
    Err(match ServerName::try_from(host.to_owned()) {
        Ok(expected) => CertificateError::NotValidForNameContext { expected, presented },
        Err(_) => CertificateError::NotValidForName,
    })
}

/// The DNS names and the IP addresses in a certificate.
pub(super) fn hosts_in(certificate: &[u8]) -> (Vec<String>, Vec<IpAddr>) {
    let (mut names, mut ips) = (Vec::new(), Vec::new());
    let parsed = X509Certificate::from_der(certificate).ok();
    let extension = parsed.as_ref().and_then(|(_, it)| it.subject_alternative_name().ok()?);
    for name in extension.iter().flat_map(|it| &it.value.general_names) {
        match *name {
            GeneralName::DNSName(name) => names.push(name.to_owned()),
            GeneralName::IPAddress(bytes) => {
                ips.extend(<[u8; 4]>::try_from(bytes).map(IpAddr::from));
                ips.extend(<[u8; 16]>::try_from(bytes).map(|it| IpAddr::from(it).to_canonical()));
            }
            _ => {}
        }
    }
    (names, ips)
}

/// A wildcard replaces exactly the first label (RFC 9525, 6.3).
fn matches(pattern: &str, host: &str) -> bool {
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(suffix), Some((first, rest))) => {
            !first.is_empty() && suffix.eq_ignore_ascii_case(rest)
        }
        _ => pattern.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_exactly_one_label() {
        assert!(matches("*.etcd", "A.Etcd"));
        for host in ["etcd", ".etcd", "a.b.etcd", "a.etcd.evil", "a.xetcd"] {
            assert!(!matches("*.etcd", host), "{host}");
        }
    }

    #[test]
    #[cfg(feature = "server")]
    fn a_trailing_dot_in_a_certificate_must_also_be_in_the_host() {
        let is_valid = |name: &str, host| {
            let issued = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            verify_host(issued.cert.der(), host).is_ok()
        };
        assert!(is_valid("a.etcd", "a.etcd.") && is_valid("a.etcd.", "A.etcd."));
        assert!(!is_valid("a.etcd.", "a.etcd") && !is_valid("*.etcd.", "a.etcd."));
    }
}
