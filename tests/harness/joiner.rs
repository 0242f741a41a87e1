//! An additional node that joins a test cluster.

use std::fs::{self};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use quicraft::pki::{Authority, Issue};

use super::bootstrap::certs_name;
use super::{Bootstrap, Cluster, POLL, Process, WAIT_TIMEOUT, clear_env, free_ports};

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
        let mut joiner = Joiner { cluster, name, process: None, ports: (0, 0) };
        joiner.configure(free_ports(1)[0]);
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
        let log = self.cluster.path(&format!("{}.log", self.name));
        self.process = Some(Process::spawn(&mut self.command(flags), &log));
    }

    /// Kills the node with SIGKILL.
    pub fn kill9(&mut self) {
        self.process.as_mut().unwrap().kill9();
    }

    /// Waits for the node to exit. Returns its exit code and its logs.
    pub async fn wait(&mut self) -> (Option<i32>, String) {
        let process = self.process.as_mut().unwrap();
        (process.exit().await.code(), process.log())
    }
}
