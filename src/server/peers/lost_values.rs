//! Drives a [`ValueRepairPass`], which fetches the values of corrupt files from peers.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use quinn::Connection;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::links::Links;
use super::snapshots::RATE_MIN;
use super::{fetch, fetch_snapshot};
use crate::node::{Node, RequestBody, Response, ValueRepairPass, ValueRepairStep};
use crate::proto;
use crate::proto::frame::FrameKind;
use crate::proto::peer::FetchSnapshot;
use crate::raft::Index;
use crate::server::Service;
use crate::server::error::Restart;
use crate::store::LostValue;
use crate::task;

/// Runs one pass at a time, which is aborted when this is dropped.
pub(crate) struct ValueRepair {
    cluster: [u8; 16],
    running: JoinSet<()>,
    due_ns: u64,
}

struct PassDriver {
    service: Arc<Service>,
    cluster: [u8; 16],
    peers: Vec<Connection>,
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
        let (peers, unreadable) = (links.connections(), &service.monitoring.unreadable_values);
        match ValueRepairPass::start(node, peers.len(), unreadable.load(Ordering::Relaxed)) {
            None => unreadable.store(0, Ordering::Relaxed),
            Some(pass) if self.running.is_empty() => {
                let (service, cluster) = (Arc::clone(service), self.cluster);
                self.running.spawn(PassDriver { service, cluster, peers }.run(pass));
            }
            Some(_) => {}
        }
    }
}

impl PassDriver {
    async fn run(self, pass: ValueRepairPass) {
        let started = Instant::now();
        let Some(outcome) = self.run_steps(pass).await.map(ValueRepairPass::finish) else {
            return sleep(PAUSE_MAX).await;
        };
        self.service.monitoring.unreadable_values.store(outcome.unavailable, Ordering::Relaxed);
        if outcome.needs_rewrite {
            self.service.inbox.update(|input| input.snapshot_is_corrupt = true);
        }
        if let Some(entry) = outcome.needs_snapshot {
            self.fetch_snapshot(entry).await;
        }
        if !outcome.has_fetched {
            sleep((started.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;
        }
    }

    async fn run_steps(&self, mut pass: ValueRepairPass) -> Option<ValueRepairPass> {
        let mut has_responded = true;
        loop {
            let reader = self.service.published_view()?.reader;
            let step;
            (step, pass) =
                task::spawn_blocking(move || (pass.next_step(&reader), pass)).await.ok()?;
            match step {
                None => return Some(pass),
                Some(step @ ValueRepairStep::FetchByKey(peer)) => {
                    has_responded = fetch_values(&self.peers[peer], pass.lost(), step).await;
                }
                Some(step @ ValueRepairStep::FetchByPosition(peer)) if has_responded => {
                    fetch_values(&self.peers[peer], pass.lost(), step).await;
                }
                Some(ValueRepairStep::FetchByPosition(_)) => {}
                Some(ValueRepairStep::Save) => {
                    self.service.inbox.update(|input| input.snapshot_is_corrupt = true);
                    let rewrite = RequestBody::FetchSnapshot(FetchSnapshot { at_least: Index(0) });
                    let response = self.service.request_internal(rewrite, 0).await;
                    matches!(response, Response::Snapshot(_)).then_some(())?;
                }
            }
        }
    }

    async fn fetch_snapshot(&self, entry: Index) {
        for peer in &self.peers {
            if self.service.published().status.applied_index >= entry.0 {
                return;
            }
            let want = FetchSnapshot { at_least: entry };
            match fetch_snapshot::request(peer, want, &self.service, self.cluster).await {
                Ok(Some(index)) => {
                    tracing::warn!(
                        "fetched the snapshot at index {index}, because no node has a lost value \
                         that entry {entry} needs"
                    );
                    let restart = Restart::LoadSnapshot { index };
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

/// Requests the values from one peer. Returns false if it stops responding.
async fn fetch_values(peer: &Connection, values: &[LostValue], step: ValueRepairStep) -> bool {
    for batch in values.chunks(REQUESTS_MAX) {
        let bytes: u64 = batch.iter().map(|value| value.bytes() as u64).sum();
        let fetches = join_all(batch.iter().map(|value| fetch_value(peer, value, step)));
        if timeout(BATCH_TIMEOUT + Duration::from_secs(bytes / RATE_MIN), fetches).await.is_err() {
            return false;
        }
    }
    true
}

async fn fetch_value(peer: &Connection, value: &LostValue, step: ValueRepairStep) -> Option<()> {
    if let ValueRepairStep::FetchByPosition(_) = step {
        return value.replace(&fetch::request_value(peer, value.position()?).await?).then_some(());
    }
    let mut response = fetch::request_keys(peer, FrameKind::FetchKeys, &value.want).await?;
    while !value.supply(&proto::decode(&response.next().await?, "fetched keys").ok()?) {}
    Some(())
}

const CHECK_INTERVAL_NS: u64 = 500_000_000;
/// The pause after a pass that has repaired nothing is proportional to the duration of the pass.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(5);
const SNAPSHOT_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The most concurrent requests: half of the streams of a peer connection.
const REQUESTS_MAX: usize = 16;
/// The timeout for these requests, in addition to the time that their values take to transfer.
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
