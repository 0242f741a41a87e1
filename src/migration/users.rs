//! Imports etcd's users, roles and authentication state.

use std::collections::BTreeMap;

use prost::Message;

use super::error::Error;
use super::records::{self, AUTH, READ, ROLES, USERS, WRITE, allows};
use crate::bolt::Database;
use crate::proto::etcd::authpb;
use crate::proto::range::KeyRange;
use crate::proto::users::{Keys, Permission, ROOT, Secret};
use crate::store::{ClusterMetadata, User};

/// etcd's users with their password hashes, its roles, and whether authentication is enabled.
#[derive(Clone, Default)]
pub(super) struct Accounts {
    pub(super) has_auth: bool,
    pub(super) revision: u64,
    pub(super) users: BTreeMap<String, User>,
    pub(super) roles: BTreeMap<String, Vec<authpb::Permission>>,
}

impl Accounts {
    pub(super) fn read(database: &Database<'_>) -> Result<Accounts, Error> {
        let mut all = Accounts { revision: 1, ..Accounts::default() };
        database.rows(ROLES.as_bytes(), |row| {
            let invalid = || Error::corrupt(row, "a role cannot be decoded");
            let role = records::Role::decode(row.value).map_err(|_| invalid())?;
            all.roles.insert(role.name, role.permissions);
            Ok::<_, Error>(())
        })?;
        database.rows(USERS.as_bytes(), |row| {
            let user = records::User::decode(row.value);
            let user = user.map_err(|_| Error::corrupt(row, "a user cannot be decoded"))?;
            let has_password = user.options.is_none_or(|options| !options.no_password);
            let password = has_password.then_some(Secret(user.password));
            all.users.insert(user.name, User { password, roles: user.roles.into_iter().collect() });
            Ok::<_, Error>(())
        })?;
        database.rows(AUTH.as_bytes(), |row| {
            if row.key == b"authEnabled" {
                all.has_auth = row.value == [1];
                if all.has_auth && !all.is_root(ROOT) {
                    return Err(Error::corrupt(
                        row,
                        "authentication is enabled without a root user",
                    ));
                }
            } else if row.key == b"authRevision" {
                let revision = <[u8; 8]>::try_from(row.value).ok().map(u64::from_be_bytes);
                let revision = revision.filter(|revision| *revision < u64::MAX / 2);
                let revision =
                    revision.ok_or_else(|| Error::corrupt(row, "invalid auth revision"))?;
                all.revision = revision.max(1);
            }
            Ok(())
        })?;
        Ok(all)
    }

    pub(super) fn is_root(&self, user: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.contains(ROOT))
    }

    pub(super) fn into_metadata(self) -> ClusterMetadata {
        let mut all = ClusterMetadata::default();
        (all.has_auth, all.revision, all.users) = (self.has_auth, self.revision, self.users);
        all.roles = self.roles.into_iter().map(|(name, it)| (name, permissions(&it))).collect();
        all
    }
}

/// Converts a role's permissions, of which etcd may have several for one range.
fn permissions(records: &[authpb::Permission]) -> Vec<Permission> {
    let mut all = BTreeMap::<Keys, (bool, bool)>::new();
    for record in records.iter().filter(|it| allows(it, READ) || allows(it, WRITE)) {
        let range = KeyRange::from_etcd(&record.key, &record.range_end);
        if !range.is_empty() {
            let (reads, writes) = all.entry(range.into()).or_default();
            *reads |= allows(record, READ);
            *writes |= allows(record, WRITE);
        }
    }
    all.into_iter().map(|(keys, (reads, writes))| Permission { reads, writes, keys }).collect()
}
