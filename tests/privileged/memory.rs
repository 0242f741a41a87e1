//! The memory torture test: two nodes with default settings, each in a cgroup, are filled,
//! overwritten, read, backed up, emptied and killed. No node may be OOM-killed, and every restart
//! must succeed.
//!
//! `TEST_MEMORY` sets the limit of each cgroup (default `256MiB`), and `SEED` the random kills.

use std::io::{BufRead, BufReader, BufWriter, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use harness::joiner::Joiner;
use harness::rng::Rng;
use harness::rpc::Connection;
use harness::values::incompressible_text;
use harness::{Cluster, Process, binary, clear_env, web};
use http_body_util::BodyExt;
use libtest_mimic::{Completion, Trial};
use quicraft::client::{RoleName, Status};
use quicraft::config::parse_size;
use quicraft::server::MemoryBudget;
use tokio::task::JoinSet;

use crate::cgroup::Cgroup;

/// The range of all keys that the test writes, in protobuf text format.
const ALL: &str = r#"key: "k/" range_end: "k0""#;
/// The `value_cache` of the steps that fill the store, which evicted values would never do.
const ALL_VALUES: &str = "128GiB";
const LARGE_VALUE_BYTES: u64 = 100_000;
/// Large values fill the rest of a store that holds more tiny keys than this.
const TINY_KEYS_MAX: u64 = 6_000_000;
/// The most bytes to write in one pass that overwrites keys.
const OVERWRITTEN_BYTES_MAX: u64 = 1 << 30;
/// Loading or transferring a large store takes much longer than other events.
const TIMEOUT: Duration = Duration::from_secs(600);
/// A deletion that takes this long may fail with a request timeout or a leader change.
const SLOW_DELETION: Duration = Duration::from_secs(1);
/// The gRPC status of a response that is rejected for its size.
const RESOURCE_EXHAUSTED: &str = "8";
/// The gRPC status of a write whose outcome is unknown.
const UNAVAILABLE: &str = "14";

pub(crate) fn trial() -> Trial {
    Trial::ignorable_test("memory_torture", || {
        let size = std::env::var("TEST_MEMORY").ok();
        let bytes = parse_size(size.as_deref().unwrap_or("256MiB"));
        let bytes = bytes.expect("TEST_MEMORY is a size such as 1GiB");
        let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
        let groups = match ["n1", "n2"].map(|name| Cgroup::create(name, bytes)) {
            [Ok(first), Ok(second)] => [first, second],
            [Err(error), _] | [_, Err(error)] => {
                return Ok(Completion::ignored_with(format!("cannot create a cgroup: {error}")));
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(Torture::new(groups, bytes, seed).run());
        Ok(Completion::Completed)
    })
}

/// A node process in its cgroup.
struct Node {
    command: Command,
    log: PathBuf,
    process: Option<Process>,
    endpoint: String,
    etcd: SocketAddr,
    /// The most anonymous memory seen since the last step.
    peak: Arc<AtomicU64>,
    group: Cgroup,
}

impl Node {
    fn new(mut command: Command, log: PathBuf, endpoint: String, group: Cgroup) -> Node {
        let etcd = web::free_address();
        command.args([
            "--segment",
            "auto",
            "--etcd-tls",
            "off",
            "--etcd-listen",
            &etcd.to_string(),
        ]);
        command.stdout(Stdio::null());
        group.confine(&mut command);
        let peak = Arc::<AtomicU64>::default();
        let (seen, gauge) = (Arc::clone(&peak), group.memory_gauge());
        std::thread::spawn(move || {
            while let Some(bytes) = gauge() {
                seen.fetch_max(bytes, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        Node { command, log, process: None, endpoint, etcd, peak, group }
    }

    fn start(&mut self) {
        self.process = Some(Process::spawn(&mut self.command, &self.log));
    }

    fn check(&mut self) {
        assert_eq!(self.group.oom_kills(), 0, "the node at {} was OOM-killed", self.endpoint);
        let exited = self.process.as_mut().and_then(Process::try_exit);
        assert_eq!(exited, None, "the node at {} exited", self.endpoint);
    }

    fn kill9(&mut self) {
        self.process = None;
    }
}

struct Torture {
    nodes: [Node; 2],
    cluster: Cluster,
    store_bytes_max: u64,
    rng: Rng,
    started: Instant,
}

impl Torture {
    fn new([first, second]: [Cgroup; 2], bytes: u64, seed: u64) -> Torture {
        let cluster = Cluster::builder().prepare();
        let log = |name| cluster.path(name);
        let first = Node::new(cluster.node_command(0), log("n1.log"), cluster.endpoint(0), first);
        let second = {
            let joiner = Joiner::prepare(&cluster, "n2");
            let command = joiner.command(&["--join", &cluster.endpoint(0)]);
            Node::new(command, log("n2.log"), format!("127.0.0.1:{}", joiner.ports.0), second)
        };
        let store_bytes_max = MemoryBudget::new(bytes, 4 << 20).store_bytes();
        let (rng, started) = (Rng::new(seed), Instant::now());
        Torture { nodes: [first, second], cluster, store_bytes_max, rng, started }
    }

    async fn run(mut self) {
        let large_keys = self.store_bytes_max / LARGE_VALUE_BYTES;
        self.set_value_cache(ALL_VALUES);
        self.nodes[0].start();
        self.settle("start").await;
        self.import("k/tiny/", TINY_KEYS_MAX.min(self.store_bytes_max / 64), 1);
        self.fill(2 * large_keys);
        self.settle("fill with tiny values").await;
        self.read_everything().await;
        self.back_up().await;
        self.nodes[1].start();
        self.settle("join a member").await;
        self.set_value_cache("auto");
        self.delete_everything().await;

        let keys = (large_keys / 5 * 4).min(OVERWRITTEN_BYTES_MAX / LARGE_VALUE_BYTES);
        for pass in 0..4 {
            assert!(self.import("k/large/", keys, LARGE_VALUE_BYTES), "pass {pass} was rejected");
        }
        self.settle("overwrite").await;
        self.watch_from_the_oldest_revision().await;
        self.set_value_cache(ALL_VALUES);
        self.restart_all();
        self.settle("load the evicted values").await;
        self.fill(2 * large_keys);
        self.settle("fill with large values").await;
        self.read_everything().await;
        self.delete_everything().await;
    }

    fn cli(&self, args: &[&str]) -> Command {
        let mut command = Command::new(binary());
        clear_env(&mut command);
        command.args(args).args(["--timeout", &format!("{}s", TIMEOUT.as_secs())]);
        command.current_dir(self.cluster.path("")).stdin(Stdio::null()).stdout(Stdio::null());
        command
    }

    fn succeed(&mut self, args: &[&str]) {
        let mut child = self.cli(args).spawn().unwrap();
        assert!(self.wait_for(&mut child), "quicraft {args:?} failed");
    }

    /// Waits for a command while checking the nodes, and returns whether it succeeded.
    fn wait_for(&mut self, child: &mut Child) -> bool {
        loop {
            if self.nodes.iter().any(|node| node.group.oom_kills() > 0) {
                let _ = child.kill();
            }
            self.nodes.iter_mut().for_each(Node::check);
            if let Some(status) = child.try_wait().unwrap() {
                return status.success();
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Takes effect when a node is next started.
    fn set_value_cache(&mut self, size: &str) {
        self.nodes.iter_mut().for_each(|node| _ = node.command.env("QUICRAFT_VALUE_CACHE", size));
    }

    fn restart_all(&mut self) {
        for node in &mut self.nodes {
            node.check();
            node.kill9();
            node.start();
        }
    }

    /// Kills and restarts one of the running nodes.
    fn kill_at_random(&mut self) {
        let running = self.nodes.iter().filter(|node| node.process.is_some()).count();
        let node = &mut self.nodes[self.rng.below(running as u64) as usize];
        node.check();
        node.kill9();
        node.start();
    }

    /// Writes keys, and kills a node meanwhile. Returns false if the store became full.
    fn import(&mut self, prefix: &str, keys: u64, value_bytes: u64) -> bool {
        let mut command = self.cli(&["import", "-"]);
        let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut input = BufWriter::new(child.stdin.take().unwrap());
        let written = Arc::<AtomicU64>::default();
        let (progress, prefix) = (Arc::clone(&written), prefix.to_owned());
        let feeder = std::thread::spawn(move || {
            // The command exits once the store is full.
            let _ = (0..keys).try_for_each(|key| {
                progress.store(key, Ordering::Relaxed);
                let value =
                    if value_bytes == 1 { "v" } else { incompressible_text(value_bytes as usize) };
                writeln!(input, r#"{{"key":"{prefix}{key:08}","value":"{value}"}}"#)
            });
        });
        let kill_at = self.rng.below(keys / 2);
        while !feeder.is_finished() && written.load(Ordering::Relaxed) < kill_at {
            self.nodes.iter_mut().for_each(Node::check);
            std::thread::sleep(Duration::from_millis(5));
        }
        self.kill_at_random();
        let is_complete = self.wait_for(&mut child);
        let error = std::io::read_to_string(child.stderr.take().unwrap()).unwrap();
        assert!(is_complete || error.contains("out of space"), "{error}");
        is_complete
    }

    fn fill(&mut self, keys: u64) {
        assert!(!self.import("k/more/", keys, LARGE_VALUE_BYTES), "the store never became full");
    }

    /// Waits until all running nodes have the same state, and returns the leader's status.
    async fn settle(&mut self, step: &str) -> Status {
        let deadline = Instant::now() + TIMEOUT;
        let status = loop {
            self.nodes.iter_mut().for_each(Node::check);
            if let Some(status) = self.common_status().await {
                break status;
            }
            assert!(Instant::now() < deadline, "the nodes did not converge after: {step}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        let peaks = self.nodes.each_ref().map(|node| node.peak.swap(0, Ordering::Relaxed) >> 20);
        let (seconds, store) = (self.started.elapsed().as_secs(), status.store_bytes >> 20);
        let keys = status.keys;
        eprintln!("{seconds:4} s  {step}: {keys} keys, store {store} MiB, peaks {peaks:?} MiB");
        status
    }

    async fn common_status(&self) -> Option<Status> {
        let running: Vec<_> = self.nodes.iter().filter(|node| node.process.is_some()).collect();
        let endpoints = running.iter().map(|node| node.endpoint.clone());
        let client = quicraft::client::Client::builder().endpoints(endpoints);
        let client = client.certs(self.cluster.path("certs"), "client").connect().await.ok()?;
        let all = client.status_all().await.into_iter().map(|node| node.status.ok());
        let all: Vec<Status> = all.collect::<Option<_>>()?;
        let leader = all.iter().find(|status| status.role == RoleName::Leader)?;
        let is_current = |status: &Status| status.applied_index == leader.last_log_index;
        (all.len() == running.len() && all.iter().all(is_current)).then_some(())?;
        assert!(all.iter().all(|status| status.state_hash == leader.state_hash), "{all:?}");
        Some(leader.clone())
    }

    /// Reads all keys on both ports, in every way at once.
    async fn read_everything(&mut self) {
        let status = self.settle("before reading").await;
        let mut scan = self.cli(&["scan", "--prefix", "k/"]).spawn().unwrap();
        let etcd = self.nodes[0].etcd;
        let range = format!("success {{ request_range {{ {ALL} }} }}");
        let mut reads = JoinSet::new();
        for (method, request) in [
            ("KV/Range", format!("{ALL} keys_only: true sort_order: DESCEND sort_target: MOD")),
            ("KV/Txn", format!("{range} {range}")),
        ] {
            reads.spawn(drain(etcd, method, request));
        }
        let (bytes, code) = drain(etcd, "KV/Range", ALL.to_owned()).await;
        // A gRPC message is limited to 4 GiB.
        let is_too_large = code == RESOURCE_EXHAUSTED && status.store_bytes > 4 << 30;
        assert!(is_too_large || code == "0" && bytes > status.store_bytes / 8, "{code}: {bytes}");
        for (_, code) in reads.join_all().await {
            assert!(["0", RESOURCE_EXHAUSTED].contains(&&*code), "gRPC status {code}");
        }
        let body = r#"{"key": "ay8=", "range_end": "azA="}"#;
        let head = format!("content-length: {}\r\nconnection: close\r\n", body.len());
        let request = format!("POST /v3/kv/range HTTP/1.0\r\nhost: h\r\n{head}\r\n{body}");
        let mut stream = std::net::TcpStream::connect(etcd).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let json_bytes = std::io::copy(&mut stream, &mut std::io::sink()).unwrap();
        assert!(is_too_large || json_bytes > bytes, "{json_bytes} bytes of JSON");
        assert!(self.wait_for(&mut scan), "the scan failed");
        self.settle("read everything").await;
    }

    async fn back_up(&mut self) {
        self.succeed(&["snapshot", "save", "-"]);
        let (_, code) = drain(self.nodes[0].etcd, "Maintenance/Snapshot", String::new()).await;
        assert_eq!(code, "0");
        self.settle("save backups").await;
    }

    /// Deletes all keys with their previous values while a client watches, restarts both nodes, and
    /// checks that the space can be used again.
    async fn delete_everything(&mut self) {
        let before = self.settle("before deleting").await;
        let mut watcher = Connection::open(self.nodes[1].etcd).await;
        let watch = format!("create_request {{ {ALL} prev_kv: true }}");
        let mut events = watcher.open_stream("Watch/Watch", &watch).await.unwrap();
        events.next().await.unwrap().expect("the watch is created");
        let request = format!("{ALL} prev_kv: true");
        let sent = Instant::now();
        let (bytes, code) = drain(self.nodes[0].etcd, "KV/DeleteRange", request).await;
        if code == RESOURCE_EXHAUSTED {
            assert_eq!(self.settle("rejected deletion").await.keys, before.keys);
            self.succeed(&["del", "--prefix", "k/", "--yes"]);
        } else if code == UNAVAILABLE && bytes == 0 && sent.elapsed() >= SLOW_DELETION {
            eprintln!("deleting {} keys failed after {:?}", before.keys, sent.elapsed());
            self.succeed(&["del", "--prefix", "k/", "--yes"]);
        } else {
            assert!(code == "0" && bytes > before.store_bytes / 8, "{code}: {bytes}");
        }
        // Decoding millions of events would take gigabytes.
        if events.next_encoded().await.unwrap().is_none() {
            // A node closes the watch if it needs the memory, or the deletion causes an election.
            let error = events.error();
            assert!(error.starts_with(&format!("error {UNAVAILABLE}:")), "{error}");
        }
        self.restart_all();
        assert_eq!(self.settle("delete everything").await.keys, 0);
        self.succeed(&["put", "k/new", "1"]);
    }

    /// Reads the whole history on both ports.
    async fn watch_from_the_oldest_revision(&mut self) {
        // An almost full store keeps no history, so create one while there is space for it.
        self.succeed(&["del", "--prefix", "k/", "--yes"]);
        self.succeed(&["put", "k/first", "1"]);
        let first = self.settle("before creating a history").await.revision;
        // The command fails if the node has compacted its history already.
        let mut compact = self.cli(&["compact", &first.to_string()]).spawn().unwrap();
        self.wait_for(&mut compact);
        assert_eq!(self.settle("compact").await.oldest_revision, first);
        while self.settle("freeing memory").await.store_bytes > self.store_bytes_max / 8 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert!(self.started.elapsed() < 6 * TIMEOUT, "the memory was never freed");
        }
        let keys = (self.store_bytes_max / 4).min(OVERWRITTEN_BYTES_MAX / 4) / LARGE_VALUE_BYTES;
        (0..2).for_each(|_| assert!(self.import("k/large/", keys, LARGE_VALUE_BYTES)));
        let status = self.settle("before watching").await;
        let oldest = status.oldest_revision;
        let args = ["watch", "--prefix", "k/", "--prev", "--rev", &oldest.to_string()];
        let mut native = self.cli(&args).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(native.stdout.take().unwrap()).lines();
        let mut watcher = Connection::open(self.nodes[1].etcd).await;
        let watch = format!("create_request {{ {ALL} prev_kv: true start_revision: {oldest} }}");
        let mut responses = watcher.open_stream("Watch/Watch", &watch).await.unwrap();
        self.succeed(&["put", "k/last", "1"]);
        let mut events = 0;
        // Each revision has one change, and the last one is the put above.
        while events < status.revision + 2 - oldest {
            let response = responses.next().await.unwrap().expect("the watch stays open");
            let field = |name| response.get_field_by_name(name).unwrap();
            assert_eq!(field("canceled").as_bool(), Some(false));
            events += field("events").as_list().unwrap().len() as u64;
        }
        assert!(events > 32, "the history has only {events} changes");
        assert!(lines.map_while(Result::ok).any(|line| line.contains("k/last")), "the watch ended");
        native.kill().unwrap();
        native.wait().unwrap();
        self.settle("watch from the oldest revision").await;
    }
}

/// Calls an etcd method and discards the response. Returns its size and its gRPC status code.
pub(crate) async fn drain(
    address: SocketAddr,
    method: &'static str,
    request: String,
) -> (u64, String) {
    let mut connection = Connection::open(address).await;
    let (head, mut body) = connection.send(method, &request).await.unwrap().into_parts();
    let (mut bytes, mut headers) = (0, head.headers);
    while let Some(frame) = body.frame().await {
        match frame.unwrap().into_data() {
            Ok(data) => bytes += data.len() as u64,
            Err(frame) => headers.extend(frame.into_trailers().unwrap_or_default()),
        }
    }
    (bytes, headers["grpc-status"].to_str().unwrap().to_owned())
}
