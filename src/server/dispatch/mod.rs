//! Authorizes, audits and performs administrative requests, from whichever port or member.

pub(super) mod relay;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use tokio::task::JoinError;

use crate::auth::accesses;
use crate::diagnostics::{self, BundleFile, Diagnostics};
use crate::node::ReadView;
use crate::pki::{CA_CERT_FILE, JoinToken, Role, token_digest};
use crate::proto::certificates::{AuthorityStep, CertificateRequest, token_id};
use crate::proto::client::{Consistency, Refusal, Reply};
use crate::proto::command::Revision;
use crate::proto::handshake::VERSIONS;
use crate::proto::inspect::{AdminRequest, CheckResult, LogLevel, RelayFailure, ReportFile};
use crate::proto::limits::WAIT_MAX;
use crate::proto::migration::MigrationStatus;
use crate::proto::report::Question;
use crate::proto::users::Permission;
use crate::server::admin::certificates::{
    change_authority, issue_ui_token, known_owners, renew_certificate, revoke_certificates,
};
use crate::server::admin::client_list::{default_role, list_clients};
use crate::server::admin::du::measure_data;
use crate::server::admin::grants::{change_access, confined_at};
use crate::server::admin::join_tokens::{
    create_confined_token, create_join_token, list_tokens, revoke_token,
};
use crate::server::backups::requests::manage_backups;
use crate::server::health::overview::check_inputs;
use crate::server::peers::reports::own_report;
use crate::server::peers::top::measure_cluster_load;
use crate::server::service::caller::invalid;
use crate::server::{Action, Attempt, Caller, Check, CheckInputs, Service, check_joining};
use crate::task::spawn_blocking;

/// The result of an administrative request.
pub enum AdminResponse {
    Reply(Reply<'static>),
    Files(Vec<BundleFile>),
    /// The encoded reply of another member.
    Relayed(Result<Bytes, RelayFailure>),
}

impl AdminResponse {
    /// The reply that reports a request's result.
    pub fn reply(result: &Result<AdminResponse, Refusal>) -> Reply<'_> {
        match result {
            Ok(AdminResponse::Reply(reply)) => reply.clone(),
            Ok(AdminResponse::Files(files)) => Reply::Report(
                files
                    .iter()
                    .map(|BundleFile { name, content }| ReportFile { name, content })
                    .collect(),
            ),
            Ok(AdminResponse::Relayed(reply)) => {
                Reply::Relayed(reply.as_deref().map(serde_bytes::Bytes::new).map_err(Clone::clone))
            }
            Err(refusal) => Reply::Refused(refusal.clone()),
        }
    }

    fn file(name: &'static str, content: Vec<u8>) -> AdminResponse {
        AdminResponse::Files(vec![BundleFile { name, content }])
    }
}

/// Handles an administrative request.
///
/// # Errors
/// The rejection to send to the client.
pub(crate) async fn handle_admin(
    service: &Arc<Service>,
    caller: &Caller,
    request: AdminRequest,
) -> Result<AdminResponse, Refusal> {
    let mut attempt = authorize_admin(caller, &request)?;
    let result = Box::pin(perform(service, caller, request)).await;
    if let Ok(AdminResponse::Reply(Reply::Pass(pass))) = &result
        && let Ok(token) = pass.token.parse::<JoinToken>()
    {
        attempt.extend_target(&format!(", token {}", token_id(&token_digest(token.secret()))));
    }
    attempt.finish_with(result.as_ref().err());
    result
}

/// Authorizes a request, and starts its audit record.
fn authorize_admin(caller: &Caller, request: &AdminRequest) -> Result<Attempt, Refusal> {
    let mut attempt = caller.attempt(Action::of_admin(request));
    // `quicraft status` succeeds if `Facts` is denied, and a relayed request has its own
    // record.
    if matches!(request, AdminRequest::Facts | AdminRequest::Relay { .. }) {
        attempt.discard();
    }
    let checked = match request {
        _ if caller.uses_etcd_port() && needs_ca(request) => Err(invalid(NEEDS_CA)),
        // The metrics may be protected by `metrics_token`.
        AdminRequest::Metrics if let Err(refusal) = caller.check_identified() => Err(refusal),
        _ => caller.check(&[accesses::of_admin(request)]),
    };
    checked.inspect_err(|refusal| attempt.finish_unless_retried(Some(refusal)))?;
    Ok(attempt)
}

async fn perform(
    service: &Arc<Service>,
    caller: &Caller,
    request: AdminRequest,
) -> Result<AdminResponse, Refusal> {
    let (shared, reply) = (Arc::clone(service), AdminResponse::Reply);
    Ok(match request {
        AdminRequest::Status => reply(Reply::Status(Box::new(service.status_for(caller)))),
        AdminRequest::Hello => reply(Reply::Hello(service.hello(VERSIONS.max))),
        AdminRequest::Health => reply(Reply::Health(findings(&check_inputs(service).await))),
        AdminRequest::LastRestore { seen } => reply(last_restore(service, caller, seen).await?),
        AdminRequest::Pass => {
            service.confirm_access_if_possible(caller).await?;
            reply(Reply::Pass(issue_ui_token(service, caller)?))
        }
        AdminRequest::CreateJoinToken { name, role } => reply(Reply::Pass(
            create_join_token(service, Some(caller), name, role.as_deref()).await?,
        )),
        AdminRequest::CreateConfinedToken { name, role, ranges } => {
            reply(Reply::Pass(create_confined_token(service, caller, name, &role, ranges).await?))
        }
        AdminRequest::LogLevel { target, level, for_ms } => {
            service.confirm_access_if_possible(caller).await?;
            set_log_level(caller, target.as_deref(), level, Duration::from_millis(for_ms))?;
            done(service)
        }
        AdminRequest::DialBack { name, peer_address: peer, client_address: client, nonce } => {
            check_joining(&name, [&peer, &client], &caller.identity.who).map_err(invalid)?;
            let (credentials, dials) = (service.credentials(), &service.enrollment.dial_back);
            let found = dials.verify(&credentials, &name, peer, client, nonce).await;
            reply(Reply::Health(found.ok_or(Refusal::BUSY)?))
        }
        AdminRequest::Metrics => {
            let render = *service.render_metrics.get().ok_or(Refusal::BUSY)?;
            let text = spawn_blocking(move || render(&shared)).await.map_err(stopping)?;
            AdminResponse::file("metrics.txt", text.into_bytes())
        }
        AdminRequest::Facts => {
            let report = move || json("facts.json", &own_report(&shared, Question::default()));
            spawn_blocking(report).await.map_err(stopping)?
        }
        AdminRequest::Migration => {
            let view = service.read(caller, &[], Consistency::Linearizable).await?;
            json("migration.json", &migration_status(&view))
        }
        AdminRequest::Audit(query) => {
            json("audit.json", &service.read_audit(caller, &query).await?)
        }
        AdminRequest::Report => {
            let diagnostics = own_diagnostics()?;
            service.confirm_access_if_possible(caller).await?;
            let files = spawn_blocking(|| diagnostics.report()).await.map_err(stopping)?;
            AdminResponse::Files(files.ok_or(Refusal::BUSY)?)
        }
        AdminRequest::Top(request) => {
            json("top.json", &measure_cluster_load(service, caller, request).await?)
        }
        AdminRequest::Du(grouping) => {
            json("du.json", &measure_data(service, caller, grouping).await?)
        }
        AdminRequest::Certificates(request) => {
            manage_certificates(service, caller, request).await?
        }
        AdminRequest::Backup(request) => {
            json("backup.json", &manage_backups(service, caller, request).await?)
        }
        AdminRequest::Relay { to, request } => {
            AdminResponse::Relayed(relay::send(service, caller, to, &request).await)
        }
    })
}

async fn last_restore(
    service: &Service,
    caller: &Caller,
    seen: u64,
) -> Result<Reply<'static>, Refusal> {
    let view = service.read_from(caller, Revision(seen)).await?;
    Ok(Reply::LastRestore(view.metadata.last_restore.as_ref().map(|restore| restore.revision.0)))
}

async fn manage_certificates(
    service: &Arc<Service>,
    caller: &Caller,
    request: CertificateRequest,
) -> Result<AdminResponse, Refusal> {
    Ok(match request {
        CertificateRequest::Renew { public_key } => {
            let [authorities, certificate] = renew_certificate(service, caller, public_key).await?;
            AdminResponse::Files(vec![
                BundleFile { name: CA_CERT_FILE, content: authorities.into_bytes() },
                BundleFile { name: "client.crt", content: certificate.into_bytes() },
            ])
        }
        CertificateRequest::Authority(step) => {
            if step != AuthorityStep::Status {
                service.confirm_access(caller).await?;
            }
            let shared = Arc::clone(service);
            let change = move || change_authority(&shared, &step);
            let state = spawn_blocking(change).await.map_err(stopping)??;
            // A backup that follows `ca drop` must know of it.
            service.replicate_authorities().await;
            json("authorities.json", &state)
        }
        CertificateRequest::Revoke { owner } => {
            revoke_certificates(service, caller, owner).await?;
            done(service)
        }
        CertificateRequest::ListTokens => json("tokens.json", &list_tokens(service, caller).await?),
        CertificateRequest::RevokeToken { id } => {
            revoke_token(service, caller, &id).await?;
            done(service)
        }
        CertificateRequest::Access { name, change } => {
            json("access.json", &change_access(service, caller, name, change).await?)
        }
        CertificateRequest::OwnRanges => {
            let metadata = service.metadata().ok_or(Refusal::BUSY)?;
            let name =
                if caller.is_confined() { caller.identity.name() } else { caller.display_name() };
            let mut ranges = metadata.ranges_of_client(name, false);
            if !caller.client().role.is_some_and(Role::can_write) {
                ranges = ranges.map(Permission::read_only);
            }
            json("access.json", &ranges)
        }
        CertificateRequest::ConfinedAt { name } => {
            json("revision.json", &confined_at(service, caller, &name).await?)
        }
        CertificateRequest::ListClients => {
            json("clients.json", &list_clients(service, caller).await?)
        }
        CertificateRequest::DefaultRole { name } => {
            json("role.json", &default_role(service, caller, &name).await?)
        }
        CertificateRequest::ListOwners => {
            service.confirm_access(caller).await?;
            json("owners.json", &known_owners(service))
        }
    })
}

fn done(service: &Service) -> AdminResponse {
    AdminResponse::Reply(Reply::Managed { id: service.node_id() })
}

/// Whether a request concerns credentials that Quicraft issues, which etcd's users do not limit.
fn needs_ca(request: &AdminRequest) -> bool {
    use AdminRequest::{Certificates, CreateConfinedToken, CreateJoinToken, DialBack, Pass};
    match request {
        Certificates(
            CertificateRequest::ListClients
            | CertificateRequest::Access { .. }
            | CertificateRequest::OwnRanges,
        ) => false,
        _ => matches!(
            request,
            Certificates(_)
                | CreateJoinToken { .. }
                | CreateConfinedToken { .. }
                | DialBack { .. }
                | Pass
        ),
    }
}

fn set_log_level(
    caller: &Caller,
    target: Option<&str>,
    level: LogLevel,
    time: Duration,
) -> Result<(), Refusal> {
    let level = level.to_string().parse().expect("tracing must parse every log level");
    let client = caller.display_name();
    let changed = own_diagnostics()?.set_level(client, target, level, time.min(WAIT_MAX));
    changed.map_err(invalid)
}

fn json(name: &'static str, content: &impl Serialize) -> AdminResponse {
    let written = serde_json::to_vec(content);
    AdminResponse::file(name, written.expect("cannot serialize a report file to JSON"))
}

fn migration_status(view: &ReadView) -> Option<MigrationStatus> {
    view.metadata.migration.as_ref().map(|migration| MigrationStatus {
        source: migration.source,
        runner: migration.runner.id,
        phase: migration.phase,
        revision: view.at.0,
        oldest: view.reader.oldest().0,
        auth_revision: migration.auth_revision,
        auth_is_enabled: view.metadata.has_auth,
    })
}

/// A blocking task fails only while the node is shutting down.
fn stopping(_: JoinError) -> Refusal {
    Refusal::BUSY
}

fn findings(facts: &CheckInputs) -> Vec<CheckResult> {
    let all = Check::READY.iter().map(|&check| CheckResult {
        check: check.name().to_owned(),
        problem: facts.evaluate(check).err().map(str::to_owned),
    });
    all.collect()
}

/// Returns this process's diagnostics, which retain its recent log messages.
fn own_diagnostics() -> Result<&'static Diagnostics, Refusal> {
    diagnostics::global().ok_or_else(|| invalid("this process does not retain its logs"))
}

const NEEDS_CA: &str = "this request needs Quicraft's CA, and is not available on the etcd port";
