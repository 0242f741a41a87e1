//! Imports etcd's users, roles and authentication state.

use std::collections::BTreeMap;

use prost::Message;

use super::error::Error;
use super::records::{self, AUTH, ROLES, RolePermission, USERS};
use crate::bolt::Database;
use crate::proto::range::{End, KeyRange};
use crate::proto::users::{Keys, Permission, ROOT, Secret};
use crate::store::{ClusterMetadata, User};

/// Reads the users with their password hashes, the roles, and whether authentication is enabled.
pub(super) fn users(database: &Database<'_>) -> Result<ClusterMetadata, Error> {
    let mut all = ClusterMetadata::default();
    database.rows(ROLES.as_bytes(), |row| {
        let invalid = || Error::corrupt(row, "a role cannot be decoded");
        let role = records::Role::decode(row.value).map_err(|_| invalid())?;
        all.roles.insert(role.name, permissions(&role.permissions).ok_or_else(invalid)?);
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
            all.is_enabled = row.value == [1];
            if all.is_enabled && !all.is_root(ROOT) {
                return Err(Error::corrupt(row, "authentication is enabled without a root user"));
            }
        } else if row.key == b"authRevision" {
            let revision = <[u8; 8]>::try_from(row.value).ok().map(u64::from_be_bytes);
            let revision = revision.filter(|revision| *revision < u64::MAX / 2);
            let revision = revision.ok_or_else(|| Error::corrupt(row, "invalid auth revision"))?;
            all.revision = revision.max(1);
        }
        Ok(())
    })?;
    Ok(all)
}

/// Converts a role's permissions, of which etcd may have several for one range. Returns `None` for
/// an unknown kind of permission.
fn permissions(records: &[RolePermission]) -> Option<Vec<Permission>> {
    let mut all = BTreeMap::<Keys, (bool, bool)>::new();
    for RolePermission { kind, key, range_end } in records {
        let to = match &range_end[..] {
            [] => End::One,
            [0] => End::Open,
            end => End::Before(end),
        };
        let range = KeyRange { from: key, to };
        if !(0..=2).contains(kind) {
            return None;
        }
        if !range.is_empty() {
            let (reads, writes) = all.entry(range.into()).or_default();
            *reads |= *kind != 1;
            *writes |= *kind != 0;
        }
    }
    Some(
        all.into_iter().map(|(keys, (reads, writes))| Permission { reads, writes, keys }).collect(),
    )
}
