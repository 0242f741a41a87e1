//! Fetches the values of corrupt files from peers, while this node keeps serving all other keys.
//!
//! The peers may have compacted a value that this node needs in order to apply an entry. The node
//! then fetches a snapshot that includes the entry, and restarts to load it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use quinn::Connection;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::fetch;
use super::links::Links;
use super::snapshots::RATE_MIN;
use crate::node::{Node, RequestBody, Response};
use crate::proto;
use crate::proto::frame::FrameKind;
use crate::proto::peer::FetchSnapshot;
use crate::raft::Index;
use crate::server::{self, Service};
use crate::store::{CorruptExtents, LostValue};
use crate::task;

/// Runs one pass at a time, which is aborted when this is dropped.
pub(crate) struct ValueRepair {
    cluster: [u8; 16],
    running: JoinSet<()>,
    due_ns: u64,
}

/// One attempt to replace all lost values.
struct Pass {
    service: Arc<Service>,
    cluster: [u8; 16],
    peers: Vec<Connection>,
    /// The entry that was waiting for a lost value when the pass started.
    blocked: Option<Index>,
    fetched: usize,
    /// The number of values that no peer has supplied, and the first of them.
    unavailable: u64,
    examples: Vec<LostValue>,
}

impl ValueRepair {
    pub(crate) fn new(cluster: [u8; 16]) -> ValueRepair {
        ValueRepair { cluster, running: JoinSet::new(), due_ns: 0 }
    }

    /// Starts a pass if the store has found a corrupt file.
    pub(crate) fn maybe_start(
        &mut self,
        node: &Node,
        service: &Arc<Service>,
        links: &Links,
        now_ns: u64,
    ) {
        if now_ns < self.due_ns {
            return;
        }
        self.due_ns = now_ns + CHECK_INTERVAL_NS;
        self.running.try_join_next();
        let groups = node.reader().corrupt_extents(service.limits.store_bytes_max / GROUP_DIVISOR);
        if groups.is_empty() {
            service.monitoring.unreadable_values.store(0, Ordering::Relaxed);
        } else if self.running.is_empty() {
            let pass = Pass {
                service: Arc::clone(service),
                cluster: self.cluster,
                peers: links.connections(),
                blocked: node.blocked_entry(),
                fetched: 0,
                unavailable: 0,
                examples: Vec::new(),
            };
            self.running.spawn(pass.run(groups));
        }
    }
}

impl Pass {
    async fn run(mut self, groups: Vec<CorruptExtents>) {
        let started = Instant::now();
        for group in groups {
            if self.repair(group).await.is_none() {
                return sleep(PAUSE_MAX).await;
            }
        }
        self.report();
        if self.fetched == 0 {
            if let Some(entry) = self.blocked.filter(|_| self.unavailable > 0) {
                self.fetch_snapshot(entry).await;
            }
            sleep((started.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;
        }
    }

    /// Fetches the values of some extents, and waits until a snapshot has saved them. Returns
    /// `None` if the snapshot fails, because further values would accumulate in memory.
    async fn repair(&mut self, group: CorruptExtents) -> Option<()> {
        let reader = self.service.published().view.as_ref()?.reader.clone();
        let find = move || Vec::from_iter(reader.lost_values_in(&group));
        let mut lost = task::spawn_blocking(find).await.ok()?;
        let count = lost.len();
        for peer in &self.peers {
            fetch_values(peer, &lost).await;
            lost.retain(|value| !value.is_supplied());
        }
        let fetched = count - lost.len();
        self.fetched += fetched;
        self.unavailable += lost.len() as u64;
        self.examples.extend(lost.into_iter().take(LOGGED_KEYS_MAX - self.examples.len()));
        if fetched > 0 {
            tracing::warn!("replaced {fetched} unreadable values with copies from other nodes");
        } else if count > 0 {
            return Some(());
        }
        self.service.inbox.update(|input| input.snapshot_is_corrupt = true);
        let rewrite = RequestBody::FetchSnapshot(FetchSnapshot { at_least: Index(0) });
        let response = self.service.request_internal(rewrite, 0).await;
        matches!(response, Response::Snapshot(_)).then_some(())
    }

    fn report(&self) {
        let reported = &self.service.monitoring.unreadable_values;
        let before = reported.swap(self.unavailable, Ordering::Relaxed);
        if before < self.unavailable && self.service.members().len() == 1 {
            // Before it rewrites its snapshot, a sole voter looks for the values in its WAL.
            self.service.inbox.update(|input| input.snapshot_is_corrupt = true);
        }
        if before != self.unavailable {
            for LostValue { want, revision, .. } in &self.examples {
                // Not a warning, because clients that may not read keys can see warnings.
                tracing::info!(key = %want.from.escape_ascii(), revision, "a value is unreadable");
            }
        }
    }

    async fn fetch_snapshot(&self, entry: Index) {
        for peer in &self.peers {
            if self.service.published().status.applied_index >= entry.0 {
                return;
            }
            let want = FetchSnapshot { at_least: entry };
            match fetch::request_snapshot(peer, want, &self.service, self.cluster).await {
                Ok(Some(index)) => {
                    tracing::warn!(
                        "fetched the snapshot at index {index}, because no node has a lost value \
                         that entry {entry} needs"
                    );
                    let restart = server::Error::SnapshotNeedsRestart { index };
                    return self.service.membership.shut_down(restart);
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot fetch a snapshot that includes entry {entry}");
                    sleep(SNAPSHOT_RETRY_PAUSE).await;
                }
            }
        }
    }
}

/// Requests the values from one peer, until it stops responding.
async fn fetch_values(peer: &Connection, values: &[LostValue]) {
    for batch in values.chunks(REQUESTS_MAX) {
        let bytes: u64 = batch.iter().map(|value| value.bytes() as u64).sum();
        let fetches = join_all(batch.iter().map(|value| fetch_value(peer, value)));
        if timeout(BATCH_TIMEOUT + Duration::from_secs(bytes / RATE_MIN), fetches).await.is_err() {
            return;
        }
    }
}

async fn fetch_value(peer: &Connection, value: &LostValue) {
    if fetch_by_key(peer, value).await.is_none()
        && let Some(position) = value.position()
        && let Some(bytes) = fetch::request_value(peer, position).await
    {
        value.replace(&bytes);
    }
}

async fn fetch_by_key(peer: &Connection, value: &LostValue) -> Option<()> {
    let mut response = fetch::request_keys(peer, FrameKind::FetchKeys, &value.want).await?;
    while !value.supply(&proto::decode(&response.next().await?, "fetched keys").ok()?) {}
    Some(())
}

const CHECK_INTERVAL_NS: u64 = 500_000_000;
/// The extents that are repaired together take at most 1/16 of the store's memory.
const GROUP_DIVISOR: u64 = 16;
/// The pause after a pass that has repaired nothing is proportional to the duration of the pass.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(5);
const SNAPSHOT_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The most concurrent requests: half of the streams of a peer connection.
const REQUESTS_MAX: usize = 16;
/// The timeout for these requests, in addition to the time that their values take to transfer.
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
const LOGGED_KEYS_MAX: usize = 20;
