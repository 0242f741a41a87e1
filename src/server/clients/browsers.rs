//! Issues and verifies the UI tokens that browsers use.

use tokio::time::Instant;

use super::caller::{Caller, invalid};
use super::service::Service;
use crate::auth::{Access, Verb};
use crate::pki::{Identity, Role, Who};
use crate::proto::client::Refusal;
use crate::proto::inspect::Pass;
use crate::server::tokens::{Holder, TTL};

impl Service {
    /// Issues a UI token that gives a browser the caller's read permissions.
    ///
    /// # Errors
    /// If the caller is not a client with read permission, or the HTTP port is disabled.
    pub fn issue_ui_token(&self, caller: &Caller) -> Result<Pass, Refusal> {
        caller.authorize(&[Access::all(Verb::Read)])?;
        let no_port = "the HTTP port of this node is disabled: set http_listen in its node.toml";
        let address = self.ui.http.listen.ok_or_else(|| invalid(no_port))?;
        let Who::Client { name, .. } = &caller.identity.who else {
            return Err(invalid("UI tokens are issued only to clients"));
        };
        let identity = Identity::client(&caller.identity.cluster, name, Role::ReadOnly);
        let revoked = self.revoked_before(&identity.who);
        let token = self.ui.tokens.issue(identity, revoked, Instant::now())?;
        let is_tls = self.ui.http.is_tls;
        let ttl_s = TTL.as_secs() as u32;
        Ok(Pass { is_tls, address: address.to_string(), token, ttl_s })
    }

    /// Returns the client that a valid token was issued to, and the token's expiry time.
    pub fn token_holder(&self, token: &str) -> Option<(Caller, Instant)> {
        let Holder { identity, revoked, until } = self.ui.tokens.find(token, Instant::now())?;
        if self.has_revoked_since(revoked, &identity.who) {
            // Revoking a client's certificates also invalidates its earlier UI tokens.
            return None;
        }
        Some((self.caller(identity), until))
    }
}
