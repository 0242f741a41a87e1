//! A cluster that is deployed as the manual describes: each node has a directory with its own
//! `node.toml`, and runs there as `quicraft node`, or it runs there with etcd's flags.

use std::fs::{self, File};
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use quicraft::client::Client;
use quicraft::proto::level::Levels;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;

use crate::relay::Relay;
use crate::values::incompressible;
use crate::web::free_address;
use crate::{Bootstrap, Cluster, ClusterBuilder, clear_env, etcd_flags, until};

/// A cluster with one directory per node. Node 0 is `n1`.
pub struct Deployment {
    pub cluster: Cluster,
    /// The HTTP address of each node.
    pub http: Vec<SocketAddr>,
    /// The test's own settings, which all nodes share.
    extra: String,
    /// The number of initial members.
    initial: usize,
    /// Nodes that are running but cannot be queried.
    excluded: Vec<usize>,
    /// For each node, the offset in its log file at which the output of its current process starts.
    pub log_offsets: Vec<usize>,
    mounts: Vec<PathBuf>,
    /// Environment variables that are set for every command.
    pub env: Vec<(String, String)>,
    /// The mismatches found so far, which fail the test when it finishes.
    pub mismatches: Vec<String>,
    /// The reason for each retry and each corrective leadership transfer so far.
    pub repairs: Vec<String>,
}

impl ClusterBuilder {
    /// Starts a deployment, and waits until n1 is the leader.
    pub async fn deploy(self) -> Deployment {
        let mut deployment = self.create_deployment(0).await;
        for i in 0..deployment.initial {
            if !deployment.cluster.is_running(i) {
                deployment.start_node(i);
            }
        }
        deployment.make_n1_leader().await;
        deployment.until_settled(deployment.initial).await;
        deployment
    }

    /// Creates the files of the initial members and of `joiners` nodes that may join later. With
    /// join tokens, the initial members form a cluster and are then stopped, and the directories of
    /// the other nodes are empty.
    pub async fn prepare_deployment(self, joiners: usize) -> Deployment {
        let mut deployment = self.create_deployment(joiners).await;
        deployment.kill_all();
        deployment
    }

    /// Creates a deployment whose nodes have only empty directories.
    pub fn allocate_deployment(self) -> Deployment {
        Deployment::new(self.allocate(), self.size, self.settings)
    }

    async fn create_deployment(self, joiners: usize) -> Deployment {
        let members = self.size;
        let all = self.size(members + joiners);
        if all.mode == Bootstrap::Tokens {
            let mut deployment = Deployment::new(all.allocate(), members, all.settings);
            deployment.join_with_tokens(all.delay).await;
            return deployment;
        }
        let deployment = Deployment::new(all.configure(), members, all.settings);
        (0..all.size).for_each(|i| deployment.prepare_node(i));
        deployment
    }
}

impl Deployment {
    pub fn has_etcd_flags(&self) -> bool {
        self.cluster.bootstrap == Bootstrap::EtcdFlags
    }

    async fn join_with_tokens(&mut self, delay: Option<Duration>) {
        // The administrator uses the certificates of the first machine.
        symlink("n1/certs", self.cluster.path("certs")).unwrap();
        for i in 0..self.initial {
            let how = match i {
                0 => "--new".to_owned(),
                _ => self.cluster.token().await.join(" "),
            };
            self.start_node_with(i, &format!("quicraft node {how}"));
            self.cluster.until_voters(i + 1).await;
        }
        self.until_settled(self.initial).await;
        if let Some(delay) = delay {
            self.kill_all();
            let configs: Vec<_> =
                (0..self.initial).map(|i| self.node_dir(i).join("node.toml")).collect();
            self.cluster.insert_relay(delay, &configs);
        }
    }

    fn new(cluster: Cluster, initial: usize, extra: String) -> Deployment {
        let deployment = Deployment {
            http: (0..cluster.len()).map(|_| free_address()).collect(),
            extra,
            excluded: Vec::new(),
            log_offsets: vec![0; cluster.len()],
            mounts: Vec::new(),
            initial,
            env: etcd_flags::variables(&cluster.path("")),
            mismatches: Vec::new(),
            repairs: Vec::new(),
            cluster,
        };
        fs::create_dir(deployment.bin_dir()).unwrap();
        (0..deployment.cluster.len()).for_each(|i| fs::create_dir(deployment.node_dir(i)).unwrap());
        symlink(&deployment.cluster.binary, deployment.bin_dir().join("quicraft")).unwrap();
        deployment
    }

    /// The settings of node `i` other than its name and its QUIC addresses, as TOML.
    fn settings(&self, i: usize) -> String {
        let Deployment { http, extra, .. } = self;
        let segment = if extra.contains("segment =") { "" } else { "segment = \"1MiB\"\n" };
        // A 1 s election timeout avoids spurious elections on a busy machine.
        format!(
            "data = \"data\"\nhttp_listen = \"{}\"\nelection_timeout = \"1s\"\n{segment}{extra}",
            http[i]
        )
    }

    /// Creates the files that node `i` needs for its first start.
    fn prepare_node(&self, i: usize) {
        let cluster = &self.cluster;
        let dir = self.node_dir(i);
        if self.has_etcd_flags() {
            return fs::create_dir(dir.join("data")).unwrap();
        }
        symlink("../certs", dir.join("certs")).unwrap();
        let mut text = format!(
            "name = \"n{}\"\npeer_listen = \"{}\"\nclient_listen = \"{}\"\n{}",
            i + 1,
            cluster.peer_endpoint(i),
            cluster.endpoint(i),
            self.settings(i),
        );
        let members = if i < self.initial { 0..self.initial } else { i..i + 1 };
        text.extend(members.map(|member| cluster.member_entry(member)));
        fs::write(dir.join("node.toml"), text).unwrap();
        if i < self.initial {
            assert!(self.command(&dir, "quicraft node --init").status().unwrap().success());
        }
    }

    fn kill_all(&mut self) {
        for i in 0..self.cluster.len() {
            if self.cluster.is_running(i) {
                self.cluster.kill9(i);
            }
        }
    }

    /// The directory of node `i`, which stands in for its machine.
    pub fn node_dir(&self, i: usize) -> PathBuf {
        self.cluster.path(&format!("n{}", i + 1))
    }

    /// The path of `wal` or `snapshots` in the data directory of node `i`.
    pub fn data_path(&self, i: usize, name: &str) -> PathBuf {
        let data = if self.has_etcd_flags() { "data/member/quicraft" } else { "data" };
        self.node_dir(i).join(data).join(name)
    }

    /// The directory that comes first on the `PATH` of every command.
    pub fn bin_dir(&self) -> PathBuf {
        self.cluster.path("bin")
    }

    /// Builds a shell command that runs `line` in `dir`.
    pub fn command(&self, dir: &Path, line: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        clear_env(&mut command);
        let path = std::env::var("PATH").unwrap_or_default();
        // Use `exec` for a single command, so that signals reach the command and not the shell.
        let exec = if line.contains("&&") { "" } else { "exec " };
        command.args(["-c", &format!("{exec}{line}")]);
        command.env("PATH", format!("{}:{path}", self.bin_dir().display()));
        command.envs(self.env.iter().cloned());
        command.current_dir(dir).stdin(Stdio::null());
        command
    }

    /// The command line with which an operator normally starts node `i`.
    pub fn start_line(&self, i: usize) -> String {
        if !self.has_etcd_flags() {
            return "quicraft node".to_owned();
        }
        format!("env {}", self.cluster.etcd_arguments(i, self.initial, &self.settings(i)).join(" "))
    }

    pub fn start_node(&mut self, i: usize) {
        self.start_node_with(i, &self.start_line(i));
    }

    /// Starts node `i` with the given command line. On a machine without a `node.toml`, adds the
    /// flags that let several nodes share one host.
    pub fn start_node_with(&mut self, i: usize, line: &str) {
        let mut line = line.to_owned();
        if !self.has_etcd_flags() && !self.node_dir(i).join("node.toml").exists() {
            line = [line, self.cluster.first_start_flags(i, &self.settings(i)).join(" ")].join(" ");
        }
        self.log_offsets[i] = self.cluster.log(i).len();
        let mut command = self.command(&self.node_dir(i), &line);
        self.cluster.spawn_command(i, command.stdout(Stdio::null()));
    }

    /// Waits until the cluster consists of this number of voters, all at the highest feature level
    /// and with the leader's entire log applied and durable. `until_voters` already returns during
    /// joint consensus, when the loss of one node can still cost the quorum.
    pub async fn until_settled(&self, voters: usize) {
        until("a settled cluster", async || {
            let status = self.cluster.cli(&["status", "-o", "json"]);
            let status: Json = serde_json::from_slice(&status.stdout).ok()?;
            let nodes = status["nodes"].as_array()?;
            let leader = nodes.iter().find(|node| node["role"] == "leader")?;
            let last = leader["last_log_index"].as_u64()?;
            let is_settled = |node: &Json| {
                node["kind"] == "voter"
                    && node["level"] == Levels::OWN.highest.0
                    && node["applied_index"] == last
                    && node["durable_index"] == last
            };
            (nodes.len() == voters && nodes.iter().all(is_settled)).then_some(())
        })
        .await;
    }

    /// Runs a command line to completion.
    pub fn exec(&self, dir: &Path, line: &str) -> Output {
        self.command(dir, line).output().unwrap()
    }

    /// Runs a command line on a pseudo-terminal wide enough to avoid wrapping. Returns its output.
    pub fn exec_on_terminal(&self, line: &str) -> String {
        let line = format!("script -qec 'stty cols 400; exec {line}' /dev/null");
        let mut command = self.command(&self.cluster.path(""), &line);
        command.env("SHELL", "/bin/sh").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // Keep standard input open: otherwise `script` sends an EOF character to the terminal.
        let input = child.stdin.take();
        let output = child.wait_with_output().unwrap();
        drop(input);
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs a command line until it prints something, then stops it with SIGTERM.
    pub fn exec_and_interrupt(&self, dir: &Path, line: &str) -> Output {
        use std::io::Read;
        let mut command = self.command(dir, line);
        let mut child: Child =
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut first = [0];
        let _ = child.stdout.as_mut().unwrap().read(&mut first);
        let _ = kill_process(Pid::from_child(&child), Signal::TERM);
        child.wait_with_output().unwrap()
    }

    pub async fn pause(&mut self, i: usize) {
        self.cluster.pause(i).await;
        self.exclude(i);
    }

    pub fn resume(&mut self, i: usize) {
        self.cluster.resume(i);
        self.include(i);
    }

    /// Stops querying node `i` for its findings.
    pub fn exclude(&mut self, i: usize) {
        self.excluded.push(i);
    }

    pub fn include(&mut self, i: usize) {
        self.excluded.retain(|other| *other != i);
    }

    /// Returns the nodes that are running and not excluded.
    pub fn reachable(&mut self) -> Vec<usize> {
        let running: Vec<usize> =
            (0..self.cluster.len()).filter(|i| self.cluster.is_running(*i)).collect();
        running.into_iter().filter(|i| !self.excluded.contains(i)).collect()
    }

    /// Connects a client to all nodes, with the given request timeout.
    pub async fn client_with_timeout(&self, timeout: Duration) -> Client {
        let endpoints = (0..self.cluster.len()).map(|i| self.cluster.endpoint(i)).collect();
        self.cluster.client_for(endpoints, timeout).await
    }

    /// Kills n3, and writes `keys` values of 100 kB so that n3 needs a snapshot from the leader n1.
    /// The last 25% of the values must exceed the longest snapshot interval, 4 × `snapshot_after`.
    pub async fn leave_n3_behind(&mut self, client: &Client, keys: usize) {
        self.cluster.kill9(2);
        self.cluster.until_inactive(2).await;
        // The leader purges its log only up to the older of two snapshots.
        for batch in [0..keys * 3 / 4, keys * 3 / 4..keys] {
            let before = client.status(1).await.unwrap().last_log_index;
            for key in batch {
                client.put(format!("key{key}"), incompressible(100_000)).await.unwrap();
            }
            until("a new snapshot", async || {
                client.status(1).await.ok().filter(|status| status.snapshot_index > before)
            })
            .await;
        }
    }

    pub fn relay(&self) -> &Relay {
        self.cluster.relay.as_ref().unwrap()
    }

    /// Moves a node's data directory onto a small, dedicated tmpfs. Requires root.
    pub fn mount_tmpfs(&mut self, i: usize, mebibytes: u64) {
        let data = self.node_dir(i).join("data");
        let aside = data.with_extension("aside");
        fs::rename(&data, &aside).unwrap();
        fs::create_dir(&data).unwrap();
        let size = format!("size={mebibytes}M");
        let mounted =
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "none"]).arg(&data).output();
        assert!(mounted.as_ref().is_ok_and(|output| output.status.success()), "{mounted:?}");
        self.mounts.push(data.clone());
        let copied = Command::new("cp").arg("-a").arg(aside.join(".")).arg(&data).status();
        assert!(copied.unwrap().success());
    }

    /// Fills the disk of node `i`, leaving `spare` bytes free.
    pub fn fill(&self, i: usize, spare: u64) {
        let mut file = self.filler_file(i);
        fill(&mut file);
        let bytes = file.metadata().unwrap().len();
        file.set_len(bytes.saturating_sub(spare)).unwrap();
    }

    /// Keeps the disks of these nodes full until the returned guard is dropped.
    pub fn keep_full(&self, nodes: &[usize]) -> DiskFiller {
        let mut files: Vec<_> = nodes.iter().map(|&i| self.filler_file(i)).collect();
        files.iter_mut().for_each(fill);
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(FILL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                files.iter_mut().for_each(fill);
            }
        });
        DiskFiller { stop: Some(stop), thread: Some(thread) }
    }

    fn filler_file(&self, i: usize) -> File {
        let path = self.node_dir(i).join("data/filler");
        File::options().create(true).append(true).open(path).unwrap()
    }

    pub fn free(&self, i: usize) {
        let path = self.node_dir(i).join("data/filler");
        // Truncation frees the space even if a starting child process has inherited a descriptor.
        let _ = File::options().write(true).truncate(true).open(&path);
        let _ = fs::remove_file(path);
    }
}

fn fill(file: &mut File) {
    while file.write_all(&[0; 4096]).is_ok() {}
}

/// A thread that repeatedly takes all free space on the disks of all nodes.
pub struct DiskFiller {
    stop: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for DiskFiller {
    fn drop(&mut self) {
        self.stop = None;
        self.thread.take().unwrap().join().unwrap();
    }
}

/// Interval between refills. It is shorter than the WAL's retry interval on a full disk.
const FILL_INTERVAL: Duration = Duration::from_millis(5);

impl Drop for Deployment {
    fn drop(&mut self) {
        self.kill_all();
        for mount in &self.mounts {
            let _ = Command::new("umount").arg("-l").arg(mount).output();
        }
    }
}
