//! Starts and stops the nodes of one system on the loopback interface.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustls::ClientConfig;

use crate::args::Args;
use crate::client::{self, Client, Endpoint, Protocol};
use crate::ports::Ports;
use crate::usage::Usage;
use crate::{etcd, floor, protobuf};

/// A column of the results.
pub struct System {
    pub name: String,
    pub program: PathBuf,
    pub kind: Kind,
}

pub enum Kind {
    /// Quicraft, with additional flags for `quicraft node`.
    Quicraft(Vec<String>),
    Etcd,
    Floor,
}

/// A child process that is killed when this value is dropped, or when the benchmark exits.
pub struct Process(Child);

impl Process {
    /// Starts the command in `dir`, and appends its output to the file `log` there.
    pub fn spawn(command: &mut Command, dir: &Path, log: &str) -> Result<Process> {
        let log = File::options().create(true).append(true).open(dir.join(log))?;
        command.current_dir(dir).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // SAFETY: the closure makes one system call, which is allowed between fork and exec.
        unsafe {
            command.pre_exec(|| {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong);
                Ok(())
            });
        }
        Ok(Process(command.spawn().with_context(|| format!("cannot start {command:?}"))?))
    }

    fn stop(&mut self, signal: libc::c_int) -> Result<()> {
        ensure!(self.0.try_wait()?.is_none(), "the process has exited");
        // SAFETY: the call takes no pointers. The child has not been reaped, so the ID is its own.
        unsafe { libc::kill(self.0.id() as libc::pid_t, signal) };
        self.0.wait()?;
        Ok(())
    }

    /// Retries `attempt` until it succeeds. Fails if this process exits first.
    pub fn wait_until<T>(&mut self, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let result = attempt();
            if let Some(status) = self.0.try_wait()? {
                bail!("the server exited with {status}");
            }
            if result.is_ok() || Instant::now() > deadline {
                return result;
            }
            sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The running nodes of one system.
pub struct Cluster<'a> {
    pub system: &'a System,
    pub dir: PathBuf,
    pub ports: Ports,
    /// The TLS configuration of a client with the certificates in `dir`.
    pub certificates: Arc<ClientConfig>,
    pub has_tls: bool,
    /// The numbers of the nodes, the leader first.
    pub order: Vec<usize>,
    commands: Vec<Command>,
    nodes: Vec<Process>,
}

impl<'a> Cluster<'a> {
    /// Starts new nodes in the empty directory `dir`, and waits until each of them serves reads.
    /// Quicraft gets `flags` in addition to the flags of the system.
    pub fn start(
        system: &'a System,
        args: &Args,
        dir: &Path,
        nodes: usize,
        flags: &[String],
    ) -> Result<Cluster<'a>> {
        let ports = Ports(args.port);
        for port in (0..nodes).map(|node| ports.etcd(node)) {
            let free = TcpListener::bind((Ipv4Addr::LOCALHOST, port));
            free.with_context(|| format!("port {port} is in use: choose others with --port"))?;
        }
        let is_quicraft = matches!(system.kind, Kind::Quicraft(_));
        create_certificates(if is_quicraft { &system.program } else { &args.new }, dir, nodes)?;
        let mut cluster = Cluster {
            system,
            dir: dir.to_owned(),
            ports,
            certificates: client::tls_config(&dir.join("certs"))?,
            has_tls: !args.plaintext && !matches!(system.kind, Kind::Floor),
            order: (0..nodes).collect(),
            commands: Vec::new(),
            nodes: Vec::new(),
        };
        for node in 0..nodes {
            let mut command = Command::new(&system.program);
            match &system.kind {
                Kind::Quicraft(own) => {
                    command.args(["node", "--config", &cluster.init_quicraft(node)?]);
                    command.args(flags).args(own)
                }
                Kind::Etcd => command.args(cluster.etcd_flags(node)),
                Kind::Floor => {
                    command.args([format!("--floor-node={node}"), format!("--port={}", args.port)])
                }
            };
            cluster.commands.push(command);
        }
        for node in 0..nodes {
            let process = cluster.spawn(node)?;
            cluster.nodes.push(process);
        }
        (0..nodes).try_for_each(|node| cluster.wait_for_reads(node))?;
        cluster.update_leader()?;
        Ok(cluster)
    }

    /// Writes a node's configuration, initializes its data directory, and returns the file's name.
    fn init_quicraft(&self, node: usize) -> Result<String> {
        let ports = self.ports;
        let mut text = format!(
            "name = 'n{node}'\ndata = 'n{node}'\npeer_listen = '127.0.0.1:{}'\n\
             client_listen = '127.0.0.1:{}'\netcd_listen = '127.0.0.1:{}'\n\
             etcd_tls = '{}'\netcd_progress = '5s'\n",
            ports.peer(node),
            ports.native(node),
            ports.etcd(node),
            if self.has_tls { "mutual" } else { "off" },
        );
        for member in 0..self.order.len() {
            let (id, peer, client) = (member + 1, ports.peer(member), ports.native(member));
            writeln!(text, "[[members]]\nid = {id}\nname = 'n{member}'")?;
            writeln!(text, "peer = '127.0.0.1:{peer}'\nclient = '127.0.0.1:{client}'")?;
        }
        let file = format!("n{node}.toml");
        fs::write(self.dir.join(&file), text)?;
        run(&self.system.program, &self.dir, &["node", "--config", &file, "--init"])?;
        Ok(file)
    }

    /// The flags of an etcd member, with the snapshot and progress settings that kubeadm uses.
    fn etcd_flags(&self, node: usize) -> Vec<String> {
        let peer = |node| self.url(self.ports.peer(node));
        let members = (0..self.order.len()).map(|node| format!("n{node}={}", peer(node)));
        let (client, members) =
            (self.url(self.ports.etcd(node)), Vec::from_iter(members).join(","));
        let mut flags = format!(
            "--name=n{node} --data-dir=n{node} --initial-cluster={members} \
             --listen-client-urls={client} --advertise-client-urls={client} \
             --listen-peer-urls={0} --initial-advertise-peer-urls={0} --log-level=error \
             --snapshot-count=10000 --watch-progress-notify-interval=5s --quota-backend-bytes={1}",
            peer(node),
            32_u64 << 30,
        );
        for side in ["", "peer-"].iter().filter(|_| self.has_tls) {
            flags += &format!(
                " --{side}cert-file=certs/n{node}.crt --{side}key-file=certs/n{node}.key \
                 --{side}trusted-ca-file=certs/ca.crt --{side}client-cert-auth"
            );
        }
        flags.split_whitespace().map(str::to_owned).collect()
    }

    fn spawn(&mut self, node: usize) -> Result<Process> {
        Process::spawn(&mut self.commands[node], &self.dir, &format!("n{node}.log"))
    }

    fn wait_for_reads(&mut self, node: usize) -> Result<()> {
        let endpoint = self.endpoint(node);
        self.nodes[node].wait_until(|| {
            let mut client = Client::connect(&endpoint, 1)?;
            if endpoint.protocol != Protocol::Floor {
                client.call(0, &etcd::get(b"ready"))?;
            }
            Ok(())
        })
    }

    /// Moves the current leader to the front of `order`, and returns its term.
    pub fn update_leader(&mut self) -> Result<u64> {
        if self.is_floor() {
            return Ok(0);
        }
        for position in 0..self.order.len() {
            let mut client = Client::connect(&self.endpoint(self.order[position]), 1)?;
            let status = client.call(0, &etcd::status())?;
            if protobuf::number(&status, &[1, 2]) == protobuf::number(&status, &[4]) {
                self.order.swap(0, position);
                return Ok(protobuf::number(&status, &[6]));
            }
        }
        bail!("the cluster has no leader")
    }

    /// Waits until the nodes have done no background work for the time `quiet`, such as
    /// preallocating the WAL or writing a snapshot.
    pub fn wait_for_idle(&self, quiet: Duration) -> Result<()> {
        let (pids, started) = (self.pids(), Instant::now());
        let mut busy_at = started;
        loop {
            let before = Usage::of(&pids)?;
            sleep(Duration::from_millis(100));
            let usage = before.until_now(&pids)?;
            let cores = usage.total_us() / usage.elapsed.as_micros() as f64;
            if cores > IDLE_CORES_MAX || usage.written_bytes > IDLE_BYTES_MAX {
                busy_at = Instant::now();
            } else if busy_at.elapsed() >= quiet {
                return Ok(());
            }
            ensure!(started.elapsed() < START_TIMEOUT, "the nodes stay busy without any load");
        }
    }

    /// Stops a follower with `signal`, and returns the time from its start until it serves reads.
    pub fn restart_follower(&mut self, signal: libc::c_int) -> Result<Duration> {
        let node = self.follower_number();
        self.nodes[node].stop(signal).with_context(|| format!("cannot stop node {node}"))?;
        let started = Instant::now();
        self.nodes[node] = self.spawn(node)?;
        self.wait_for_reads(node)?;
        Ok(started.elapsed())
    }

    /// Shuts the nodes down gracefully, so that an instrumented binary writes its profile.
    pub fn stop(mut self) -> Result<()> {
        if !matches!(self.system.kind, Kind::Quicraft(_)) {
            return Ok(());
        }
        self.nodes.iter_mut().try_for_each(|node| node.stop(libc::SIGTERM))
    }

    pub fn is_floor(&self) -> bool {
        matches!(self.system.kind, Kind::Floor)
    }

    pub fn leader(&self) -> Endpoint {
        self.endpoint(self.order[floor::LEADER])
    }

    /// The endpoint of a follower, or of the only node.
    pub fn follower(&self) -> Endpoint {
        self.endpoint(self.follower_number())
    }

    fn follower_number(&self) -> usize {
        *self.order.get(1).unwrap_or(&self.order[0])
    }

    fn endpoint(&self, node: usize) -> Endpoint {
        let tls = self.has_tls.then(|| Arc::clone(&self.certificates));
        let protocol = if self.is_floor() { Protocol::Floor } else { Protocol::Http2 };
        Endpoint { port: self.ports.etcd(node), tls, protocol }
    }

    /// The client URLs of all nodes, separated by commas.
    pub fn urls(&self) -> String {
        Vec::from_iter(self.order.iter().map(|&node| self.url(self.ports.etcd(node)))).join(",")
    }

    fn url(&self, port: u16) -> String {
        format!("{}://127.0.0.1:{port}", if self.has_tls { "https" } else { "http" })
    }

    /// The process IDs of the nodes, the leader first.
    pub fn pids(&self) -> Vec<u32> {
        self.order.iter().map(|&node| self.nodes[node].0.id()).collect()
    }
}

fn create_certificates(quicraft: &Path, dir: &Path, nodes: usize) -> Result<()> {
    run(quicraft, dir, &["cert", "init"])?;
    run(quicraft, dir, &["cert", "client", "--role", "admin"])?;
    for node in 0..nodes {
        run(quicraft, dir, &["cert", "node", &format!("n{node}"), "--host", "127.0.0.1"])?;
    }
    Ok(())
}

/// Runs a program to completion in `dir`, and returns its standard output.
pub fn run(program: &Path, dir: &Path, arguments: &[&str]) -> Result<String> {
    let name = format!("{} {}", program.display(), arguments.join(" "));
    let output = Command::new(program).args(arguments).current_dir(dir).output();
    let output = output.with_context(|| format!("cannot run {name}"))?;
    ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Nodes without background work use less CPU than this together, and write less in 100 ms.
const IDLE_CORES_MAX: f64 = 0.5;
const IDLE_BYTES_MAX: f64 = 256.0 * 1024.0;
