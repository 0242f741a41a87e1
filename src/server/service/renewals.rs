//! Renews many leases with one confirmation of the leader.

use tokio::time::{Instant, timeout_at};

use super::caller::{Caller, RequestBatch};
use super::retry::{Backoff, is_transient};
use super::{Service, receive};
use crate::node::{Responder, Response};
use crate::proto::client::Refusal;
use crate::proto::command::Outcome;
use crate::proto::lease::{LeaseId, LeaseRequest};

/// The TTL of a renewed lease in seconds, or 0 if the lease does not exist.
type Renewal = Result<u64, Refusal>;

impl Service {
    /// Renews the leases, and returns the results in the same order. Transient failures are retried
    /// until the deadline.
    pub async fn renew_leases(
        &self,
        caller: &Caller,
        ids: &[LeaseId],
        until: Instant,
    ) -> Vec<Renewal> {
        let mut renewals = vec![Err(Refusal::Unknown); ids.len()];
        let mut backoff = Backoff::default();
        while timeout_at(until, self.renew_pending(caller, ids, &mut renewals)).await.is_ok()
            && renewals.iter().any(is_pending)
            && backoff.wait(until, self.membership.leader_elected.notified()).await
        {}
        renewals
    }

    async fn renew_pending(&self, caller: &Caller, ids: &[LeaseId], renewals: &mut [Renewal]) {
        let mut batch = RequestBatch::default();
        let mut pending = Vec::with_capacity(ids.len());
        for (&id, renewal) in ids.iter().zip(renewals).filter(|(_, it)| is_pending(it)) {
            let (responder, response) = Responder::oneshot();
            batch.add_lease(caller, responder, LeaseRequest::KeepAlive { id });
            pending.push((renewal, response));
        }
        self.submit_with_others(&mut batch).await;
        for (renewal, response) in pending {
            *renewal = match receive(caller, &batch, response).await {
                Response::Applied(Outcome::LeaseGranted { ttl_s }) => Ok(ttl_s),
                Response::Applied(Outcome::LeaseUnknown) => Ok(0),
                Response::Refused(refusal) => Err(refusal),
                _ => Err(Refusal::Unknown),
            };
        }
    }
}

fn is_pending(renewal: &Renewal) -> bool {
    renewal.as_ref().is_err_and(is_transient)
}
