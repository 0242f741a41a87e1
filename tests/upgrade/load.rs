//! Clients that write and read back continuously, on both ports and through every node.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use harness::rpc::Connection;
use harness::values::compressible;
use harness::{Cluster, WAIT_TIMEOUT, clear_env, until};
use quicraft::client::Client;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::task::{JoinHandle, spawn_blocking};

/// The running clients. A request that fails makes its client panic.
#[derive(Default)]
pub(crate) struct Load {
    workers: Vec<Worker>,
    /// The address of each node's etcd port, and the connection to it.
    etcd: Vec<(SocketAddr, Arc<Mutex<Connection>>)>,
    stop: Arc<AtomicBool>,
}

/// A client that writes the keys `NAME/0`, `NAME/1` and so on, one per round.
struct Worker {
    name: String,
    rounds: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Load {
    /// Starts one etcd client for each node.
    pub(crate) async fn start_etcd(addresses: &[SocketAddr]) -> Load {
        let mut load = Load::default();
        for (i, &address) in addresses.iter().enumerate() {
            let connection = Arc::new(Mutex::new(connect(address).await));
            load.etcd.push((address, Arc::clone(&connection)));
            load.spawn(&format!("etcd-n{}", i + 1), move |key| grpc(Arc::clone(&connection), key));
        }
        load
    }

    /// Starts all clients. The command-line client uses the cluster's current binary throughout.
    pub(crate) async fn start(cluster: &Cluster, etcd: &[SocketAddr]) -> Load {
        let mut load = Load::start_etcd(etcd).await;
        let client = cluster.client().await;
        load.spawn("leader", move |key| native(client.clone(), key));
        for i in 0..cluster.len() {
            // A pinned client writes through its node, and waits for it during its restart.
            let builder = Client::builder().endpoints([cluster.endpoint(i)]).pinned();
            let builder = builder.certs(cluster.path("certs"), "client").timeout(WAIT_TIMEOUT);
            let client = builder.connect().await.unwrap();
            load.spawn(&format!("native-n{}", i + 1), move |key| native(client.clone(), key));
        }
        let (binary, dir) = (cluster.binary.clone(), cluster.path(""));
        load.spawn("previous-cli", move |key| {
            let mut command = Command::new(&binary);
            clear_env(&mut command);
            command.args(["put", &key, &value(&key), "--timeout", "30s"]).current_dir(&dir);
            async move {
                let output = spawn_blocking(move || command.output().unwrap()).await.unwrap();
                assert!(output.status.success(), "{output:?}");
            }
        });
        load
    }

    fn spawn<F>(&mut self, name: &str, round: impl Fn(String) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send,
    {
        let rounds = Arc::new(AtomicU64::new(0));
        let (done, stop, prefix) = (Arc::clone(&rounds), Arc::clone(&self.stop), name.to_owned());
        let task = tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let key = format!("{prefix}/{}", done.load(Ordering::Relaxed));
                round(key).await;
                done.fetch_add(1, Ordering::Relaxed);
            }
        });
        self.workers.push(Worker { name: name.to_owned(), rounds, task });
    }

    /// Waits until every client has completed some more rounds.
    pub(crate) async fn until_progress(&self) {
        let rounds = |worker: &Worker| worker.rounds.load(Ordering::Relaxed);
        let before: Vec<u64> = self.workers.iter().map(rounds).collect();
        for (worker, before) in self.workers.iter().zip(before) {
            // Each round has its own timeout, so only a client that stops making progress fails.
            for round in before + 1..=before + 10 {
                until(&worker.name, async || {
                    assert!(!worker.task.is_finished(), "a request of {} failed", worker.name);
                    (rounds(worker) >= round).then_some(())
                })
                .await;
            }
        }
    }

    /// Sends no etcd requests to `node` during its `restart`, like a client that has failed over.
    pub(crate) async fn drain(&self, node: usize, restart: impl Future<Output = ()>) {
        let (address, connection) = &self.etcd[node];
        let mut connection = connection.lock().await;
        restart.await;
        *connection = connect(*address).await;
    }

    /// Stops the clients, and checks that every node has all their writes. Returns a summary.
    pub(crate) async fn finish(self) -> String {
        self.stop.store(true, Ordering::Relaxed);
        let mut summary = Vec::new();
        for Worker { name, rounds, task } in self.workers {
            task.await.unwrap();
            let rounds = rounds.load(Ordering::Relaxed);
            for (_, connection) in &self.etcd {
                let mut connection = connection.lock().await;
                for key in (0..rounds).map(|round| format!("{name}/{round}")) {
                    let found =
                        connection.call("KV/Range", &format!("key: {key:?}")).await.unwrap();
                    assert!(found.contains(&format!("value:{:?}", value(&key))), "{key}: {found}");
                }
            }
            summary.push(format!("{name} {rounds}"));
        }
        format!("rounds: {}", summary.join(", "))
    }
}

/// A value that is large enough for the load to cause snapshots, and is compressed if it is put.
fn value(key: &str) -> String {
    compressible(crc32fast::hash(key.as_bytes()) as usize, 800)
}

async fn connect(address: SocketAddr) -> Connection {
    until("the etcd port", async || TcpStream::connect(address).await.ok()).await;
    Connection::open(address).await
}

/// Writes with `append`, so that a write that is applied twice shows in the value.
async fn native(client: Client, key: String) {
    client.append(&key, value(&key)).await.unwrap();
    assert_eq!(client.get(&key).await.unwrap().unwrap().bytes, value(&key));
}

async fn grpc(connection: Arc<Mutex<Connection>>, key: String) {
    let mut connection = connection.lock().await;
    let put = format!("key: {key:?} value: {:?}", value(&key));
    let exists = format!("compare {{ key: {key:?} target: VERSION version: 1 }}");
    for (method, request, expected) in [
        ("KV/Put", put.clone(), "header"),
        ("KV/Range", format!("key: {key:?}"), "count:1"),
        ("KV/Txn", format!("{exists} success {{ request_put {{ {put} }} }}"), "succeeded:true"),
        ("Lease/LeaseGrant", "TTL: 5".to_owned(), "TTL:"),
    ] {
        let response = connection.call(method, &request).await.unwrap();
        assert!(!response.starts_with("error") && response.contains(expected), "{key}: {response}");
    }
}
