//! A client that renews all its leases on one stream, as etcd's Go client does.
//!
//! A cluster keeps its leases if none expires within its TTL after a renewal, and all of them can
//! be renewed within one TTL. Each lease has a key, which must exist exactly as long as the lease.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout_at};

use super::Clients;
use super::grpc::Connection;
use super::messages::*;
use crate::{Result, ensure};

pub(crate) const TTL: Duration = Duration::from_secs(10);
const ABANDONED_TTL: Duration = Duration::from_secs(2);
const LASTING_TTL: Duration = Duration::from_hours(24);
/// The key prefixes, by what happens to the lease.
const RENEWED: &str = "leased/renewed/";
const REVOKED: &str = "leased/revoked/";
const ABANDONED: &str = "leased/abandoned/";
const LASTING: &str = "leased/lasting/";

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

    /// `with_key` has the leases whose key existed before the keep-alive was sent.
    fn on_response(
        &mut self,
        response: LeaseKeepAliveResponse,
        sent_at: Instant,
        with_key: &BTreeSet<i64>,
    ) -> Result {
        if response.ttl > 0 {
            ensure!(with_key.contains(&response.id), "lease {:x} has lost its key", response.id);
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
        let with_key = leases_with_key(connection, RENEWED).await?;
        let sent_at = Instant::now();
        let requests = ids.iter().map(|&id| LeaseKeepAliveRequest { id });
        let mut responses = connection.stream("Lease/LeaseKeepAlive", requests).await?;
        for renewed in 0..ids.len() {
            let Ok(response) = timeout_at((sent_at + TTL).into(), responses.next()).await else {
                return Err(format!("only {renewed} of {} within their TTL", ids.len()).into());
            };
            let verdict = self.leases.borrow_mut().on_response(response?, sent_at, &with_key);
            self.report(connection.machine, verdict);
        }
        Ok(())
    }

    /// Revokes a lease, which must delete its key immediately.
    pub(crate) async fn revoke_lease(&self, connection: &Connection) -> Result {
        let id = grant_with_key(connection, REVOKED, TTL).await?;
        connection
            .call::<LeaseRevokeResponse>("Lease/LeaseRevoke", LeaseRevokeRequest { id })
            .await?;
        if !list(connection, &key(REVOKED, id)).await?.is_empty() {
            self.report(connection.machine, Err("a revoked lease has left its key".into()));
        }
        Ok(())
    }

    async fn grant_lease(&self, connection: &Connection) -> Result {
        let sent_at = Instant::now();
        let id = grant_with_key(connection, RENEWED, TTL).await?;
        let mut leases = self.leases.borrow_mut();
        if leases.renewed_at.len() < leases.wanted {
            leases.renewed_at.insert(id, sent_at);
        }
        Ok(())
    }
}

/// A lease without keys that one client renews, and that must not expire.
pub(crate) struct OwnLease(i64);

impl OwnLease {
    pub(crate) async fn grant(connection: &Connection) -> Result<OwnLease> {
        let request = LeaseGrantRequest { ttl: TTL.as_secs() as i64, id: 0 };
        let LeaseGrantResponse { id, .. } = connection.call("Lease/LeaseGrant", request).await?;
        Ok(OwnLease(id))
    }

    pub(crate) async fn renew(&self, connection: &Connection) -> Result {
        let request = LeaseKeepAliveRequest { id: self.0 };
        let LeaseKeepAliveResponse { ttl, .. } =
            connection.call("Lease/LeaseKeepAlive", request).await?;
        ensure!(ttl > 0, "lease {:x} has expired", self.0);
        Ok(())
    }
}

/// Creates a leased key that no client renews.
pub(crate) async fn abandon_lease(connection: &Connection) -> Result {
    grant_with_key(connection, ABANDONED, ABANDONED_TTL).await.map(drop)
}

/// Creates a leased key that must survive the whole run, including its restores and takeovers.
pub(crate) async fn grant_lasting_lease(connection: &Connection) -> Result {
    grant_with_key(connection, LASTING, LASTING_TTL).await.map(drop)
}

pub(crate) async fn check_lasting_lease(connection: &Connection) -> Result {
    let id = leases_with_key(connection, LASTING).await?.pop_first().ok_or("its key is lost")?;
    let request = LeaseTimeToLiveRequest { id, keys: true };
    let lease: LeaseTimeToLiveResponse = connection.call("Lease/LeaseTimeToLive", request).await?;
    ensure!(lease.ttl > 0 && lease.keys == [key(LASTING, id)], "it has changed: {lease:?}");
    Ok(())
}

/// Succeeds once the keys of all abandoned leases are deleted.
pub(crate) async fn check_expiry(connection: &Connection) -> Result {
    let rows = list(connection, ABANDONED).await?;
    ensure!(rows.is_empty(), "{:?} still exists", rows[0].key);
    Ok(())
}

async fn grant_with_key(connection: &Connection, prefix: &str, ttl: Duration) -> Result<i64> {
    let request = LeaseGrantRequest { ttl: ttl.as_secs() as i64, id: 0 };
    let LeaseGrantResponse { id, .. } = connection.call("Lease/LeaseGrant", request).await?;
    let request = PutRequest { key: key(prefix, id).into(), lease: id, ..Default::default() };
    connection.call::<PutResponse>("KV/Put", request).await?;
    Ok(id)
}

async fn leases_with_key(connection: &Connection, prefix: &str) -> Result<BTreeSet<i64>> {
    let rows = list(connection, prefix).await?.into_iter();
    Ok(rows.filter(|row| row.key == key(prefix, row.lease)).map(|row| row.lease).collect())
}

async fn list(connection: &Connection, prefix: &str) -> Result<Vec<KeyValue>> {
    Ok(connection.call::<RangeResponse>("KV/Range", list_request(prefix)).await?.kvs)
}

fn key(prefix: &str, lease: i64) -> String {
    format!("{prefix}{lease:016x}")
}
