//! `Auth/AuthEnable`, `AuthDisable`, `AuthStatus` and `Authenticate`: turn etcd authentication on
//! and off, and log users in.

use tonic::{Code, Status};

use super::{Call, Result, errors, pb};
use crate::api::etcd::tokens;
use crate::pki::token_digest;
use crate::proto::users::UsersOp;

/// Enables authentication.
pub(crate) async fn enable(call: Call, _: pb::AuthEnableRequest) -> Result<pb::AuthEnableResponse> {
    call.change_users(UsersOp::Enable).await?;
    Ok(pb::AuthEnableResponse { header: Some(call.shared.header_now()) })
}

/// Disables authentication.
pub(crate) async fn disable(
    call: Call,
    _: pb::AuthDisableRequest,
) -> Result<pb::AuthDisableResponse> {
    call.change_users(UsersOp::Disable).await?;
    Ok(pb::AuthDisableResponse { header: Some(call.shared.header_now()) })
}

/// Reports whether authentication is enabled. Requires no user.
pub(crate) async fn status(call: Call, _: pb::AuthStatusRequest) -> Result<pb::AuthStatusResponse> {
    let users = call.users().await?;
    let header = Some(call.shared.header_now());
    Ok(pb::AuthStatusResponse { header, enabled: users.is_enabled, auth_revision: users.revision })
}

/// Verifies a user's password and issues an auth token.
pub(crate) async fn authenticate(
    call: Call,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse> {
    let users = call.users().await?;
    if !users.is_enabled {
        return Err(errors::AUTH_DISABLED.into());
    }
    let pb::AuthenticateRequest { name, password } = request;
    let hash = match users.users.get(&name) {
        Some(user) if user.password.is_none() => {
            let text = "auth: authentication failed, password was given for no password user";
            return Err(Status::new(Code::Unknown, text));
        }
        user => user.and_then(|user| user.password.clone()),
    };
    if !call.shared.passwords.verify(password, hash.clone()).await? {
        return Err(errors::WRONG_PASSWORD.into());
    }
    let token = tokens::generate()?;
    let digest = token_digest(&token);
    let users =
        call.as_frontend().change_users(UsersOp::AddToken { user: name.clone(), digest }).await?;
    // The password may have been changed while it was being verified.
    if users.users.get(&name).and_then(|user| user.password.clone()) != hash {
        return Err(errors::WRONG_PASSWORD.into());
    }
    Ok(pb::AuthenticateResponse { header: Some(call.shared.header_now()), token })
}
