//! Fetches the values of corrupt files from peers, while this node keeps serving all other keys.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quinn::Connection;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::fetch;
use super::links::Links;
use crate::proto;
use crate::proto::frame::FrameKind;
use crate::server::Service;
use crate::store::{LostValue, Reader};
use crate::task;

/// Runs one repair at a time, which is aborted when this is dropped.
#[derive(Default)]
pub(crate) struct ValueRepair {
    running: JoinSet<()>,
    due_ns: u64,
}

impl ValueRepair {
    /// Starts a repair if the store has found a corrupt file.
    pub(crate) fn maybe_start(&mut self, service: &Arc<Service>, links: &Links, now_ns: u64) {
        if now_ns < self.due_ns {
            return;
        }
        self.due_ns = now_ns + CHECK_INTERVAL_NS;
        self.running.try_join_next();
        let reader = service.published().view.as_ref().map(|view| view.reader.clone());
        match reader.filter(Reader::has_corrupt_files) {
            Some(reader) if self.running.is_empty() => {
                self.running.spawn(repair(Arc::clone(service), reader, links.connections()));
            }
            Some(_) => {}
            None => service.monitoring.unreadable_values.store(0, Ordering::Relaxed),
        }
    }
}

async fn repair(service: Arc<Service>, reader: Reader, mut peers: Vec<Connection>) {
    let find = move || Vec::from_iter(reader.lost_values().take(VALUES_MAX));
    let Ok(lost) = task::spawn_blocking(find).await else { return };
    let mut left = Vec::new();
    'values: for value in &lost {
        for _ in 0..peers.len() {
            if fetch_value(&peers[0], value).await.is_some() {
                continue 'values;
            }
            peers.rotate_left(1);
        }
        left.push(value);
    }
    let count = left.len() as u64;
    if service.monitoring.unreadable_values.swap(count, Ordering::Relaxed) != count {
        for LostValue { want, revision, .. } in left.iter().take(LOGGED_KEYS_MAX) {
            // Not a warning, because clients that may not read keys can see warnings.
            tracing::info!(key = %want.from.escape_ascii(), revision, "a value is unreadable");
        }
    }
    let fetched = lost.len() - left.len();
    if fetched > 0 {
        tracing::warn!("replaced {fetched} unreadable values with copies from other nodes");
    }
    if fetched > 0 || lost.is_empty() {
        service.inbox.update(|input| input.snapshot_is_corrupt = true);
    }
    if fetched == 0 {
        sleep(RETRY_INTERVAL).await;
    }
}

async fn fetch_value(peer: &Connection, value: &LostValue) -> Option<()> {
    let mut response = fetch::request_keys(peer, FrameKind::FetchKeys, &value.want).await?;
    while !value.supply(&proto::decode(&response.next().await?, "fetched keys").ok()?) {}
    Some(())
}

const CHECK_INTERVAL_NS: u64 = 500_000_000;
/// The pause after a search that has repaired nothing, because each search visits many keys.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The most values that are fetched per search.
const VALUES_MAX: usize = 16_384;
const LOGGED_KEYS_MAX: usize = 20;
