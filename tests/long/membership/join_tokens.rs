//! Setting up a cluster with join tokens, as described in `docs/machines.md`. Each simulated
//! machine has its own directory and loopback address.
//!
//! Modes: native only, because Quicraft's CA and join tokens do not exist with etcd's flags.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;

use harness::documents::{blocks, run, run_until, shell, until_durable};
use harness::{Process, WAIT_TIMEOUT};

use crate::namespaces::Namespaces;

const PAGE: &str = include_str!("../../docs/machines.md");

/// A set of simulated machines, numbered from 1.
pub(crate) struct Machines {
    dir: tempfile::TempDir,
    /// The first three octets of the machines' IPv4 addresses.
    pub(crate) net: String,
    /// The machines' network namespaces, or `None` if they use loopback addresses.
    namespaces: Option<Namespaces>,
}

/// A node process that is killed on drop. Its logs are printed if the test fails.
pub(crate) struct Node {
    pub(crate) process: Process,
    pub(crate) dir: PathBuf,
    /// The join command that the node printed for the next machine.
    pub(crate) next: String,
}

impl Node {
    /// Runs a command line in `dir`, and appends its standard error to the file `log` there.
    pub(crate) fn spawn(dir: &Path, line: &str) -> Node {
        let process = Process::spawn(shell(dir, line).stdout(Stdio::null()), &dir.join("log"));
        Node { process, dir: dir.to_owned(), next: String::new() }
    }

    /// Starts the node again after it has exited.
    pub(crate) fn restart(&mut self, line: &str) {
        self.process = Node::spawn(&self.dir, line).process;
    }

    pub(crate) fn clear_log(&self) {
        fs::write(self.dir.join("log"), "").unwrap();
    }
}

impl Machines {
    pub(crate) fn new() -> Machines {
        // Use a loopback subnet that differs from those of other tests.
        let net = format!("127.{}.{}", 64 + std::process::id() % 128, next_subnet());
        Machines { dir: tempfile::tempdir().unwrap(), net, namespaces: None }
    }

    /// Creates `count` machines in separate network namespaces, with the manual's addresses.
    ///
    /// # Errors
    /// Fails if the namespaces cannot be created, for example without root privileges.
    pub(crate) fn isolated(count: usize) -> Result<Machines, String> {
        let net = "10.0.0".to_owned();
        let namespaces = Namespaces::create(count, "10.0.0")?;
        Ok(Machines { net, namespaces: Some(namespaces), ..Machines::new() })
    }

    /// Returns the command prefix that runs a command on machine `number`.
    pub(crate) fn exec_prefix(&self, number: usize) -> String {
        self.namespaces
            .as_ref()
            .map_or_else(String::new, |namespaces| namespaces.exec_prefix(number))
    }

    pub(crate) fn machine(&self, number: usize) -> PathBuf {
        let dir = self.dir.path().join(number.to_string());
        fs::create_dir_all(&dir).unwrap();
        dir
    }

    /// Starts a node and waits until it prints the join command for the next machine.
    pub(crate) fn start(&self, number: usize, line: &str) -> Node {
        let dir = self.machine(number);
        let mut line = line.replace("10.0.0", &self.net);
        if !line.contains("--host") && self.namespaces.is_none() {
            // Set the host explicitly, because all loopback connections share one source address.
            line += &format!(" --host {}.{number}", self.net);
        }
        // Use small segments, because preallocating the default size is slow on some disks.
        let mut command =
            shell(&dir, &format!("exec {}{line} --segment 4MiB", self.exec_prefix(number)));
        let mut process = Process::spawn(command.stdout(Stdio::piped()), &dir.join("log"));
        let output = BufReader::new(process.take_stdout());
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

pub(crate) fn voters(list: &str) -> usize {
    list.lines().filter(|line| line.contains("voter") || line.contains("leader")).count()
}

/// Returns the join token in a command line, which is its last word.
fn token(line: &str) -> &str {
    line.split(' ').next_back().unwrap()
}

#[test]
fn three_commands_create_a_cluster_and_a_fourth_enrolls_a_client() {
    let machines = Machines::new();
    let first = machines.start(1, blocks(PAGE, "sh")[0][0]);
    let documented = blocks(PAGE, "text")[0][0].replace("10.0.0", &machines.net);
    assert!(
        first.next.starts_with(documented.trim_end_matches('…')),
        "{} is not {documented}",
        first.next
    );
    let second = machines.start(2, &first.next);
    let mut third = machines.start(3, &second.next);
    let admin = machines.machine(1);
    run_until(&admin, "quicraft member list", |list| voters(list) == 3);
    run_until(&admin, "quicraft put greeting hello", |_| true);

    // A join token is single-use.
    let (joined, output) =
        run(&machines.machine(4), &format!("{} --host {}.4", first.next, machines.net));
    assert!(!joined && output.contains("already used by another machine"), "{output}");

    // Running the original join command again restarts the node, even after a crash.
    third.process.kill9();
    let line = format!("exec {} --host {}.3", second.next, machines.net);
    third.clear_log();
    third.restart(&line);
    run_until(&admin, "quicraft status --check", |_| true);

    let (ok, line) = run(&admin, "quicraft token client app --role readonly 2>/dev/null");
    assert!(ok && line.starts_with("quicraft login "), "{line}");
    let laptop = machines.machine(9);
    // Any node accepts the token.
    let (ok, output) = run(&laptop, &line.replace(".1:7001", ".2:7001"));
    assert!(ok && output.starts_with("certs/app.crt\n"), "{output}");
    assert_eq!(run_until(&laptop, "quicraft get greeting --name app", |_| true), "hello");
    let (written, output) = run(&laptop, "quicraft put greeting bye --name app");
    assert!(!written && output.contains("readonly"), "{output}");
    let endpoints = fs::read_to_string(laptop.join("certs/client.toml")).unwrap();
    assert_eq!(endpoints.matches(&machines.net).count(), 3, "{endpoints}");
}

#[test]
fn an_invalid_token_is_rejected_with_a_reason_and_changes_nothing() {
    let machines = Machines::new();
    let first = machines.start(1, blocks(PAGE, "sh")[0][0]);
    let admin = machines.machine(1);
    let other = machines.machine(2);
    let refused = |dir: &Path, line: &str, reason: &str| {
        let (ok, output) = run(dir, line);
        assert!(!ok && output.contains(reason), "{line}: {output}");
        assert!(!dir.join("node.toml").exists() && !dir.join("certs/ca.crt").exists(), "{line}");
    };
    let good = token(&first.next);
    let join = |token: &str| first.next.replace(good, token);
    refused(&other, &join(&good[..20]), "invalid join token");
    // Try a token with a wrong secret, then a token from another cluster.
    let secret = format!("qcj_{}{}", "0".repeat(32), &good[36..]);
    refused(&other, &join(&secret), "unknown token");
    let pin = format!("{}{}", &good[..36], "0".repeat(32));
    refused(&other, &join(&pin), "was not signed by this cluster's CA");
    refused(
        &other,
        &format!("quicraft login {}.1:7001 --token {good}", machines.net),
        "this is a node token",
    );
    let (_, line) = run(&admin, "quicraft token client 2>/dev/null");
    refused(&other, &join(token(line.trim())), "this is a client token");
    refused(&other, "quicraft node --new", "--host");
    // The failed attempts have not consumed the token.
    machines.start(2, &first.next);
}

/// The first machine's configuration lists no peers, so it must find them in its own data.
#[test]
fn the_first_node_repairs_its_wal_from_nodes_that_joined_later() {
    let machines = Machines::new();
    let line = format!("{} --name n1 --snapshot-after 64KiB", blocks(PAGE, "sh")[0][0]);
    let mut first = machines.start(1, &line);
    let second = machines.start(2, &first.next);
    let _third = machines.start(3, &second.next);
    let admin = machines.machine(1);
    run_until(&admin, "quicraft member list", |list| voters(list) == 3);
    run_until(&admin, "head -c 200000 /dev/urandom | quicraft put long -", |_| true);
    run_until(&admin, "ls data/n1/snapshots/*.snap", |_| true);
    for key in ["a", "corrupt", "b", "c"] {
        run_until(&admin, &format!("quicraft put {key} value"), |_| true);
        // Use one fsync per entry, because corruption in the last write can pass for a torn tail.
        until_durable(&admin, "n1");
    }
    first.process.kill9();
    let (_, dump) = run(&admin, "quicraft log dump data/n1 -o json");
    let mut segment = PathBuf::new();
    for line in dump.lines() {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        if let Some(path) = line["segment"].as_str() {
            segment = admin.join(path);
        }
        if line["entry"]["key"] == "corrupt" {
            let file = fs::File::options().write(true).open(&segment).unwrap();
            file.write_all_at(&[0xA5; 20], line["offset"].as_u64().unwrap()).unwrap();
        }
    }
    first.clear_log();
    first.restart("exec quicraft node");
    run_until(&admin, "cat log", |log| log.contains("the WAL was repaired; restarting"));
    run_until(&admin, "quicraft status --check", |_| true);
    assert_eq!(run_until(&admin, "quicraft get corrupt", |_| true), "value");
}

#[test]
fn an_interrupted_first_start_can_be_retried() {
    let machines = Machines::new();
    let certs = machines.machine(1).join("certs");
    fs::create_dir(&certs).unwrap();
    fs::write(certs.join("ca.key"), "half").unwrap();
    machines.start(1, blocks(PAGE, "sh")[0][0]);
    assert_eq!(fs::read_to_string(certs.join("ca.key.old")).unwrap(), "half");
}

#[test]
fn existing_data_is_not_reused_for_a_new_cluster() {
    let machines = Machines::new();
    let first = machines.start(1, blocks(PAGE, "sh")[0][0]);
    drop(first);
    let dir = machines.machine(1);
    fs::remove_file(dir.join("node.toml")).unwrap();
    fs::rename(dir.join("certs"), dir.join("old")).unwrap();
    let (ok, output) = run(&dir, "quicraft node --new --host 127.0.0.1");
    assert!(!ok && output.contains("already contains a node"), "{output}");
}

/// Follows `docs/machines.md` on machines that are isolated in separate network namespaces.
#[test]
#[ignore = "privileged: needs root to create network namespaces"]
fn machines_in_separate_namespaces_join_are_replaced_and_leave() {
    let machines = Machines::isolated(5).unwrap();
    let first = machines.start(1, blocks(PAGE, "sh")[0][0]);
    let second = machines.start(2, &first.next);
    let _third = machines.start(3, &second.next);
    let admin = machines.machine(1);
    let on_first = |line: &str| format!("{}{line}", machines.exec_prefix(1));
    let member_at = |number: usize| {
        let list = run_until(&admin, &on_first("quicraft member list -o json"), |_| true);
        let list: serde_json::Value = serde_json::from_str(&list).unwrap();
        let address = format!("10.0.0.{number}:7001");
        let mut members = list["members"].as_array().unwrap().iter();
        let found = members.find(|member| member["client_address"] == *address);
        found.unwrap_or_else(|| panic!("{number}: {list}"))["name"].as_str().unwrap().to_owned()
    };
    let has_voters = |count: usize| {
        run_until(&admin, &on_first("quicraft member list"), |list| voters(list) == count);
    };
    has_voters(3);
    run_until(&admin, &on_first("quicraft put greeting hello"), |_| true);
    for (host, is_remote) in [("10.0.0.1", false), ("10.0.0.2", true)] {
        let line = on_first(&format!("quicraft ui --endpoints {host}:7001"));
        let output = run_until(&admin, &line, |it| it.contains("#token="));
        assert_eq!(output.contains("ui --serve"), is_remote, "{output}");
    }
    let (_, line) = run(&admin, &on_first("quicraft token node 2>/dev/null"));
    let mut fourth = machines.start(4, line.trim());
    has_voters(4);

    // The second machine is lost with all its files, and a new machine replaces it.
    let name = member_at(2);
    drop(second);
    fs::remove_dir_all(machines.machine(2)).unwrap();
    let (_, line) = run(&admin, &on_first(&format!("quicraft token node {name} 2>/dev/null")));
    let _again = machines.start(2, &format!("{} --rejoin", line.trim()));
    run_until(&admin, &on_first("quicraft status --check"), |_| true);
    has_voters(4);

    let name = member_at(4);
    run_until(&admin, &on_first(&format!("quicraft member remove {name}")), |_| true);
    assert!(!fourth.process.wait().success(), "a removed node should exit with an error");
    has_voters(3);

    let (_, line) = run(&admin, &on_first("quicraft token client app 2>/dev/null"));
    let laptop = machines.machine(5);
    let on_laptop = |line: &str| format!("{}{line}", machines.exec_prefix(5));
    let (ok, output) = run(&laptop, &on_laptop(&line));
    assert!(ok, "{output}");
    let value = run_until(&laptop, &on_laptop("quicraft get greeting --name app"), |_| true);
    assert_eq!(value, "hello");
    let endpoints = fs::read_to_string(laptop.join("certs/client.toml")).unwrap();
    assert!(!endpoints.contains("10.0.0.4"), "{endpoints}");
}
