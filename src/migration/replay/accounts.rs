//! Applies etcd's changes to users and roles.

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::migration::requests::{AddUser, AuthRequest, ChangePassword, GrantPermission};
use crate::migration::users::Accounts;
use crate::proto::etcd::authpb;
use crate::proto::etcd::etcdserverpb::{
    AuthRoleRevokePermissionRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};
use crate::proto::range::KeyRange;
use crate::proto::users::{ROOT, Secret};
use crate::store::User;

impl Accounts {
    /// Applies the request in the entry `index`. `None` if the auth revision stays the same.
    pub(super) fn apply(
        &mut self,
        request: AuthRequest,
        minor_version: u64,
        index: u64,
    ) -> Option<()> {
        let secret = |name: &str, password: &[u8], hash_base64: &[u8]| {
            if minor_version < 5 || !password.is_empty() && hash_base64.is_empty() {
                return hash(password, &format!("{index} {name}"));
            }
            String::from_utf8(STANDARD.decode(hash_base64).ok()?).ok().map(Secret)
        };
        match request {
            AuthRequest::Enable(()) => {
                self.has_auth |= self.is_root(ROOT);
                return None;
            }
            AuthRequest::Disable(()) => require(std::mem::take(&mut self.has_auth))?,
            AuthRequest::AddUser(AddUser { name, password, options, hash_base64 }) => {
                require(!name.is_empty() && !self.users.contains_key(&name))?;
                let password = if options.no_password {
                    None
                } else {
                    Some(secret(&name, &password, &hash_base64)?)
                };
                self.users.insert(name, User { password, ..User::default() });
            }
            AuthRequest::DeleteUser(name) => {
                require(!(self.has_auth && name == ROOT))?;
                self.users.remove(&name)?;
            }
            AuthRequest::ChangePassword(ChangePassword { name, password, hash_base64 }) => {
                if let Some(old) = &mut self.users.get_mut(&name)?.password {
                    *old = secret(&name, &password, &hash_base64)?;
                }
            }
            AuthRequest::GrantRole(AuthUserGrantRoleRequest { user, role }) => {
                require(role == ROOT || self.roles.contains_key(&role))?;
                require(self.users.get_mut(&user)?.roles.insert(role))?;
            }
            AuthRequest::RevokeRole(AuthUserRevokeRoleRequest { name: user, role }) => {
                require(!(self.has_auth && user == ROOT && role == ROOT))?;
                require(self.users.get_mut(&user)?.roles.remove(&role))?;
            }
            AuthRequest::AddRole(name) => {
                require(!name.is_empty() && !self.roles.contains_key(&name))?;
                self.roles.insert(name, Vec::new());
            }
            AuthRequest::DeleteRole(name) => {
                require(!(self.has_auth && name == ROOT))?;
                self.roles.remove(&name)?;
                self.users.values_mut().for_each(|user| _ = user.roles.remove(&name));
            }
            AuthRequest::GrantPermission(GrantPermission { role, permission }) => {
                grant(self.roles.get_mut(&role)?, permission?, minor_version)?;
            }
            AuthRequest::RevokePermission(request) => {
                let AuthRoleRevokePermissionRequest { role, key, range_end } = request;
                let all = self.roles.get_mut(&role)?;
                require(
                    all.extract_if(.., |it| it.key == key && it.range_end == range_end).count() > 0,
                )?;
            }
        }
        self.revision += 1;
        Some(())
    }
}

/// etcd replaces a permission only if it is the first one that starts at its key.
fn grant(
    all: &mut Vec<authpb::Permission>,
    new: authpb::Permission,
    minor_version: u64,
) -> Option<()> {
    let is_valid = !new.key.is_empty() && !KeyRange::from_etcd(&new.key, &new.range_end).is_empty();
    require(is_valid || minor_version < 5)?;
    match all.iter_mut().find(|it| it.key == new.key) {
        Some(first) if first.range_end == new.range_end => *first = new,
        Some(_) | None => all.insert(all.partition_point(|it| it.key <= new.key), new),
    }
    Some(())
}

/// Hashes a password that etcd 3.4 has logged as text. Every member derives the same salt.
fn hash(password: &[u8], unique: &str) -> Option<Secret> {
    let salt = *digest(&SHA256, unique.as_bytes()).as_ref().first_chunk()?;
    let parts = bcrypt::hash_with_salt(password, BCRYPT_COST, salt).ok()?;
    Some(Secret(parts.format_for_version(bcrypt::Version::TwoA)))
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// etcd's default.
const BCRYPT_COST: u32 = 10;
