//! Client credentials on a running cluster: certificate renewal, UI tokens, revocation and CA
//! rotation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::acceptance::revoked_before;
use super::join_tokens::join_tokens;
use super::signer_keys::record_revocation;
use crate::auth::{Access, Verb};
use crate::pki::{IdentityKind, IssueParams, check_name};
use crate::proto::certificate_use::CertificateIssuer;
use crate::proto::certificates::{Authorities, AuthorityStep, KnownOwners, Revoked};
use crate::proto::client::Refusal;
use crate::proto::command::{Op, Outcome};
use crate::proto::inspect::{NO_HTTP_PORT, Pass};
use crate::proto::users::{CertificateOwner, MetadataOp, Revocation};
use crate::server::credentials::ui_tokens::{Holder, TTL};
use crate::server::service::Service;
use crate::server::service::caller::{Authentication, Caller, invalid};
use crate::task;
use crate::unix_time::unix_ms;

/// The clients and nodes that this node knows to have a certificate or a join token.
pub(crate) fn known_owners(service: &Service) -> KnownOwners {
    let mut owners: Vec<_> = known_certificates(service).into_keys().collect();
    let tokens = join_tokens(service);
    owners.extend(tokens.iter().filter_map(|token| {
        let name = token.used_by.clone().or_else(|| token.name.clone())?;
        Some(CertificateOwner { is_node: token.role.is_none(), name })
    }));
    let removed = service.membership.fenced_names().into_iter();
    owners.extend(removed.map(|name| CertificateOwner { is_node: true, name }));
    KnownOwners { owners, tokens }
}

/// The owners of the known certificates, each with the earliest issue time of its newest one.
fn known_certificates(service: &Service) -> BTreeMap<CertificateOwner, u64> {
    let metadata = service.metadata();
    let replicated =
        metadata.iter().flat_map(|metadata| metadata.certificates.by_client()).flatten();
    let own = service.enrollment.seen.records(|_| true);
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
pub(crate) async fn renew_certificate(
    service: &Arc<Service>,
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
    service.confirm_certificate(caller).await?;
    let shared = Arc::clone(service);
    let who = caller.identity.who.clone();
    let new = task::spawn_blocking(move || {
        let issuer = &shared.enrollment.issuer;
        let terms = IssueParams { issued_at, confined_at, ..issuer.terms() };
        issuer.certify(who, &[], &public_key, terms)
    });
    let new = new.await.map_err(|_| Refusal::Unknown)?.map_err(invalid)?;
    service.enrollment.seen.issued(&new.certificate, Some(presented), &service.credentials());
    Ok([new.authorities, new.certificate])
}

/// The revocation cutoff for `who`: its certificates issued before this time are invalid.
fn revocation_cutoff(service: &Service, who: &IdentityKind) -> Option<SystemTime> {
    revoked_before(&*service.metadata()?, who)
}

/// Whether the revocation cutoff for `who` differs from `known`. False during a WAL repair.
fn has_revoked_since(service: &Service, known: Option<SystemTime>, who: &IdentityKind) -> bool {
    service.metadata().is_some_and(|metadata| revoked_before(&metadata, who) != known)
}

/// Authorizes a streaming response until the deadline, or until the caller is revoked.
pub(crate) fn stream_grant(service: &Service, caller: &Caller, until: Instant) -> StreamGrant {
    let who = caller.identity.who.clone();
    StreamGrant { until, revoked: revocation_cutoff(service, &who), who }
}

/// Revokes all existing certificates of this owner on all nodes. The caller must already be
/// authorized.
///
/// # Errors
/// If the owner is a member or the caller itself, or the revocation cannot be committed.
pub(crate) async fn revoke_certificates(
    service: &Service,
    caller: &Caller,
    owner: CertificateOwner,
) -> Result<(), Refusal> {
    check_name(&owner.name).map_err(invalid)?;
    let CertificateOwner { is_node, name } = &owner;
    if *is_node && service.members().iter().any(|member| member.name == *name) {
        return Err(invalid(format!(
            "{name} is a member: run `quicraft member remove {name}` first"
        )));
    }
    if !is_node && !caller.identity.is_node() && caller.identity.name() == name {
        return Err(invalid(format!(
            "{name} cannot revoke its own access: use another administrator's certificate"
        )));
    }
    // A misspelled name must not demand a CA rotation.
    let is_recorded =
        service.metadata().is_some_and(|it| it.signer_keys.holders.contains_key(name));
    if *is_node && (is_recorded || known_owners(service).owners.contains(&owner)) {
        record_revocation(service, caller, name).await?;
    }
    let until_ms = service.credentials().revocation_end_ms();
    // Revoke twice: the owner can still renew its certificate until the first revocation is
    // committed, and the second revocation covers a certificate renewed in that interval.
    for _ in 0..2 {
        // Exceed any earlier cutoff, which a node with a fast clock may have set.
        let known = service.metadata().and_then(|metadata| {
            metadata.enrollment.revocations.get(&owner).map(|known| known.before_ms + 1)
        });
        // Also cover a certificate from a machine with a fast clock, if it has been in use.
        let seen = known_certificates(service).get(&owner).map(|issued_ms| issued_ms + 1);
        let before_ms = unix_ms(SystemTime::now()).max(known.max(seen).unwrap_or(0));
        let owner = owner.clone();
        let revocation = Revocation { before_ms, until_ms };
        let op = Op::Users(MetadataOp::RevokeCertificates { owner, revocation });
        let outcome = service.apply(caller, &op, Instant::now() + TIMEOUT).await?;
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
pub(crate) fn change_authority(
    service: &Service,
    step: &AuthorityStep,
) -> Result<Authorities, Refusal> {
    let state =
        service.enrollment.issuer.rotate_ca(&service.credentials(), step).map_err(invalid)?;
    let metadata = service.metadata();
    let revoked = metadata.iter().flat_map(|metadata| metadata.enrollment.revocations.iter());
    let revoked =
        revoked.map(|(owner, it)| Revoked { owner: owner.clone(), before_ms: it.before_ms });
    Ok(Authorities { revoked: revoked.collect(), ..state })
}

/// Issues a UI token that gives a browser the caller's read permissions.
///
/// # Errors
/// If the caller is not a client with read permission, or the HTTP port is disabled.
pub(crate) fn issue_ui_token(service: &Service, caller: &Caller) -> Result<Pass, Refusal> {
    caller.authorize(&[Access::all(Verb::List)])?;
    let address = service.ui.http.listen.ok_or_else(|| invalid(NO_HTTP_PORT))?;
    let identity = caller.identity.clone();
    let revoked = revocation_cutoff(service, &identity.who);
    let token = service.ui.tokens.issue(identity, revoked, Instant::now())?;
    let is_tls = service.ui.http.is_tls;
    let ttl_s = TTL.as_secs() as u32;
    Ok(Pass { is_tls, address: address.to_string(), token, ttl_s })
}

/// Returns the client that a valid token was issued to, and the token's expiry time.
pub(crate) fn token_holder(service: &Service, token: &str) -> Option<(Caller, Instant)> {
    let Holder { identity, revoked, until } = service.ui.tokens.find(token, Instant::now())?;
    if has_revoked_since(service, revoked, &identity.who) {
        // Revoking a client's certificates also invalidates its earlier UI tokens.
        return None;
    }
    // Any revocation after the one that was known when the token was issued applies to it.
    let issued_ms = Some(revoked.map_or(0, unix_ms));
    let how = Authentication { issued_ms, ..Authentication::NONE };
    Some((service.new_caller(identity, how), until))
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
        Instant::now() < self.until && !has_revoked_since(service, self.revoked, &self.who)
    }
}

/// Timeout for each step that needs a quorum.
const TIMEOUT: Duration = Duration::from_secs(5);
