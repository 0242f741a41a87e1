//! Starts and stops the servers of each system. Their data is kept between rounds.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use tokio::time::sleep;

use crate::peer::{Connection, Peer};

/// Paths of the server binaries.
#[derive(Clone, Debug)]
pub struct Binaries {
    pub quicraft: PathBuf,
    pub etcd: PathBuf,
    pub redis: PathBuf,
}

impl Binaries {
    pub fn of(&self, peer: Peer) -> &Path {
        match peer {
            Peer::Quicraft | Peer::EtcdPort => &self.quicraft,
            Peer::Etcd => &self.etcd,
            Peer::Redis => &self.redis,
        }
    }

    /// Returns the first line of `--version`, or an error that explains how to install the binary.
    pub fn version(&self, peer: Peer) -> Result<String> {
        let hint = match peer {
            Peer::Quicraft | Peer::EtcdPort => "run cargo build --release in the project root",
            Peer::Etcd => "benches/peers/run builds it with Go, or pass --etcd PATH",
            Peer::Redis => "apt-get install redis-server, or --redis PATH",
        };
        let program = self.of(peer);
        let output = Command::new(program).arg("--version").output();
        let output = output.with_context(|| {
            format!("{} is missing ({}): {hint}", peer.name(), program.display())
        })?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok(text.lines().next().unwrap_or_default().trim().to_owned())
    }
}

/// The number of servers, and their non-default settings.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Number of nodes. Ignored for Redis, which always runs one server.
    pub nodes: u16,
    /// Whether to enable lease reads, which only Quicraft supports.
    pub leases: bool,
    /// Whether Redis persists to an RDB file instead of its append-only file.
    pub rdb: bool,
    /// Whether to raise the store size limits to many gigabytes.
    pub large: bool,
}

impl Setup {
    /// The three-node setup used for the throughput scenarios.
    pub const CLUSTER: Setup = Setup { nodes: 3, leases: false, rdb: false, large: false };
}

/// The running servers of one system. Dropping this value stops them.
pub struct Servers {
    pub peer: Peer,
    setup: Setup,
    /// The servers' working directory.
    pub dir: PathBuf,
    /// The servers' client addresses.
    pub addresses: Vec<String>,
    children: Vec<Child>,
}

impl Servers {
    /// Starts the servers and waits until a write succeeds.
    pub async fn start(
        (peer, setup): (Peer, Setup),
        binaries: &Binaries,
        work: &Path,
        port: u16,
    ) -> Result<Servers> {
        let running = Servers::spawn_all((peer, setup), binaries, work, port)?;
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let attempt = async { Connection::open(&running).await?.put("ready", b"yes").await };
            match attempt.await {
                Ok(()) => return Ok(running),
                Err(error) if Instant::now() > deadline => {
                    let log = running.dir.join("log");
                    bail!("{} did not become ready: {error}; see {}", peer.name(), log.display());
                }
                Err(_) => sleep(Duration::from_millis(100)).await,
            }
        }
    }

    /// Starts the servers without waiting for them to become ready.
    pub fn spawn_all(
        (peer, setup): (Peer, Setup),
        binaries: &Binaries,
        work: &Path,
        port: u16,
    ) -> Result<Servers> {
        let dir = work.join(format!("{peer:?}"));
        fs::create_dir_all(&dir)?;
        let (addresses, children) = (Vec::new(), Vec::new());
        let mut running = Servers { peer, setup, dir, addresses, children };
        match peer {
            Peer::Quicraft | Peer::EtcdPort => running.start_quicraft(binaries, port)?,
            Peer::Etcd => running.start_etcd(binaries, port + 200)?,
            Peer::Redis => running.start_redis(binaries, port + 300)?,
        }
        Ok(running)
    }

    /// The PIDs of the server processes, excluding supervisors.
    pub fn pids(&self) -> Vec<u32> {
        let spawned = self.children.iter().map(Child::id);
        spawned
            .flat_map(|pid| {
                let path = format!("/proc/{pid}/task/{pid}/children");
                let text = fs::read_to_string(path).unwrap_or_default();
                let descendants: Vec<u32> = text.split_whitespace().flat_map(str::parse).collect();
                if descendants.is_empty() { vec![pid] } else { descendants }
            })
            .collect()
    }

    /// Stops the servers with SIGTERM, and waits for them to exit.
    pub fn stop(&mut self) {
        for child in &self.children {
            let _ = Command::new("kill").args(["-TERM", &child.id().to_string()]).status();
        }
        for child in &mut self.children {
            let _ = child.wait();
        }
        self.children.clear();
    }

    fn start_quicraft(&mut self, binaries: &Binaries, port: u16) -> Result<()> {
        let nodes = self.setup.nodes;
        let address = |i| match self.peer {
            Peer::EtcdPort => format!("https://127.0.0.1:{}", port + i - ETCD_PORT_OFFSET),
            _ => format!("127.0.0.1:{}", port + i),
        };
        self.addresses = (0..nodes).map(address).collect();
        for i in 1..=nodes {
            // The configuration files exist only after the first start.
            let path = self.dir.join(format!("data/n{i}.toml"));
            if let Ok(mut text) = fs::read_to_string(&path) {
                for (line, is_set) in [(LEASES, self.setup.leases), (LARGE, self.setup.large)] {
                    text = text.replace(line, "");
                    text.insert_str(0, if is_set { line } else { "" });
                }
                fs::write(&path, text)?;
            }
        }
        let mut command = Command::new(&binaries.quicraft);
        command.args(["cluster", "-n", &nodes.to_string(), "--base-port", &port.to_string()]);
        self.spawn(command)
    }

    fn start_etcd(&mut self, binaries: &Binaries, port: u16) -> Result<()> {
        let peer_url = |i: u16| format!("http://127.0.0.1:{}", port + 50 + i);
        let cluster: Vec<_> =
            (0..self.setup.nodes).map(|i| format!("e{i}={}", peer_url(i))).collect();
        for i in 0..self.setup.nodes {
            let client_url = format!("http://127.0.0.1:{}", port + i);
            let (name, peer_url) = (format!("e{i}"), peer_url(i));
            let urls = [&*peer_url, &*client_url];
            let command = etcd_command(binaries, &name, urls, &cluster.join(","), self.setup.large);
            self.addresses.push(client_url);
            self.spawn(command)?;
        }
        Ok(())
    }

    fn start_redis(&mut self, binaries: &Binaries, port: u16) -> Result<()> {
        self.addresses = vec![format!("127.0.0.1:{port}")];
        let mut command = Command::new(&binaries.redis);
        command.args(["--port", &port.to_string(), "--bind", "127.0.0.1"]);
        if self.setup.rdb {
            // With a save point configured, Redis saves on shutdown.
            command.args(["--save", "3600 1"]);
            // With the default limit, the full sync of a large replica restarts endlessly.
            command.args(["--client-output-buffer-limit", "replica 0 0 0"]);
        } else {
            command.args(["--save", "", "--appendonly", "yes", "--appendfsync", "always"]);
        }
        self.spawn(command)
    }

    /// Starts an additional server, which `stop` also stops.
    pub fn spawn(&mut self, mut command: Command) -> Result<()> {
        let log = File::options().create(true).append(true).open(self.dir.join("log"))?;
        command.current_dir(&self.dir).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
        self.children.push(child);
        Ok(())
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        // Shut down gracefully, so that the next round needs no crash recovery.
        self.stop();
    }
}

/// Builds the command that starts an etcd member with the given peer and client URLs.
pub fn etcd_command(
    binaries: &Binaries,
    name: &str,
    [peer_url, client_url]: [&str; 2],
    cluster: &str,
    is_large: bool,
) -> Command {
    let mut command = Command::new(&binaries.etcd);
    command.args(["--name", name, "--data-dir", &format!("{name}.etcd")]);
    command.args(["--listen-client-urls", client_url, "--advertise-client-urls", client_url]);
    command.args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]);
    command.args(["--initial-cluster", cluster, "--log-level", "error"]);
    if is_large {
        command.args(["--quota-backend-bytes", &(24_u64 << 30).to_string()]);
    }
    command
}

const LEASES: &str = "lease_reads = true\n";
pub const LARGE: &str = "store_max = \"24GiB\"\n";
/// Difference between a node's native port and its etcd port in `quicraft cluster`.
const ETCD_PORT_OFFSET: u16 = 7001 - 2379;
/// Timeout for the servers to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(30);
