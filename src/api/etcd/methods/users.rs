//! The `Auth` methods for users.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use super::{Call, Result, errors, pb};
use crate::auth::Verb;
use crate::proto::users::{Secret, UsersOp};

/// Adds a user.
pub(crate) async fn add(
    call: Call,
    request: pb::AuthUserAddRequest,
) -> Result<pb::AuthUserAddResponse> {
    let pb::AuthUserAddRequest { name, password, options, hashed_password } = request;
    if name.is_empty() {
        return Err(errors::USER_EMPTY.into());
    }
    // Authorize before hashing the password, which is expensive.
    call.authorize(Verb::Manage)?;
    let password = match options {
        Some(options) if options.no_password => None,
        _ => Some(hash(&call, password, &hashed_password).await?),
    };
    call.change_users(UsersOp::AddUser { name, password }).await?;
    Ok(pb::AuthUserAddResponse { header: Some(call.shared.header_now()) })
}

/// Returns the roles of a user. Users may query their own account.
pub(crate) async fn get(
    call: Call,
    request: pb::AuthUserGetRequest,
) -> Result<pb::AuthUserGetResponse> {
    call.confirm_auth().await?;
    let is_own = matches!(&call.user, Ok(Some(user)) if user.name == request.name);
    if !is_own {
        call.authorize(Verb::Manage)?;
    }
    let users = call.users().await?;
    let user = users.users.get(&request.name).ok_or(errors::USER_UNKNOWN)?;
    let header = Some(call.shared.header_now());
    let roles = user.roles.iter().cloned().collect();
    Ok(pb::AuthUserGetResponse { header, roles })
}

/// Lists the users.
pub(crate) async fn list(
    call: Call,
    _: pb::AuthUserListRequest,
) -> Result<pb::AuthUserListResponse> {
    call.confirm_auth().await?;
    call.authorize(Verb::Manage)?;
    let users = call.users().await?.users.keys().cloned().collect();
    Ok(pb::AuthUserListResponse { header: Some(call.shared.header_now()), users })
}

/// Deletes a user.
pub(crate) async fn delete(
    call: Call,
    request: pb::AuthUserDeleteRequest,
) -> Result<pb::AuthUserDeleteResponse> {
    call.change_users(UsersOp::DeleteUser { name: request.name }).await?;
    Ok(pb::AuthUserDeleteResponse { header: Some(call.shared.header_now()) })
}

/// Changes a user's password.
pub(crate) async fn change_password(
    call: Call,
    request: pb::AuthUserChangePasswordRequest,
) -> Result<pb::AuthUserChangePasswordResponse> {
    call.authorize(Verb::Manage)?;
    let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request;
    let password = hash(&call, password, &hashed_password).await?;
    call.change_users(UsersOp::ChangePassword { name, password }).await?;
    Ok(pb::AuthUserChangePasswordResponse { header: Some(call.shared.header_now()) })
}

/// Grants a role to a user.
pub(crate) async fn grant_role(
    call: Call,
    request: pb::AuthUserGrantRoleRequest,
) -> Result<pb::AuthUserGrantRoleResponse> {
    let pb::AuthUserGrantRoleRequest { user, role } = request;
    call.change_users(UsersOp::GrantRole { user, role }).await?;
    Ok(pb::AuthUserGrantRoleResponse { header: Some(call.shared.header_now()) })
}

/// Revokes a role from a user.
pub(crate) async fn revoke_role(
    call: Call,
    request: pb::AuthUserRevokeRoleRequest,
) -> Result<pb::AuthUserRevokeRoleResponse> {
    let pb::AuthUserRevokeRoleRequest { name: user, role } = request;
    call.change_users(UsersOp::RevokeRole { user, role }).await?;
    Ok(pb::AuthUserRevokeRoleResponse { header: Some(call.shared.header_now()) })
}

/// Hashes a password, unless the client has supplied the hash.
async fn hash(call: &Call, password: String, hashed: &str) -> Result<Secret> {
    if hashed.is_empty() {
        return call.shared.passwords.hash(password).await;
    }
    let decoded = BASE64_STANDARD.decode(hashed).ok().and_then(|it| String::from_utf8(it).ok());
    decoded.map(Secret).ok_or_else(|| errors::INVALID_AUTH.into())
}
