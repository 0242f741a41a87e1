//! Authorizes, audits and performs administrative requests, from whichever port or member.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use crate::auth::accesses;
use crate::diagnostics::{self, BundleFile, Diagnostics};
use crate::node::ReadView;
use crate::pki::{CA_CERT_FILE, JoinToken, token_digest};
use crate::proto::certificates::{AuthorityStep, CertificateRequest, token_id};
use crate::proto::client::{Consistency, Refusal, Reply};
use crate::proto::handshake::VERSIONS;
use crate::proto::inspect::{AdminRequest, CheckResult, LogLevel, RelayFailure, ReportFile};
use crate::proto::limits::WAIT_MAX;
use crate::proto::migration::MigrationStatus;
use crate::proto::report::Question;
use crate::server::service::caller::invalid;
use crate::server::{Action, Attempt, Caller, Check, CheckInputs, Service, check_joining};
use crate::task;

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

impl Service {
    /// Handles an administrative request.
    ///
    /// # Errors
    /// The rejection to send to the client.
    pub async fn admin(
        self: &Arc<Self>,
        caller: &Caller,
        request: AdminRequest,
    ) -> Result<AdminResponse, Refusal> {
        let mut attempt = self.authorize_admin(caller, &request)?;
        let result = Box::pin(self.perform(caller, request)).await;
        if let Ok(AdminResponse::Reply(Reply::Pass(pass))) = &result
            && let Ok(token) = pass.token.parse::<JoinToken>()
        {
            attempt.extend_target(&format!(", token {}", token_id(&token_digest(token.secret()))));
        }
        attempt.finish_with(result.as_ref().err());
        result
    }

    /// Authorizes a request, and starts its audit record.
    pub(in crate::server) fn authorize_admin(
        &self,
        caller: &Caller,
        request: &AdminRequest,
    ) -> Result<Attempt, Refusal> {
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
        self: &Arc<Self>,
        caller: &Caller,
        request: AdminRequest,
    ) -> Result<AdminResponse, Refusal> {
        let (service, reply) = (Arc::clone(self), AdminResponse::Reply);
        Ok(match request {
            AdminRequest::Status => reply(Reply::Status(Box::new(self.status_for(caller)))),
            AdminRequest::Hello => reply(Reply::Hello(self.hello(VERSIONS.max))),
            AdminRequest::Health => reply(Reply::Health(findings(&self.facts().await))),
            AdminRequest::Pass => {
                self.confirm_access_if_possible(caller).await?;
                reply(Reply::Pass(self.issue_ui_token(caller)?))
            }
            AdminRequest::CreateJoinToken { name, role } => reply(Reply::Pass(
                self.create_join_token(Some(caller), name, role.as_deref()).await?,
            )),
            AdminRequest::CreateConfinedToken { name, role, ranges } => {
                reply(Reply::Pass(self.create_confined_token(caller, name, &role, ranges).await?))
            }
            AdminRequest::LogLevel { target, level, for_ms } => {
                self.confirm_access_if_possible(caller).await?;
                set_log_level(caller, target.as_deref(), level, Duration::from_millis(for_ms))?;
                self.done()
            }
            AdminRequest::DialBack { name, peer_address: peer, client_address: client, nonce } => {
                check_joining(&name, [&peer, &client], &caller.identity.who).map_err(invalid)?;
                let (credentials, dials) = (self.credentials(), &self.enrollment.dial_back);
                let found = dials.verify(&credentials, &name, peer, client, nonce).await;
                reply(Reply::Health(found.ok_or(Refusal::BUSY)?))
            }
            AdminRequest::Metrics => {
                let render = *self.render_metrics.get().ok_or(Refusal::BUSY)?;
                let text = blocking(move || Ok(render(&service))).await?;
                AdminResponse::file("metrics.txt", text.into_bytes())
            }
            AdminRequest::Facts => {
                let report = move || service.report(Question::default());
                blocking(move || Ok(json("facts.json", &report()))).await?
            }
            AdminRequest::Migration => {
                let view = self.read(caller, &[], Consistency::Linearizable).await?;
                json("migration.json", &migration_status(&view))
            }
            AdminRequest::Audit(query) => {
                json("audit.json", &self.read_audit(caller, &query).await?)
            }
            AdminRequest::Report => {
                let diagnostics = own_diagnostics()?;
                self.confirm_access_if_possible(caller).await?;
                AdminResponse::Files(blocking(|| diagnostics.report().ok_or(Refusal::BUSY)).await?)
            }
            AdminRequest::Top(request) => json("top.json", &self.top(caller, request).await?),
            AdminRequest::Du(grouping) => json("du.json", &self.du(caller, grouping).await?),
            AdminRequest::Certificates(request) => {
                self.manage_certificates(caller, request).await?
            }
            AdminRequest::Backup(request) => {
                json("backup.json", &self.manage_backups(caller, request).await?)
            }
            AdminRequest::Relay { to, request } => {
                AdminResponse::Relayed(self.relay(caller, to, &request).await)
            }
        })
    }

    async fn manage_certificates(
        self: &Arc<Self>,
        caller: &Caller,
        request: CertificateRequest,
    ) -> Result<AdminResponse, Refusal> {
        Ok(match request {
            CertificateRequest::Renew { public_key } => {
                let [authorities, certificate] = self.renew(caller, public_key).await?;
                AdminResponse::Files(vec![
                    BundleFile { name: CA_CERT_FILE, content: authorities.into_bytes() },
                    BundleFile { name: "client.crt", content: certificate.into_bytes() },
                ])
            }
            CertificateRequest::Authority(step) => {
                if step != AuthorityStep::Status {
                    self.confirm_access(caller).await?;
                }
                let service = Arc::clone(self);
                let state = blocking(move || service.change_authority(&step)).await?;
                // A backup that follows `ca drop` must know of it.
                self.replicate_authorities().await;
                json("authorities.json", &state)
            }
            CertificateRequest::Revoke { owner } => {
                self.revoke(caller, owner).await?;
                self.done()
            }
            CertificateRequest::ListTokens => json("tokens.json", &self.list_tokens(caller).await?),
            CertificateRequest::RevokeToken { id } => {
                self.revoke_token(caller, &id).await?;
                self.done()
            }
            CertificateRequest::Access { name, change } => {
                json("access.json", &self.change_access(caller, name, change).await?)
            }
            CertificateRequest::ListClients => {
                json("clients.json", &self.list_clients(caller).await?)
            }
            CertificateRequest::DefaultRole { name } => {
                json("role.json", &self.default_role(caller, &name).await?)
            }
            CertificateRequest::ListOwners => {
                self.confirm_access(caller).await?;
                json("owners.json", &self.known_owners())
            }
        })
    }

    fn done(&self) -> AdminResponse {
        AdminResponse::Reply(Reply::Managed { id: self.node_id() })
    }
}

/// Whether a request concerns credentials that Quicraft issues, which etcd's users do not limit.
fn needs_ca(request: &AdminRequest) -> bool {
    use AdminRequest::{Certificates, CreateConfinedToken, CreateJoinToken, DialBack, Pass};
    match request {
        Certificates(CertificateRequest::ListClients | CertificateRequest::Access { .. }) => false,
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

/// Runs work that may block on disk I/O on a blocking thread, off the node's event loop.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    // Joining the thread fails only while the node is shutting down.
    task::spawn_blocking(work).await.unwrap_or(Err(Refusal::BUSY))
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
