//! A test cluster of real node processes, on free ports in a temporary directory.
//!
//! Tests wait for a condition with a deadline, never for a fixed time. A failing test prints the
//! last log lines of each node.

#![allow(dead_code, unreachable_pub, reason = "each test binary uses a different subset")]

pub mod audit;
pub mod backups;
pub mod bootstrap;
pub mod documents;
pub mod drop_in;
pub mod etcd_dir;
pub mod etcd_flags;
pub mod floods;
pub mod isolated_init;
pub mod joiner;
pub mod mapped_wal;
pub mod partition;
pub mod peer_hello;
mod poll;
pub mod ports;
pub mod programs;
pub mod relay;
pub mod s3;
pub mod short_lived;
pub mod suspend;
pub mod tcp_proxy;
pub mod web;
pub mod workload;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::Once;
use std::time::{Duration, Instant};

pub use bootstrap::Bootstrap;
#[allow(unused_imports, reason = "each test binary uses a different subset")]
pub(crate) use bootstrap::{test_each_bootstrap, test_each_mode, test_native_and_etcd};
pub use ports::free_ports;
use quicraft::client::{Builder, Client, PeerStatus, RoleName, Status};
use quicraft::pki::{Authority, Issue, Role};
use relay::Relay;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use self::poll::Poll;

/// The binary under test. `TEST_BINARY`, an absolute path, lets unoptimized tests run the release
/// binary; its file name must be `quicraft`.
pub const QUICRAFT: &str = match option_env!("TEST_BINARY") {
    Some(path) => path,
    None => env!("CARGO_BIN_EXE_quicraft"),
};
/// Whether the binary under test is optimized, and so can take the full load of a test.
pub const IS_OPTIMIZED: bool = option_env!("TEST_BINARY").is_some() || !cfg!(debug_assertions);
/// The timeout for any expected event, long enough for a slow and busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);
/// Attempts to start a cluster. Another process may bind a free port before the node does.
pub const START_ATTEMPTS: usize = 3;

/// A test cluster. Dropping it kills all its processes. Node indexes start at 0: node 0 is named
/// `n1` and has member ID 1.
pub struct Cluster {
    dir: TempDir,
    extra: String,
    ports: Vec<(u16, u16)>,
    children: Vec<Option<Child>>,
    monitor: Option<Client>,
    /// The relay that carries the traffic between the nodes, if the test uses one.
    pub relay: Option<Relay>,
    /// How the cluster was created.
    pub bootstrap: Bootstrap,
    /// The binary with which nodes are started and commands are run.
    pub binary: PathBuf,
}

impl Cluster {
    /// Starts `n` nodes with default settings and waits until they converge.
    pub async fn start(n: usize) -> Self {
        Self::start_with(n, "").await
    }

    /// Starts `n` nodes with `extra` settings in each configuration and waits until they converge.
    pub async fn start_with(n: usize, extra: &str) -> Self {
        for _ in 0..START_ATTEMPTS {
            let mut cluster = Self::prepare(n, extra);
            (0..n).for_each(|i| cluster.spawn(i));
            if cluster.leader_or_exit().await {
                cluster.converge().await;
                return cluster;
            }
        }
        panic!("the cluster failed to start in {START_ATTEMPTS} attempts");
    }

    /// Starts `n` nodes whose peer traffic passes through a relay, and waits until they converge.
    pub async fn start_behind_relay(n: usize, extra: &str, delay: Duration) -> Self {
        let mut cluster = Self::prepare_empty(n, extra);
        let peer_ports: Vec<_> = cluster.ports.iter().map(|&(_, peer)| peer).collect();
        cluster.relay = Some(Relay::start(&peer_ports, delay));
        cluster.write_configs();
        for i in 0..n {
            assert!(cluster.node_command(i).arg("--init").status().unwrap().success());
            cluster.spawn(i);
        }
        cluster.converge().await;
        cluster
    }

    /// Creates certificates, configurations and data directories, but does not start the nodes.
    pub fn prepare(n: usize, extra: &str) -> Self {
        let cluster = Self::prepare_empty(n, extra);
        for i in 0..n {
            assert!(cluster.node_command(i).arg("--init").status().unwrap().success());
        }
        cluster
    }

    /// Creates certificates and configurations, but does not initialize the data directories.
    pub fn prepare_empty(n: usize, extra: &str) -> Self {
        let cluster = Self::without_files(Bootstrap::Configuration, n, extra);
        create_certs(&cluster.path("certs"), n);
        cluster.write_configs();
        cluster
    }

    /// Allocates an empty directory, and the ports of `n` nodes.
    pub fn without_files(bootstrap: Bootstrap, n: usize, extra: &str) -> Self {
        let cluster = Self {
            dir: tempfile::tempdir().unwrap(),
            extra: extra.to_owned(),
            ports: free_ports(n),
            children: (0..n).map(|_| None).collect(),
            monitor: None,
            relay: None,
            bootstrap,
            binary: QUICRAFT.into(),
        };
        if bootstrap == Bootstrap::EtcdFlags {
            cluster.create_external_ca();
        }
        cluster
    }

    /// Writes each node's configuration with its current ports.
    pub fn write_configs(&self) {
        let mut members = String::new();
        for (i, (client, peer)) in self.ports.iter().enumerate() {
            let id = i + 1;
            let peer = self.relay.as_ref().map_or(*peer, |relay| relay.front_ports[i]);
            members.push_str(&format!(
                "\n[[members]]\nid = {id}\nname = \"n{id}\"\npeer = \"127.0.0.1:{peer}\"\n\
                 client = \"127.0.0.1:{client}\"\n"
            ));
        }
        for (i, (client, peer)) in self.ports.iter().enumerate() {
            // Use small WAL segments: preallocating the default size is slow on some disks.
            let segment =
                if self.extra.contains("segment =") { "" } else { "segment = \"4MiB\"\n" };
            let text = format!(
                "name = \"n{id}\"\ndata = \"data/n{id}\"\ncerts = \"certs\"\n\
                 client_listen = \"127.0.0.1:{client}\"\npeer_listen = \"127.0.0.1:{peer}\"\n\
                 {segment}{extra}\n{members}",
                id = i + 1,
                extra = self.extra,
            );
            fs::write(self.dir.path().join(format!("n{}.toml", i + 1)), text).unwrap();
        }
        let endpoints: Vec<_> =
            (0..self.ports.len()).map(|i| format!("{:?}", self.endpoint(i))).collect();
        let text = format!("endpoints = [{}]\n", endpoints.join(", "));
        fs::write(self.path("certs/client.toml"), text).unwrap();
        fs::create_dir_all(self.path("data")).unwrap();
    }

    /// Waits for a leader and returns `true`. Returns `false` if a node exits during startup
    /// because its port is in use.
    pub async fn leader_or_exit(&mut self) -> bool {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while Instant::now() < deadline {
            if self.current_leader().await.is_some() {
                return true;
            }
            for i in 0..self.len() {
                let child = self.children[i].as_mut().unwrap();
                if child.try_wait().unwrap().is_some() {
                    let log = self.log(i);
                    assert!(log.contains("in use"), "n{} exited during startup: {log}", i + 1);
                    return false;
                }
            }
            tokio::time::sleep(POLL).await;
        }
        panic!("no leader within {WAIT_TIMEOUT:?}");
    }

    pub fn len(&self) -> usize {
        self.children.len()
    }

    /// Resolves a path in the cluster's directory, the working directory of all its processes.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The client address of node `i`.
    pub fn endpoint(&self, i: usize) -> String {
        format!("127.0.0.1:{}", self.ports[i].0)
    }

    /// The peer address of node `i`.
    pub fn peer_endpoint(&self, i: usize) -> String {
        format!("127.0.0.1:{}", self.ports[i].1)
    }

    /// Builds the command that starts node `i`.
    pub fn node_command(&self, i: usize) -> Command {
        let mut command;
        if self.bootstrap == Bootstrap::EtcdFlags {
            let settings = format!("data = 'data/n{}'\nsegment = '4MiB'\n{}", i + 1, self.extra);
            command = Command::new("env");
            command.args(self.etcd_arguments(i, self.len(), &settings));
        } else {
            command = Command::new(&self.binary);
            command.arg("node").arg("--config").arg(format!("n{}.toml", i + 1));
        }
        command.current_dir(self.dir.path()).stdin(Stdio::null()).stdout(Stdio::null());
        clear_env(&mut command);
        if self.extra.contains("compression =") {
            command.env_remove("QUICRAFT_COMPRESSION");
        }
        command
    }

    /// The process ID of node `i`, which must be running.
    pub fn pid(&self, i: usize) -> u32 {
        self.children[i].as_ref().expect("the node is not running").id()
    }

    /// Whether node `i` was started and has not exited.
    pub fn is_running(&mut self, i: usize) -> bool {
        let exited =
            self.children[i].as_mut().is_none_or(|child| child.try_wait().unwrap().is_some());
        if exited {
            self.children[i] = None;
        }
        !exited
    }

    /// Starts node `i`, which must not be running.
    pub fn spawn(&mut self, i: usize) {
        self.spawn_with(i, &[]);
    }

    /// Starts node `i` with additional command-line arguments.
    pub fn spawn_with(&mut self, i: usize, args: &[&str]) {
        assert!(self.children[i].is_none(), "n{} is already running", i + 1);
        let log = self.path(&format!("n{}.log", i + 1));
        let log = File::options().create(true).append(true).open(log).unwrap();
        self.children[i] = Some(self.node_command(i).args(args).stderr(log).spawn().unwrap());
    }

    /// Takes ownership of a process that the caller started as node `i`.
    pub fn adopt(&mut self, i: usize, child: Child) {
        assert!(self.children[i].is_none(), "n{} is already running", i + 1);
        self.children[i] = Some(child);
    }

    /// Kills node `i` with SIGKILL.
    pub fn kill9(&mut self, i: usize) {
        let mut child = self.children[i].take().expect("the node is not running");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Stops node `i` gracefully with SIGTERM, and waits for it to exit.
    pub async fn term(&mut self, i: usize) -> ExitStatus {
        self.signal(i, Signal::TERM);
        self.exit(i).await
    }

    /// Waits for node `i` to exit.
    pub async fn exit(&mut self, i: usize) -> ExitStatus {
        let mut child = self.children[i].take().expect("the node is not running");
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(status) = child.try_wait().unwrap() {
                return status;
            }
            if Instant::now() > deadline {
                self.children[i] = Some(child);
                panic!("n{} did not exit within {WAIT_TIMEOUT:?}", i + 1);
            }
            tokio::time::sleep(POLL).await;
        }
    }

    pub fn signal(&self, i: usize, signal: Signal) {
        let child = self.children[i].as_ref().expect("the node is not running");
        kill_process(Pid::from_child(child), signal).unwrap();
    }

    /// Pauses node `i` with SIGSTOP, and waits until all its threads have stopped.
    pub async fn pause(&self, i: usize) {
        self.signal(i, Signal::STOP);
        let threads = format!("/proc/{}/task", self.pid(i));
        let is_stopped = |thread: fs::DirEntry| {
            fs::read_to_string(thread.path().join("stat"))
                .map_or(true, |text| text.contains(") T "))
        };
        let paused = || fs::read_dir(&threads).into_iter().flatten().flatten().all(is_stopped);
        until("a paused process", async || paused().then_some(())).await;
    }

    /// Resumes a paused node with SIGCONT.
    pub fn resume(&self, i: usize) {
        self.signal(i, Signal::CONT);
    }

    /// Everything that node `i` has written to standard error.
    pub fn log(&self, i: usize) -> String {
        fs::read_to_string(self.path(&format!("n{}.log", i + 1))).unwrap_or_default()
    }

    /// Connects a client to the endpoints of all nodes.
    pub async fn client(&self) -> Client {
        let endpoints = (0..self.len()).map(|i| self.endpoint(i)).collect();
        self.client_for(endpoints, WAIT_TIMEOUT).await
    }

    /// Connects a client with the given initial endpoints and request timeout.
    pub async fn client_for(&self, endpoints: Vec<String>, timeout: Duration) -> Client {
        // The timeout also applies to connecting, for which a short one may not be enough.
        let started = Instant::now();
        loop {
            match self.builder(endpoints.clone(), timeout).connect().await {
                Err(_) if started.elapsed() < WAIT_TIMEOUT => tokio::time::sleep(POLL).await,
                connected => return connected.unwrap(),
            }
        }
    }

    fn builder(&self, endpoints: Vec<String>, timeout: Duration) -> Builder {
        let builder = Client::builder().endpoints(endpoints).timeout(timeout);
        match self.bootstrap {
            Bootstrap::EtcdFlags => builder.etcd_port(self.etcd_credentials()),
            _ => builder.certs(self.path("certs"), "client"),
        }
    }

    /// Returns the status of each reachable node, sorted by member ID.
    pub async fn statuses(&mut self) -> Vec<Status> {
        if self.monitor.is_none() {
            let endpoints = (0..self.len()).map(|i| self.endpoint(i)).collect();
            let monitor = self.builder(endpoints, Duration::from_secs(2));
            self.monitor = monitor.connect().await.ok();
        }
        let Some(monitor) = &self.monitor else { return Vec::new() };
        let all = monitor.status_all().await;
        // Reconnect next time, because the membership may have changed.
        if all.iter().any(|node| node.status.is_err()) {
            self.monitor = None;
        }
        let mut statuses: Vec<_> = all.into_iter().filter_map(|node| node.status.ok()).collect();
        statuses.sort_by_key(|status| status.node_id);
        statuses.dedup_by_key(|status| status.node_id);
        statuses
    }

    /// Returns the index of the leader that a majority currently follows, if any.
    pub async fn current_leader(&mut self) -> Option<usize> {
        let all = self.statuses().await;
        let leader = all.iter().filter(|s| s.role == RoleName::Leader).max_by_key(|s| s.term)?;
        let same = |s: &&Status| s.term == leader.term && s.leader == Some(leader.node_id);
        let followers = all.iter().filter(same).count();
        (followers > self.len() / 2).then(|| leader.node_id as usize - 1)
    }

    /// Waits for a leader and returns its index.
    pub async fn leader(&mut self) -> usize {
        let mut poll = Poll::start();
        loop {
            if let Some(leader) = self.current_leader().await {
                return leader;
            }
            assert!(!poll.has_timed_out(), "timed out without a leader");
            tokio::time::sleep(poll.next_pause()).await;
        }
    }

    /// Waits until a leader considers node `i` inactive, and so stops retaining log entries for it.
    pub async fn until_inactive(&mut self, i: usize) {
        let is_inactive = |peer: &PeerStatus| peer.id == i as u64 + 1 && !peer.alive;
        until("an inactive follower", async || {
            let all = self.statuses().await;
            all.iter().flat_map(|status| &status.peers).any(is_inactive).then_some(())
        })
        .await;
    }

    /// Waits until every node has applied, persisted and acknowledged the leader's entire log, and
    /// checks that the state hashes match.
    pub async fn converge(&mut self) -> Status {
        let mut poll = Poll::start();
        loop {
            let all = self.statuses().await;
            for a in &all {
                for b in all.iter().filter(|b| b.applied_index == a.applied_index) {
                    assert_eq!(a.state_hash, b.state_hash, "states differ: {a:?} {b:?}");
                }
            }
            if all.len() == self.len() && is_converged(&all) {
                return all.into_iter().next().unwrap();
            }
            assert!(!poll.has_timed_out(), "timed out without convergence: {all:#?}");
            tokio::time::sleep(poll.next_pause()).await;
        }
    }

    /// Runs a `quicraft` command in the cluster's directory, as a user would.
    pub fn cli(&self, args: &[&str]) -> Output {
        self.command().args(args).stdin(Stdio::null()).output().unwrap()
    }

    /// Builds the command that [`Cluster::cli`] runs, without arguments.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.binary);
        clear_env(&mut command);
        command.envs(etcd_flags::variables(self.dir.path())).current_dir(self.dir.path());
        command
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.children.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for i in 0..self.len() {
                let log = self.log(i);
                let lines: Vec<_> = log.lines().collect();
                let last = lines[lines.len().saturating_sub(30)..].join("\n");
                eprintln!("--- last lines of n{}\n{last}", i + 1);
            }
        }
    }
}

/// Equal applied indexes are not sufficient: they are also equal before the first commit, and a
/// node may apply an entry that only its peers have persisted.
fn is_converged(all: &[Status]) -> bool {
    let leader = all.iter().filter(|s| s.role == RoleName::Leader).max_by_key(|s| s.term);
    let Some(leader) = leader else { return false };
    let last = leader.last_log_index;
    all.iter().all(|node| {
        let peer = leader.peers.iter().find(|peer| peer.id == node.node_id);
        let is_acknowledged = peer.is_none_or(|peer| peer.match_index >= last);
        node.applied_index == last && node.durable_index >= last && is_acknowledged
    })
}

/// Creates a CA, and issues certificates for `n` nodes and one admin client.
pub fn create_certs(certs: &Path, n: usize) {
    let authority = Authority::create(certs, "test").unwrap();
    for i in 1..=n {
        let hosts = ["127.0.0.1".to_owned()];
        authority.issue_node(&format!("n{i}"), &hosts, Issue::default()).unwrap();
    }
    authority.issue_client("client", Role::Admin, Issue::default()).unwrap();
}

/// Polls `probe` until it returns a value. On timeout, panics with `what` in the message.
pub async fn until<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    let mut poll = Poll::start();
    loop {
        if let Some(found) = probe().await {
            return found;
        }
        assert!(!poll.has_timed_out(), "{what}: timed out");
        tokio::time::sleep(poll.next_pause()).await;
    }
}

/// Keeps the `QUICRAFT_*` environment variables of the test runner from reaching a child process,
/// and likewise the signals that the runner ignores under `nohup` or as a background job.
pub fn clear_env(command: &mut Command) {
    static SIGNALS: Once = Once::new();
    SIGNALS.call_once(catch_ignored_signals);
    for (name, _) in std::env::vars_os() {
        if ["QUICRAFT_", "ETCDCTL_"].iter().any(|it| name.to_string_lossy().starts_with(it)) {
            command.env_remove(name);
        }
    }
    // Tests fill disks, memory and links with repeated bytes, which must keep their size.
    command.env("QUICRAFT_COMPRESSION", "off");
}

/// Replaces `SIG_IGN`, which a child process inherits, with an empty handler, which it does not.
fn catch_ignored_signals() {
    extern "C" fn ignore(_: libc::c_int) {}
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    let ignored = u64::from_str_radix(mask.trim(), 16).unwrap();
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
        if ignored & (1 << (signal - 1)) != 0 {
            // SAFETY: the handler does nothing, so it is async-signal-safe.
            unsafe { libc::signal(signal, ignore as *const () as libc::sighandler_t) };
        }
    }
}
