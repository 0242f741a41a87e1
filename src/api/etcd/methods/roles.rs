//! The `Auth` methods for roles and their permissions.

use bytes::Bytes;

use super::{Call, Result, errors, pb};
use crate::api::etcd::keys::end;
use crate::api::etcd::messages::authpb;
use crate::api::etcd::messages::authpb::permission;
use crate::auth::Verb;
use crate::proto::range::{End, KeyRange};
use crate::proto::users::{Keys, Permission, ROOT, UsersOp};

/// Adds a role without permissions.
pub(crate) async fn add(
    call: Call,
    request: pb::AuthRoleAddRequest,
) -> Result<pb::AuthRoleAddResponse> {
    if request.name.is_empty() {
        return Err(errors::ROLE_EMPTY.into());
    }
    call.change_users(UsersOp::AddRole { name: request.name }).await?;
    Ok(pb::AuthRoleAddResponse { header: Some(call.shared.header_now()) })
}

/// Returns the permissions of a role. Users may query the roles that they have.
pub(crate) async fn get(
    call: Call,
    request: pb::AuthRoleGetRequest,
) -> Result<pb::AuthRoleGetResponse> {
    call.confirm_auth().await?;
    let users = call.users().await?;
    let own = call.user.as_ref().ok().and_then(Option::as_ref);
    let own = own.and_then(|user| users.users.get(&user.name));
    if !own.is_some_and(|user| user.roles.contains(&request.role)) {
        call.authorize(Verb::Manage)?;
    }
    let permissions = users.roles.get(&request.role).ok_or(errors::ROLE_UNKNOWN)?;
    let perm = match &*request.role {
        ROOT => {
            vec![describe(&Permission { reads: true, writes: true, keys: KeyRange::ALL.into() })]
        }
        _ => permissions.iter().map(describe).collect(),
    };
    Ok(pb::AuthRoleGetResponse { header: Some(call.shared.header_now()), perm })
}

/// Lists the roles.
pub(crate) async fn list(
    call: Call,
    _: pb::AuthRoleListRequest,
) -> Result<pb::AuthRoleListResponse> {
    call.confirm_auth().await?;
    call.authorize(Verb::Manage)?;
    let roles = call.users().await?.roles.keys().cloned().collect();
    Ok(pb::AuthRoleListResponse { header: Some(call.shared.header_now()), roles })
}

/// Deletes a role and revokes it from all users.
pub(crate) async fn delete(
    call: Call,
    request: pb::AuthRoleDeleteRequest,
) -> Result<pb::AuthRoleDeleteResponse> {
    call.change_users(UsersOp::DeleteRole { name: request.role }).await?;
    Ok(pb::AuthRoleDeleteResponse { header: Some(call.shared.header_now()) })
}

/// Grants a permission to a role.
pub(crate) async fn grant_permission(
    call: Call,
    request: pb::AuthRoleGrantPermissionRequest,
) -> Result<pb::AuthRoleGrantPermissionResponse> {
    let given = request.perm.ok_or(errors::PERMISSION_MISSING)?;
    let (reads, writes) = match given.perm_type() {
        permission::Type::Read => (true, false),
        permission::Type::Write => (false, true),
        permission::Type::Readwrite => (true, true),
    };
    let permission = Permission { reads, writes, keys: keys(&given.key, &given.range_end) };
    call.change_users(UsersOp::GrantPermission { role: request.name, permission }).await?;
    Ok(pb::AuthRoleGrantPermissionResponse { header: Some(call.shared.header_now()) })
}

/// Revokes a permission from a role.
pub(crate) async fn revoke_permission(
    call: Call,
    request: pb::AuthRoleRevokePermissionRequest,
) -> Result<pb::AuthRoleRevokePermissionResponse> {
    let keys = keys(&request.key, &request.range_end);
    call.change_users(UsersOp::RevokePermission { role: request.role, keys }).await?;
    Ok(pb::AuthRoleRevokePermissionResponse { header: Some(call.shared.header_now()) })
}

/// Parses the key range of a permission. Unlike in KV requests, `key` may be empty.
fn keys(key: &[u8], range_end: &[u8]) -> Keys {
    KeyRange { from: key, to: end(range_end) }.into()
}

fn describe(permission: &Permission) -> authpb::Permission {
    let kind = match (permission.reads, permission.writes) {
        (true, false) => permission::Type::Read,
        (false, _) => permission::Type::Write,
        (true, true) => permission::Type::Readwrite,
    };
    let KeyRange { from, to } = permission.keys.range();
    let range_end = match to {
        End::One => Bytes::new(),
        End::Open => Bytes::from_static(&[0]),
        End::Before(end) => Bytes::copy_from_slice(end),
    };
    authpb::Permission { perm_type: kind.into(), key: Bytes::copy_from_slice(from), range_end }
}
