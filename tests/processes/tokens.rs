//! Setting up a cluster with join tokens, as described in `docs/machines.md`. Each simulated
//! machine has its own directory and loopback address.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::mpsc::sync_channel;
use std::thread;

use crate::harness::PATIENCE;
use crate::harness::documents::{blocks, run, run_until, shell};
use crate::networks::Networks;

const PAGE: &str = include_str!("../../docs/machines.md");

/// A set of simulated machines, numbered from 1.
pub(crate) struct Machines {
    dir: tempfile::TempDir,
    /// The first three octets of the machines' IPv4 addresses.
    pub(crate) net: String,
    /// The machines' network namespaces, or `None` if they use loopback addresses.
    apart: Option<Networks>,
}

/// A node process that is killed on drop. Its logs are printed if the test fails.
pub(crate) struct Node {
    pub(crate) process: Child,
    pub(crate) dir: PathBuf,
    /// The join command that the node printed for the next machine.
    pub(crate) next: String,
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
            eprintln!("--- {}\n{log}", self.dir.display());
        }
    }
}

impl Machines {
    pub(crate) fn new() -> Machines {
        // Use a loopback subnet that differs from those of other tests.
        let net = format!("127.{}.{}", 64 + std::process::id() % 128, number_of_test());
        Machines { dir: tempfile::tempdir().unwrap(), net, apart: None }
    }

    /// Creates `count` machines in separate network namespaces, with the manual's addresses.
    ///
    /// # Errors
    /// Fails if the namespaces cannot be created, for example without root privileges.
    pub(crate) fn apart(count: usize) -> Result<Machines, String> {
        let (net, apart) = ("10.0.0".to_owned(), Networks::join(count, "10.0.0")?);
        Ok(Machines { net, apart: Some(apart), ..Machines::new() })
    }

    /// Returns the command prefix that runs a command on machine `number`.
    pub(crate) fn on(&self, number: usize) -> String {
        self.apart.as_ref().map_or_else(String::new, |networks| networks.inside(number))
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
        if !line.contains("--host") && self.apart.is_none() {
            // Set the host explicitly, because all loopback connections share one source address.
            line += &format!(" --host {}.{number}", self.net);
        }
        // Use small segments, because preallocating the default size is slow on some disks.
        let mut command = shell(&dir, &format!("exec {}{line} --segment 4MiB", self.on(number)));
        let log = fs::File::options().create(true).append(true).open(dir.join("log")).unwrap();
        let mut process = command.stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap());
        let mut node = Node { process, dir, next: String::new() };
        let (sender, printed) = sync_channel(1);
        thread::spawn(move || sender.send(output.lines().next()));
        let next = printed.recv_timeout(PATIENCE).expect("the node should print a join command");
        node.next = next.and_then(Result::ok).unwrap_or_default();
        assert!(node.next.starts_with("quicraft node --join "), "machine {number}: {}", node.next);
        node
    }
}

/// Hashes the name of the current test to the third octet of its loopback subnet.
fn number_of_test() -> u8 {
    let name = std::thread::current().name().unwrap_or_default().to_owned();
    name.bytes().fold(1, |sum: u8, byte| sum.wrapping_mul(31).wrapping_add(byte))
}

pub(crate) fn voters(list: &str) -> usize {
    list.lines().filter(|line| line.contains("voter") || line.contains("leader")).count()
}

/// Returns the join token in a command line, which is its last word.
fn token(line: &str) -> &str {
    line.split(' ').next_back().unwrap()
}

#[test]
fn three_commands_make_a_cluster_and_a_fourth_lets_a_client_in() {
    let machines = Machines::new();
    let first = machines.start(1, blocks(PAGE, "sh")[0][0]);
    let shown = blocks(PAGE, "text")[0][0].replace("10.0.0", &machines.net);
    assert!(first.next.starts_with(shown.trim_end_matches('…')), "{} is not {shown}", first.next);
    let second = machines.start(2, &first.next);
    let mut third = machines.start(3, &second.next);
    let home = machines.machine(1);
    run_until(&home, "quicraft member list", |list| voters(list) == 3);
    run_until(&home, "quicraft put greeting hello", |_| true);

    // A join token is single-use.
    let (joined, output) =
        run(&machines.machine(4), &format!("{} --host {}.4", first.next, machines.net));
    assert!(!joined && output.contains("another machine has used the token"), "{output}");

    // Running the original join command again restarts the node, even after a crash.
    third.process.kill().unwrap();
    third.process.wait().unwrap();
    let line = format!("exec {} --host {}.3", second.next, machines.net);
    let log = fs::File::create(third.dir.join("log")).unwrap();
    third.process = shell(&third.dir, &line).stdout(Stdio::null()).stderr(log).spawn().unwrap();
    run_until(&home, "quicraft status --check", |_| true);

    let (made, line) = run(&home, "quicraft token client app --role readonly 2>/dev/null");
    assert!(made && line.starts_with("quicraft login "), "{line}");
    let laptop = machines.machine(9);
    // Any node accepts the token.
    let (done, output) = run(&laptop, &line.replace(".1:7001", ".2:7001"));
    assert!(done && output.starts_with("certs/app.crt\n"), "{output}");
    assert_eq!(run_until(&laptop, "quicraft get greeting --name app", |_| true), "hello");
    let (written, output) = run(&laptop, "quicraft put greeting bye --name app");
    assert!(!written && output.contains("readonly"), "{output}");
    let endpoints = fs::read_to_string(laptop.join("certs/client.toml")).unwrap();
    assert_eq!(endpoints.matches(&machines.net).count(), 3, "{endpoints}");
}

#[test]
fn a_wrong_token_changes_nothing_and_says_why() {
    let machines = Machines::new();
    let first = machines.start(1, blocks(PAGE, "sh")[0][0]);
    let (home, other) = (machines.machine(1), machines.machine(2));
    let refused = |dir: &Path, line: &str, why: &str| {
        let (done, output) = run(dir, line);
        assert!(!done && output.contains(why), "{line}: {output}");
        assert!(!dir.join("node.toml").exists() && !dir.join("certs/ca.crt").exists(), "{line}");
    };
    let good = token(&first.next);
    let join = |token: &str| first.next.replace(good, token);
    refused(&other, &join(&good[..20]), "this is no token");
    // Try a token with a wrong secret, then a token from another cluster.
    let secret = format!("qcj_{}{}", "0".repeat(32), &good[36..]);
    refused(&other, &join(&secret), "does not know the token");
    let pin = format!("{}{}", &good[..36], "0".repeat(32));
    refused(&other, &join(&pin), "another cluster");
    refused(
        &other,
        &format!("quicraft login {}.1:7001 --token {good}", machines.net),
        "is for a node",
    );
    let (_, line) = run(&home, "quicraft token client 2>/dev/null");
    refused(&other, &join(token(line.trim())), "is for a client");
    refused(&other, "quicraft node --new", "--host");
    // The failed attempts have not consumed the token.
    machines.start(2, &first.next);
}

/// The first machine's configuration lists no peers, so it must find them in its own data.
#[test]
fn the_first_machine_mends_its_log_from_those_that_joined() {
    let machines = Machines::new();
    let line = format!("{} --name n1 --snapshot-after 64KiB", blocks(PAGE, "sh")[0][0]);
    let mut first = machines.start(1, &line);
    let second = machines.start(2, &first.next);
    let _third = machines.start(3, &second.next);
    let home = machines.machine(1);
    run_until(&home, "quicraft member list", |list| voters(list) == 3);
    run_until(&home, "head -c 200000 /dev/zero | quicraft put long -", |_| true);
    run_until(&home, "ls data/n1/snapshots/*.snap", |_| true);
    for key in ["a", "damaged", "b", "c"] {
        run_until(&home, &format!("quicraft put {key} value"), |_| true);
    }
    first.process.kill().unwrap();
    first.process.wait().unwrap();
    let (_, dump) = run(&home, "quicraft log dump data/n1 -o json");
    let mut segment = PathBuf::new();
    for line in dump.lines() {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        if let Some(path) = line["segment"].as_str() {
            segment = home.join(path);
        }
        if line["entry"]["key"] == "damaged" {
            let file = fs::File::options().write(true).open(&segment).unwrap();
            file.write_all_at(&[0xA5; 20], line["offset"].as_u64().unwrap()).unwrap();
        }
    }
    let log = fs::File::create(home.join("log")).unwrap();
    let mut again = shell(&home, "exec quicraft node");
    first.process = again.stdout(Stdio::null()).stderr(log).spawn().unwrap();
    run_until(&home, "cat log", |log| log.contains("the log is mended"));
    run_until(&home, "quicraft status --check", |_| true);
    assert_eq!(run_until(&home, "quicraft get damaged", |_| true), "value");
}

#[test]
fn a_first_start_that_ended_between_two_files_goes_on() {
    let machines = Machines::new();
    let certs = machines.machine(1).join("certs");
    fs::create_dir(&certs).unwrap();
    fs::write(certs.join("ca.key"), "half").unwrap();
    machines.start(1, blocks(PAGE, "sh")[0][0]);
    assert_eq!(fs::read_to_string(certs.join("ca.key.old")).unwrap(), "half");
}

#[test]
fn data_of_another_node_is_not_taken_for_a_new_cluster() {
    let machines = Machines::new();
    let first = machines.start(1, blocks(PAGE, "sh")[0][0]);
    drop(first);
    let dir = machines.machine(1);
    fs::remove_file(dir.join("node.toml")).unwrap();
    fs::rename(dir.join("certs"), dir.join("old")).unwrap();
    let (begun, output) = run(&dir, "quicraft node --new --host 127.0.0.1");
    assert!(!begun && output.contains("holds a node already"), "{output}");
}

/// Follows `docs/machines.md` on machines that are isolated in separate network namespaces.
#[test]
#[ignore = "privileged: needs root to create network namespaces"]
fn machines_with_networks_of_their_own_join_are_replaced_and_leave() {
    let machines = Machines::apart(5).unwrap();
    let first = machines.start(1, blocks(PAGE, "sh")[0][0]);
    let second = machines.start(2, &first.next);
    let _third = machines.start(3, &second.next);
    let home = machines.machine(1);
    let on_first = |line: &str| format!("{}{line}", machines.on(1));
    let member_at = |number: usize| {
        let list = run_until(&home, &on_first("quicraft member list -o json"), |_| true);
        let list: serde_json::Value = serde_json::from_str(&list).unwrap();
        let address = format!("10.0.0.{number}:7001");
        let mut members = list["members"].as_array().unwrap().iter();
        let found = members.find(|member| member["client_address"] == *address);
        found.unwrap_or_else(|| panic!("{number}: {list}"))["name"].as_str().unwrap().to_owned()
    };
    let has_voters = |count: usize| {
        run_until(&home, &on_first("quicraft member list"), |list| voters(list) == count);
    };
    has_voters(3);
    run_until(&home, &on_first("quicraft put greeting hello"), |_| true);
    let (_, line) = run(&home, &on_first("quicraft token node 2>/dev/null"));
    let mut fourth = machines.start(4, line.trim());
    has_voters(4);

    // The second machine is lost with all its files, and a new machine replaces it.
    let name = member_at(2);
    drop(second);
    fs::remove_dir_all(machines.machine(2)).unwrap();
    let (_, line) = run(&home, &on_first(&format!("quicraft token node {name} 2>/dev/null")));
    let _again = machines.start(2, &format!("{} --rejoin", line.trim()));
    run_until(&home, &on_first("quicraft status --check"), |_| true);
    has_voters(4);

    let name = member_at(4);
    run_until(&home, &on_first(&format!("quicraft member remove {name}")), |_| true);
    assert!(!fourth.process.wait().unwrap().success(), "a removed node should exit with an error");
    has_voters(3);

    let (_, line) = run(&home, &on_first("quicraft token client app 2>/dev/null"));
    let laptop = machines.machine(5);
    let on_laptop = |line: &str| format!("{}{line}", machines.on(5));
    let (done, output) = run(&laptop, &on_laptop(&line));
    assert!(done, "{output}");
    let value = run_until(&laptop, &on_laptop("quicraft get greeting --name app"), |_| true);
    assert_eq!(value, "hello");
    let endpoints = fs::read_to_string(laptop.join("certs/client.toml")).unwrap();
    assert!(!endpoints.contains("10.0.0.4"), "{endpoints}");
}
