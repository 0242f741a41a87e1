//! The `Auth` service: turns etcd authentication on and off, logs users in, and manages users and
//! roles.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use tonic::Status;

use super::{Call, Result, errors, pb};
use crate::api::etcd::messages::authpb;
use crate::api::etcd::messages::authpb::permission;
use crate::api::etcd::tokens::Signer;
use crate::auth::Verb;
use crate::proto::level::CLIENT_PASSWORDS;
use crate::proto::range::{End, KeyRange};
use crate::proto::users::{Keys, Login, MetadataOp, Permission, ROOT, Secret};

pub(crate) async fn enable(call: Call, _: pb::AuthEnableRequest) -> Result<pb::AuthEnableResponse> {
    call.change_users(MetadataOp::Enable).await?;
    Ok(pb::AuthEnableResponse { header: Some(call.shared.current_header()) })
}

pub(crate) async fn disable(
    call: Call,
    _: pb::AuthDisableRequest,
) -> Result<pb::AuthDisableResponse> {
    call.change_users(MetadataOp::Disable).await?;
    Ok(pb::AuthDisableResponse { header: Some(call.shared.current_header()) })
}

/// Reports whether authentication is enabled. Requires no user.
pub(crate) async fn status(call: Call, _: pb::AuthStatusRequest) -> Result<pb::AuthStatusResponse> {
    let metadata = call.metadata().await?;
    let header = Some(call.shared.current_header());
    Ok(pb::AuthStatusResponse {
        header,
        enabled: metadata.has_auth,
        auth_revision: metadata.revision,
    })
}

/// Verifies a user's password and issues an auth token.
pub(crate) async fn authenticate(
    mut call: Call,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse> {
    // An operator must be able to save the data of a node that has lost its files.
    let is_local = call.service().is_displaced();
    let metadata = if is_local { call.local_metadata()? } else { call.metadata().await? };
    if !metadata.has_auth {
        return Err(errors::AUTH_DISABLED.into());
    }
    let pb::AuthenticateRequest { name, password } = request;
    let hash = match metadata.users.get(&name) {
        Some(user) if user.password.is_none() => {
            return Err(errors::no_password());
        }
        user => user.and_then(|user| user.password.clone()),
    };
    // A waiting login must not retain an outdated version of the users.
    drop(metadata);
    if !call.shared.passwords.verify(password, hash.clone()).await? {
        return Err(errors::wrong_password());
    }
    call.reset_deadline();
    if call.caller.client().issued_ms.is_some() && !is_local {
        // The frontend writes the token, so the leader does not see the client's certificate then.
        let certified = call.caller.on_behalf_of(Login::Exempt, None);
        call.service().confirm_certificate(&certified).await.map_err(errors::of_read)?;
    }
    let (token, metadata) = if let Some(jwt) = &call.shared.jwt {
        let metadata = call.local_metadata()?;
        (jwt.issue(&metadata, name.clone())?, metadata)
    } else if is_local {
        (call.shared.tokens.issue_local(&name)?, call.local_metadata()?)
    } else {
        (issue_token(&call.as_frontend(), &name).await?, call.local_metadata()?)
    };
    // The password may have been changed while it was being verified.
    if metadata.users.get(&name).and_then(|user| user.password.clone()) != hash {
        return Err(errors::wrong_password());
    }
    Ok(pb::AuthenticateResponse { header: Some(call.shared.current_header()), token })
}

/// Issues an auth token whose ID is registered for the user.
async fn issue_token(call: &Call, user: &str) -> Result<String> {
    let register = |digest| call.change_users(MetadataOp::AddToken { user: user.into(), digest });
    let cell = call.shared.tokens.signer(&*call.local_metadata()?, user);
    let new_signer = || async {
        let signer = Signer::generate()?;
        register(signer.digest()).await.map(|_| signer)
    };
    Ok(cell.get_or_try_init(new_signer).await?.issue())
}

pub(crate) async fn user_add(
    mut call: Call,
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
        _ => Some(hash_password(&mut call, password, &hashed_password).await?),
    };
    call.change_users(MetadataOp::AddUser { name, password }).await?;
    Ok(pb::AuthUserAddResponse { header: Some(call.shared.current_header()) })
}

/// Returns the roles of a user. Users may query their own account.
pub(crate) async fn user_get(
    call: Call,
    request: pb::AuthUserGetRequest,
) -> Result<pb::AuthUserGetResponse> {
    call.confirm_auth().await?;
    let is_own = matches!(&call.user, Ok(Some(user)) if user.name == request.name);
    if !is_own {
        call.authorize(Verb::Snapshot)?;
    }
    let metadata = call.metadata().await?;
    let user = metadata.users.get(&request.name).ok_or(errors::USER_UNKNOWN)?;
    let header = Some(call.shared.current_header());
    let roles = user.roles.iter().cloned().collect();
    Ok(pb::AuthUserGetResponse { header, roles })
}

pub(crate) async fn user_list(
    call: Call,
    _: pb::AuthUserListRequest,
) -> Result<pb::AuthUserListResponse> {
    call.confirm_auth().await?;
    call.authorize(Verb::Snapshot)?;
    let users = call.metadata().await?.users.keys().cloned().collect();
    Ok(pb::AuthUserListResponse { header: Some(call.shared.current_header()), users })
}

pub(crate) async fn user_delete(
    call: Call,
    request: pb::AuthUserDeleteRequest,
) -> Result<pb::AuthUserDeleteResponse> {
    call.change_users(MetadataOp::DeleteUser { name: request.name }).await?;
    Ok(pb::AuthUserDeleteResponse { header: Some(call.shared.current_header()) })
}

pub(crate) async fn change_password(
    mut call: Call,
    request: pb::AuthUserChangePasswordRequest,
) -> Result<pb::AuthUserChangePasswordResponse> {
    call.authorize(Verb::Manage)?;
    let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request;
    if call.service().status().level < CLIENT_PASSWORDS
        && call.metadata().await?.awaits_password(&name)
    {
        return Err(Status::failed_precondition(
            "etcdserver: the user of a confined client can be given a password only once all \
             members are upgraded",
        ));
    }
    let password = hash_password(&mut call, password, &hashed_password).await?;
    call.change_users(MetadataOp::ChangePassword { name, password }).await?;
    Ok(pb::AuthUserChangePasswordResponse { header: Some(call.shared.current_header()) })
}

pub(crate) async fn grant_role(
    call: Call,
    request: pb::AuthUserGrantRoleRequest,
) -> Result<pb::AuthUserGrantRoleResponse> {
    let pb::AuthUserGrantRoleRequest { user, role } = request;
    if role == ROOT {
        call.authorize(Verb::Manage)?;
        if call.metadata().await?.confinements.contains(&user) {
            return Err(Status::failed_precondition(format!(
                "etcdserver: the root role would end the confinement of the client {user}: run \
                 `quicraft client reset {user}` first"
            )));
        }
    }
    call.change_users(MetadataOp::GrantRole { user, role }).await?;
    Ok(pb::AuthUserGrantRoleResponse { header: Some(call.shared.current_header()) })
}

pub(crate) async fn revoke_role(
    call: Call,
    request: pb::AuthUserRevokeRoleRequest,
) -> Result<pb::AuthUserRevokeRoleResponse> {
    let pb::AuthUserRevokeRoleRequest { name: user, role } = request;
    call.change_users(MetadataOp::RevokeRole { user, role }).await?;
    Ok(pb::AuthUserRevokeRoleResponse { header: Some(call.shared.current_header()) })
}

/// Hashes a password, unless the client has supplied the hash.
async fn hash_password(call: &mut Call, password: String, hashed: &str) -> Result<Secret> {
    if hashed.is_empty() {
        return call.shared.passwords.hash(password).await.inspect(|_| call.reset_deadline());
    }
    let decoded = BASE64_STANDARD.decode(hashed).ok().and_then(|it| String::from_utf8(it).ok());
    decoded.map(Secret).ok_or_else(|| errors::INVALID_AUTH.into())
}

/// Adds a role without permissions.
pub(crate) async fn role_add(
    call: Call,
    request: pb::AuthRoleAddRequest,
) -> Result<pb::AuthRoleAddResponse> {
    if request.name.is_empty() {
        return Err(errors::ROLE_EMPTY.into());
    }
    call.change_users(MetadataOp::AddRole { name: request.name }).await?;
    Ok(pb::AuthRoleAddResponse { header: Some(call.shared.current_header()) })
}

/// Returns the permissions of a role. Users may query the roles that they have.
pub(crate) async fn role_get(
    call: Call,
    request: pb::AuthRoleGetRequest,
) -> Result<pb::AuthRoleGetResponse> {
    call.confirm_auth().await?;
    let metadata = call.metadata().await?;
    let own = call.user.as_ref().ok().and_then(Option::as_ref);
    let own = own.and_then(|user| metadata.users.get(&user.name));
    if !own.is_some_and(|user| user.roles.contains(&request.role)) {
        call.authorize(Verb::Snapshot)?;
    }
    let permissions = metadata.roles.get(&request.role).ok_or(errors::ROLE_UNKNOWN)?;
    let perm = match &*request.role {
        ROOT => {
            vec![describe(&Permission { reads: true, writes: true, keys: KeyRange::ALL.into() })]
        }
        _ => permissions.iter().map(describe).collect(),
    };
    Ok(pb::AuthRoleGetResponse { header: Some(call.shared.current_header()), perm })
}

pub(crate) async fn role_list(
    call: Call,
    _: pb::AuthRoleListRequest,
) -> Result<pb::AuthRoleListResponse> {
    call.confirm_auth().await?;
    call.authorize(Verb::Snapshot)?;
    let roles = call.metadata().await?.roles.keys().cloned().collect();
    Ok(pb::AuthRoleListResponse { header: Some(call.shared.current_header()), roles })
}

/// Deletes a role and revokes it from all users.
pub(crate) async fn role_delete(
    call: Call,
    request: pb::AuthRoleDeleteRequest,
) -> Result<pb::AuthRoleDeleteResponse> {
    call.change_users(MetadataOp::DeleteRole { name: request.role }).await?;
    Ok(pb::AuthRoleDeleteResponse { header: Some(call.shared.current_header()) })
}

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
    call.change_users(MetadataOp::GrantPermission { role: request.name, permission }).await?;
    Ok(pb::AuthRoleGrantPermissionResponse { header: Some(call.shared.current_header()) })
}

pub(crate) async fn revoke_permission(
    call: Call,
    request: pb::AuthRoleRevokePermissionRequest,
) -> Result<pb::AuthRoleRevokePermissionResponse> {
    let keys = keys(&request.key, &request.range_end);
    call.change_users(MetadataOp::RevokePermission { role: request.role, keys }).await?;
    Ok(pb::AuthRoleRevokePermissionResponse { header: Some(call.shared.current_header()) })
}

/// Parses the key range of a permission. Unlike in KV requests, `key` may be empty.
fn keys(key: &[u8], range_end: &[u8]) -> Keys {
    KeyRange::from_etcd(key, range_end).into()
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
