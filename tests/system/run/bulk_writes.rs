//! The step in which small clients must not notice a bulk writer, narrow links, or machines without
//! power.

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, interval, sleep};

use super::Run;
use super::bulk::raft_term;
use crate::clients::grpc::Connection;
use crate::clients::leases::{self, OwnLease};
use crate::clients::workload::HOT;
use crate::plan::machine_set::{MachineId, MachineSet};
use crate::{Result, ensure};

/// Longer than a lease lasts without a renewal.
const DURATION: Duration = leases::TTL.saturating_add(Duration::from_secs(2));
/// Together they keep more in flight than a congestion window, and exceed a narrow link.
const WRITERS: usize = 12;
const VALUE_LENGTH: usize = 100_000;
/// Limits the data on a fast link to what the disks hold.
const WRITE_INTERVAL: Duration = Duration::from_millis(300);
const SMALL_REQUEST_PAUSE: Duration = Duration::from_millis(200);
/// The least time for which Linux keeps the hardware address of a neighbor that has failed.
const NEIGHBOR_LIFETIME: Duration = Duration::from_secs(5);

impl Run {
    pub(super) async fn bulk_writes(&mut self, via: MachineId) -> Result {
        let (serving, stopped) = (self.state.serving(), self.state.members - self.state.running);
        if !stopped.is_empty() {
            sleep(NEIGHBOR_LIFETIME).await;
        }
        self.deployment.lab.set_unpowered(stopped, serving, true);
        let result = self.serve_small_clients(via, serving).await;
        self.deployment.lab.set_unpowered(stopped, serving, false);
        result
    }

    async fn serve_small_clients(&self, via: MachineId, serving: MachineSet) -> Result {
        let term = self.at(via, "has a leader", raft_term).await?;
        let bulk = self.clients.admin.connect(via).await?.with_long_timeout();
        let end = Instant::now() + DURATION;
        tokio::try_join!(
            try_join_all((0..WRITERS).map(|writer| self.write_in_bulk(&bulk, writer, end))),
            try_join_all(serving.iter().map(async |id| {
                let served = self.send_small_requests(id, end).await;
                served.map_err(|error| format!("a small request to {id} failed: {error}").into())
            })),
        )?;
        let later = raft_term(&bulk).await?;
        ensure!(later == term, "bulk writes have raised the term from {term} to {later}");
        Ok(())
    }

    async fn write_in_bulk(&self, connection: &Connection, writer: usize, end: Instant) -> Result {
        let (key, mut ticks) = (format!("bulk/writer/{writer:02}"), interval(WRITE_INTERVAL));
        while Instant::now() < end {
            ticks.tick().await;
            self.clients.put(connection, &key, VALUE_LENGTH).await?;
        }
        Ok(())
    }

    async fn send_small_requests(&self, id: MachineId, end: Instant) -> Result {
        let connection = self.clients.admin.connect(id).await?.with_long_timeout();
        let lease = OwnLease::grant(&connection).await?;
        while Instant::now() < end {
            self.deployment.lab[id].shrink_send_buffers()?;
            self.clients.probe(&connection).await?;
            self.clients.read(&connection, HOT).await?;
            lease.renew(&connection).await?;
            if let Some(native) = &self.native {
                self.clients.probe_natively(native).await?;
            }
            sleep(SMALL_REQUEST_PAUSE).await;
        }
        Ok(())
    }
}
