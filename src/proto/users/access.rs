//! Changes to the key ranges of a client, which are stored as the permissions of an etcd role.

use serde::{Deserialize, Serialize};

use super::Permission;
use crate::proto::range::{End, KeyRange, prefix_end};

/// A replicated change to the key ranges of one client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientChange {
    /// The name of the client's certificates, of its etcd user and of that user's role.
    pub name: String,
    /// The name under which the etcd port knows an external certificate with this common name.
    pub external: Option<String>,
    /// The change.
    pub change: AccessChange,
}

impl ClientChange {
    /// The names of the certificates that the change applies to.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        [&self.name].into_iter().chain(&self.external)
    }
}

/// How the key ranges of a client change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Confines the client, and adds these permissions. Each replaces any other on the same range.
    Grant(Vec<Permission>),
    /// Confines the client, and subtracts these permissions.
    Deny(Vec<Permission>),
    /// Ends the confinement.
    Reset,
}

/// What limits a certificate, besides its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Nothing: the request comes from a node.
    Exempt,
    /// Only the prefixes of an [`AccessChange`]. This is the scope of an administrator, and of the
    /// etcd port, where a login selects the user.
    Granted,
    /// Also the user with the certificate's name, while authentication is enabled.
    Any,
}

impl Permission {
    /// A permission on all keys that start with `prefix`.
    pub fn of_prefix(prefix: &[u8], reads: bool, writes: bool) -> Permission {
        let keys = KeyRange::between(prefix, prefix_end(prefix).as_deref()).into();
        Permission { reads, writes, keys }
    }

    /// etcd's name for the type of the permission.
    pub fn kind(&self) -> &'static str {
        match (self.reads, self.writes) {
            (true, true) => "readwrite",
            (true, false) => "read",
            (false, _) => "write",
        }
    }

    /// What these permissions allow a certificate whose role cannot write.
    #[cfg(feature = "storage")]
    pub(crate) fn read_only(all: Vec<Permission>) -> Vec<Permission> {
        all.into_iter().filter(|it| it.reads).map(|it| Permission { writes: false, ..it }).collect()
    }

    /// What remains of these permissions if all of `denied` are taken away.
    pub fn subtract(all: &[Permission], denied: &[Permission]) -> Vec<Permission> {
        denied.iter().fold(all.to_vec(), |left, denied| {
            left.iter().flat_map(|range| range.without(denied)).collect()
        })
    }

    /// Whether both permissions allow the same access to some key.
    pub fn overlaps(&self, other: &Permission) -> bool {
        self.without(other) != std::slice::from_ref(self)
    }

    /// What remains of this permission if `denied` is taken away.
    pub fn without(&self, denied: &Permission) -> Vec<Permission> {
        let (from, to) = self.bounds();
        let (denied_from, denied_to) = denied.bounds();
        let start = from.max(denied_from);
        let end = [to.as_deref(), denied_to.as_deref()].into_iter().flatten().min();
        let (reads, writes) = (self.reads && !denied.reads, self.writes && !denied.writes);
        if KeyRange::between(start, end).is_empty() || (reads, writes) == (self.reads, self.writes)
        {
            return vec![self.clone()];
        }
        let kept = |keys: KeyRange<'_>| Permission { keys: keys.into(), ..*self };
        let before = Some(kept(KeyRange::between(from, Some(start))));
        let inside = Some(Permission { reads, writes, keys: KeyRange::between(start, end).into() });
        let after = end.map(|end| kept(KeyRange::between(end, to.as_deref())));
        let parts = [before, inside, after].into_iter().flatten();
        parts.filter(|it| (it.reads || it.writes) && !it.keys.range().is_empty()).collect()
    }

    /// The first key of the range, and its exclusive end if it has one.
    fn bounds(&self) -> (&[u8], Option<Vec<u8>>) {
        let KeyRange { from, to } = self.keys.range();
        let to = match to {
            End::One => Some([from, &[0]].concat()),
            End::Before(end) => Some(end.to_vec()),
            End::Open => None,
        };
        (from, to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_removes_exactly_its_keys_and_its_kinds_of_access() {
        let prefixes: [&[u8]; 6] = [b"", b"a", b"a/", b"a/b", b"b", b"\xff"];
        let kinds = [(true, true), (true, false), (false, true)];
        let of = |prefix| kinds.map(|(reads, writes)| Permission::of_prefix(prefix, reads, writes));
        let mut all: Vec<Permission> = prefixes.into_iter().flat_map(of).collect();
        all.push(Permission { reads: true, writes: true, keys: KeyRange::key(b"a/").into() });
        let keys: [&[u8]; 9] =
            [b"\0", b"a", b"a/", b"a/\0", b"a/b", b"a/c", b"a0", b"b", b"\xff\xff"];
        for (granted, denied) in all.iter().flat_map(|a| all.iter().map(move |b| (a, b))) {
            let left = granted.without(denied);
            for (key, is_read) in keys.into_iter().flat_map(|key| [(key, true), (key, false)]) {
                let has = |it: &Permission| {
                    it.keys.range().contains(key) && if is_read { it.reads } else { it.writes }
                };
                let expected = has(granted) && !has(denied);
                assert_eq!(left.iter().any(has), expected, "{granted:?} {denied:?} {key:?}");
            }
        }
    }
}
