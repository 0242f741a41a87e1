//! What the cluster knows about the use of client certificates.
//!
//! All times are Unix milliseconds, by the clock of the node that recorded them.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A certificate that the cluster has issued or seen in use.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateRecord {
    /// The name of the client or node.
    pub name: String,
    /// The serial number in hex.
    pub serial: String,
    /// When the certificate expires.
    pub expires_ms: u64,
    /// The role of a client; `None` for a node.
    pub role: Option<String>,
    /// Who issued the certificate, which determines how it is renewed.
    pub issuer: CertificateIssuer,
    /// The common name, if an external CA issued the certificate.
    pub common_name: Option<String>,
    /// When the certificate was issued.
    pub issued_ms: u64,
    /// The earliest time at which it may have been issued. A later revocation covers it.
    pub earliest_issue_ms: u64,
    /// When a connection first presented the certificate.
    pub first_seen_ms: Option<u64>,
    /// When a connection with the certificate was last open.
    pub last_seen_ms: Option<u64>,
    /// The IP address from which the certificate was last presented.
    pub address: Option<String>,
    /// When the cluster first issued a successor. Later renewals do not count, because a client
    /// that cannot save the successor repeats its request.
    pub renewed_ms: Option<u64>,
    /// The ID of the root CA, if it is known. It is encoded separately, since feature level 10.
    #[serde(skip)]
    pub authority: Option<String>,
}

/// Shows the encoded fields, like the golden files of the protocol.
impl fmt::Debug for CertificateRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateRecord")
            .field("name", &self.name)
            .field("serial", &self.serial)
            .field("expires_ms", &self.expires_ms)
            .field("role", &self.role)
            .field("issuer", &self.issuer)
            .field("common_name", &self.common_name)
            .field("issued_ms", &self.issued_ms)
            .field("earliest_issue_ms", &self.earliest_issue_ms)
            .field("first_seen_ms", &self.first_seen_ms)
            .field("last_seen_ms", &self.last_seen_ms)
            .field("address", &self.address)
            .field("renewed_ms", &self.renewed_ms)
            .finish()
    }
}

/// Who issued a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CertificateIssuer {
    /// A node, for a join token or as a renewal.
    #[default]
    Cluster,
    /// The holder of the CA's key, with `quicraft cert`.
    Manual,
    /// A CA of an existing PKI.
    External,
}

impl CertificateRecord {
    /// Identifies the certificate. Includes the expiry time, because an external CA may reuse a
    /// serial number.
    pub fn key(&self) -> (&str, u64, &str) {
        (&self.name, self.expires_ms, &self.serial)
    }

    /// The name under which operators know the client.
    pub fn client(&self) -> &str {
        self.common_name.as_deref().unwrap_or(&self.name)
    }

    /// Adds what another record of the same certificate knows. Repeating this changes nothing.
    pub fn merge(&mut self, other: &CertificateRecord) {
        let earliest = |a: Option<u64>, b: Option<u64>| a.into_iter().chain(b).min();
        self.first_seen_ms = earliest(self.first_seen_ms, other.first_seen_ms);
        self.renewed_ms = earliest(self.renewed_ms, other.renewed_ms);
        let is_newer = self.authority.is_none() || other.last_seen_ms >= self.last_seen_ms;
        if is_newer && other.authority.is_some() {
            self.authority.clone_from(&other.authority);
        }
        if other.last_seen_ms > self.last_seen_ms {
            self.last_seen_ms = other.last_seen_ms;
            self.address.clone_from(&other.address);
        }
    }

    /// When the certificate was last used or, failing that, issued.
    pub fn active_ms(&self) -> u64 {
        self.last_seen_ms.unwrap_or(self.issued_ms)
    }

    /// When the client must have switched to the successor: after 1/3 of the time that remained at
    /// the renewal, and within 14 days. `None` if the certificate has not been renewed.
    pub fn switch_ms(&self) -> Option<u64> {
        let renewed_ms = self.renewed_ms?;
        Some(renewed_ms + (self.expires_ms.saturating_sub(renewed_ms) / 3).min(14 * DAY_MS))
    }

    /// The time after which a healthy client no longer uses the certificate: when less than 25% of
    /// the lifetime and less than 30 days remain, but not before [`CertificateRecord::switch_ms`].
    pub fn overdue_ms(&self) -> u64 {
        let margin = (self.lifetime_ms() / 4).min(30 * DAY_MS);
        (self.expires_ms - margin).max(self.switch_ms().unwrap_or(0))
    }

    /// How long the certificate counts as in use after its last connection: 10% of the lifetime,
    /// at least 10 seconds, and at most a little more than the interval of a daily job.
    pub fn idle_ms(&self) -> u64 {
        (self.lifetime_ms() / 10).clamp(10_000, DAY_MS + DAY_MS / 24)
    }

    fn lifetime_ms(&self) -> u64 {
        self.expires_ms.saturating_sub(self.issued_ms)
    }
}

/// A client that uses a certificate although its renewal is overdue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExpiringClient {
    /// The name of the client, or the common name in an external certificate.
    pub name: String,
    /// The role of the client.
    pub role: String,
    /// Who issued the certificate.
    pub issuer: CertificateIssuer,
    /// When the certificate expires.
    pub expires_ms: u64,
    /// The IP address from which the certificate was last presented.
    pub address: Option<String>,
    /// Whether the cluster has issued a successor, which the client does not use.
    pub is_renewed: bool,
}

/// The state of a certificate, from the most to the least relevant for its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CertificateState {
    /// In use, although its renewal is overdue.
    Expiring,
    /// Valid, and none of the other states.
    Valid,
    /// Valid, but the cluster has issued a successor.
    Renewed,
    /// Revoked by the cluster or by its CA, or issued by a CA that is no longer trusted.
    Revoked,
    /// Expired.
    Expired,
}

impl CertificateState {
    /// Whether the cluster accepts the certificate.
    pub fn is_accepted(self) -> bool {
        !matches!(self, CertificateState::Revoked | CertificateState::Expired)
    }
}

/// The maximum number of expiring clients in a node's report, and in the metrics.
pub const EXPIRING_CLIENTS_MAX: usize = 64;
/// The maximum number of records in the replicated table.
pub const CERTIFICATES_MAX: usize = 4096;
/// The maximum length of each text in a record, in bytes.
pub const TEXT_BYTES_MAX: usize = 128;
/// One day.
pub const DAY_MS: u64 = 86_400_000;
