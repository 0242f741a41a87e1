//! The processes of a test cluster: its nodes, and the commands that run against them.

use std::ffi::OsStr;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Output, Stdio};

use quicraft::client::Client;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::bootstrap::native_flags;
use crate::process::{print_log_on_failure, read_log};
use crate::relay::Relay;
use crate::{Bootstrap, Printed, Process, clear_env, etcd_flags, until, until_output};

/// A test cluster. Dropping it kills all its processes. Node indexes start at 0: node 0 is named
/// `n1` and has member ID 1.
pub struct Cluster {
    pub(crate) dir: TempDir,
    pub(crate) extra: String,
    pub(crate) ports: Vec<(u16, u16)>,
    /// The peer addresses from [`Cluster::advertise_peers`].
    pub(crate) advertised: Vec<String>,
    pub(crate) children: Vec<Option<Process>>,
    pub(crate) monitor: Option<Client>,
    /// The relay that carries the traffic between the nodes, if the test uses one.
    pub relay: Option<Relay>,
    /// How the cluster was created.
    pub bootstrap: Bootstrap,
    /// The binary with which nodes are started and commands are run.
    pub binary: PathBuf,
    pub(crate) batch_items: usize,
}

impl Cluster {
    #[expect(clippy::len_without_is_empty, reason = "a cluster is never empty")]
    pub fn len(&self) -> usize {
        self.children.len()
    }

    /// Resolves a path in the cluster's directory, the working directory of all its processes.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Resolves a path among the files of node `i`, such as `wal` or `snapshots`.
    pub fn node_path(&self, i: usize, name: &str) -> PathBuf {
        let subdir = if self.bootstrap == Bootstrap::EtcdFlags { "member/quicraft/" } else { "" };
        self.path(&format!("data/n{}/{subdir}{name}", i + 1))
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
        self.node_command_with(i, "")
    }

    /// Builds the command that starts node `i` with TOML settings that override the cluster's.
    pub fn node_command_with(&self, i: usize, overrides: &str) -> Command {
        let mut command;
        if self.bootstrap == Bootstrap::EtcdFlags {
            let settings = format!("data = 'data/n{}'\n{}", i + 1, self.settings());
            let mut words = self.etcd_arguments(i, self.len(), &settings);
            etcd_flags::add_settings(&mut words, overrides);
            command = Command::new("env");
            command.args(words);
        } else {
            command = Command::new(&self.binary);
            command.arg("node").arg("--config").arg(format!("n{}.toml", i + 1));
            command.args(native_flags(overrides));
        }
        command.current_dir(self.dir.path()).stdin(Stdio::null()).stdout(Stdio::null());
        self.set_env(&mut command);
        command
    }

    fn set_env(&self, command: &mut Command) {
        clear_env(command);
        if self.batch_items > 0 {
            command.env(quicraft::batch_size::VARIABLE, self.batch_items.to_string());
        }
    }

    /// The process ID of node `i`, which must be running.
    pub fn pid(&self, i: usize) -> u32 {
        self.children[i].as_ref().expect("the node is not running").pid()
    }

    /// Whether node `i` was started and has not exited.
    pub fn is_running(&mut self, i: usize) -> bool {
        let exited = self.children[i].as_mut().is_none_or(|child| child.try_exit().is_some());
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
        self.spawn_command(i, self.node_command(i).args(args));
    }

    /// Starts node `i` with TOML settings that override the cluster's.
    pub fn spawn_with_settings(&mut self, i: usize, overrides: &str) {
        self.spawn_command(i, &mut self.node_command_with(i, overrides));
    }

    /// Runs any command as node `i`.
    pub fn spawn_command(&mut self, i: usize, command: &mut Command) {
        assert!(self.children[i].is_none(), "n{} is already running", i + 1);
        self.children[i] = Some(Process::spawn(command, &self.log_path(i)));
    }

    /// Kills node `i` with SIGKILL.
    pub fn kill9(&mut self, i: usize) {
        self.children[i].take().expect("the node is not running").kill9();
    }

    /// Stops node `i` gracefully with SIGTERM, and waits for it to exit.
    pub async fn term(&mut self, i: usize) -> ExitStatus {
        self.signal(i, Signal::TERM);
        self.exit(i).await
    }

    /// Waits for node `i` to exit.
    pub async fn exit(&mut self, i: usize) -> ExitStatus {
        self.children[i].take().expect("the node is not running").exit().await
    }

    pub fn signal(&self, i: usize, signal: Signal) {
        self.children[i].as_ref().expect("the node is not running").signal(signal);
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
        read_log(&self.log_path(i))
    }

    pub fn log_path(&self, i: usize) -> PathBuf {
        self.path(&format!("n{}.log", i + 1))
    }

    /// Runs a `quicraft` command in the cluster's directory, as a user would.
    pub fn cli(&self, args: &[&str]) -> Output {
        self.command().args(args).stdin(Stdio::null()).output().unwrap()
    }

    /// Repeats `quicraft status` with these flags until its result is accepted.
    pub async fn until_status(&self, flags: &[&str], accept: impl Fn(&Printed) -> bool) -> Printed {
        until_output(self.command().arg("status").args(flags), accept).await
    }

    /// Waits until `quicraft status` reports a finding, and returns it.
    pub async fn until_finding(&self, name: &str) -> serde_json::Value {
        let status = self.until_status(&["-o", "json"], |it| it.finding(name).is_some()).await;
        status.finding(name).unwrap()
    }

    /// Builds the command that [`Cluster::cli`] runs, without arguments.
    pub fn command(&self) -> Command {
        self.command_of(&self.binary)
    }

    /// Like [`Cluster::command`] for another program, such as a shell that runs `quicraft`.
    pub fn command_of(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        self.set_env(&mut command);
        command.envs(etcd_flags::variables(self.dir.path())).current_dir(self.dir.path());
        command
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for i in 0..self.len() {
            // A running node prints its log when it is dropped.
            if self.children[i].take().is_none() {
                print_log_on_failure(&self.log_path(i));
            }
        }
    }
}
