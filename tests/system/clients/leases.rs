//! A client that renews all its leases on one stream, as etcd's Go client does.
//!
//! A cluster keeps its leases if none expires within its TTL after a renewal, and all of them can
//! be renewed within one TTL.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout_at};

use super::Clients;
use super::grpc::Connection;
use super::messages::*;
use crate::{Result, ensure};

const TTL: Duration = Duration::from_secs(10);

pub(crate) struct Leases {
    wanted: usize,
    /// When the last acknowledged grant or keep-alive of each lease was sent.
    renewed_at: BTreeMap<i64, Instant>,
}

impl Leases {
    pub(super) fn new(wanted: usize) -> Leases {
        Leases { wanted, renewed_at: BTreeMap::new() }
    }

    /// Forgets the leases, which a restored or forced cluster may lack.
    pub(crate) fn clear(&mut self) {
        self.renewed_at.clear();
    }

    fn on_response(&mut self, response: LeaseKeepAliveResponse, sent_at: Instant) -> Result {
        if response.ttl > 0 {
            self.renewed_at.entry(response.id).and_modify(|it| *it = sent_at.max(*it));
        } else if let Some(renewed_at) = self.renewed_at.remove(&response.id) {
            let age = renewed_at.elapsed();
            ensure!(age >= TTL, "a lease with a TTL of {TTL:?} expired {age:.1?} after a renewal");
        }
        Ok(())
    }
}

impl Clients {
    pub(crate) async fn keep_leases(&self, connection: &Connection) -> Result {
        loop {
            self.renew_leases(connection).await?;
            sleep(TTL / 3).await;
        }
    }

    /// Replaces the leases that have expired during an outage, and renews each lease once.
    pub(crate) async fn renew_leases(&self, connection: &Connection) -> Result {
        let missing = self.leases.borrow().renewed_at.len()..self.leases.borrow().wanted;
        futures_util::future::try_join_all(missing.map(|_| self.grant_lease(connection))).await?;

        let ids: Vec<_> = self.leases.borrow().renewed_at.keys().copied().collect();
        let sent_at = Instant::now();
        let requests = ids.iter().map(|&id| LeaseKeepAliveRequest { id });
        let mut responses = connection.stream("Lease/LeaseKeepAlive", requests).await?;
        for renewed in 0..ids.len() {
            let Ok(response) = timeout_at((sent_at + TTL).into(), responses.next()).await else {
                return Err(format!("only {renewed} of {} within their TTL", ids.len()).into());
            };
            let verdict = self.leases.borrow_mut().on_response(response?, sent_at);
            self.report(connection.machine, verdict);
        }
        Ok(())
    }

    async fn grant_lease(&self, connection: &Connection) -> Result {
        let sent_at = Instant::now();
        let request = LeaseGrantRequest { ttl: TTL.as_secs() as i64, id: 0 };
        let LeaseGrantResponse { id, .. } = connection.call("Lease/LeaseGrant", request).await?;
        let mut leases = self.leases.borrow_mut();
        if leases.renewed_at.len() < leases.wanted {
            leases.renewed_at.insert(id, sent_at);
        }
        Ok(())
    }
}
