//! Writes this node's certificate records and trusted CAs to the Raft log when they are due.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::Service;
use crate::proto::command::{Op, Outcome};
use crate::proto::level::FLOOR;
use crate::proto::users::MetadataOp;
use crate::server::activity::wall_clock_ms;

/// Keeps the replicated table up to date. Runs until dropped.
pub(crate) async fn run(service: Arc<Service>) {
    loop {
        tokio::select! {
            () = service.enrollment.seen.changed.notified() => {}
            () = service.pulse.sleep(INTERVAL) => {}
        }
        service.replicate_certificates().await;
        service.replicate_authorities().await;
        service.pulse.sleep(PAUSE).await;
    }
}

impl Service {
    /// Writes the records that are due. After a failure they stay due.
    pub(crate) async fn replicate_certificates(&self) {
        let Some(table) = self.metadata().map(|metadata| Arc::clone(&metadata.certificates)) else {
            return;
        };
        let (seen, now_ms) = (&self.enrollment.seen, wall_clock_ms());
        seen.refresh(&table, now_ms);
        let records = if self.can_write() { seen.due(&table) } else { Vec::new() };
        let chains = records.iter().map(|it| (it.clone(), it.authority.clone())).collect();
        let op = MetadataOp::RecordChains { records: chains, now_ms };
        if !records.is_empty() && self.write_own(&Op::Users(op)).await {
            seen.mark_written(records);
        }
    }

    /// Has the leader record a change to its CAs, whether by `quicraft ca` or to its files.
    pub(crate) async fn replicate_authorities(&self) {
        let can_write = self.can_write_as_leader();
        let Some(metadata) = self.metadata().filter(|_| can_write) else { return };
        let trusted = self.credentials().authority_ids();
        if metadata.authorities.is_outdated(&trusted) {
            let op = MetadataOp::SetAuthorities(trusted.into_iter().collect());
            self.write_own(&Op::Users(op)).await;
        }
    }

    /// Whether this node knows a leader, and has reached the floor of the feature level.
    pub(in crate::server) fn can_write(&self) -> bool {
        let status = &self.published().status;
        status.leader.is_some() && status.level >= FLOOR
    }

    pub(super) fn can_write_as_leader(&self) -> bool {
        self.can_write() && self.position().leader == Some(self.node_id())
    }

    /// Returns whether the operation was applied. Uses no session, because that would make an idle
    /// leader write clock entries for an hour.
    pub(in crate::server) async fn write_own(&self, op: &Op<'_>) -> bool {
        let (registrar, command) = (self.registrar(), self.encode_once(op));
        let written = self.write_with_retry(&registrar, command, Instant::now() + TIMEOUT).await;
        written == Ok(Some(Outcome::Done))
    }
}

/// How often open connections are recorded as use.
const INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two writes of the background task.
const PAUSE: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(3);
