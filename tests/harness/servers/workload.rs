//! A write workload that records which writes were acknowledged, and a check that no acknowledged
//! write was lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quicraft::client::{Client, ScanRequest};
use tokio::task::JoinHandle;

use crate::Cluster;
use crate::values::{compressible, incompressible};

/// Each client appends a unique token to its own key once per this many puts.
const APPEND_EVERY: u64 = 10;

/// The writes that one client attempted.
#[derive(Default)]
pub struct History {
    /// The key and value of each put, and whether the put was acknowledged.
    puts: Vec<(String, Vec<u8>, bool)>,
    /// Tokens that were appended to the client's own key, in order, and whether each was
    /// acknowledged.
    tokens: Vec<(String, bool)>,
}

/// A set of clients that write in the background.
pub struct Workload {
    tasks: Vec<JoinHandle<History>>,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
}

impl Workload {
    /// Starts `clients` clients, each with its own session and connection. Each client writes
    /// `keys` distinct keys.
    pub async fn start(cluster: &Cluster, clients: u64, keys: u64, timeout: Duration) -> Self {
        let mut all = Vec::new();
        for _ in 0..clients {
            let endpoints = (0..cluster.len()).map(|i| cluster.endpoint(i)).collect();
            all.push(
                cluster.client_for(endpoints, crate::WAIT_TIMEOUT).await.with_timeout(timeout),
            );
        }
        Self::with_clients(all, keys)
    }

    /// Starts the workload on existing clients.
    pub fn with_clients(clients: Vec<Client>, keys: u64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let start = |(c, client)| {
            let stop = Arc::clone(&stop);
            let acknowledged = Arc::clone(&acknowledged);
            tokio::spawn(write(client, c, keys, stop, acknowledged))
        };
        let tasks = (0..).zip(clients).map(start).collect();
        Self { tasks, stop, acknowledged }
    }

    /// The number of puts that have been acknowledged.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits until `puts` more puts have been acknowledged.
    pub async fn wait_for_more(&self, puts: u64) {
        self.wait_for_total(self.acknowledged() + puts).await;
    }

    /// Waits until `puts` puts in total have been acknowledged. Times out only if progress stops.
    pub async fn wait_for_total(&self, puts: u64) {
        let mut seen = self.acknowledged();
        while seen < puts {
            let before = seen;
            seen = crate::until("workload progress", async || {
                Some(self.acknowledged()).filter(|&now| now > before)
            })
            .await;
        }
    }

    /// Stops the clients after their current operation.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Waits for all clients to finish, and returns their histories.
    pub async fn finish(self) -> Vec<History> {
        let mut histories = Vec::new();
        for task in self.tasks {
            histories.push(task.await.unwrap());
        }
        histories
    }
}

async fn write(
    client: Client,
    c: u64,
    keys: u64,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
) -> History {
    let mut history = History::default();
    for k in 0..keys {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("key/{c}/{k:08}");
        let value = value(c, k);
        let acked = client.put(&key, &value).await.is_ok();
        acknowledged.fetch_add(u64::from(acked), Ordering::Relaxed);
        history.puts.push((key, value, acked));
        if k % APPEND_EVERY == 0 {
            let token = format!("<{c}.{k}>");
            let acked = client.append(format!("tokens/{c}"), &token).await.is_ok();
            history.tokens.push((token, acked));
        }
    }
    history
}

/// Client `c`'s value for put `k`. Eviction starts at 96 bytes, and compression at 512.
fn value(c: u64, k: u64) -> Vec<u8> {
    let seed = (c << 32 | k) as usize;
    match (k % 8, k % 256) {
        (_, 50) => compressible(seed, 20_000).into(),
        (_, 100) => incompressible(10_000),
        (1 | 5, _) => compressible(seed, 512 + seed % 500).into(),
        (3, _) => incompressible(90 + 37 * seed % 700),
        _ => format!("value {k} of {c}").into(),
    }
}

/// Checks the cluster's data against the recorded writes. Returns the number of acknowledged puts.
pub async fn check(cluster: &mut Cluster, histories: &[History]) -> usize {
    // A node that has just started is not listening yet, and a new client would fail immediately.
    cluster.leader().await;
    let client = cluster.client().await;
    let rows = rows(&client, "key/").await;
    let mut acknowledged = 0;
    let mut known = 0;
    for (key, value, acked) in histories.iter().flat_map(|history| &history.puts) {
        match rows.get(key.as_bytes()) {
            Some(found) => {
                assert!(found == value, "wrong value for {key}");
                known += 1;
            }
            None => assert!(!acked, "acknowledged, but lost: {key}"),
        }
        acknowledged += usize::from(*acked);
    }
    assert_eq!(known, rows.len(), "found keys that no client wrote");
    let tokens = self::rows(&client, "tokens/").await;
    for (c, history) in histories.iter().enumerate() {
        let empty = Vec::new();
        let text = tokens.get(format!("tokens/{c}").as_bytes()).unwrap_or(&empty);
        check_tokens(&String::from_utf8_lossy(text), &history.tokens);
    }
    cluster.converge().await;
    acknowledged
}

/// Checks that acknowledged tokens appear exactly once and in append order, and that unacknowledged
/// tokens appear at most once.
fn check_tokens(text: &str, tokens: &[(String, bool)]) {
    let mut found: Vec<String> = text.split_inclusive('>').map(str::to_owned).collect();
    for (token, acked) in tokens {
        let times = found.iter().filter(|other| *other == token).count();
        assert!(times <= 1, "{token} was applied {times} times in {text}");
        assert!(!acked || times == 1, "{token} was acknowledged, but is not in {text}");
    }
    found.retain(|token| tokens.iter().any(|(other, acked)| *acked && other == token));
    let acknowledged = tokens.iter().filter(|(_, acked)| *acked).map(|(token, _)| token);
    assert!(found.iter().eq(acknowledged), "acknowledged tokens out of order in {text}");
}

/// Reads all keys and values under a prefix.
pub async fn rows(client: &Client, prefix: &str) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut scan = client.scan(ScanRequest::prefix(prefix)).await.unwrap();
    let mut rows = BTreeMap::new();
    while let Some(row) = scan.next().await.unwrap() {
        rows.insert(row.key.to_vec(), row.value.to_vec());
    }
    rows
}
