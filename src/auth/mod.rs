//! Authorization: one pure function checks everything that a request accesses, and no request
//! bypasses it.
//!
//! A frontend converts a request to a list of [`Access`]es. [`authorize`] checks them against the
//! role of the [`Privileges`], against the [`Permissions`] to which its certificate is confined,
//! and against the permissions of its etcd user. `docs/security.md` has the rule as a table.
//!
//! Anything that is not explicitly allowed is denied. A role grants a type of access to all keys;
//! only etcd users have permissions for key ranges.
//!
//! Authentication is not done here: identities come from certificates.

pub mod accesses;
mod permissions;

use std::sync::Arc;

pub use self::permissions::{Permissions, Span};
use crate::proto::client::Denial;
use crate::proto::range::KeyRange;

/// The kinds of access to keys or to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Read the members and their health.
    Status,
    /// Read metrics, statistics and settings, which describe all keys and clients.
    Monitor,
    /// Start a query whose results are limited to the keys that the client may read.
    List,
    /// Take a backup, or read what a backup has besides the keys: the users, the roles, the known
    /// clients and the audit log.
    Snapshot,
    /// Read keys.
    Read,
    /// Write keys.
    Write,
    /// Use sessions and leases.
    Session,
    /// Compact the history.
    Compact,
    /// Join the cluster as a member.
    Join,
    /// Change the membership, the leader, or the permissions of clients.
    Manage,
    /// Make a node write files, contact a URL, or reveal its environment.
    Operate,
}

/// An action on a key range, for which a request must be authorized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access<'a> {
    /// The kind of access.
    pub verb: Verb,
    /// The keys that are accessed; all keys if the access does not involve keys.
    pub range: KeyRange<'a>,
}

/// What a principal may do: a role, and optionally an etcd user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Privileges {
    /// The name of the role, for error messages.
    pub role: &'static str,
    /// The types of access that the role grants, for all keys.
    pub verbs: &'static [Verb],
    /// The etcd user's permissions, if any. Both the role and the user must allow an access.
    pub user: Option<Arc<Permissions>>,
    /// The permissions to which the certificate is confined, whichever user has logged in.
    pub confinement: Option<Arc<Permissions>>,
}

/// Checks that the principal is allowed to perform all these accesses.
///
/// # Errors
/// If any of the accesses is not allowed.
pub fn authorize(privileges: &Privileges, accesses: &[Access<'_>]) -> Result<(), Denial<'static>> {
    let allow = |permissions: &Option<Arc<Permissions>>| {
        permissions.as_ref().is_none_or(|it| accesses.iter().all(|access| it.allow(access)))
    };
    if !accesses.iter().all(|access| privileges.verbs.contains(&access.verb)) {
        Err(Denial::decode(privileges.role))
    } else if !allow(&privileges.user) {
        Err(Denial::User)
    } else if !allow(&privileges.confinement) {
        Err(Denial::Confined)
    } else {
        Ok(())
    }
}

impl<'a> Access<'a> {
    pub const fn key(verb: Verb, key: &'a [u8]) -> Access<'a> {
        Access { verb, range: KeyRange::key(key) }
    }

    /// Creates an access to all keys, or one that does not involve keys.
    pub const fn all(verb: Verb) -> Access<'static> {
        Access { verb, range: KeyRange::ALL }
    }

    pub fn range(verb: Verb, range: KeyRange<'a>) -> Access<'a> {
        Access { verb, range }
    }
}

impl Privileges {
    /// The role that may read and write all keys and manage the cluster.
    pub const ADMIN: Privileges = {
        use Verb::*;
        let verbs = &[
            Write, Read, Session, Status, Monitor, List, Snapshot, Compact, Join, Manage, Operate,
        ];
        Privileges::of_role("admin", verbs)
    };
    /// A client without a certificate while etcd authentication is disabled. It may do all that the
    /// etcd API offers, and nothing that affects the machine.
    pub const ANONYMOUS: Privileges = {
        use Verb::*;
        let verbs = &[Write, Read, Session, Status, Monitor, List, Snapshot, Compact, Manage];
        Privileges::of_role("anonymous", verbs)
    };
    /// The role that may read and write all keys.
    pub const READ_WRITE: Privileges = {
        use Verb::*;
        Privileges::of_role("readwrite", &[Write, Read, Session, Status, Monitor, List, Compact])
    };
    /// The role that may read all keys.
    pub const READ_ONLY: Privileges = {
        use Verb::*;
        Privileges::of_role("readonly", &[Read, Status, Monitor, List])
    };
    /// The role that may read everything that a backup contains, and change nothing.
    pub const BACKUP: Privileges = {
        use Verb::*;
        Privileges::of_role("backup", &[Read, Status, Monitor, List, Snapshot])
    };
    /// The role of a node certificate on the native port: it may join and read the cluster status.
    /// Forwarded writes use the peer port instead.
    pub const NODE: Privileges =
        Privileges::of_role("node", &[Verb::Status, Verb::Monitor, Verb::Join]);

    /// The first key after `key` for which [`authorize`] may decide differently on `verb`.
    pub fn next_boundary(&self, verb: Verb, key: &[u8]) -> Option<&[u8]> {
        let all = self.user.iter().chain(&self.confinement);
        all.filter_map(|permissions| permissions.next_boundary(verb, key)).min()
    }

    const fn of_role(role: &'static str, verbs: &'static [Verb]) -> Privileges {
        Privileges { role, verbs, user: None, confinement: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_role_allows_exactly_its_verbs() {
        use Verb::*;
        let verbs = [Status, Read, Write, Session, Compact, Join, Manage, Snapshot];
        let allowed =
            |who: &Privileges| verbs.map(|verb| authorize(who, &[Access::key(verb, b"k")]).is_ok());
        let yes = true;
        let no = false;
        assert_eq!(allowed(&Privileges::ADMIN), [yes; 8]);
        assert_eq!(allowed(&Privileges::READ_WRITE), [yes, yes, yes, yes, yes, no, no, no]);
        assert_eq!(allowed(&Privileges::READ_ONLY), [yes, yes, no, no, no, no, no, no]);
        assert_eq!(allowed(&Privileges::BACKUP), [yes, yes, no, no, no, no, no, yes]);
        assert_eq!(allowed(&Privileges::NODE), [yes, no, no, no, no, yes, no, no]);
        let both = [Access::key(Read, b"k"), Access::key(Write, b"k")];
        assert_eq!(authorize(&Privileges::READ_ONLY, &both), Err(Denial::Role("readonly")));
        assert_eq!(authorize(&Privileges::of_role("none", &[]), &[]), Ok(()));
    }
}
