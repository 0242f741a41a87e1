//! An additional node that joins a test cluster.

use std::fs::{self};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use quicraft::pki::{Authority, Issue};

use crate::bootstrap::{certs_name, native_flags};
use crate::etcd_flags::add_settings;
use crate::{Bootstrap, Cluster, POLL, Process, WAIT_TIMEOUT, clear_env, free_ports, until};

/// Runs a node that is expected to exit, and returns its output. A node that is still running after
/// the timeout is killed, so that the test fails instead of hanging.
pub fn run_until_exit(command: &mut Command) -> Output {
    let mut node = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let deadline = Instant::now() + 2 * WAIT_TIMEOUT;
    while node.try_wait().unwrap().is_none() && Instant::now() < deadline {
        std::thread::sleep(POLL);
    }
    // Has no effect if the node has already exited.
    node.kill().unwrap();
    node.wait_with_output().unwrap()
}

/// A node process that is not one of the initial members of its [`Cluster`].
pub struct Joiner<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    process: Option<Process>,
    /// With etcd's flags, the flag that lists the members.
    initial_cluster: String,
    /// The node's client port and peer port.
    pub ports: (u16, u16),
}

impl<'a> Joiner<'a> {
    /// Writes a configuration without a member list, and issues the node's certificate. In a
    /// cluster that was created with join tokens, the first `--join` uses a token instead.
    pub fn prepare(cluster: &'a Cluster, name: &'static str) -> Joiner<'a> {
        if cluster.bootstrap == Bootstrap::Configuration {
            let authority = Authority::load(&cluster.path("certs")).unwrap();
            authority.issue_node(name, &["127.0.0.1".to_owned()], Issue::default()).unwrap();
        }
        let initial_cluster = cluster.initial_cluster_flag(cluster.len());
        let mut joiner = Joiner { cluster, name, process: None, initial_cluster, ports: (0, 0) };
        joiner.configure(free_ports(1)[0]);
        joiner.initial_cluster += &format!(",{name}={}", joiner.peer_address());
        joiner
    }

    /// Writes the node's configuration with the given client and peer ports.
    pub fn configure(&mut self, (client, peer): (u16, u16)) {
        let name = self.name;
        let certs = certs_name(self.cluster.bootstrap, name);
        let text = format!(
            "name = \"{name}\"\ndata = \"data/{name}\"\ncerts = \"{certs}\"\nsegment = \"4MiB\"\n\
             client_listen = \"127.0.0.1:{client}\"\npeer_listen = \"127.0.0.1:{peer}\"\n"
        );
        fs::write(self.cluster.path(&format!("{name}.toml")), text).unwrap();
        self.ports = (client, peer);
    }

    /// Builds the `quicraft node` command for this node.
    pub fn command(&self, flags: &[&str]) -> Command {
        let mut command = Command::new(&self.cluster.binary);
        clear_env(&mut command);
        command.args(["node", "--config", &format!("{}.toml", self.name)]).args(flags);
        let is_enrolled = self.cluster.certs_of(self.name).exists();
        if flags.contains(&"--join") && !is_enrolled {
            command.args(&self.cluster.try_token().expect("no join token")[2..]);
        }
        command.current_dir(self.cluster.path("")).stdin(Stdio::null());
        command
    }

    /// Starts the node, appending its standard error to its log file.
    pub fn spawn(&mut self, flags: &[&str]) {
        self.spawn_command(self.command(flags));
    }

    /// Adds the node to the cluster as its mode requires, and starts it with these TOML settings.
    pub async fn join(&mut self, settings: &str) {
        if self.cluster.bootstrap == Bootstrap::EtcdFlags {
            self.add(&[]).await;
        }
        self.spawn_joining(settings);
    }

    /// Runs `quicraft member add` for the node, with these flags.
    pub async fn add(&mut self, flags: &[&str]) {
        let peer = self.peer_address();
        let args =
            [&["member", "add", self.name, "--peer", &peer, "--timeout=30s"], flags].concat();
        let add = async || Some(self.cluster.cli(&args)).filter(|it| it.status.success());
        let printed = String::from_utf8(until("member add", add).await.stdout).unwrap();
        if let Some(list) =
            printed.split_whitespace().skip_while(|it| *it != "--initial-cluster").nth(1)
        {
            self.initial_cluster = format!("--initial-cluster={}", list.trim_matches('\''));
        }
    }

    /// Starts the node with the flags that join through the first node, and these TOML settings.
    pub fn spawn_joining(&mut self, settings: &str) {
        if self.cluster.bootstrap != Bootstrap::EtcdFlags {
            let mut command = self.command(&["--join", &self.cluster.endpoint(0)]);
            command.args(native_flags(settings));
            return self.spawn_command(command);
        }
        let (name, peer) = (self.name, self.peer_address());
        let mut words = self.cluster.member_arguments(name, self.ports);
        words.push(format!("--initial-advertise-peer-urls={peer}"));
        words.push(self.initial_cluster.clone());
        add_settings(&mut words, &format!("data = 'data/{name}'\nsegment = '4MiB'\n{settings}"));
        let mut command = self.cluster.command_of("env");
        command.args(words).arg("--initial-cluster-state=existing").stdin(Stdio::null());
        self.spawn_command(command);
    }

    /// Starts a node that has joined. With etcd's flags, the command line stays the same.
    pub fn restart(&mut self) {
        match self.cluster.bootstrap {
            Bootstrap::EtcdFlags => self.spawn_joining(""),
            _ => self.spawn(&[]),
        }
    }

    pub fn process(&mut self) -> &mut Process {
        self.process.as_mut().unwrap()
    }

    fn peer_address(&self) -> String {
        self.cluster.member_address(format!("127.0.0.1:{}", self.ports.1))
    }

    fn spawn_command(&mut self, mut command: Command) {
        let log = self.cluster.path(&format!("{}.log", self.name));
        self.process = Some(Process::spawn(&mut command, &log));
    }

    /// Kills the node with SIGKILL.
    pub fn kill9(&mut self) {
        self.process().kill9();
    }

    /// Waits for the node to exit. Returns its exit code and its logs.
    pub async fn wait(&mut self) -> (Option<i32>, String) {
        let process = self.process();
        (process.exit().await.code(), process.log())
    }
}
