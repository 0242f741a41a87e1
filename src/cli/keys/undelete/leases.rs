//! Decides which lease a restored key gets: the one that it had, or its remaining TTL.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::client::{Client, Error, LeaseId, Put, Row};
use crate::proto::lease::{FATES_MAX, LeaseFate};
use crate::proto::level::KEY_EXPIRIES;
use crate::proto::queue::Queue;

/// The leases of the old keys that have not ended.
#[derive(Default)]
pub(super) struct OldLeases {
    /// When a key with a TTL expires; `None` for a lease that still exists.
    remaining: HashMap<LeaseId, Option<Instant>>,
}

impl OldLeases {
    /// Looks up the leases of at most [`FATES_MAX`] rows.
    pub(super) async fn fetch(&mut self, client: &Client, rows: &[&Row]) -> Result<(), Error> {
        assert!(rows.len() <= FATES_MAX, "too many rows for one request");
        let mut ids: Vec<LeaseId> = rows.iter().map(|row| row.lease).collect();
        ids.retain(|id| id.is_some() && !self.remaining.contains_key(id));
        if ids.is_empty() || client.local_status().await?.level < KEY_EXPIRIES {
            return Ok(());
        }

        let now = Instant::now();
        for (&id, fate) in ids.iter().zip(client.leases().fates(&ids).await?) {
            let expiry = match fate {
                LeaseFate::Alive => None,
                LeaseFate::Deleted { left_ms } => Some(now + Duration::from_millis(left_ms)),
                LeaseFate::Ended => continue,
            };
            self.remaining.insert(id, expiry);
        }
        Ok(())
    }

    /// Why a key is restored only on request, if it is.
    pub(super) fn objection(&self, row: &Row) -> Option<&'static str> {
        let name = row.key.iter().rposition(|byte| *byte == b'/').map(|end| &row.key[..end]);
        if name.is_some_and(|name| Queue::of(name).is_waiter_key(&row.key, row.lease, row.version))
        {
            return Some("it belongs to a lock or an election");
        }
        (row.lease.is_some() && !self.remaining.contains_key(&row.lease)).then_some(HAS_ENDED)
    }

    /// Gives `put` the lease `id` or its remaining TTL. Returns `None` if the lease has ended.
    pub(super) fn attach(&self, put: Put, id: LeaseId) -> Option<Put> {
        let Some(expiry) = self.remaining.get(&id)? else { return Some(put.lease(id)) };
        let ttl = expiry.saturating_duration_since(Instant::now());
        (!ttl.is_zero()).then(|| put.ttl(ttl))
    }

    /// Records that a lease has ended since it was looked up. Returns whether that is news.
    pub(super) fn forget(&mut self, id: LeaseId) -> bool {
        self.remaining.remove(&id).is_some()
    }
}

pub(super) const HAS_ENDED: &str = "its lease has ended (use --leased to restore it without one)";
