//! Who created a revision, and when.
//!
//! Since feature level [`AUTHORS`](super::level::AUTHORS), the leader appends an [`EntryStamp`] to
//! each entry that may change keys. The store keeps the resulting [`Stamp`] of each revision until
//! that revision is compacted.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::lease::LeaseId;

/// The cause of a change. `S` is a string type; all of them have the same encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Author<S = String> {
    /// A client with a certificate.
    Client {
        /// The client's name.
        name: S,
        /// The etcd user as which the client was authenticated.
        user: Option<S>,
    },
    /// A client of an etcd port that requires no certificate.
    Anonymous {
        /// The etcd user as which the client was authenticated.
        user: Option<S>,
    },
    /// The expiry of a lease, which deleted its keys.
    LeaseExpiry(LeaseId),
    /// A live migration, which copied the revision from etcd.
    Migration,
}

/// The author and time of a revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The leader's wall-clock time when it proposed the change, in Unix milliseconds. A later
    /// revision can have an earlier time. `None` for [`Author::Migration`].
    pub time_ms: Option<u64>,
    /// The cause of the change.
    pub author: Author,
}

/// The end of a log entry's body. A field that is `None` has the value of the last entry that
/// stated it. The leader omits fields only within one batch of entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryStamp<'a> {
    /// The leader's wall-clock time in Unix milliseconds.
    pub time_ms: Option<u64>,
    /// An encoded [`Author`] of at most [`AUTHOR_BYTES_MAX`] bytes.
    #[serde(borrow, with = "serde_bytes")]
    pub author: Option<&'a [u8]>,
}

impl<'a> Author<&'a str> {
    /// The author for a client's name and etcd user. Long names are truncated.
    pub fn of_client(name: &'a str, has_certificate: bool, user: Option<&'a str>) -> Self {
        let user = user.map(truncate);
        if !has_certificate && name == ANONYMOUS {
            Author::Anonymous { user }
        } else {
            Author::Client { name: truncate(name), user }
        }
    }

    /// Copies the names.
    pub fn into_owned(self) -> Author {
        match self {
            Author::Client { name, user } => {
                Author::Client { name: name.to_owned(), user: user.map(str::to_owned) }
            }
            Author::Anonymous { user } => Author::Anonymous { user: user.map(str::to_owned) },
            Author::LeaseExpiry(id) => Author::LeaseExpiry(id),
            Author::Migration => Author::Migration,
        }
    }
}

impl<S: AsRef<str>> Author<S> {
    /// The name of the client, if it has a certificate.
    pub fn client(&self) -> Option<&str> {
        match self {
            Author::Client { name, .. } => Some(name.as_ref()),
            Author::Anonymous { .. } | Author::LeaseExpiry(_) | Author::Migration => None,
        }
    }

    /// The client's etcd user.
    pub fn user(&self) -> Option<&str> {
        match self {
            Author::Client { user, .. } | Author::Anonymous { user } => {
                user.as_ref().map(S::as_ref)
            }
            Author::LeaseExpiry(_) | Author::Migration => None,
        }
    }
}

/// Labels are in parentheses, which a client name cannot contain. The user name is not escaped.
impl<S: AsRef<str>> fmt::Display for Author<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Author::Client { name, .. } => f.write_str(name.as_ref())?,
            Author::Anonymous { .. } => f.write_str("(no certificate)")?,
            Author::LeaseExpiry(id) => write!(f, "(lease {id} expired)")?,
            Author::Migration => f.write_str("(migration from etcd)")?,
        }
        let user = self.user().filter(|user| Some(*user) != self.client());
        user.map_or(Ok(()), |user| write!(f, " as {user}"))
    }
}

fn truncate(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}

/// The name under which clients without a certificate are identified.
pub const ANONYMOUS: &str = "anybody";
/// The length to which the names in an [`Author`] are truncated.
const NAME_BYTES_MAX: usize = 120;
/// The maximum size of an encoded [`Author`].
pub const AUTHOR_BYTES_MAX: usize = 2 * NAME_BYTES_MAX + 4;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{decode, encode};

    #[test]
    fn labels_cannot_be_mistaken_for_client_names() {
        let label = |name, has_certificate, user| {
            Author::of_client(name, has_certificate, user).to_string()
        };
        assert_eq!(label("app", true, None), "app");
        assert_eq!(label("app", true, Some("app")), "app");
        assert_eq!(label("app", true, Some("ann")), "app as ann");
        assert_eq!(label(ANONYMOUS, true, None), ANONYMOUS);
        assert_eq!(label(ANONYMOUS, false, Some("ann")), "(no certificate) as ann");
    }

    #[test]
    fn long_names_are_truncated_between_characters() {
        for name in ["x".repeat(1000), format!("x{}", "é".repeat(1000))] {
            let author = Author::of_client(&name, true, Some(&name));
            let mut bytes = Vec::new();
            encode(&author, &mut bytes);
            assert!(bytes.len() <= AUTHOR_BYTES_MAX);
            assert_eq!(decode::<Author>(&bytes, "author"), Ok(author.into_owned()));
        }
    }
}
