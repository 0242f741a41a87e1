//! Follows the source: applies the revisions of its watch stream, and polls what a watch does not
//! report, namely leases, compactions and changes to users.
//!
//! Every revision of etcd changes at least one key, so the watch reports consecutive revisions.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::JoinSet;
use tonic::Status;

use super::error::{Error, Result};
use super::progress::Progress;
use super::source::Source;
use super::target::Target;
use crate::api::etcd::messages::etcdserverpb::WatchResponse;
use crate::api::etcd::messages::mvccpb::event::EventType;
use crate::api::etcd::messages::mvccpb::{Event, KeyValue};
use crate::api::etcd_client::grpc::Responses;
use crate::cli::console::next_result;
use crate::migration::Batch;
use crate::proto::lease::LeaseId;
use crate::proto::migration::{Phase, Record};

/// Keeps the target up to date over one connection to the source. Any error ends it.
pub(super) struct Mirror<'a> {
    pub(super) source: Source,
    pub(super) target: &'a mut Target,
    /// Recorded only during a cutover.
    pub(super) verification: Option<Verification>,
    progress: &'a mut Progress,
    watch: Responses,
    /// The target's oldest readable revision.
    oldest: u64,
    /// The source's auth state that the target has.
    auth: (bool, u64),
    /// The target's leases.
    leases: BTreeSet<u64>,
    /// The leases whose TTL must be read again, because their ID may have been reused.
    unconfirmed_leases: BTreeSet<u64>,
    next_sync: Instant,
}

/// The progress of the comparison of both clusters.
#[derive(Default)]
pub(super) struct Verification {
    /// The number of keys that have been compared.
    pub(super) keys: u64,
    /// The keys that have changed, and have not been compared since.
    pub(super) changed: BTreeSet<Bytes>,
}

impl<'a> Mirror<'a> {
    pub(super) async fn start(
        source: Source,
        target: &'a mut Target,
        progress: &'a mut Progress,
    ) -> Result<Mirror<'a>> {
        let status = target.status().await?;
        let leases = target.client.leases().list().await?;
        let leases: BTreeSet<u64> = leases.iter().map(|lease| lease.id.0).collect();
        Ok(Mirror {
            watch: source.watch(target.revision).await?,
            source,
            target,
            verification: None,
            progress,
            oldest: status.oldest,
            auth: (status.auth_is_enabled, status.auth_revision.max(1)),
            unconfirmed_leases: leases.clone(),
            leases,
            next_sync: Instant::now(),
        })
    }

    /// Catches up with the source, and synchronizes its other state if that is due.
    pub(super) async fn poll(&mut self) -> Result {
        let lag = self.catch_up().await?;
        if Instant::now() >= self.next_sync {
            // While the source is idle, no rejected batch reveals another command's cutover.
            if let Phase::Finished { .. } = self.target.status().await?.phase {
                return Err(Error::Finished);
            }
            self.sync().await?;
        }
        self.report(lag);
        Ok(())
    }

    /// Applies every revision that the source has acknowledged before the call. Returns how many
    /// that were.
    pub(super) async fn catch_up(&mut self) -> Result<u64> {
        let newest = self.source.revision_since(self.target.revision).await?;
        let mut batch = Batch::new(self.target.revision);
        let lag = newest - batch.after;
        while batch.revision < newest {
            let response = self.next_response(batch.after).await?;
            for event in response.events {
                let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision.cast_unsigned());
                if revision > batch.revision && batch.is_full() {
                    self.target.apply(batch.take()).await?;
                    self.report(newest.saturating_sub(batch.after));
                }
                // etcd before 3.5.16 omits a deletion at the revision that it has compacted to.
                if revision > batch.revision + 1 {
                    return Err(Error::Compacted { revision: batch.after });
                }
                if revision < batch.revision || revision == batch.after {
                    return Err(self.watch_error("the watch has repeated a revision"));
                }
                batch.advance(revision);
                self.add(&mut batch, event)?;
            }
        }
        self.target.apply(batch).await?;
        Ok(lag)
    }

    async fn next_response(&mut self, revision: u64) -> Result<WatchResponse> {
        let response = self.watch.next::<WatchResponse>().await;
        match response.map_err(|status| self.source.error(&status))? {
            Some(response) if response.compact_revision > 0 => Err(Error::Compacted { revision }),
            Some(response) if !response.canceled => Ok(response),
            Some(response) => {
                Err(self
                    .watch_error(&format!("the watch was canceled: {}", response.cancel_reason)))
            }
            None => Err(self.watch_error("the watch has ended")),
        }
    }

    fn watch_error(&self, cause: &str) -> Error {
        self.source.error(&Status::unavailable(cause))
    }

    fn add(&mut self, batch: &mut Batch, event: Event) -> Result {
        let is_put = event.r#type() == EventType::Put;
        let KeyValue { key, value, create_revision, version, lease, .. } =
            &event.kv.unwrap_or_default();
        if is_put {
            let create_revision = create_revision.cast_unsigned();
            let (version, lease) = (version.cast_unsigned(), LeaseId(lease.cast_unsigned()));
            batch.change(&Record::Put { key, value, create_revision, version, lease })?;
            self.unconfirmed_leases.extend(lease.is_some().then_some(lease.0));
        } else {
            batch.change(&Record::Delete { key })?;
        }
        if let Some(verification) = &mut self.verification {
            // Copy the key, which would otherwise keep the whole response in memory.
            verification.changed.insert(Bytes::copy_from_slice(key));
        }
        Ok(())
    }

    fn report(&mut self, lag: u64) {
        let verified = self.verification.as_ref().map(|verification| verification.keys);
        self.progress.following(self.target.revision, lag, verified);
    }

    /// Copies the source's leases and compaction, and checks that its users are unchanged. The
    /// result is at least as recent as the last [`Mirror::catch_up`].
    pub(super) async fn sync(&mut self) -> Result {
        let started = Instant::now();
        self.check_users().await?;
        let current: BTreeSet<u64> = self.source.leases().await?.collect();
        // Listing many leases is slow, and must take only a small share of etcd's time.
        self.next_sync = Instant::now() + SYNC_INTERVAL.max(started.elapsed() * 10);
        let mut batch = Batch::new(self.target.revision);
        self.sync_leases(current, &mut batch).await?;
        let oldest = self.source.oldest(self.oldest, self.target.revision).await?;
        if oldest > self.oldest {
            batch.push(&Record::Compact(oldest));
            self.oldest = oldest;
        }
        self.target.apply(batch).await
    }

    pub(super) async fn check_users(&self) -> Result {
        if self.source.auth_state().await? != self.auth {
            // etcd reveals password hashes only in a snapshot, which the next attempt loads.
            return Err(Error::Transient("etcd's users or roles have changed".to_owned()));
        }
        Ok(())
    }

    async fn sync_leases(&mut self, mut current: BTreeSet<u64>, batch: &mut Batch) -> Result {
        let unconfirmed = std::mem::take(&mut self.unconfirmed_leases);
        let is_unknown = |id: &u64| !self.leases.contains(id) || unconfirmed.contains(id);
        let unknown = current.iter().copied().filter(is_unknown).map(|id| {
            let source = self.source.clone();
            async move { source.lease_ttl(id).await.map(|ttl_s| (id, ttl_s)) }
        });
        let mut records = Vec::new();
        for (id, ttl_s) in concurrently(unknown).await? {
            match ttl_s {
                Some(ttl_s) => records.push(Record::Lease { id: LeaseId(id), ttl_s }),
                None => drop(current.remove(&id)),
            }
        }
        let ended = self.leases.difference(&current).map(|id| Record::EndLease(LeaseId(*id)));
        for record in ended.chain(records) {
            if batch.is_full() {
                self.target.apply(batch.take()).await?;
            }
            batch.push(&record);
        }
        self.leases = current;
        Ok(())
    }
}

/// Runs the requests with limited concurrency, and returns their results in any order.
pub(super) async fn concurrently<T: Send + 'static>(
    mut requests: impl Iterator<Item = impl Future<Output = Result<T>> + Send + 'static>,
) -> Result<Vec<T>> {
    let mut running = JoinSet::new();
    let mut results = Vec::new();
    loop {
        for request in requests.by_ref().take(CONCURRENCY - running.len()) {
            running.spawn(request);
        }
        match next_result(&mut running).await {
            Some(result) => results.push(result?),
            None => return Ok(results),
        }
    }
}

const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const CONCURRENCY: usize = 32;
