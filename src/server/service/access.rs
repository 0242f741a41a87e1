//! Confirms with the leader that a caller still has access, before an action outside the Raft log.

use std::time::Duration;

use tokio::time::Instant;

use super::Service;
use super::caller::Caller;
use super::retry::retry_until;
use crate::node::{RequestBody, Response};
use crate::proto::client::{Denial, Refusal};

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
}

/// How long a confirmation waits for a quorum.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a diagnostics request waits for the leader before it is served regardless.
const DIAGNOSTICS_TIMEOUT: Duration = Duration::from_secs(2);
