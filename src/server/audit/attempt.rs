//! Follows an audited request from its arrival to its result.

use std::net::SocketAddr;
use std::sync::Arc;

use super::Auditor;
use super::actions::Action;
use super::format::clean;
use crate::node::{Responder, Response};
use crate::proto::audit::{Actor, AuditPort, AuditQuota, AuditResult};
use crate::proto::client::{Denial, Refusal};
use crate::proto::command::Outcome;
use crate::task;

/// The connection on which requests arrive.
#[derive(Clone, Copy, Debug)]
pub struct Remote {
    pub port: AuditPort,
    /// The client's address, unless the connection was closed before it could be determined.
    pub address: Option<SocketAddr>,
}

/// A request whose result is not known yet. It is recorded exactly once: by [`Attempt::finish`], or
/// with an unknown result when it is dropped.
pub struct Attempt {
    /// `None` once the attempt is recorded, or if it is not audited.
    auditor: Option<Arc<Auditor>>,
    actor: Actor,
    action: Action,
    /// Whether the sender is known to be an administrator or a node.
    is_privileged: bool,
}

impl Auditor {
    /// Starts an attempt by an unidentified sender.
    pub fn attempt(self: &Arc<Self>, Remote { port, address }: Remote, action: Action) -> Attempt {
        let address = address.map(|it| SocketAddr::new(it.ip().to_canonical(), it.port()));
        let address = address.map(|address| address.to_string());
        let actor = Actor { port: Some(port), address, ..Actor::default() };
        Attempt { auditor: Some(Arc::clone(self)), actor, action, is_privileged: false }
    }
}

impl Attempt {
    /// An attempt that leaves no record.
    pub(crate) fn unaudited(action: Action) -> Attempt {
        Attempt { auditor: None, actor: Actor::default(), action, is_privileged: false }
    }

    /// Sets the sender's certificate name and etcd user.
    pub fn identify(&mut self, client: Option<&str>, user: Option<&str>, is_privileged: bool) {
        (self.actor.client, self.actor.user) = (client.map(clean), user.map(clean));
        self.is_privileged = is_privileged;
    }

    /// Adds a detail to the target that is known only from the result.
    pub fn extend_target(&mut self, detail: &str) {
        self.action.target += detail;
    }

    /// Records the result, unless one has been recorded already.
    pub fn finish(&mut self, result: AuditResult, error: &str) {
        let Some(auditor) = self.auditor.take() else { return };
        // Otherwise anybody could evict changes by disconnecting before a request is denied.
        let is_change = self.action.quota == Some(AuditQuota::Change);
        if result == AuditResult::Unknown && is_change && !self.is_privileged {
            self.action.quota = Some(AuditQuota::Rejection);
        }
        auditor.record(std::mem::take(&mut self.actor), &self.action, result, error);
    }

    /// Ends the attempt without a record, because nothing has happened.
    pub fn discard(&mut self) {
        self.auditor = None;
    }

    /// Records the result of a native request: success, unless there is a refusal.
    pub fn finish_with(&mut self, refusal: Option<&Refusal>) {
        let Some(refusal) = refusal else { return self.finish(AuditResult::Ok, "") };
        let error = match refusal {
            Refusal::Denied { role } => {
                return self.finish(AuditResult::Denied, &Denial::decode(role).to_string());
            }
            Refusal::Unknown => return self.finish(AuditResult::Unknown, "no response in time"),
            Refusal::NotLeader { .. } => "no leader",
            Refusal::Busy { .. } => "busy",
            Refusal::TooLarge { .. } => "too large",
            Refusal::NoSpace => "no space",
            Refusal::Compacted { .. } => "already compacted",
            Refusal::Invalid { reason } | Refusal::Change { reason, .. } => reason.as_str(),
            Refusal::LevelTooLow { .. } => "the feature level is too low",
        };
        self.finish(AuditResult::Failed, error);
    }

    /// Like [`Attempt::finish_with`], for a request that the client resends after a redirect.
    pub fn finish_unless_retried(&mut self, refusal: Option<&Refusal>) {
        match refusal {
            Some(Refusal::NotLeader { .. } | Refusal::Busy { .. }) => self.discard(),
            refusal => self.finish_with(refusal),
        }
    }

    /// Records the node's response to a write.
    fn finish_by(&mut self, response: &Response) {
        match response {
            Response::Refused(refusal) => self.finish_unless_retried(Some(refusal)),
            Response::Applied(Outcome::Done) => self.finish_with(None),
            Response::Applied(Outcome::Compacted { oldest }) => {
                self.finish_with(Some(&Refusal::Compacted { oldest: *oldest }));
            }
            Response::Applied(Outcome::FutureRevision { .. }) => {
                self.finish(AuditResult::Failed, "the revision is in the future");
            }
            Response::Applied(Outcome::MigrationRefused(refusal)) => {
                self.finish(AuditResult::Failed, &refusal.to_string());
            }
            // The write was not applied because of its session, so the client resends it.
            _ => self.discard(),
        }
    }

    /// Replaces `responder` with one that records the response before passing it on.
    pub(crate) fn intercept(mut self, responder: &mut Responder) {
        let (inner, response) = Responder::oneshot();
        let outer = std::mem::replace(responder, inner);
        task::spawn(async move {
            let response = response.await.unwrap_or(Response::Refused(Refusal::Unknown));
            self.finish_by(&response);
            outer.respond(response);
        });
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.finish(AuditResult::Unknown, "the request was cancelled");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_attempt_is_recorded_as_a_change_only_for_an_administrator() {
        let auditor = Arc::new(Auditor::new("n1"));
        let remote = Remote { port: AuditPort::Etcd, address: None };
        for (is_privileged, quota) in [(true, AuditQuota::Change), (false, AuditQuota::Rejection)] {
            let mut attempt = auditor.attempt(remote, Action::change("user.add", "ann"));
            attempt.identify(Some("app"), None, is_privileged);
            drop(attempt);
            let found: Vec<_> =
                auditor.take_batch().iter().map(|it| (it.result, it.quota)).collect();
            assert_eq!(found, [(AuditResult::Unknown, quota)]);
        }
    }
}
