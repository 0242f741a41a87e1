//! The memory that the users, the roles and their permissions need.

use super::{ClusterMetadata, User};
use crate::lock::Mutex;
use crate::proto::range::End;
use crate::proto::users::access::{AccessChange, ClientChange};
use crate::proto::users::{MetadataOp, Permission};

/// The size of the accounts at an auth revision, which every change to them increments. It is only
/// a cache, so it is neither copied nor compared.
#[derive(Default)]
pub(super) struct AccountSize(Mutex<Option<(u64, u64)>>);

impl Clone for AccountSize {
    fn clone(&self) -> AccountSize {
        AccountSize::default()
    }
}

impl PartialEq for AccountSize {
    fn eq(&self, _: &AccountSize) -> bool {
        true
    }
}

impl Eq for AccountSize {}

impl std::fmt::Debug for AccountSize {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AccountSize")
    }
}

impl ClusterMetadata {
    /// The limit of [`ClusterMetadata::account_bytes`]: 1/8 of the store, and at least 1 MiB.
    pub fn account_bytes_max(store_bytes_max: u64) -> u64 {
        (store_bytes_max / 8).max(1 << 20)
    }

    /// An estimate of the memory that the users and roles need, including their temporary copies.
    pub fn account_bytes(&self) -> u64 {
        let mut cached = self.account_size.0.lock();
        if let Some((revision, bytes)) = *cached
            && revision == self.revision
        {
            return bytes;
        }
        let users = self.users.iter().map(|(name, user)| user_bytes(name, user));
        let roles = self.roles.iter().map(|(name, all)| text_bytes(name) + permission_bytes(all));
        let bytes = users.chain(roles).sum();
        *cached = Some((self.revision, bytes));
        bytes
    }

    /// The most that an operation adds to [`ClusterMetadata::account_bytes`]. It is 0 for one that
    /// may withdraw access, so that no limit prevents a withdrawal.
    pub fn account_growth(&self, op: &MetadataOp) -> u64 {
        match op {
            MetadataOp::AddUser { name, password } => {
                user_bytes(name, &User { password: password.clone(), ..User::default() })
            }
            MetadataOp::ChangePassword { name, password } => {
                let old = self.users.get(name).and_then(|user| user.password.as_ref());
                text_bytes(&password.0).saturating_sub(old.map_or(0, |it| text_bytes(&it.0)))
            }
            MetadataOp::AddRole { name } | MetadataOp::GrantRole { role: name, .. } => {
                text_bytes(name)
            }
            MetadataOp::GrantPermission { role, permission } => {
                self.added_bytes(role, std::slice::from_ref(permission))
            }
            MetadataOp::ChangeClient(grant) | MetadataOp::CreateConfinedToken { grant, .. } => {
                match &**grant {
                    ClientChange { name, change: AccessChange::Grant(granted), .. } => {
                        self.added_bytes(name, granted)
                    }
                    _ => 0,
                }
            }
            _ => 0,
        }
    }

    /// The size of the permissions that do not replace one of the role's.
    fn added_bytes(&self, role: &str, granted: &[Permission]) -> u64 {
        let known = self.roles.get(role).map_or(&[][..], Vec::as_slice);
        let is_new =
            |new: &&Permission| known.binary_search_by(|it| it.keys.cmp(&new.keys)).is_err();
        permission_bytes(granted.iter().filter(is_new))
    }
}

fn user_bytes(name: &str, User { password, roles }: &User) -> u64 {
    let texts = roles.iter().chain(password.as_ref().map(|hash| &hash.0));
    text_bytes(name) + texts.map(|text| text_bytes(text)).sum::<u64>()
}

fn text_bytes(text: &str) -> u64 {
    COPIES * (ENTRY_BYTES + text.len() as u64)
}

fn permission_bytes<'a>(all: impl IntoIterator<Item = &'a Permission>) -> u64 {
    let of_one = |permission: &Permission| {
        let range = permission.keys.range();
        let end_bytes = if let End::Before(end) = range.to { end.len() } else { 0 };
        COPIES * (ENTRY_BYTES + (range.from.len() + end_bytes) as u64)
    };
    all.into_iter().map(of_one).sum()
}

/// The current accounts, the version that readers still hold, and a snapshot's encoding.
const COPIES: u64 = 3;
/// The memory of a table entry, without its text.
const ENTRY_BYTES: u64 = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::users::Secret;

    #[test]
    fn the_predicted_growth_is_what_each_operation_adds() {
        let app = || "app".to_owned();
        let grant = |writes| MetadataOp::GrantPermission {
            role: app(),
            permission: Permission::of_prefix(&[b'k'; 100_000], true, writes),
        };
        let mut metadata = ClusterMetadata::default();
        for (op, adds) in [
            (MetadataOp::AddUser { name: app(), password: Some(Secret("old".to_owned())) }, true),
            (MetadataOp::ChangePassword { name: app(), password: Secret("new".to_owned()) }, false),
            (MetadataOp::AddRole { name: app() }, true),
            (MetadataOp::GrantRole { user: app(), role: app() }, true),
            (grant(true), true),
            (grant(false), false),
        ] {
            let (before, growth) = (metadata.account_bytes(), metadata.account_growth(&op));
            metadata.apply(&op);
            assert_eq!((metadata.account_bytes() - before, growth > 0), (growth, adds), "{op:?}");
        }
        assert!(metadata.account_bytes() > 200_000);
        metadata.apply(&MetadataOp::DeleteRole { name: app() });
        metadata.apply(&MetadataOp::DeleteUser { name: app() });
        assert_eq!(metadata.account_bytes(), 0);
    }
}
