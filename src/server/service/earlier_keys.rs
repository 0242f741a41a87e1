//! Revokes the certificates that a member's name had before its current private key.
//!
//! Each member does this for itself, so one rule covers every way in which a name gets a new key: a
//! replacement, a new file, a CA rotation, and a restore of a backup that predates any of them.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::Service;
use crate::proto::command::Op;
use crate::proto::users::{MetadataOp, Revocation, revocation_of};
use crate::server::activity::Phase;

/// Writes the revocation whenever the cluster lacks it. Runs until dropped.
pub(crate) async fn run(service: Arc<Service>) {
    let mut written_ms = None;
    loop {
        let credentials = service.credentials();
        let Some(before_ms) = service.unrecorded_key_date_ms().filter(|it| Some(*it) != written_ms)
        else {
            service.keyring.changed(&credentials).await;
            continue;
        };
        // Until the WAL has been replayed, the local state may lack an earlier run's revocation.
        if service.activity.phase() != Phase::Running || service.membership.leader().is_none() {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        let owner = credentials.identity().owner();
        let revocation = Revocation { before_ms, until_ms: credentials.revocation_end_ms() };
        let op = Op::Users(MetadataOp::RevokeCertificates { owner, revocation });
        if service.write_own(&op).await {
            written_ms = Some(before_ms);
        } else {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

impl Service {
    /// The date of this node's key, unless its predecessors are already revoked.
    pub(crate) fn unrecorded_key_date_ms(&self) -> Option<u64> {
        let credentials = self.credentials();
        let date_ms = credentials.key_date_ms()?;
        let owner = credentials.identity().owner();
        let known = revocation_of(&self.metadata()?.enrollment.revocations, &owner);
        let is_recorded = known.is_some_and(|it| it.before_ms >= date_ms);
        (!is_recorded).then_some(date_ms)
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
