//! Writes this node's certificate records to the replicated table when they are due.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::rand;
use tokio::time::{Instant, sleep, timeout};

use super::{Service, encode};
use crate::proto::command::{Command, Op, Outcome};
use crate::proto::level;
use crate::proto::users::MetadataOp;
use crate::server::activity::wall_clock_ms;

/// Keeps the replicated table up to date. Runs until dropped.
pub(crate) async fn run(service: Arc<Service>) {
    loop {
        let _ = timeout(INTERVAL, service.enrollment.seen.changed.notified()).await;
        service.replicate_certificates().await;
        sleep(PAUSE).await;
    }
}

impl Service {
    /// Writes the records that are due. After a failure they stay due.
    pub(crate) async fn replicate_certificates(&self) {
        let Some(table) = self.users().map(|users| Arc::clone(&users.certificates)) else { return };
        let (seen, now_ms) = (&self.enrollment.seen, wall_clock_ms());
        seen.refresh(&table, now_ms);
        let (can_write, since_index) = {
            let status = &self.published().status;
            let can_write = status.leader.is_some() && status.level >= level::CERTIFICATE_USE;
            (can_write, status.applied_index)
        };
        let records = if can_write { seen.due(&table) } else { Vec::new() };
        let mut id = [0; 8];
        if records.is_empty() || rand::fill(&mut id).is_err() {
            return;
        }
        // Use no session, because it would make an idle leader write clock entries for an hour.
        let op = Op::Users(MetadataOp::RecordCertificates { records: records.clone(), now_ms });
        let command = encode(&Command::WriteOnce { id: u64::from_le_bytes(id), since_index, op });
        let registrar = self.registrar();
        let written = self.write_with_retry(&registrar, command, Instant::now() + TIMEOUT).await;
        if written == Ok(Some(Outcome::Done)) {
            seen.mark_written(records);
        }
    }
}

/// How often open connections are recorded as use.
const INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two writes of the background task.
const PAUSE: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(3);
