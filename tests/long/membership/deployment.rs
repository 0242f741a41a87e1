//! Runs the manual's procedures for deploying and recovering a three-machine cluster, using the
//! `documents` harness. Directories simulate the machines, and local ports their addresses.
//!
//! Modes: native only, because the procedures use `node.toml`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use harness::documents::{blocks, run, run_transcript, run_until, shell, until_durable};
use harness::{Process, free_ports};

const OPERATE: &str = include_str!("../../../docs/operate.md");
const MEMBERSHIP: &str = include_str!("../../../docs/membership.md");
const RESTORE: &str = include_str!("../../../docs/restore.md");
const RECOVER: &str = include_str!("../../../docs/recover.md");

/// Returns the first line in the page's `sh` blocks that starts with `start`.
fn line(page: &'static str, start: &str) -> &'static str {
    let lines = blocks(page, "sh").concat();
    let found = lines.iter().find(|line| line.starts_with(start));
    found.unwrap_or_else(|| panic!("no line starts with {start}: {lines:?}"))
}

/// Returns the first transcript of `docs/operate.md` that contains `part`.
fn transcript(part: &str) -> Vec<&'static str> {
    let has_part = |block: &Vec<&str>| block.iter().any(|line| line.contains(part));
    blocks(OPERATE, "console").into_iter().find(has_part).unwrap()
}

/// The simulated machines of `docs/operate.md`, with certificates that are issued by hand.
struct Machines {
    dir: tempfile::TempDir,
    ports: Vec<(u16, u16)>,
}

impl Machines {
    /// Generates the certificates and bootstraps the first three nodes.
    fn bootstrap(count: usize) -> (Machines, Vec<Process>) {
        let machines = Machines { dir: tempfile::tempdir().unwrap(), ports: free_ports(count) };
        let dir = machines.path();
        run_transcript(dir, &transcript("cert init"));
        let config = &blocks(OPERATE, "toml")[0];
        let endpoints = &blocks(OPERATE, "toml")[1];
        let lines = [line(OPERATE, "quicraft node --init"), "quicraft node"];
        assert!(blocks(OPERATE, "sh").contains(&vec![lines[1]]), "the page should start a node");
        let nodes = (1..=3).map(|number| machines.start(number, config, &lines)).collect();
        let list = machines.localize(0, &endpoints.join("\n"));
        fs::write(dir.join("certs/client.toml"), list).unwrap();
        run_until(dir, "quicraft put ready yes", |_| true);
        run_until(dir, "quicraft status --check", |_| true);
        (machines, nodes)
    }

    /// Returns the directory of the machine that holds the CA.
    fn path(&self) -> &Path {
        self.dir.path()
    }

    fn machine(&self, number: usize) -> PathBuf {
        self.path().join(format!("n{number}"))
    }

    /// Replaces the addresses in text from the manual with local ports, for machine `number`.
    fn localize(&self, number: usize, text: &str) -> String {
        let mut text = text.to_owned();
        for (other, (client, peer)) in (1..).zip(&self.ports) {
            let hosts = [format!("10.0.0.{other}"), "0.0.0.0".to_owned()];
            for host in &hosts[..if other == number { 2 } else { 1 }] {
                text = text.replace(&format!("{host}:7001"), &format!("127.0.0.1:{client}"));
                text = text.replace(&format!("{host}:7101"), &format!("127.0.0.1:{peer}"));
            }
        }
        text
    }

    /// Copies a node's files to its machine and runs `lines` there. The last line starts the node
    /// and is left running.
    fn start(&self, number: usize, config: &[&str], lines: &[&str]) -> Process {
        let name = format!("n{number}");
        let machine = self.machine(number);
        fs::create_dir_all(machine.join("certs")).unwrap();
        for file in ["ca.crt", &format!("{name}.crt"), &format!("{name}.key")] {
            fs::copy(self.path().join("certs").join(file), machine.join("certs").join(file))
                .unwrap();
        }
        let rest = self.localize(number, &config[1..].join("\n"));
        // Use small segments, because preallocating the default size is slow on some disks.
        let config = format!("name = \"{name}\"\nsegment = \"4MiB\"\n{rest}\n");
        fs::write(machine.join("node.toml"), config).unwrap();
        let (last, before) = lines.split_last().unwrap();
        for line in before {
            let (ok, output) = run(&machine, line);
            assert!(ok, "{name}: {line}: {output}");
        }
        self.run(number, last)
    }

    /// Starts a node with a command line from the manual.
    fn run(&self, number: usize, line: &str) -> Process {
        let machine = self.machine(number);
        let log = machine.join("log");
        let mut command = shell(&machine, &format!("exec {}", self.localize(number, line)));
        fs::write(&log, "").unwrap();
        Process::spawn(command.stdout(Stdio::null()), &log)
    }
}

#[test]
fn three_machines_are_set_up_as_documented() {
    let transcripts = blocks(MEMBERSHIP, "console");
    let [of_members @ .., transfer] = &transcripts[..] else { panic!("{transcripts:?}") };
    let first_steps = [transcript("put greeting"), transcript("--name app")];
    let snapshot = &transcript("snapshot save");
    let files = blocks(OPERATE, "toml");
    let config = &files[0];
    let config_of_n4 = &blocks(MEMBERSHIP, "toml")[0];

    let (machines, _nodes) = Machines::bootstrap(4);
    let dir = machines.path();
    first_steps.iter().chain(of_members).for_each(|transcript| run_transcript(dir, transcript));

    run_until(dir, line(MEMBERSHIP, "quicraft cert node"), |_| true);
    let _n4 = machines.start(4, config_of_n4, &[line(MEMBERSHIP, "quicraft node --join")]);
    let is_voter =
        |list: &str| list.lines().any(|row| row.contains("n4") && !row.contains("learner"));
    run_until(dir, "quicraft member list", is_voter);
    run_transcript(dir, transfer);
    run_transcript(dir, &[&format!("$ {}", line(MEMBERSHIP, "quicraft member remove"))]);
    run_transcript(dir, snapshot);
    // The list may come from a follower that lags.
    run_until(dir, "quicraft member list", |list| !list.contains("n4"));

    let new = dir.join("new");
    fs::create_dir(&new).unwrap();
    fs::write(new.join("node.toml"), config.join("\n")).unwrap();
    fs::copy(dir.join("cluster.snap"), new.join("cluster.snap")).unwrap();
    let restore = line(RESTORE, "quicraft snapshot restore");
    for line in ["quicraft cert init", "quicraft cert node n1", restore] {
        let (ok, output) = run(&new, line);
        assert!(ok, "{line}: {output}");
    }
}

#[test]
fn lost_disks_are_recovered_as_documented() {
    let (machines, mut nodes) = Machines::bootstrap(3);
    let dir = machines.path();
    let wipe = |node: Process, number: usize| {
        drop(node);
        fs::remove_dir_all(machines.machine(number).join("data")).unwrap();
    };
    run_until(dir, "quicraft put color green", |_| true);

    wipe(nodes.pop().unwrap(), 3);
    nodes.push(machines.run(3, line(MEMBERSHIP, "quicraft node --join 10.0.0.1:7001 --rejoin")));
    run_until(dir, "quicraft status --check", |_| true);
    run_until(dir, "quicraft put shape round", |_| true);
    // A leader that has served a read has applied all committed writes.
    run_until(dir, "quicraft transfer n3", |_| true);
    run_until(dir, "quicraft get shape", |_| true);
    until_durable(dir, "n3");

    // Quorum is lost permanently, so the third node becomes a new cluster. All nodes are killed
    // first, and the third is then restarted and killed again.
    wipe(nodes.remove(0), 1);
    wipe(nodes.remove(0), 2);
    drop(nodes);
    drop(machines.run(3, "quicraft node"));
    let _forced = machines.run(3, line(RECOVER, "quicraft node --force-new-cluster"));
    run_until(dir, "quicraft put size large", |_| true);
    for (key, value) in [("color", "green"), ("shape", "round")] {
        assert_eq!(run_until(dir, &format!("quicraft get {key}"), |_| true), value);
    }
}
