//! Issues, lists, revokes and redeems join tokens for new nodes and clients.
//!
//! Tokens are replicated through the Raft log, keyed by the digest of their secret. Every node that
//! can issue certificates therefore knows them, and no two joining nodes get the same name.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::acceptance::revoked_before;
use super::grants;
use crate::enrollment::{EnrollResponse, Request, check_clock, name_for};
use crate::pki::{IdentityKind, JoinKind, Role, check_leaf_name, token_digest};
use crate::proto::certificates::{TokenInfo, token_id};
use crate::proto::client::Refusal;
use crate::proto::command::{Op, Outcome};
use crate::proto::inspect::Pass;
use crate::proto::level::BACKUP_ROLE;
use crate::proto::limits::JOIN_TOKEN_TTL_MS;
use crate::proto::users::access::{AccessChange, ClientChange};
use crate::proto::users::{JoinTokenRecord, Joiner, MetadataOp, Permission, UsersRefusal};
use crate::server::Action;
use crate::server::activity::wall_clock_ms;
use crate::server::audit::actions::grantee;
use crate::server::service::Service;
use crate::server::service::caller::{Caller, invalid};
use crate::unix_time::unix_ms;

/// Creates a join token for a client with this role, or for a node if there is no role. The
/// token is revoked together with `creator`, or belongs to this node if there is none.
///
/// # Errors
/// If the name or role is invalid, or the token cannot be created or committed.
pub(crate) async fn create_join_token(
    service: &Service,
    creator: Option<&Caller>,
    name: Option<String>,
    role: Option<&str>,
) -> Result<Pass, Refusal> {
    create_token(service, creator, name, role, None).await
}

/// Creates a join token that confines its client and grants it these ranges, when it is used.
///
/// # Errors
/// As [`create_join_token`] and [`grants::change_access`].
pub(crate) async fn create_confined_token(
    service: &Service,
    creator: &Caller,
    name: String,
    role: &str,
    ranges: Vec<Permission>,
) -> Result<Pass, Refusal> {
    let grant =
        grants::checked_change(service, creator, &name, AccessChange::Grant(ranges)).await?;
    create_token(service, Some(creator), Some(name), Some(role), Some(grant)).await
}

async fn create_token(
    service: &Service,
    creator: Option<&Caller>,
    name: Option<String>,
    role: Option<&str>,
    grant: Option<Box<ClientChange>>,
) -> Result<Pass, Refusal> {
    if creator.is_none() && service.unrecorded_key_date_ms().is_some() {
        // The revocation of this node's earlier keys would also revoke its token.
        return Err(Refusal::BUSY);
    }
    let id = service.node_id();
    let own = service.members().into_iter().find(|member| member.id == id);
    let own = own.ok_or_else(|| invalid(format!("{} is not a member yet", service.name())))?;
    let joins = if role.is_some() { JoinKind::Client } else { JoinKind::Node };
    let role = role.map(str::parse::<Role>).transpose().map_err(invalid)?;
    let level = service.status().level;
    if role == Some(Role::Backup) && level < BACKUP_ROLE {
        return Err(Refusal::LevelTooLow { needed: BACKUP_ROLE, level });
    }
    let name = name.or_else(|| role.map(|_| "client".to_owned()));
    if let Some(name) = &name {
        check_leaf_name(name).map_err(invalid)?;
    }
    let credentials = service.credentials();
    let issuer = &service.enrollment.issuer;
    let token = issuer.generate_token(&own.name, joins, credentials.signer()).map_err(invalid)?;
    let signer = credentials.signer().map(token_digest).unwrap_or_default();
    let role = role.map(|role| role.to_string());
    let until_ms = wall_clock_ms() + JOIN_TOKEN_TTL_MS;
    let digest = token_digest(token.secret());
    let recipient = grantee(name.as_deref(), role.as_deref());
    let join_token = JoinTokenRecord { name, role, signer, until_ms, joiner: None };
    if record_token(service, creator, digest, join_token, grant).await? != Outcome::Done {
        return Err(invalid("too many outstanding tokens (each expires after 1 hour)"));
    }
    // A client's request is audited by its frontend.
    if creator.is_none() {
        let target = format!("{recipient}, token {}", token_id(&digest));
        service.auditor.record_own(&Action::change("token.create", target), None);
    }
    Ok(Pass {
        is_tls: true,
        address: own.client_address,
        token: token.to_string(),
        ttl_s: u32::try_from(JOIN_TOKEN_TTL_MS / 1000).unwrap_or(u32::MAX),
    })
}

/// Writes a join token to the log, with its creator.
async fn record_token(
    service: &Service,
    creator: Option<&Caller>,
    digest: [u8; 32],
    join_token: JoinTokenRecord,
    grant: Option<Box<ClientChange>>,
) -> Result<Outcome, Refusal> {
    let until = Instant::now() + TIMEOUT;
    let registrar = service.registrar();
    let writer = creator.unwrap_or(&registrar);
    let credentials = service.credentials();
    let creator = Box::new(creator.map_or(credentials.identity(), |it| &it.identity).owner());
    let join_token = Box::new(join_token);
    let op = match grant {
        Some(grant) => MetadataOp::CreateConfinedToken { digest, join_token, creator, grant },
        None => MetadataOp::CreateJoinTokenBy { digest, join_token, creator },
    };
    service.apply(writer, &Op::Users(op), until).await
}

/// Lists the unexpired join tokens, including all that were acknowledged before the call.
///
/// # Errors
/// If the caller is revoked, or the node cannot catch up in time.
pub(crate) async fn list_tokens(
    service: &Service,
    caller: &Caller,
) -> Result<Vec<TokenInfo>, Refusal> {
    service.confirm_access(caller).await?;
    service.catch_up(caller, Instant::now() + TIMEOUT).await?;
    Ok(join_tokens(service))
}

/// The unexpired join tokens that this node has applied, oldest first.
pub(super) fn join_tokens(service: &Service) -> Vec<TokenInfo> {
    let Some(metadata) = service.metadata() else { return Vec::new() };
    let now_ms = wall_clock_ms();
    let unexpired = metadata.enrollment.join_tokens.iter().filter(|(_, it)| now_ms < it.until_ms);
    let mut tokens: Vec<TokenInfo> = unexpired
        .map(|(digest, it)| TokenInfo {
            id: token_id(digest),
            name: it.name.clone(),
            role: it.role.clone(),
            creator: metadata.enrollment.creators.get(digest).cloned(),
            until_ms: it.until_ms,
            used_by: it.joiner.as_ref().map(|joiner| joiner.name.clone()),
            confines: metadata.enrollment.grants.contains_key(digest),
        })
        .collect();
    tokens.sort_by_key(|token| token.until_ms);
    tokens
}

/// Revokes an unused join token.
///
/// # Errors
/// If the token is unknown or used, or its revocation cannot be committed.
pub(crate) async fn revoke_token(
    service: &Service,
    caller: &Caller,
    id: &str,
) -> Result<(), Refusal> {
    let until = Instant::now() + TIMEOUT;
    loop {
        service.confirm_access(caller).await?;
        service.catch_up(caller, until).await?;
        let metadata = service.metadata().ok_or(Refusal::BUSY)?;
        let mut all = metadata.enrollment.join_tokens.iter();
        let (digest, join_token) =
            all.find(|(digest, _)| token_id(digest) == id).ok_or_else(|| invalid(NO_SUCH_ID))?;
        if let Some(Joiner { name, .. }) = &join_token.joiner {
            let is_member = service.members().iter().any(|member| member.name == *name);
            let command = match join_token.role {
                Some(_) => format!("`quicraft cert revoke {name}`"),
                None if is_member => format!("`quicraft member remove {name}`"),
                None => format!("`quicraft cert revoke {name} --node`"),
            };
            return Err(invalid(format!(
                "{name} has already used the token: revoke its certificate with {command}"
            )));
        }
        let op = Op::Users(MetadataOp::RevokeJoinToken { digest: *digest });
        // If the token was redeemed or revoked meanwhile, the next iteration reports which.
        if service.apply(caller, &op, until).await? == Outcome::Done {
            return Ok(());
        }
    }
}

/// Handles an enrollment request: redeems its join token and issues a certificate.
///
/// # Errors
/// A message for the operator of the joining machine.
pub(crate) async fn enroll(service: &Service, request: &Request) -> Result<EnrollResponse, String> {
    check_clock(request)?;
    // Take the issue time first, so that a concurrent revocation covers this certificate.
    let mut terms = service.enrollment.issuer.terms();
    let (who, revoked) = redeem(service, request, Instant::now() + TIMEOUT, false).await?;
    // Date the certificate after any earlier revocation, regardless of clock skew.
    let revoked_ms = revoked.map_or(0, unix_ms);
    let members = service.members();
    if let IdentityKind::Node { name } = &who
        && (revoked.is_some() || members.iter().any(|member| member.name == *name))
    {
        // The name may have had another key. A removed name has just been added again.
        terms = terms.not_revoked_at(unix_ms(terms.issued_at).max(revoked_ms + 1)).with_key_date();
    } else {
        terms = terms.not_revoked_at(revoked_ms);
    }
    let metadata = service.metadata().ok_or(LEADERLESS)?;
    let is_confined =
        matches!(&who, IdentityKind::Client { name, .. } if metadata.confinements.contains(name));
    terms.confined_at = is_confined.then_some(metadata.revision);
    let files = service.enrollment.issuer.issue_files(request, who, terms)?;
    service.enrollment.seen.issued(&files.certificate, None, &service.credentials());
    service.replicate_certificates().await;
    let endpoints = members.into_iter().map(|member| member.client_address).collect();
    Ok(EnrollResponse { files, endpoints })
}

/// Redeems a join token. Returns the identity that it grants, and the latest revocation of
/// earlier certificates with that name. A dry run leaves the token unused.
pub(super) async fn redeem(
    service: &Service,
    request: &Request,
    until: Instant,
    is_dry_run: bool,
) -> Result<(IdentityKind, Option<SystemTime>), String> {
    let digest = token_digest(request.secret);
    let key = token_digest(&request.public_key);
    let registrar = service.registrar();
    loop {
        // Catch up with the leader first, because another node may have issued the token.
        service.catch_up(&registrar, until).await.map_err(|_| LEADERLESS)?;
        let metadata = service.metadata().ok_or(LEADERLESS)?;
        let join_tokens = &metadata.enrollment.join_tokens;
        let known = join_tokens.get(&digest).ok_or(UNKNOWN)?;
        if wall_clock_ms() >= known.until_ms {
            return Err(EXPIRED.to_owned());
        }
        if service.credentials().signer().map(token_digest) != Some(known.signer) {
            return Err(CA_ROTATED.to_owned());
        }
        let grant = metadata.enrollment.grants.get(&digest);
        if let Some(grant) = grant {
            grants::check(&metadata, &grant.name, &grant.change)?;
        }
        let members = service.members();
        let is_taken = |name: &str| {
            let who = IdentityKind::Node { name: name.to_owned() };
            let mut joiners = join_tokens.values().filter_map(|it| it.joiner.as_ref());
            members.iter().any(|member| member.name == name)
                || service.membership.is_fenced(&who)
                || joiners.any(|joiner| joiner.name == name)
        };
        let name = match &known.joiner {
            Some(joiner) if joiner.key != key => return Err(USED.to_owned()),
            Some(joiner) => joiner.name.clone(),
            None if is_dry_run => name_for(known, request, is_taken)?,
            None => {
                let name = name_for(known, request, is_taken)?;
                let joiner = Box::new(Joiner { key, name: name.clone() });
                let op = MetadataOp::Admit { digest, joiner, now_ms: wall_clock_ms() };
                match service.apply(&registrar, &Op::Users(op), until).await {
                    Ok(Outcome::UsersRefused(
                        UsersRefusal::NameTaken | UsersRefusal::JoinTokenTaken,
                    )) => continue,
                    Ok(Outcome::UsersRefused(UsersRefusal::Full)) => {
                        return Err(FULL.to_owned());
                    }
                    Ok(Outcome::UsersRefused(_)) => return Err(UNKNOWN.to_owned()),
                    // Catch up again, so that the certificate says that it is confined.
                    Ok(_) if grant.is_some() => continue,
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
        let revoked = revoked_before(&metadata, &who);
        return Ok((who, revoked));
    }
}

const UNKNOWN: &str = "unknown token (it may have been revoked, or be from before a restore): \
    create a new one with `quicraft token node` or `quicraft token client NAME`";
const FULL: &str = "cannot grant the token's prefixes: too many users, roles or permissions";
const NO_SUCH_ID: &str =
    "no such token: it may have expired or been revoked. `quicraft token list` shows all tokens";
const EXPIRED: &str = "the token has expired (tokens are valid for 1 hour): create a new one \
    with `quicraft token node` or `quicraft token client NAME`";
const CA_ROTATED: &str = "the CA was rotated after the token was issued: create a new one \
    with `quicraft token node` or `quicraft token client NAME`";
const USED: &str = "the token was already used by another machine, or earlier on this one (tokens \
    are single-use): create a new one with `quicraft token node` or `quicraft token client NAME`";
const LEADERLESS: &str =
    "cannot enroll because the cluster has no leader: run the same command again once it has one";
/// Timeout for committing or redeeming a token.
const TIMEOUT: Duration = Duration::from_secs(8);
