//! Starts watches for clients.
//!
//! A watch that starts at the next revision sees every write acknowledged after it started. A node
//! that has had no leader for too long cancels its watches, so that clients resume them on another
//! node.

use std::sync::Arc;

use super::caller::{Caller, invalid};
use super::service::Service;
use crate::auth::{Access, Verb};
use crate::node::ReadView;
use crate::proto::client::{Consistency, Refusal, Watch};
use crate::proto::command::Revision;
use crate::proto::limits::KEY_BYTES_MAX;
use crate::proto::range::End;
use crate::proto::txn::range_is_valid;
use crate::server::limits::budget::WatchPermit;
use crate::server::limits::pace::Permit;
use crate::watch::{Notifier, WatchSpec, Watcher};

/// An active watch, which holds part of its client's watch quota.
pub struct ActiveWatch {
    /// Reads the watch's events.
    pub watcher: Watcher,
    /// The first revision that the watch reports.
    pub from: Revision,
    _permit: WatchPermit,
}

impl Service {
    /// Starts a watch that signals the notifier with `number`. Watches may share a notifier. The
    /// first read reveals whether the start revision has been compacted.
    ///
    /// # Errors
    /// If the range is invalid, access is denied, the quota is exhausted, or there is no leader.
    pub async fn watch(
        &self,
        caller: &Caller,
        watch: &Watch<'_>,
        notifier: Arc<Notifier>,
        number: u64,
    ) -> Result<ActiveWatch, Refusal> {
        let Watch { keys, from, previous, kinds } = *watch;
        let end_bytes = if let End::Before(end) = keys.to { end.len() } else { 0 };
        // A range bound just after the longest possible key is one byte longer than that key.
        if keys.from.len().max(end_bytes) > KEY_BYTES_MAX + 1 {
            return Err(Refusal::TooLarge { limit: KEY_BYTES_MAX as u64 });
        }
        if !range_is_valid(&keys) {
            return Err(invalid("keys must be 1 to 4096 bytes long"));
        }
        if keys.is_empty() {
            return Err(invalid("the range is empty: its end must be greater than its start"));
        }
        let accesses = [Access::range(Verb::Read, keys)];
        caller.authorize(&accesses)?;
        let Some(permit) = WatchPermit::acquire(&caller.account, keys.from.len() + end_bytes)
        else {
            self.limits.accounts.count_busy();
            return Err(Refusal::BUSY);
        };
        let from = match from {
            Some(from) => Revision(from),
            None => self.read(caller, &accesses, Consistency::Linearizable).await?.at.next(),
        };
        let watched = WatchSpec { keys, from, kinds, previous };
        let watcher = Watcher::new(&self.watches.hub, &watched, notifier, number);
        Ok(ActiveWatch { watcher, from, _permit: permit })
    }

    /// Number of revisions by which the slowest watch is behind.
    pub fn watch_lag(&self) -> u64 {
        self.watches.hub.lag()
    }

    /// Waits for a permit to build a watch response, so that watches do not slow down writes.
    pub async fn watch_permit(&self) -> Permit<'_> {
        self.watches.pacer.acquire().await
    }

    /// Returns a read view from which watches read their events.
    ///
    /// # Errors
    /// [`Refusal::NotLeader`] if all watches on this node must be cancelled.
    pub fn read_changes(&self) -> Result<ReadView, Refusal> {
        let view = self.published().view.clone();
        let is_leaderless = self.watches.is_leaderless();
        view.filter(|_| !is_leaderless).ok_or(Refusal::NotLeader { leader: None })
    }
}
