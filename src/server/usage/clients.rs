//! Counts the load of each client since the node started.
//!
//! A connection looks up its client's [`ClientLoad`] once, and then only adds to its counters. The
//! counters outlive the connection, so that a client that connects for each request is counted
//! too. Of the clients that have disconnected, only the [`DISCONNECTED_MAX`] busiest are retained.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::labels::Labels;
use crate::lock::Mutex;
use crate::proto::usage::{ClientName, Load, ROWS_MAX, Ranking};

/// The counters of one client, shared by all its connections.
#[derive(Debug, Default)]
pub struct ClientLoad {
    name: ClientName,
    requests: AtomicU64,
    writes: AtomicU64,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    watches: AtomicU64,
}

/// Counts a watch as open until dropped.
pub(crate) struct OpenWatch(Arc<ClientLoad>);

/// The counters of all clients.
#[derive(Default)]
pub struct ClientLoads(Mutex<State>);

#[derive(Default)]
struct State {
    clients: BTreeMap<ClientName, Entry>,
    next_id: u64,
    /// The load of the evicted clients.
    evicted: Load,
    /// The number of clients at which the next eviction takes place.
    evict_at: usize,
    labels: Labels,
}

struct Entry {
    /// Distinguishes this entry from an evicted one with the same name.
    id: u64,
    counters: Arc<ClientLoad>,
    /// The counters at the last eviction, and at the last scrape.
    at_eviction: Load,
    at_scrape: Load,
}

/// The counters of all clients at the start of an interval.
pub(crate) struct Baseline {
    by_id: BTreeMap<u64, Load>,
    total: Load,
}

impl ClientLoad {
    pub fn name(&self) -> &ClientName {
        &self.name
    }

    /// Adds requests and bytes. The service counts the watches.
    #[inline]
    pub fn add(&self, load: Load) {
        let add = |counter: &AtomicU64, more: u64| {
            if more > 0 {
                counter.fetch_add(more, Ordering::Relaxed);
            }
        };
        add(&self.requests, load.requests);
        add(&self.writes, load.writes);
        add(&self.received_bytes, load.received_bytes);
        add(&self.sent_bytes, load.sent_bytes);
    }

    fn get(&self) -> Load {
        Load {
            requests: self.requests.load(Ordering::Relaxed),
            writes: self.writes.load(Ordering::Relaxed),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
            watches: self.watches.load(Ordering::Relaxed),
        }
    }
}

impl OpenWatch {
    pub(crate) fn new(client: &Arc<ClientLoad>) -> OpenWatch {
        client.watches.fetch_add(1, Ordering::Relaxed);
        OpenWatch(Arc::clone(client))
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.0.watches.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ClientLoads {
    /// The counters of a client, or of the etcd user as which it acts.
    pub fn of(&self, client: &str, user: Option<&str>) -> Arc<ClientLoad> {
        let truncated = |name: &str| name.chars().take(NAME_CHARS_MAX).collect::<String>();
        let name = ClientName { client: truncated(client), user: user.map(truncated) };
        let mut state = self.0.lock();
        if let Some(entry) = state.clients.get(&name) {
            return Arc::clone(&entry.counters);
        }
        if state.clients.len() >= state.evict_at {
            state.evict();
        }
        let counters = Arc::new(ClientLoad { name: name.clone(), ..ClientLoad::default() });
        let (id, zero) = (state.next_id, Load::default());
        state.next_id += 1;
        let entry =
            Entry { id, counters: Arc::clone(&counters), at_eviction: zero, at_scrape: zero };
        state.clients.insert(name, entry);
        counters
    }

    pub(crate) fn baseline(&self) -> Baseline {
        let state = self.0.lock();
        let entries = state.clients.values();
        let by_id: BTreeMap<_, _> = entries.map(|it| (it.id, it.counters.get())).collect();
        let mut total = state.evicted;
        by_id.values().for_each(|load| total += *load);
        Baseline { by_id, total }
    }

    /// The busiest clients since `baseline`.
    pub(crate) fn since(&self, baseline: &Baseline) -> Ranking<ClientName, Load> {
        let state = self.0.lock();
        let mut total = state.evicted;
        let mut ranking = Ranking::<&ClientName, Load> { rows: Vec::new(), other: Load::default() };
        for (name, entry) in &state.clients {
            let now = entry.counters.get();
            total += now;
            let load = now.since(baseline.by_id.get(&entry.id).copied().unwrap_or_default());
            if load != Load::default() {
                ranking.rows.push((name, load));
            }
        }
        let of_evicted = total.since(baseline.total).since(ranking.total());
        ranking.other = Load { watches: 0, ..of_evicted };
        ranking.keep(ROWS_MAX.into(), Load::rank);
        let rows = ranking.rows.into_iter().map(|(name, load)| (name.clone(), load));
        Ranking { rows: rows.collect(), other: ranking.other }
    }

    /// The counters of the clients that have a label in the metrics, and the sum for all others.
    pub fn scrape(&self, now: Instant) -> Ranking<ClientName, Load> {
        let State { clients, labels, .. } = &mut *self.0.lock();
        let increases = clients.iter_mut().map(|(name, entry)| {
            let load = entry.counters.get();
            (name, load.since(std::mem::replace(&mut entry.at_scrape, load)))
        });
        labels.scrape(increases.collect(), now)
    }
}

impl State {
    /// Evicts the disconnected clients that were least busy since the last eviction.
    fn evict(&mut self) {
        let mut disconnected = Vec::new();
        for entry in self.clients.values_mut() {
            let load = entry.counters.get();
            let recent = load.since(std::mem::replace(&mut entry.at_eviction, load));
            if Arc::strong_count(&entry.counters) == 1 {
                disconnected.push((recent.rank(), entry.id));
            }
        }
        disconnected.sort_unstable();
        disconnected.truncate(disconnected.len().saturating_sub(DISCONNECTED_MAX / 2));
        let mut ids: Vec<u64> = disconnected.into_iter().map(|(_, id)| id).collect();
        ids.sort_unstable();
        self.clients.retain(|name, entry| {
            let is_evicted = ids.binary_search(&entry.id).is_ok();
            if is_evicted {
                let load = entry.counters.get();
                self.evicted += load;
                self.labels.add(name, load.since(entry.at_scrape));
            }
            !is_evicted
        });
        self.evict_at = self.clients.len() + DISCONNECTED_MAX / 2;
    }
}

/// The most clients without a connection whose counters are retained.
const DISCONNECTED_MAX: usize = 1024;
/// The length at which the name of a client or user is truncated.
const NAME_CHARS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_lists_the_busiest_of_thousands_of_clients_and_loses_no_request() {
        let loads = ClientLoads::default();
        let request = Load::request(false, 10);
        let connected = loads.of("idle", None);
        let _watch = OpenWatch::new(&connected);
        connected.add(request);
        loads.of("gone", None).add(request);
        let baseline = loads.baseline();
        for number in 0..5000 {
            loads.of(&format!("client-{number}"), None).add(request);
            loads.of("busy", Some("ann")).add(request);
        }
        assert!(loads.0.lock().clients.len() <= DISCONNECTED_MAX + 1);
        let ranking = loads.since(&baseline);
        let busy = ClientName { client: "busy".to_owned(), user: Some("ann".to_owned()) };
        assert_eq!(ranking.rows[0], (busy, request.scaled(5000.0)));
        assert_eq!(ranking.rows.len(), usize::from(ROWS_MAX));
        assert_eq!(ranking.total(), Load { watches: 1, ..request.scaled(10_000.0) });
        let scraped = loads.scrape(Instant::now()).total();
        assert_eq!(scraped, Load { watches: 1, ..request.scaled(10_002.0) });
    }
}
