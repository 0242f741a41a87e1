//! Node and client identities, parsed strictly from the URI in a certificate.
//!
//! Each identity has exactly one canonical URI (no escapes, upper case or empty segments), so
//! identities can be compared by value.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::digest::{SHA256, digest};

use super::Problem;
use crate::proto::address::is_name;
use crate::proto::command::Principal;
use crate::proto::users::CertificateOwner;

const SCHEME: &str = "quicraft://";
/// The number of random hex digits appended to a cluster's name.
pub(super) const CLUSTER_SUFFIX_DIGITS: usize = 8;
/// The number of hex digits at the end of an external client's name.
#[cfg(feature = "server")]
const EXTERNAL_HASH_DIGITS: usize = 12;

/// The node or client that a certificate identifies.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    /// The cluster's full name: its chosen name, `-`, and eight random hex digits.
    pub cluster: String,
    /// The node or client in that cluster.
    pub who: IdentityKind,
}

/// A node or a client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum IdentityKind {
    /// A member of the cluster.
    Node {
        /// The node's name.
        name: String,
    },
    /// A client of the cluster.
    Client {
        /// The client's name.
        name: String,
        /// The client's permissions.
        role: Role,
    },
}

/// A client's role, which determines its permissions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Role {
    /// Read and write all keys.
    #[default]
    ReadWrite,
    /// Read all keys.
    ReadOnly,
    /// Read and write all keys, and administer the cluster.
    Admin,
    /// Read all keys, and take backups, which also contain the users and the audit log.
    Backup,
}

impl Role {
    /// Whether the role allows writing keys.
    pub fn can_write(self) -> bool {
        matches!(self, Role::ReadWrite | Role::Admin)
    }
}

impl Identity {
    /// The node `name` of `cluster`.
    pub fn node(cluster: &str, name: &str) -> Identity {
        Identity { cluster: cluster.to_owned(), who: IdentityKind::Node { name: name.to_owned() } }
    }

    /// The client `name` of `cluster`.
    pub fn client(cluster: &str, name: &str, role: Role) -> Identity {
        Identity {
            cluster: cluster.to_owned(),
            who: IdentityKind::Client { name: name.to_owned(), role },
        }
    }

    /// The client of `cluster` that an external CA has certified under `common_name`.
    ///
    /// Its name is an abbreviation of `common_name` followed by a hash. That is a valid client name
    /// for nodes of all versions, but the cluster issues no certificate for it.
    #[cfg(feature = "server")]
    pub(crate) fn external(cluster: &str, common_name: &str, role: Role) -> Identity {
        Identity::client(cluster, &Identity::external_name(common_name), role)
    }

    /// The name in the identity that [`Identity::external`] returns.
    #[cfg(feature = "server")]
    pub(crate) fn external_name(common_name: &str) -> String {
        const PREFIX_CHARS_MAX: usize = 18;
        let allowed =
            |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
        let prefix: String = common_name.chars().take(PREFIX_CHARS_MAX).map(allowed).collect();
        let prefix = Some(prefix.trim_matches('-')).filter(|it| !it.is_empty()).unwrap_or("cn");
        let hash = digest(&SHA256, common_name.as_bytes());
        let hash = hash.as_ref().iter().take(EXTERNAL_HASH_DIGITS / 2);
        let hash: String = hash.map(|byte| format!("{byte:02x}")).collect();
        format!("{prefix}--{hash}")
    }

    /// The name of the node or client.
    pub fn name(&self) -> &str {
        match &self.who {
            IdentityKind::Node { name } | IdentityKind::Client { name, .. } => name,
        }
    }

    /// The ID of this identity in the Raft log: a hash of its kind and name. It excludes the role,
    /// so that sessions survive a role change, and the cluster name, which is the same for all
    /// members and clients. Never [`Principal::CLUSTER`].
    #[cfg_attr(not(interior), doc(hidden))]
    pub fn principal(&self) -> Principal {
        let kind = if self.is_node() { "node" } else { "client" };
        Identity::hash(&format!("{kind}/{}", self.name()))
    }

    /// The principal of an etcd user that has logged in over a connection with this identity.
    #[cfg(feature = "server")]
    pub(crate) fn principal_of_user(&self, user: &str) -> Principal {
        Identity::hash(&format!("user/{}/{user}", self.name()))
    }

    fn hash(text: &str) -> Principal {
        let mut first = [0; 8];
        first.copy_from_slice(&digest(&SHA256, text.as_bytes()).as_ref()[..8]);
        Principal(u64::from_le_bytes(first).max(1))
    }

    /// The name under which this identity's certificates are revoked.
    pub(crate) fn owner(&self) -> CertificateOwner {
        CertificateOwner { is_node: self.is_node(), name: self.name().to_owned() }
    }

    /// Whether this is a node.
    pub fn is_node(&self) -> bool {
        matches!(self.who, IdentityKind::Node { .. })
    }
}

impl FromStr for Identity {
    type Err = Problem;

    fn from_str(uri: &str) -> Result<Identity, Problem> {
        let bad = || Problem::Uri(excerpt(uri));
        let (cluster, rest) = split_cluster(uri).ok_or_else(bad)?;
        let (kind, rest) = rest.split_once('/').ok_or_else(bad)?;
        let (name, role) = match kind {
            "node" => (rest, None),
            "client" => {
                let (name, role) = rest.split_once("?role=").ok_or_else(bad)?;
                (name, Some(role.parse::<Role>().map_err(|_| bad())?))
            }
            _ => return Err(bad()),
        };
        check_name(name).map_err(|_| bad())?;
        Ok(match role {
            None => Identity::node(cluster, name),
            Some(role) => Identity::client(cluster, name, role),
        })
    }
}

/// Formats the identity as the URI that appears in the certificate.
impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.who {
            IdentityKind::Node { name } => write!(f, "{SCHEME}{}/node/{name}", self.cluster),
            IdentityKind::Client { name, role } => {
                write!(f, "{SCHEME}{}/client/{name}?role={role}", self.cluster)
            }
        }
    }
}

impl FromStr for Role {
    type Err = Problem;

    fn from_str(role: &str) -> Result<Role, Problem> {
        match role {
            "readwrite" => Ok(Role::ReadWrite),
            "readonly" => Ok(Role::ReadOnly),
            "admin" => Ok(Role::Admin),
            "backup" => Ok(Role::Backup),
            _ => Err(Problem::Role(excerpt(role))),
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::ReadWrite => "readwrite",
            Role::ReadOnly => "readonly",
            Role::Admin => "admin",
            Role::Backup => "backup",
        })
    }
}

/// Validates the name of a cluster (without its random suffix), node or client. Names must match
/// `[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?`.
///
/// # Errors
/// [`Problem::Name`] if the name is invalid.
pub fn check_name(name: &str) -> Result<(), Problem> {
    if is_name(name) { Ok(()) } else { Err(Problem::Name(excerpt(name))) }
}

/// Whether a name has the form that is reserved for clients of an external CA.
#[cfg(feature = "server")]
pub(super) fn is_external_name(name: &str) -> bool {
    name.rsplit_once("--").is_some_and(|(_, hash)| {
        hash.len() == EXTERNAL_HASH_DIGITS && hash.bytes().all(|digit| digit.is_ascii_hexdigit())
    })
}

/// The cluster ID: the first 16 bytes of the SHA-256 of the cluster's full name. Files and messages
/// carry it, so that data from another cluster is detected.
pub fn cluster_id(cluster: &str) -> [u8; 16] {
    let mut id = [0; 16];
    id.copy_from_slice(&digest(&SHA256, cluster.as_bytes()).as_ref()[..16]);
    id
}

/// The synthetic DNS name in a node's certificate, which identifies the node at any address.
pub fn node_dns_name(cluster: &str, name: &str) -> String {
    format!("{name}.{cluster}.quicraft")
}

/// The URI in a CA certificate.
#[cfg(feature = "server")]
pub(super) fn authority_uri(cluster: &str) -> String {
    format!("{SCHEME}{cluster}/ca")
}

/// Returns the cluster name if `uri` is the URI of a CA.
pub(super) fn parse_authority_uri(uri: &str) -> Option<&str> {
    split_cluster(uri).filter(|(_, rest)| *rest == "ca").map(|(cluster, _)| cluster)
}

fn split_cluster(uri: &str) -> Option<(&str, &str)> {
    let (cluster, rest) = uri.strip_prefix(SCHEME)?.split_once('/')?;
    let (name, suffix) = cluster.rsplit_once('-')?;
    let good = suffix.len() == CLUSTER_SUFFIX_DIGITS
        && suffix.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    check_name(name).ok().filter(|()| good).map(|()| (cluster, rest))
}

/// Truncates untrusted text for an error message, which escapes it when it is displayed.
fn excerpt(text: &str) -> String {
    const CHARS_MAX: usize = 64;
    text.chars().take(CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_identity_has_the_documented_uri() {
        let node = Identity::node("demo-00c0ffee", "n1");
        assert_eq!(node.to_string(), "quicraft://demo-00c0ffee/node/n1");
        assert_eq!(node.to_string().parse(), Ok(node));
        for (role, text) in [
            (Role::ReadWrite, "readwrite"),
            (Role::ReadOnly, "readonly"),
            (Role::Admin, "admin"),
            (Role::Backup, "backup"),
        ] {
            let client = Identity::client("demo-00c0ffee", "alice", role);
            let uri = format!("quicraft://demo-00c0ffee/client/alice?role={text}");
            assert_eq!(client.to_string(), uri);
            assert_eq!(uri.parse(), Ok(client));
        }
    }

    #[test]
    fn a_principal_depends_on_kind_and_name_but_not_role() {
        let client = |name, role| Identity::client("demo-00c0ffee", name, role).principal();
        let alice = client("alice", Role::ReadWrite);
        // Persisted in the WAL and snapshots: the first 8 bytes of SHA-256("client/alice").
        assert_eq!(alice, Principal(0x420d_4bc0_74be_85f2));
        assert_eq!(alice, client("alice", Role::Admin));
        assert_ne!(alice, client("bob", Role::ReadWrite));
        assert_ne!(alice, Identity::node("demo-00c0ffee", "alice").principal());
    }

    #[cfg(feature = "server")]
    #[test]
    fn any_common_name_gives_a_distinct_client_name_that_cannot_be_issued() {
        let long = "x".repeat(64);
        let names = ["n1", "N1", "", "-", "\u{e4}", "system:node:a?role=admin", &long, &long[1..]];
        let identities =
            names.map(|name| Identity::external("demo-00c0ffee", name, Role::ReadOnly));
        for (i, identity) in identities.iter().enumerate() {
            assert_eq!(identity.to_string().parse().as_ref(), Ok(identity));
            assert!(crate::pki::authority::check_leaf_name(identity.name()).is_err(), "{identity}");
            assert!(identities[..i].iter().all(|other| other.principal() != identity.principal()));
        }
    }

    #[test]
    fn near_misses_are_refused() {
        let long = format!("quicraft://demo-00c0ffee/node/{}", "a".repeat(33));
        for uri in [
            "",
            "quicraft://",
            "kv://demo-00c0ffee/node/n1",
            "quicraft://demo/node/n1",
            "quicraft://-00c0ffee/node/n1",
            "quicraft://demo-00C0FFEE/node/n1",
            "quicraft://demo-00c0ffee/node/",
            "quicraft://demo-00c0ffee/node/N1",
            "quicraft://demo-00c0ffee/node/-n1",
            "quicraft://demo-00c0ffee/node/n1-",
            "quicraft://demo-00c0ffee/node/n1/",
            "quicraft://demo-00c0ffee/node/n1\0",
            "quicraft://demo-00c0ffee/node/n1?role=admin",
            "quicraft://demo-00c0ffee/node/%2e%2e",
            "quicraft://demo-00c0ffee/node/n\u{e4}",
            "quicraft://demo-00c0ffee//node/n1",
            "quicraft://demo-00c0ffee/client/alice",
            "quicraft://demo-00c0ffee/client/alice?role=",
            "quicraft://demo-00c0ffee/client/alice?role=root",
            "quicraft://demo-00c0ffee/client/alice?role=admin&role=readonly",
            "quicraft://demo-00c0ffee/ca",
            &long,
        ] {
            assert!(uri.parse::<Identity>().is_err(), "{uri:?}");
        }
    }

    #[test]
    fn clusters_of_one_name_have_different_ids() {
        assert_ne!(cluster_id("demo-00c0ffee"), cluster_id("demo-00c0ffef"));
        assert_eq!(cluster_id("demo-00c0ffee"), cluster_id("demo-00c0ffee"));
    }

    proptest! {
        #[test]
        fn an_identity_has_one_spelling(
            uri in "(quicraft://)?[a-z0-9-]{0,4}-[0-9a-fA-F]{8}/(node|client|ca)/?\
                    [a-zA-Z0-9%-]{0,34}(\\?role=(admin|readonly|x))?"
        ) {
            if let Ok(identity) = uri.parse::<Identity>() {
                prop_assert_eq!(identity.to_string(), uri);
            }
        }

        #[test]
        fn any_text_is_an_identity_or_a_problem(uri in ".*") {
            prop_assert!(uri.parse::<Identity>().is_err());
        }
    }
}
