//! Parses an untrusted DER certificate into the fields that Quicraft uses.
//!
//! Signatures and chains are verified elsewhere, by TLS and by [`super::Credentials::load`].

use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::identity::parse_authority_uri;
use super::{Identity, IdentityKind, Problem};
use crate::proto::users::CertificateOwner;
use crate::text;
use crate::unix_time::unix_time;

/// The parsed contents of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The CA, node or client that the certificate identifies.
    pub subject: Subject,
    /// The DNS names and IP addresses among the subject alternative names.
    pub hosts: Vec<String>,
    /// The start of the validity period.
    pub not_before: SystemTime,
    /// The end of the validity period.
    pub not_after: SystemTime,
    /// The serial number in hex.
    pub serial: String,
    /// Whether the extended key usage includes TLS server authentication.
    pub is_for_servers: bool,
    /// Whether the extended key usage includes TLS client authentication.
    pub is_for_clients: bool,
}

/// The subject of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The cluster's root CA or intermediate CA.
    Authority {
        /// The cluster's full name.
        cluster: String,
    },
    /// A node or client.
    Leaf(Identity),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Authority { cluster } => write!(f, "the CA of {cluster}"),
            Subject::Leaf(identity) => identity.fmt(f),
        }
    }
}

impl Certificate {
    /// Returns the days until expiry if renewal is overdue, which is when less than 25% of the
    /// lifetime and less than 14 days remain.
    pub fn expires_in_days(&self) -> Option<u64> {
        let all = self.not_after.duration_since(self.issued_at()).unwrap_or_default();
        let left = self.not_after.duration_since(SystemTime::now()).unwrap_or_default();
        let is_due = left < (all / 4).min(DAY * 14);
        is_due.then(|| left.as_secs() / DAY.as_secs())
    }

    /// The issue time, which our CAs encode in the serial number because `not_before` is backdated
    /// by an hour. Falls back to `not_before` for other certificates.
    pub(crate) fn issued_at(&self) -> SystemTime {
        let lengths =
            [SERIAL_BYTES, SERIAL_BYTES_RENEWING, SERIAL_BYTES_EXTENDED, SERIAL_BYTES_RENEWED];
        let has_timestamp = lengths.contains(&(self.serial.len() / 2))
            || Certificate::manual_confinement_of(&self.serial).is_some();
        let time = self.serial.get(..2 * SERIAL_TIME_BYTES).filter(|_| has_timestamp);
        let time = time.and_then(|digits| u64::from_str_radix(digits, 16).ok());
        let issued_at = time.map(|ms| UNIX_EPOCH + Duration::from_millis(ms));
        // A random serial number from another CA may look like a timestamp.
        let is_plausible =
            |issued_at: &SystemTime| (self.not_before..self.not_after).contains(issued_at);
        issued_at.filter(is_plausible).unwrap_or(self.not_before)
    }

    /// When the certificate was signed, to the second. Its issue time may be postdated.
    #[cfg(feature = "server")]
    pub(crate) fn signed_at(&self) -> SystemTime {
        self.issued_at().min(self.not_before + BACKDATE)
    }

    /// The earliest time at which the certificate may have been issued, in Unix milliseconds. A
    /// later revocation covers it. Allows for the clock of an issuing node being ahead.
    ///
    /// A certificate that a node has renewed itself, or that was extended manually, is as old as
    /// the one that it replaces, so that no key escapes a revocation through a routine renewal.
    pub(crate) fn earliest_issue_ms(&self) -> u64 {
        let margin = if self.is_auto_renewed() { CLOCK_SKEW_MAX } else { Duration::ZERO };
        let issued_at = unix_time(self.issued_at());
        let own_ms = u64::try_from(issued_at.saturating_sub(margin).as_millis());
        own_ms.unwrap_or(u64::MAX).min(self.inherited_ms().unwrap_or(u64::MAX))
    }

    /// The enrollment time that an automatic renewal of this certificate inherits, in Unix
    /// milliseconds. `None` for a client, whose renewals the cluster authorizes.
    #[cfg(feature = "server")]
    pub(super) fn enrolled_ms(&self) -> Option<u64> {
        self.owner().filter(|owner| owner.is_node)?;
        Some(self.inherited_ms().unwrap_or_else(|| self.earliest_issue_ms()))
    }

    fn inherited_ms(&self) -> Option<u64> {
        let is_extended = self.serial.len() / 2 == SERIAL_BYTES_EXTENDED;
        if (is_extended && self.issued_at() != self.not_before)
            || self.manual_confinement().is_some()
        {
            return field(&self.serial, 1);
        }
        self.second_serial_field().filter(|_| self.owner().is_some_and(|owner| owner.is_node))
    }

    /// The auth revision at which the certificate was issued, if its client was confined then.
    #[cfg(feature = "server")]
    pub(crate) fn confined_at(&self) -> Option<u64> {
        let revision = self.second_serial_field().or(self.manual_confinement());
        revision.filter(|_| self.owner().is_some_and(|owner| !owner.is_node))
    }

    fn manual_confinement(&self) -> Option<u64> {
        Certificate::manual_confinement_of(&self.serial)
            .filter(|_| self.issued_at() != self.not_before)
    }

    /// The auth revision in the serial number of a certificate from `cert client --prefix`.
    pub(crate) fn manual_confinement_of(serial: &str) -> Option<u64> {
        let [issued_ms, earliest_ms, revision] = [0, 1, 2].map(|index| field(serial, index));
        // Other CAs use random serial numbers of this length.
        let is_plausible = earliest_ms? <= issued_ms? && revision? <= u32::MAX.into();
        revision.filter(|_| is_plausible && serial.len() / 2 == SERIAL_BYTES_CONFINED)
    }

    fn second_serial_field(&self) -> Option<u64> {
        Certificate::second_field_of(&self.serial).filter(|_| self.is_auto_renewed())
    }

    /// The second field in the serial number of an automatically renewed certificate.
    pub(crate) fn second_field_of(serial: &str) -> Option<u64> {
        field(serial, 1).filter(|_| serial.len() / 2 == SERIAL_BYTES_RENEWED)
    }

    /// Whether nodes renew this certificate automatically. Manually issued ones are not renewed.
    pub(crate) fn is_auto_renewed(&self) -> bool {
        [SERIAL_BYTES_RENEWING, SERIAL_BYTES_RENEWED].contains(&(self.serial.len() / 2))
            && self.issued_at() != self.not_before
    }

    /// How to replace this certificate before or after it expires. The holder of a certificate that
    /// was issued for a join token does not have the CA key.
    pub(crate) fn renewal_advice(&self) -> String {
        let Subject::Leaf(identity) = &self.subject else {
            return "rotate the CA, starting with `quicraft ca add`".to_owned();
        };
        match &identity.who {
            IdentityKind::Client { name, role } if self.is_auto_renewed() => format!(
                "ask an administrator to run `quicraft token client {name} --role {role}`, then \
                 run the command that it prints"
            ),
            _ => format!("renew it with `quicraft cert renew {}`", identity.name()),
        }
    }

    /// When automatic renewal is due: after 55% to 65% of the lifetime, with jitter so that
    /// certificates issued together are not renewed together. A three-month certificate then has a
    /// month left, so no expiry alert fires.
    ///
    /// A client that enrolled with a join token renews at that age at the latest, however long its
    /// certificate lasts, because the renewal also delivers a new CA during a rotation.
    pub(crate) fn renewal_at(&self) -> SystemTime {
        let issued_at = self.issued_at();
        let all = self.not_after.duration_since(issued_at).unwrap_or_default();
        let is_client = self.owner().is_some_and(|owner| !owner.is_node);
        let all = if is_client && self.is_auto_renewed() { all.min(RENEWAL_PERIOD) } else { all };
        let jitter =
            self.serial.bytes().fold(0, |sum: u32, digit| sum * 7 % 101 + u32::from(digit));
        issued_at + all * (550 + jitter % 100) / 1000
    }

    /// The time until renewal is due, or zero if it is due now.
    pub(crate) fn renewal_in(&self) -> Duration {
        let now = SystemTime::now();
        // If the issuer's clock was ahead, no peer accepts the certificate yet, so renew now.
        let is_early = now < self.not_before;
        let left = self.renewal_at().duration_since(now).unwrap_or_default();
        if is_early { Duration::ZERO } else { left }
    }

    /// The delay before retrying a failed renewal: 1/30 of the lifetime, at most one hour.
    pub(crate) fn renewal_retry_delay(&self) -> Duration {
        let all = self.not_after.duration_since(self.issued_at()).unwrap_or_default();
        (all / 30).min(Duration::from_secs(3600))
    }

    /// The node or client that the certificate identifies; `None` for a CA.
    pub(crate) fn owner(&self) -> Option<CertificateOwner> {
        let Subject::Leaf(identity) = &self.subject else { return None };
        Some(identity.owner())
    }

    /// Parses a DER-encoded certificate.
    ///
    /// # Errors
    /// [`Problem`] if the bytes are not a valid certificate, or if it does not contain exactly one
    /// URI with a valid identity.
    pub fn parse(der: &[u8]) -> Result<Certificate, Problem> {
        let (rest, x509) = X509Certificate::from_der(der).map_err(|_| Problem::Encoding)?;
        let names = x509.subject_alternative_name().map_err(|_| Problem::Encoding)?;
        let usage = x509.extended_key_usage().map_err(|_| Problem::Encoding)?;
        if !rest.is_empty() {
            return Err(Problem::Encoding);
        }
        let mut uris = Vec::new();
        let mut hosts = Vec::new();
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::URI(uri) => uris.push(*uri),
                GeneralName::DNSName(host) => hosts.push(text::sanitize_fragment(host)),
                GeneralName::IPAddress(bytes) => hosts.extend(address(bytes)),
                _ => (),
            }
        }
        let &[uri] = uris.as_slice() else { return Err(Problem::Uris(uris.len())) };
        let subject = match parse_authority_uri(uri).filter(|_| x509.is_ca()) {
            Some(cluster) => Subject::Authority { cluster: cluster.to_owned() },
            None => Subject::Leaf(uri.parse()?),
        };
        Ok(Certificate {
            subject,
            hosts,
            not_before: from_unix_seconds(x509.validity().not_before.timestamp()),
            not_after: from_unix_seconds(x509.validity().not_after.timestamp()),
            serial: x509.raw_serial().iter().map(|byte| format!("{byte:02x}")).collect(),
            is_for_servers: usage.as_ref().is_some_and(|usage| usage.value.server_auth),
            is_for_clients: usage.as_ref().is_some_and(|usage| usage.value.client_auth),
        })
    }

    /// Returns the node or client identity after checking the extended key usage: a client needs
    /// client authentication, and a node also needs server authentication. (webpki alone would
    /// accept a certificate without any extended key usage.)
    ///
    /// # Errors
    /// [`Problem`] if this is a CA certificate or lacks a required usage.
    pub fn identity(&self) -> Result<&Identity, Problem> {
        let Subject::Leaf(identity) = &self.subject else {
            return Err(Problem::Kind {
                expected: "a node or client certificate",
                found: "a CA certificate",
            });
        };
        if !self.is_for_clients {
            return Err(Problem::Usage("TLS clients"));
        }
        if identity.is_node() && !self.is_for_servers {
            return Err(Problem::Usage("TLS servers"));
        }
        Ok(identity)
    }
}

/// One of the fields with which a serial number starts, given in hex.
fn field(serial: &str, index: usize) -> Option<u64> {
    let digits = 2 * SERIAL_TIME_BYTES;
    u64::from_str_radix(serial.get(index * digits..(index + 1) * digits)?, 16).ok()
}

fn address(bytes: &[u8]) -> Option<String> {
    let address = match bytes.len() {
        4 => IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?),
        16 => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
        _ => return None,
    };
    Some(address.to_string())
}

/// The length of the timestamp that starts a serial number: big-endian Unix milliseconds. Its first
/// byte is 1 until the year 2527.
pub(super) const SERIAL_TIME_BYTES: usize = 6;
/// The length of a serial number: the timestamp plus random bytes.
pub(super) const SERIAL_BYTES: usize = SERIAL_TIME_BYTES + 8;
/// The serial number length that marks a certificate as automatically renewed.
pub(super) const SERIAL_BYTES_RENEWING: usize = SERIAL_BYTES + 1;
/// The serial number length of a certificate that a node has renewed itself. A second timestamp,
/// the time of the node's enrollment, follows the first. A confined client's certificate has an
/// auth revision in that field.
pub(super) const SERIAL_BYTES_RENEWED: usize = 2 * SERIAL_TIME_BYTES + 7;
/// The serial number length of a manually renewed certificate whose second timestamp is the
/// earliest issue time of its predecessor. Older versions ignore both, and use `not_before`.
pub(super) const SERIAL_BYTES_EXTENDED: usize = SERIAL_BYTES_RENEWED - 1;
/// The serial number length of a confined client's manually issued certificate, since feature level
/// 14. Its fields are the issue time, the earliest issue time, and an auth revision below 2^32.
pub(super) const SERIAL_BYTES_CONFINED: usize = 3 * SERIAL_TIME_BYTES + 2;
/// How far certificates are backdated, to tolerate machines whose clocks are behind.
#[cfg(feature = "server")]
pub(super) const BACKDATE: Duration = Duration::from_secs(3600);
/// The maximum tolerated clock skew between a node and a joining machine.
pub(crate) const CLOCK_SKEW_MAX: Duration = Duration::from_secs(600);
/// The default lifetime of a certificate that its node renews, and the longest time in which a
/// client renews its certificate: three months.
pub(crate) const RENEWAL_PERIOD: Duration = Duration::from_secs(3 * 2_630_016);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Converts Unix seconds to a `SystemTime`, clamping negative values to the epoch.
fn from_unix_seconds(unix_seconds: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(u64::try_from(unix_seconds).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bytes_are_a_certificate_or_a_problem(
            bytes in proptest::collection::vec(any::<u8>(), 0..512)
        ) {
            prop_assert!(Certificate::parse(&bytes).is_err());
        }
    }
}
