//! Simulated machines for clusters that are set up with join tokens. Each machine has its own
//! directory, and its own loopback address or network namespace.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::sync_channel;
use std::{fs, thread};

use super::namespaces::Namespaces;
use super::terminal;
use crate::documents::shell;
use crate::{Process, WAIT_TIMEOUT};

/// A set of simulated machines, numbered from 1.
pub struct Machines {
    dir: tempfile::TempDir,
    /// The first three octets of the machines' IPv4 addresses.
    pub net: String,
    /// The machines' network namespaces, or `None` if they use loopback addresses.
    namespaces: Option<Namespaces>,
}

/// A node process that is killed on drop. Its logs are printed if the test fails.
pub struct Node {
    pub process: Process,
    pub dir: PathBuf,
    /// The join command that the node printed for the next machine.
    pub next: String,
}

impl Node {
    /// Runs a command line in `dir`, and appends its standard error to the file `log` there.
    pub fn spawn(dir: &Path, line: &str) -> Node {
        let process = Process::spawn(shell(dir, line).stdout(Stdio::null()), &dir.join("log"));
        Node { process, dir: dir.to_owned(), next: String::new() }
    }

    /// Starts the node again after it has exited.
    pub fn restart(&mut self, line: &str) {
        self.process = Node::spawn(&self.dir, line).process;
    }

    /// Shuts the node down gracefully.
    pub fn stop(&mut self) {
        self.process.signal(rustix::process::Signal::TERM);
        self.process.wait();
    }

    pub fn clear_log(&self) {
        fs::write(self.dir.join("log"), "").unwrap();
    }
}

impl Machines {
    pub fn on_loopback() -> Machines {
        // Use a loopback subnet that differs from those of other tests.
        let net = format!("127.{}.{}", 64 + std::process::id() % 128, next_subnet());
        Machines { dir: tempfile::tempdir().unwrap(), net, namespaces: None }
    }

    /// Creates `count` machines in separate network namespaces, with the manual's addresses.
    ///
    /// # Errors
    /// Fails if the namespaces cannot be created, for example without root privileges.
    pub fn isolated(count: usize) -> Result<Machines, String> {
        let net = "10.0.0".to_owned();
        let namespaces = Namespaces::create(count, "10.0.0")?;
        Ok(Machines { net, namespaces: Some(namespaces), ..Machines::on_loopback() })
    }

    /// Returns the command prefix that runs a command on machine `number`.
    pub fn exec_prefix(&self, number: usize) -> String {
        self.namespaces
            .as_ref()
            .map_or_else(String::new, |namespaces| namespaces.exec_prefix(number))
    }

    /// Moves the calling thread to the network of an isolated machine.
    pub fn enter(&self, number: usize) {
        self.namespaces.as_ref().expect("the machines are not isolated").enter(number);
    }

    /// Limits the traffic to an isolated machine to a rate such as `1mbit`.
    pub fn limit_rate(&self, number: usize, rate: &str) {
        self.namespaces.as_ref().expect("the machines are not isolated").limit_rate(number, rate);
    }

    pub fn machine(&self, number: usize) -> PathBuf {
        let dir = self.dir.path().join(number.to_string());
        fs::create_dir_all(&dir).unwrap();
        dir
    }

    /// Starts a node on a terminal, and waits until it prints the next join command.
    pub fn start(&self, number: usize, line: &str) -> Node {
        let dir = self.machine(number);
        let mut line = line.replace("10.0.0", &self.net);
        if !line.contains("--host") && self.namespaces.is_none() {
            // Set the host explicitly, because all loopback connections share one source address.
            line += &format!(" --host {}.{number}", self.net);
        }
        // Use small segments, because preallocating the default size is slow on some disks.
        let mut command =
            shell(&dir, &format!("exec {}{line} --segment 4MiB", self.exec_prefix(number)));
        let (output, terminal) = terminal::open();
        let process = Process::spawn(command.stdout(terminal), &dir.join("log"));
        // Close this process's copy of the terminal, so that the read ends if the node exits.
        drop(command);
        let output = BufReader::new(output);
        let mut node = Node { process, dir, next: String::new() };
        let (sender, printed) = sync_channel(1);
        thread::spawn(move || sender.send(output.lines().next()));
        let next =
            printed.recv_timeout(WAIT_TIMEOUT).expect("the node should print a join command");
        node.next = next.and_then(Result::ok).unwrap_or_default();
        assert!(node.next.starts_with("quicraft node --join "), "machine {number}: {}", node.next);
        node
    }
}

/// Returns the third octet of a loopback subnet that no other test in this process uses.
fn next_subnet() -> u8 {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

pub fn voters(list: &str) -> usize {
    list.lines().filter(|line| line.contains("voter") || line.contains("leader")).count()
}
