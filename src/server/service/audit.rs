//! Connects auditing to the service: attributes requests to their callers, replicates the node's
//! records, and reads the replicated audit log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};

use super::Service;
use super::caller::{Caller, Encoder, RequestBatch};
use crate::auth::{Access, Verb};
use crate::enrollment::Request;
use crate::node::{Responder, Response};
use crate::pki::{Identity, Role, token_digest};
use crate::proto;
use crate::proto::audit::{AuditPage, AuditQuery, AuditQuota, AuditRecord, AuditResult};
use crate::proto::certificates::token_id;
use crate::proto::client::{Consistency, Denial, Refusal};
use crate::proto::command::{Command, Op, Outcome};
use crate::proto::users::MetadataOp;
use crate::random;
use crate::server::audit::actions::grantee;
use crate::server::{Action, Attempt, Remote};
use crate::store::Recovery;

impl Caller {
    /// Returns this caller with its requests audited as coming from `remote`.
    #[must_use]
    pub fn audited(mut self, service: &Service, remote: Remote) -> Caller {
        self.source = Some((Arc::clone(&service.auditor), remote));
        self
    }

    /// The connection of an audited caller.
    pub fn remote(&self) -> Option<Remote> {
        self.source.as_ref().map(|(_, remote)| *remote)
    }

    /// Starts to audit a request of this caller.
    pub fn attempt(&self, action: Action) -> Attempt {
        let Some((auditor, remote)) = &self.source else { return Attempt::unaudited(action) };
        let client = self.client();
        let author = client.author();
        let mut attempt = auditor.attempt(*remote, action);
        let name = self.common_name.as_deref().or(author.client());
        let is_privileged = self.identity.is_node() || self.allows(&[Access::all(Verb::Manage)]);
        attempt.identify(name, author.user(), is_privileged);
        attempt
    }

    /// Records a denied request.
    #[cold]
    pub fn record_denial(&self, action: Action, reason: &str) {
        self.attempt(action).finish(AuditResult::Denied, reason);
    }

    /// Records the first of these accesses that is denied.
    #[cold]
    pub(super) fn record_denied_access(&self, accesses: &[Access<'_>]) {
        let denied = accesses.iter().find(|access| !self.allows(&[**access]));
        if let Some(action) = denied.and_then(Action::of_access) {
            self.record_denial(action, "");
        }
    }

    /// Records a request that this node has allowed, but the leader has denied.
    pub fn record_leader_denial(&self, role: &str) {
        let reason = format!("{} (checked by the leader)", Denial::decode(role));
        self.record_denial(Action::query("request"), &reason);
    }

    /// Audits a command that the client has encoded, if it is administrative.
    pub(super) fn audit_command(&self, command: &Command<'_>, responder: &mut Responder) {
        if let Command::Write { op, .. } | Command::WriteOnce { op, .. } = command
            && let Some(action) = Action::of_op(op)
        {
            self.attempt(action).intercept(responder);
        }
    }
}

impl Service {
    /// Reads a page of the audit log. The caller must already be authorized.
    ///
    /// # Errors
    /// If the caller is revoked, or there is no quorum.
    pub async fn read_audit(
        &self,
        caller: &Caller,
        query: &AuditQuery,
    ) -> Result<AuditPage, Refusal> {
        self.confirm_access(caller).await?;
        self.report_recovery(caller).await;
        self.flush_audit().await;
        let accesses = [Access::all(Verb::Snapshot)];
        let view = self.read(caller, &accesses, Consistency::Linearizable).await?;
        Ok(view.metadata.audit.page(query))
    }

    /// Starts to audit the use of a join token.
    pub fn enrollment_attempt(&self, remote: Remote, request: &Request) -> Attempt {
        let digest = token_digest(request.secret);
        let metadata = self.metadata();
        let known =
            metadata.as_ref().and_then(|metadata| metadata.enrollment.join_tokens.get(&digest));
        let mut target = format!("token {}", token_id(&digest));
        if let Some(known) = known {
            target += &format!(" for {}", grantee(known.name.as_deref(), known.role.as_deref()));
        }
        // A machine may repeat its request any number of times, to get the certificate again.
        let is_repeated = known.is_some_and(|known| known.joiner.is_some());
        let quota = if is_repeated { AuditQuota::Credential } else { AuditQuota::Change };
        self.auditor.attempt(remote, Action::new(quota, "cert.issue", target))
    }

    /// Waits briefly until this node's records are replicated, if they can be.
    pub(in crate::server) async fn flush_audit(&self) {
        if self.can_write() {
            self.auditor.flush().await;
        }
    }

    fn unreported_recovery(&self) -> Option<Recovery> {
        self.metadata()?.audit.unreported.clone()
    }

    /// Has a leader record how its cluster was created, unless the audit log already says so.
    async fn report_recovery(&self, caller: &Caller) {
        if self.unreported_recovery().is_some()
            && self.position().leader == Some(self.node_id())
            && self.catch_up(caller, Instant::now() + TIMEOUT).await.is_ok()
            && let Some(Recovery { action, target }) = self.unreported_recovery()
            && self.auditor.is_new_recovery()
        {
            self.auditor.record_own(&Action::new(AuditQuota::Recovery, action, target), None);
        }
    }

    /// Writes the records to the Raft log, retrying until they are applied.
    async fn replicate_audit(&self, caller: &Caller, records: Vec<AuditRecord>) {
        let op = Op::Users(MetadataOp::Audit(records));
        let mut command = self.encode_once(&op);
        loop {
            let mut batch = RequestBatch::default();
            let (responder, response) = Responder::oneshot();
            batch.add_write(caller, responder, command.clone(), Encoder::Node, true);
            self.submit(&mut batch);
            match timeout(TIMEOUT, response).await {
                // An earlier attempt may have been applied, but a duplicate is better than a loss.
                Ok(Ok(Response::Applied(Outcome::SessionUnknown))) => {
                    command = self.encode_once(&op)
                }
                Ok(Ok(Response::Applied(outcome))) if outcome != Outcome::SessionFull => return,
                _ => {}
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Encodes a write that is applied once, however often it is sent.
    pub(super) fn encode_once(&self, op: &Op<'_>) -> Bytes {
        let since_index = self.published().status.applied_index;
        let command = Command::WriteOnce { id: random::number(), since_index, op: op.clone() };
        let mut bytes = Vec::new();
        proto::encode(&command, &mut bytes);
        bytes.into()
    }
}

/// Replicates this node's audit records. Runs until dropped.
pub(crate) async fn run(service: Arc<Service>) {
    let caller = service.caller(Identity::client(&service.status().cluster, WRITER, Role::Admin));
    let recovery = async {
        while service.unreported_recovery().is_some() {
            service.report_recovery(&caller).await;
            sleep(RETRY_INTERVAL).await;
        }
    };
    let replication = async {
        loop {
            service.auditor.until_queued().await;
            while !service.can_write() {
                sleep(RETRY_INTERVAL).await;
            }
            let records = service.auditor.take_batch();
            let count = records.len();
            service.replicate_audit(&caller, records).await;
            service.auditor.finish_batch(count).await;
        }
    };
    tokio::select! {
        () = async { tokio::join!(recovery, service.auditor.report_suppressed()).1 } => {}
        () = replication => {}
    }
}

/// Waits for `shutdown`, and then briefly until this node's last records are replicated.
pub(crate) async fn close_after(service: &Service, shutdown: impl Future<Output = ()>) {
    shutdown.await;
    service.auditor.end_window();
    service.flush_audit().await;
}

/// The client name under which nodes write their records.
const WRITER: &str = "audit-log";
/// The timeout for one request to the leader.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
