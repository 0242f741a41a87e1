//! Issues and redeems join tokens for new nodes and clients.
//!
//! Tokens are replicated through the Raft log, keyed by the digest of their secret. Every node that
//! can issue certificates therefore knows them, and no two joining nodes get the same name.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::caller::{Caller, invalid};
use super::certificates::revoked_before;
use super::service::Service;
use crate::enrollment::{EnrollResponse, Request, check_clock, name_for};
use crate::pki::{
    CLOCK_SKEW_MAX, Identity, IdentityKind, JoinKind, Role, check_leaf_name, token_digest,
};
use crate::proto::client::Refusal;
use crate::proto::command::{Op, Outcome};
use crate::proto::inspect::Pass;
use crate::proto::limits::INVITATION_MS;
use crate::proto::users::{Invitation, Joiner, UsersOp, UsersRefusal};
use crate::server::activity::wall_clock_ms;

impl Service {
    /// Creates a join token for a client with this role, or for a node if there is no role. The
    /// caller must already be authorized.
    ///
    /// # Errors
    /// If the name or role is invalid, or the token cannot be created or committed.
    pub async fn invite(&self, name: Option<String>, role: Option<&str>) -> Result<Pass, Refusal> {
        let id = self.node_id();
        let own = self.members().into_iter().find(|member| member.id == id);
        let own = own.ok_or_else(|| invalid("this node is not a member yet"))?;
        let joins = if role.is_some() { JoinKind::Client } else { JoinKind::Node };
        let role = role.map(str::parse::<Role>).transpose();
        let role = role.map_err(|problem| invalid(problem.to_string()))?;
        let name = name.or_else(|| role.map(|_| "client".to_owned()));
        if let Some(name) = &name {
            check_leaf_name(name).map_err(|error| invalid(error.to_string()))?;
        }
        let credentials = self.credentials();
        let token =
            self.enrollment.issuer.generate_token(joins, credentials.signer()).map_err(invalid)?;
        let signer = credentials.signer().map(token_digest).unwrap_or_default();
        let role = role.map(|role| role.to_string());
        let until_ms = wall_clock_ms() + INVITATION_MS;
        let invitation = Invitation { name, role, signer, until_ms, joiner: None };
        let op = UsersOp::Invite {
            digest: token_digest(token.secret()),
            invitation: Box::new(invitation),
        };
        let until = Instant::now() + TIMEOUT;
        match self.apply(&self.registrar(), &Op::Users(op), until).await? {
            Outcome::UsersRefused(_) => {
                Err(invalid("too many outstanding tokens (each expires after 1 hour)"))
            }
            _ => Ok(Pass {
                is_tls: true,
                address: own.client_address,
                token: token.to_string(),
                ttl_s: u32::try_from(INVITATION_MS / 1000).unwrap_or(u32::MAX),
            }),
        }
    }

    /// Handles an enrollment request: redeems its join token and issues a certificate.
    ///
    /// # Errors
    /// A message for the operator of the joining machine.
    pub async fn enroll(&self, request: &Request) -> Result<EnrollResponse, String> {
        check_clock(request)?;
        // Take the issue time first, so that a concurrent revocation covers this certificate.
        let started = SystemTime::now();
        let (who, revoked) = self.redeem(request, Instant::now() + TIMEOUT).await?;
        // Date the certificate after any earlier revocation, regardless of clock skew.
        let issued_at = revoked.map_or(started, |before| started.max(before + CLOCK_SKEW_MAX));
        let files = self.enrollment.issuer.issue_files(request, who, issued_at)?;
        let members = self.members();
        let endpoints = members.into_iter().map(|member| member.client_address).collect();
        Ok(EnrollResponse { files, endpoints })
    }

    /// Redeems a join token. Returns the identity that it grants, and the latest revocation of
    /// earlier certificates with that name.
    async fn redeem(
        &self,
        request: &Request,
        until: Instant,
    ) -> Result<(IdentityKind, Option<SystemTime>), String> {
        let digest = token_digest(request.secret);
        let key = token_digest(&request.public_key);
        let registrar = self.registrar();
        loop {
            // Catch up with the leader first, because another node may have issued the token.
            self.catch_up(&registrar, until).await.map_err(|_| LEADERLESS)?;
            let users = self.users().ok_or(LEADERLESS)?;
            let invitations = &users.enrollment.invitations;
            let known = invitations.get(&digest).ok_or(UNKNOWN)?;
            if wall_clock_ms() >= known.until_ms {
                return Err(EXPIRED.to_owned());
            }
            if self.credentials().signer().map(token_digest) != Some(known.signer) {
                return Err(CA_ROTATED.to_owned());
            }
            let name = match &known.joiner {
                Some(joiner) if joiner.key != key => return Err(USED.to_owned()),
                Some(joiner) => joiner.name.clone(),
                None => {
                    let members = self.members();
                    let is_taken = |name: &str| {
                        let who = IdentityKind::Node { name: name.to_owned() };
                        let joiners = invitations.values().filter_map(|it| it.joiner.as_ref());
                        members.iter().any(|member| member.name == name)
                            || self.membership.is_fenced(&who)
                            || joiners.into_iter().any(|joiner| joiner.name == name)
                    };
                    let name = name_for(known, request, is_taken)?;
                    let joiner = Box::new(Joiner { key, name: name.clone() });
                    let op = UsersOp::Admit { digest, joiner, now_ms: wall_clock_ms() };
                    match self.apply(&registrar, &Op::Users(op), until).await {
                        Ok(Outcome::UsersRefused(
                            UsersRefusal::NameTaken | UsersRefusal::InvitationTaken,
                        )) => continue,
                        Ok(Outcome::UsersRefused(_)) => return Err(UNKNOWN.to_owned()),
                        Ok(_) => name,
                        Err(_) => return Err(LEADERLESS.to_owned()),
                    }
                }
            };
            let who = match known.role.as_deref().map(str::parse::<Role>) {
                None => IdentityKind::Node { name },
                Some(Ok(role)) => IdentityKind::Client { name, role },
                Some(Err(problem)) => return Err(problem.to_string()),
            };
            let revoked = revoked_before(&users, &who);
            return Ok((who, revoked));
        }
    }

    /// The internal identity that writes join tokens to the Raft log.
    pub(super) fn registrar(&self) -> Caller {
        let credentials = self.credentials();
        self.caller(Identity::client(&credentials.identity().cluster, "tokens", Role::Admin))
    }
}

const UNKNOWN: &str = "unknown token: create a new one with `quicraft token`";
const EXPIRED: &str =
    "the token has expired (tokens are valid for 1 hour): create a new one with `quicraft token`";
const CA_ROTATED: &str =
    "the CA was rotated after the token was issued: create a new token with `quicraft token`";
const USED: &str = "the token was already used by another machine (tokens are single-use): \
                     create a new one with `quicraft token`";
const LEADERLESS: &str =
    "cannot enroll because the cluster has no leader: run the same command again once it has one";
/// Timeout for committing or redeeming a token.
const TIMEOUT: Duration = Duration::from_secs(8);
