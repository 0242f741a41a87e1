//! Client credentials on a running cluster: certificate renewal, UI tokens, revocation and CA
//! rotation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::auth::{Access, Verb};
use crate::node::{RequestBody, Response};
use crate::pki::{IdentityKind, check_name};
use crate::proto::certificate_use::CertificateIssuer;
use crate::proto::certificates::{Authorities, AuthorityStep, KnownOwners, Revoked};
use crate::proto::client::{Denial, Refusal};
use crate::proto::command::{Op, Outcome};
use crate::proto::inspect::{NO_HTTP_PORT, Pass};
use crate::proto::users::{CertificateOwner, MetadataOp, Revocation, revocation_of};
use crate::server::credentials::ui_tokens::{Holder, TTL};
use crate::server::service::Service;
use crate::server::service::caller::{Authentication, Caller, invalid};
use crate::server::service::retry::retry_until;
use crate::store::ClusterMetadata;
use crate::store::snapshot::Label;
use crate::task;
use crate::unix_time::unix_ms;

impl Service {
    /// Confirms with the leader that the caller has not been revoked. This precedes every action
    /// that does not go through the log, because this node may not have applied the revocation.
    ///
    /// # Errors
    /// [`Refusal::Denied`] if the caller is revoked or a confined administrator, or another refusal
    /// if there is no quorum.
    pub async fn confirm_access(&self, caller: &Caller) -> Result<(), Refusal> {
        self.confirm_access_until(caller, Instant::now() + TIMEOUT).await
    }

    /// Like [`Service::confirm_access`], for an action that a confined client may perform.
    ///
    /// # Errors
    /// [`Refusal::Denied`] if the caller is revoked, or another refusal if there is no quorum.
    pub async fn confirm_certificate(&self, caller: &Caller) -> Result<(), Refusal> {
        match self.confirm_access(caller).await {
            Err(refusal) if refusal.denial() == Some(Denial::Confined) => Ok(()),
            confirmed => confirmed,
        }
    }

    /// Like [`Service::confirm_access`], for diagnostics, which must also work without a quorum.
    ///
    /// # Errors
    /// [`Refusal::Denied`] if the leader reports that the caller is revoked.
    pub async fn confirm_access_if_possible(&self, caller: &Caller) -> Result<(), Refusal> {
        if self.position().leader.is_none() {
            return Ok(());
        }
        match self.confirm_access_until(caller, Instant::now() + DIAGNOSTICS_TIMEOUT).await {
            Err(denied @ Refusal::Denied { .. }) => Err(denied),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    async fn confirm_access_until(&self, caller: &Caller, until: Instant) -> Result<(), Refusal> {
        let confirm = || async {
            match self.request(caller, &[], RequestBody::Authorize(caller.client())).await {
                Response::Applied(_) => Ok(()),
                Response::Refused(refusal) => Err(refusal),
                _ => Err(Refusal::Unknown),
            }
        };
        retry_until(until, confirm).await
    }

    /// When this node is due to renew its certificate (Unix milliseconds), if it does so itself.
    pub fn certificate_renewal_ms(&self) -> Option<u64> {
        crate::server::credentials::certificates::renewal_ms(&self.credentials())
    }

    /// The label for a backup that is taken now, with the cluster name from the certificate.
    pub fn backup_label(&self) -> Label {
        let cluster = self.credentials().identity().cluster.clone();
        Label { taken_ms: unix_ms(SystemTime::now()), cluster }
    }

    /// The clients and nodes that this node knows to have a certificate or a join token.
    pub fn known_owners(&self) -> KnownOwners {
        let mut owners: Vec<_> = self.known_certificates().into_keys().collect();
        let tokens = self.join_tokens();
        owners.extend(tokens.iter().filter_map(|token| {
            let name = token.used_by.clone().or_else(|| token.name.clone())?;
            Some(CertificateOwner { is_node: token.role.is_none(), name })
        }));
        KnownOwners { owners, tokens }
    }

    /// The owners of the known certificates, each with the earliest issue time of its newest one.
    fn known_certificates(&self) -> BTreeMap<CertificateOwner, u64> {
        let users = self.users();
        let replicated = users.iter().flat_map(|users| users.certificates.by_client()).flatten();
        let own = self.enrollment.seen.records(|_| true);
        let mut known = BTreeMap::new();
        for record in replicated.chain(&own).filter(|it| it.issuer != CertificateIssuer::External) {
            let name = record.name.clone();
            let owner = CertificateOwner { is_node: record.role.is_none(), name };
            let newest: &mut u64 = known.entry(owner).or_default();
            *newest = record.earliest_issue_ms.max(*newest);
        }
        known
    }

    /// Renews the caller's client certificate. Returns the trusted CAs and the new certificate.
    ///
    /// # Errors
    /// If the certificate is revoked or not renewable, or there is no quorum.
    pub async fn renew(
        self: &Arc<Self>,
        caller: &Caller,
        public_key: Vec<u8>,
    ) -> Result<[String; 2], Refusal> {
        let presented = caller.certificate.as_ref().filter(|it| it.is_auto_renewed());
        let presented = presented.filter(|_| !caller.identity.is_node()).ok_or_else(|| {
            invalid("the certificate was issued manually: renew it with `quicraft cert renew`")
        })?;
        // Take the issue time first, so that a concurrent revocation covers the new certificate.
        let issued_at = SystemTime::now().max(presented.issued_at());
        let confined_at = presented.confined_at();
        self.confirm_certificate(caller).await?;
        let service = Arc::clone(self);
        let who = caller.identity.who.clone();
        let new = task::spawn_blocking(move || {
            service.enrollment.issuer.certify(who, &[], &public_key, issued_at, confined_at)
        });
        let new = new.await.map_err(|_| Refusal::Unknown)?.map_err(invalid)?;
        self.enrollment.seen.issued(&new.certificate, Some(presented), &self.credentials());
        Ok([new.authorities, new.certificate])
    }

    /// The revocation cutoff for `who`: its certificates issued before this time are invalid.
    fn revoked_before(&self, who: &IdentityKind) -> Option<SystemTime> {
        revoked_before(&*self.users()?, who)
    }

    /// Whether the revocation cutoff for `who` differs from `known`. False during a WAL repair.
    fn has_revoked_since(&self, known: Option<SystemTime>, who: &IdentityKind) -> bool {
        self.users().is_some_and(|users| revoked_before(&users, who) != known)
    }

    /// Authorizes a streaming response until the deadline, or until the caller is revoked.
    pub fn stream_grant(&self, caller: &Caller, until: Instant) -> StreamGrant {
        let who = caller.identity.who.clone();
        StreamGrant { until, revoked: self.revoked_before(&who), who }
    }

    /// Revokes all existing certificates of this owner on all nodes. The caller must already be
    /// authorized.
    ///
    /// # Errors
    /// If the owner is a member or the caller itself, or the revocation cannot be committed.
    pub async fn revoke(&self, caller: &Caller, owner: CertificateOwner) -> Result<(), Refusal> {
        check_name(&owner.name).map_err(invalid)?;
        let CertificateOwner { is_node, name } = &owner;
        if *is_node && self.members().iter().any(|member| member.name == *name) {
            return Err(invalid(format!(
                "{name} is a member: use `quicraft member remove {name}` to revoke its access"
            )));
        }
        if !is_node && !caller.identity.is_node() && caller.identity.name() == name {
            return Err(invalid(format!(
                "{name} cannot revoke its own access: use another administrator's certificate"
            )));
        }
        let credentials = self.credentials();
        // No certificate outlives its CA, so the revocation can expire with the CA.
        let ends = credentials.authorities().iter().map(|authority| authority.not_after);
        let until_ms = ends.max().map_or(u64::MAX, unix_ms);
        // Revoke twice: the owner can still renew its certificate until the first revocation is
        // committed, and the second revocation covers a certificate renewed in that interval.
        for _ in 0..2 {
            // Exceed any earlier cutoff, which a node with a fast clock may have set.
            let known = self.users().and_then(|users| {
                users.enrollment.revocations.get(&owner).map(|known| known.before_ms + 1)
            });
            // Also cover a certificate from a machine with a fast clock, if it has been in use.
            let seen = self.known_certificates().get(&owner).map(|issued_ms| issued_ms + 1);
            let before_ms = unix_ms(SystemTime::now()).max(known.max(seen).unwrap_or(0));
            let owner = owner.clone();
            let revocation = Revocation { before_ms, until_ms };
            let op = Op::Users(MetadataOp::RevokeCertificates { owner, revocation });
            let outcome = self.apply(caller, &op, Instant::now() + TIMEOUT).await?;
            if matches!(outcome, Outcome::UsersRefused(_)) {
                return Err(invalid(
                    "the revocation list is full: rotate the CA, which invalidates all of the \
                     revoked certificates, starting with `quicraft ca add`",
                ));
            }
        }
        Ok(())
    }

    /// Performs one step of a CA rotation. The caller must already be authorized.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] if the step cannot be performed.
    pub fn change_authority(&self, step: &AuthorityStep) -> Result<Authorities, Refusal> {
        let state = self.enrollment.issuer.rotate_ca(&self.credentials(), step).map_err(invalid)?;
        let users = self.users();
        let revoked = users.iter().flat_map(|users| users.enrollment.revocations.iter());
        let revoked =
            revoked.map(|(owner, it)| Revoked { owner: owner.clone(), before_ms: it.before_ms });
        Ok(Authorities { revoked: revoked.collect(), ..state })
    }

    /// Issues a UI token that gives a browser the caller's read permissions.
    ///
    /// # Errors
    /// If the caller is not a client with read permission, or the HTTP port is disabled.
    pub fn issue_ui_token(&self, caller: &Caller) -> Result<Pass, Refusal> {
        caller.authorize(&[Access::all(Verb::List)])?;
        let address = self.ui.http.listen.ok_or_else(|| invalid(NO_HTTP_PORT))?;
        let identity = caller.identity.clone();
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
        // The token has just been checked against the revocations.
        let how = Authentication { issued_ms: Some(u64::MAX), ..Authentication::NONE };
        Some((self.new_caller(identity, how), until))
    }
}

/// Authorization for a streaming response, valid until a deadline or until the client is revoked.
pub struct StreamGrant {
    until: Instant,
    who: IdentityKind,
    revoked: Option<SystemTime>,
}

impl StreamGrant {
    /// Whether the authorization is still valid on this node.
    pub fn is_valid(&self, service: &Service) -> bool {
        Instant::now() < self.until && !service.has_revoked_since(self.revoked, &self.who)
    }
}

/// The revocation cutoff for `who`: its certificates issued before this time are invalid.
pub(super) fn revoked_before(users: &ClusterMetadata, who: &IdentityKind) -> Option<SystemTime> {
    let (is_node, name) = match who {
        IdentityKind::Node { name } => (true, name),
        IdentityKind::Client { name, .. } => (false, name),
    };
    let owner = CertificateOwner { is_node, name: name.clone() };
    let before_ms = revocation_of(&users.enrollment.revocations, &owner)?.before_ms;
    Some(SystemTime::UNIX_EPOCH + Duration::from_millis(before_ms))
}

/// Timeout for each step that needs a quorum.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a diagnostics request waits for the leader before it is served regardless.
const DIAGNOSTICS_TIMEOUT: Duration = Duration::from_secs(2);
