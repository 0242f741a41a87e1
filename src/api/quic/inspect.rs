//! Handles `AdminRequest` requests: node diagnostics, tokens and certificate operations.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use super::streams::Stream;
use crate::api::metrics;
use crate::auth::accesses;
use crate::diagnostics::{self, BundleFile, Diagnostics};
use crate::node::ReadView;
use crate::pki::{CA_CERT_FILE, JoinToken, token_digest};
use crate::proto::certificates::{AuthorityStep, CertificateRequest, token_id};
use crate::proto::client::{Consistency, Refusal, Reply};
use crate::proto::inspect::{AdminRequest, CheckResult, ReportFile};
use crate::proto::limits::WAIT_MAX;
use crate::proto::migration::MigrationStatus;
use crate::proto::report::Question;
use crate::proto::usage::{Grouping, TopRequest};
use crate::server::{Action, Attempt, Caller, Check, CheckInputs, Service, check_joining};
use crate::task;

/// Handles an `AdminRequest` request. The reply may be sent later by a spawned task.
///
/// # Errors
/// The rejection to send to the client.
pub(super) fn respond(
    number: u64,
    request: AdminRequest,
    stream: &Arc<Stream>,
) -> Result<(), Refusal> {
    let caller = Arc::clone(&stream.caller);
    let service = Arc::clone(&stream.service);
    let pending = authorize(number, &request, stream)?;
    match request {
        AdminRequest::Health => {
            reply_later(pending, async move { Ok(Reply::Health(findings(&service.facts().await))) })
        }
        AdminRequest::Pass => reply_later(pending, async move {
            service.confirm_access_if_possible(&caller).await?;
            service.issue_ui_token(&caller).map(Reply::Pass)
        }),
        AdminRequest::CreateJoinToken { name, role } => reply_later(pending, async move {
            service.create_join_token(Some(&caller), name, role.as_deref()).await.map(Reply::Pass)
        }),
        AdminRequest::CreateConfinedToken { name, role, ranges } => {
            reply_later(pending, async move {
                service.create_confined_token(&caller, name, &role, ranges).await.map(Reply::Pass)
            })
        }
        AdminRequest::LogLevel { target, level, for_ms } => reply_later(pending, async move {
            service.confirm_access_if_possible(&caller).await?;
            let time = Duration::from_millis(for_ms).min(WAIT_MAX);
            let level = level.to_string().parse().expect("tracing must parse every log level");
            let client = caller.identity.name();
            let changed = own_diagnostics()?.set_level(client, target.as_deref(), level, time);
            changed.map_err(|error| Refusal::Invalid { reason: error.to_string() })?;
            Ok(Reply::Managed { id: service.node_id() })
        }),
        AdminRequest::DialBack { name, peer_address: peer, client_address: client, nonce } => {
            let who = &caller.identity.who;
            let checked = check_joining(&name, [&peer, &client], who);
            checked.map_err(|reason| Refusal::Invalid { reason })?;
            reply_later(pending, async move {
                let credentials = service.credentials();
                let dials = &service.enrollment.dial_back;
                let found = dials.verify(&credentials, &name, peer, client, nonce).await;
                found.map(Reply::Health).ok_or(Refusal::BUSY)
            });
        }
        AdminRequest::Metrics => send_later(pending, blocking(move || Ok(metrics_file(&service)))),
        AdminRequest::Facts => {
            let report = move || service.report(Question::default());
            send_later(pending, blocking(move || Ok(vec![json("facts.json", &report())])));
        }
        AdminRequest::Migration => send_later(pending, async move {
            let view = service.read(&caller, &[], Consistency::Linearizable).await?;
            Ok(vec![json("migration.json", &migration_status(&view))])
        }),
        AdminRequest::Audit(query) => send_later(pending, async move {
            Ok(vec![json("audit.json", &service.read_audit(&caller, &query).await?)])
        }),
        AdminRequest::Report => {
            send_later(pending, async move {
                let diagnostics = own_diagnostics()?;
                service.confirm_access_if_possible(&caller).await?;
                blocking(move || diagnostics.report().ok_or(Refusal::BUSY)).await
            });
        }
        AdminRequest::Top(request) => send_later(pending, top(service, caller, request)),
        AdminRequest::Du(grouping) => send_later(pending, du(service, caller, grouping)),
        AdminRequest::Certificates(request) => respond_to_certificates(pending, request),
        AdminRequest::Backup(request) => send_later(pending, async move {
            Ok(vec![json("backup.json", &service.manage_backups(&caller, request).await?)])
        }),
    }
    Ok(())
}

/// Authorizes a request, and starts its audit record.
fn authorize(
    number: u64,
    request: &AdminRequest,
    stream: &Arc<Stream>,
) -> Result<PendingReply, Refusal> {
    let mut attempt = stream.caller.attempt(Action::of_inspect(request));
    if matches!(request, AdminRequest::Facts) {
        // `quicraft status` requests this from every member, and succeeds if it is denied.
        attempt.discard();
    }
    let checked = stream.caller.check(&[accesses::of_inspect(request)]);
    checked.inspect_err(|refusal| attempt.finish_with(Some(refusal)))?;
    Ok(PendingReply { number, stream: Arc::clone(stream), attempt })
}

fn metrics_file(service: &Arc<Service>) -> Vec<BundleFile> {
    let page = metrics::native(&service.activity, Some(service)).render(None);
    vec![BundleFile { name: "metrics.txt", content: page.text.into_bytes() }]
}

async fn top(
    service: Arc<Service>,
    caller: Arc<Caller>,
    request: TopRequest,
) -> Result<Vec<BundleFile>, Refusal> {
    Ok(vec![json("top.json", &service.top(&caller, request).await?)])
}

async fn du(
    service: Arc<Service>,
    caller: Arc<Caller>,
    grouping: Grouping,
) -> Result<Vec<BundleFile>, Refusal> {
    Ok(vec![json("du.json", &service.du(&caller, grouping).await?)])
}

fn migration_status(view: &ReadView) -> Option<MigrationStatus> {
    view.users.migration.as_ref().map(|migration| MigrationStatus {
        source: migration.source,
        runner: migration.runner.id,
        phase: migration.phase,
        revision: view.at.0,
        oldest: view.reader.oldest().0,
        auth_revision: migration.auth_revision,
        auth_is_enabled: view.users.is_enabled,
    })
}

/// Handles a certificate request whose caller has the required role.
fn respond_to_certificates(pending: PendingReply, request: CertificateRequest) {
    let caller = Arc::clone(&pending.stream.caller);
    let service = Arc::clone(&pending.stream.service);
    let done = Reply::Managed { id: service.node_id() };
    match request {
        CertificateRequest::Renew { public_key } => send_later(pending, async move {
            let [authorities, certificate] = service.renew(&caller, public_key).await?;
            let authorities = BundleFile { name: CA_CERT_FILE, content: authorities.into_bytes() };
            let content = certificate.into_bytes();
            Ok(vec![authorities, BundleFile { name: "client.crt", content }])
        }),
        CertificateRequest::Authority(step) => send_later(pending, async move {
            if step != AuthorityStep::Status {
                service.confirm_access(&caller).await?;
            }
            let node = Arc::clone(&service);
            let state = blocking(move || node.change_authority(&step)).await?;
            // A backup that follows `ca drop` must know of it.
            service.replicate_authorities().await;
            Ok(vec![json("authorities.json", &state)])
        }),
        CertificateRequest::Revoke { owner } => {
            reply_later(pending, async move { service.revoke(&caller, owner).await.map(|()| done) })
        }
        CertificateRequest::ListTokens => send_later(pending, async move {
            Ok(vec![json("tokens.json", &service.list_tokens(&caller).await?)])
        }),
        CertificateRequest::RevokeToken { id } => {
            reply_later(
                pending,
                async move { service.revoke_token(&caller, &id).await.map(|()| done) },
            )
        }
        CertificateRequest::Access { name, change } => send_later(pending, async move {
            Ok(vec![json("access.json", &service.change_access(&caller, name, change).await?)])
        }),
        CertificateRequest::ListClients => send_later(pending, async move {
            Ok(vec![json("clients.json", &service.list_clients(&caller).await?)])
        }),
        CertificateRequest::DefaultRole { name } => send_later(pending, async move {
            Ok(vec![json("role.json", &service.default_role(&caller, &name).await?)])
        }),
        CertificateRequest::ListOwners => send_later(pending, async move {
            service.confirm_access(&caller).await?;
            Ok(vec![json("owners.json", &service.known_owners())])
        }),
    }
}

/// A request that has been authorized, and whose reply is audited.
struct PendingReply {
    number: u64,
    stream: Arc<Stream>,
    attempt: Attempt,
}

impl PendingReply {
    fn send(mut self, reply: &Reply<'_>) {
        if let Reply::Pass(pass) = reply
            && let Ok(token) = pass.token.parse::<JoinToken>()
        {
            let id = token_id(&token_digest(token.secret()));
            self.attempt.extend_target(&format!(", token {id}"));
        }
        let refusal = if let Reply::Refused(refusal) = reply { Some(refusal) } else { None };
        self.attempt.finish_with(refusal);
        self.stream.reply_directly(self.number, reply);
    }
}

/// Spawns a task that awaits the reply and sends it.
fn reply_later(
    pending: PendingReply,
    reply: impl Future<Output = Result<Reply<'static>, Refusal>> + Send + 'static,
) {
    task::spawn(async move {
        pending.send(&reply.await.unwrap_or_else(Reply::Refused));
    });
}

/// Spawns a task that awaits diagnostics files and sends them to the client in one reply.
fn send_later(
    pending: PendingReply,
    files: impl Future<Output = Result<Vec<BundleFile>, Refusal>> + Send + 'static,
) {
    task::spawn(async move {
        let files = files.await;
        let reply = match &files {
            Ok(files) => Reply::Report(files.iter().map(file).collect()),
            Err(refusal) => Reply::Refused(refusal.clone()),
        };
        pending.send(&reply);
    });
}

fn file(BundleFile { name, content }: &BundleFile) -> ReportFile<'_> {
    ReportFile { name, content }
}

/// Runs work that may block on disk I/O on a blocking thread, off the node's event loop.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    // Joining the thread fails only while the node is shutting down.
    task::spawn_blocking(work).await.unwrap_or(Err(Refusal::BUSY))
}

fn json(name: &'static str, content: &impl Serialize) -> BundleFile {
    let written = serde_json::to_vec(content);
    BundleFile { name, content: written.expect("cannot serialize a report file to JSON") }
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
    let reason = "this process does not retain its logs".to_owned();
    diagnostics::global().ok_or(Refusal::Invalid { reason })
}
