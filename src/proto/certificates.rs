//! Certificate renewal, revocation and CA rotation requests, each addressed to one node.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::certificate_use::{CertificateRecord, CertificateState};
use super::users::access::AccessChange;
use super::users::{CertificateOwner, Permission};

/// A certificate management request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertificateRequest {
    /// Issues a new certificate with the caller's name and role. The reply is a report of two
    /// files: the trusted CAs and the certificate.
    Renew {
        /// The client's public key.
        public_key: Vec<u8>,
    },
    /// Revokes all certificates issued to `owner` so far (admin only). The reply is
    /// [`Managed`](super::client::Reply::Managed) with the node's ID.
    Revoke {
        /// A client, or a node that is not a member.
        owner: CertificateOwner,
    },
    /// Performs a CA rotation step (admin only). The reply is a report of one file, which contains
    /// the node's resulting [`Authorities`] as JSON.
    Authority(AuthorityStep),
    /// Lists the unexpired join tokens (admin only). The reply is a report of one file, which
    /// contains a list of [`TokenInfo`] as JSON.
    ListTokens,
    /// Revokes an unused join token (admin only). The reply is as for `Revoke`.
    RevokeToken {
        /// The token's [`TokenInfo::id`].
        id: String,
    },
    /// Lists the clients and nodes that the node knows from connections and join tokens (admin
    /// only). The reply is a report of one file, which contains [`KnownOwners`] as JSON.
    ListOwners,
    /// Changes or queries a client's key ranges (admin only). The reply is a report of one file,
    /// which contains the client's permissions as JSON, or `null` if it is not confined.
    Access {
        /// The name of the client.
        name: String,
        /// The change; `None` waits until the node has applied all earlier changes.
        change: Option<AccessChange>,
    },
    /// Lists the clients whose certificates the cluster has issued or seen in use (admin only). The
    /// reply is a report of one file, which contains a list of [`ClientInfo`] as JSON.
    ListClients,
    /// Requests the role that a client gets unless another is specified (admin only), as a report
    /// of one file that contains a JSON string.
    DefaultRole {
        /// The name of the client.
        name: String,
    },
    /// Queries the caller's own key ranges. The reply is as for `Access`.
    OwnRanges,
    /// Requests the auth revision for the certificate of a confined client (admin only), as a
    /// report of one file that contains a JSON number, or `null` if the client is not confined.
    ConfinedAt {
        /// The name of the client.
        name: String,
    },
}

/// A client whose certificates the cluster has issued or seen in use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientInfo {
    /// The ranges to which the client is confined; `None` if its role applies to all keys.
    pub permissions: Option<Vec<Permission>>,
    /// The client's certificates, the most relevant first.
    pub certificates: Vec<(CertificateState, CertificateRecord)>,
    /// The serial numbers of the certificates whose CA is no longer trusted.
    #[serde(default)]
    pub untrusted: Vec<String>,
    /// Whether the next step of the CA rotation in progress would lock the client out.
    #[serde(default)]
    pub blocks_rotation: bool,
    /// The serial numbers of the certificates whose holder does not trust the nodes' new CA.
    #[serde(default)]
    pub locked_out: Vec<String>,
    /// The ranges of an unconfined client on the etcd port, if etcd authentication limits them.
    #[serde(default)]
    pub etcd_permissions: Option<Vec<Permission>>,
}

impl ClientInfo {
    /// The certificate that determines the client's state.
    pub fn decisive(&self) -> Option<&(CertificateState, CertificateRecord)> {
        self.certificates.iter().min_by_key(|(state, _)| *state)
    }

    /// The state of one of the client's certificates, as operators see it.
    pub fn state_name(&self, state: CertificateState, record: &CertificateRecord) -> &'static str {
        match state {
            _ if self.untrusted.contains(&record.serial) => "untrusted",
            _ if self.locked_out.contains(&record.serial) => "locked-out",
            CertificateState::Expiring => "expiring",
            CertificateState::Valid => "valid",
            CertificateState::Renewed => "renewed",
            CertificateState::Revoked => "revoked",
            CertificateState::Expired => "expired",
        }
    }
}

/// A join token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// See [`token_id`].
    pub id: String,
    /// The name that the token grants; `None` lets a node use any free name.
    pub name: Option<String>,
    /// The role of a client; `None` for a node.
    pub role: Option<String>,
    /// Who created the token; `None` if it was created below feature level 8.
    pub creator: Option<CertificateOwner>,
    /// When the token expires, in Unix milliseconds.
    pub until_ms: u64,
    /// The name of the node or client that redeemed the token.
    pub used_by: Option<String>,
    /// Whether the token is unused, and confines its client when it is used.
    #[serde(default)]
    pub confines: bool,
}

/// The ID of a join token: the first 16 hex digits of the digest of its secret.
pub fn token_id(digest: &[u8; 32]) -> String {
    digest[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// One node's knowledge of who has, or can obtain, a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownOwners {
    /// The owners that have connected since the node started, or that have a join token.
    pub owners: Vec<CertificateOwner>,
    /// The unexpired join tokens.
    pub tokens: Vec<TokenInfo>,
}

/// One step of a CA rotation on one node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthorityStep {
    /// Changes nothing, and only reports the current state.
    Status,
    /// Adds a trusted CA.
    Trust {
        /// The CA certificate in PEM format.
        certificate: String,
    },
    /// Issues all future certificates, including the node's own, with this intermediate CA.
    Sign {
        /// The intermediate CA's certificate in PEM format.
        certificate: String,
        /// The intermediate CA's private key.
        key: String,
    },
    /// Removes a trusted CA.
    Drop {
        /// The CA's [`TrustedAuthority::id`].
        id: String,
    },
}

/// Omits the fields, so that the private key is never logged.
impl fmt::Debug for AuthorityStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            AuthorityStep::Status => "Status",
            AuthorityStep::Trust { .. } => "Trust",
            AuthorityStep::Sign { .. } => "Sign",
            AuthorityStep::Drop { .. } => "Drop",
        })
    }
}

/// A node's view of the cluster's CAs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authorities {
    /// The CAs that the node trusts.
    pub trusted: Vec<TrustedAuthority>,
    /// The ID of the CA to which the node's own certificate chains.
    pub own: String,
    /// When the node's intermediate CA came into use (Unix seconds); `None` if it has none.
    pub signs_since_s: Option<u64>,
    /// The time within which the holders renew the certificates that the node issues, in seconds.
    pub life_s: u64,
    /// The certificates that the cluster has revoked.
    pub revoked: Vec<Revoked>,
    /// Always true. Without it, `quicraft ca` of release 0.1.4 warns that the node keeps its key.
    pub replaces_key: bool,
}

/// A trusted CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustedAuthority {
    /// The first 16 hex digits of the SHA-256 digest of the CA certificate.
    pub id: String,
    /// When the CA was created, in Unix seconds.
    pub made_s: u64,
    /// When the CA certificate expires, in Unix seconds.
    pub not_after_s: u64,
}

/// The revocation of one owner's certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revoked {
    /// The client or node whose certificates are revoked.
    pub owner: CertificateOwner,
    /// Certificates issued before this time (Unix milliseconds) are revoked.
    pub before_ms: u64,
}
