//! Corrupt, cloned and rolled-back disks in clusters that were built with join tokens, whose first
//! node's configuration lists no other member.
//!
//! Modes: native only, because the tests use join tokens and `--rejoin`. `etcd_cluster` covers
//! lost data with etcd's flags.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use harness::documents::{run, run_until, shell};
use harness::joiner::run_until_exit;
use harness::machines::{Machines, Node, voters};
use rustix::process::Signal;

/// The machines, and the nodes that run on them.
struct Site {
    nodes: Vec<Node>,
    machines: Machines,
}

impl Site {
    fn single() -> Site {
        let machines = Machines::on_loopback();
        let first = machines.start(1, &format!("quicraft node --new {}", flags(&machines, 1)));
        let site = Site { nodes: vec![first], machines };
        site.admin("put early v");
        site
    }

    fn three() -> Site {
        let mut site = Site::single();
        site.grow();
        site
    }

    fn grow(&mut self) {
        for number in [2, 3] {
            let line = format!("{} {}", self.nodes[number - 2].next, flags(&self.machines, number));
            self.nodes.push(self.machines.start(number, &line));
        }
        run_until(&self.dir(1), "quicraft member list", |list| voters(list) == 3);
        self.admin("put late v");
        (1..=3).for_each(|number| self.wait_for_key(number, "late"));
    }

    fn dir(&self, number: usize) -> PathBuf {
        self.machines.machine(number)
    }

    /// Repeats a command of the administrator until it succeeds.
    fn admin(&self, command: &str) -> String {
        let endpoints: Vec<_> = (1..=3).map(|number| self.endpoint(number)).collect();
        let line = format!("quicraft {command} --endpoints {}", endpoints.join(","));
        run_until(&self.dir(1), &line, |_| true)
    }

    fn endpoint(&self, number: usize) -> String {
        format!("{}.{number}:7001", self.machines.net)
    }

    fn wait_for_key(&self, number: usize, key: &str) {
        let at = self.endpoint(number);
        let line = format!("quicraft get {key} --local --endpoints {at}");
        run_until(&self.dir(1), &line, |_| true);
    }

    fn stop(&mut self, number: usize) {
        self.nodes[number - 1].process.kill9();
    }

    fn start(&mut self, number: usize, line: &str) {
        self.nodes[number - 1].restart(&format!("exec {line}"));
    }

    /// Runs a node that is expected to exit with `code`, and returns its last log line.
    fn fails(&self, number: usize, code: i32) -> String {
        let output = run_until_exit(&mut shell(&self.dir(number), "exec quicraft node"));
        let log = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(code), "{log}");
        log.lines().last().unwrap().to_owned()
    }

    fn sh(&self, number: usize, line: &str) {
        let (succeeded, output) = run(&self.dir(number), line);
        assert!(succeeded, "{line}: {output}");
    }

    /// Runs a command on a machine while its node is paused. A copy is then atomic like a disk
    /// image, whereas a running node renames and writes files while `cp` reads them.
    fn sh_paused(&self, number: usize, line: &str) {
        let process = &self.nodes[number - 1].process;
        process.signal(Signal::STOP);
        let threads = format!("cat /proc/{}/task/*/stat", process.pid());
        run_until(&self.dir(number), &threads, |all| all.lines().all(|it| it.contains(") T ")));
        self.sh(number, line);
        process.signal(Signal::CONT);
    }

    /// Copies the first machine to the machine `number`, and changes its address.
    fn clone_first(&self, number: usize) {
        let net = &self.machines.net;
        self.sh_paused(1, &format!("cp -a . '{}'", self.dir(number).display()));
        self.sh(number, &format!("sed -i 's/{net}.1/{net}.{number}/' node.toml"));
    }

    /// Runs the command that an error suggests, and waits until a new member has replaced the node.
    fn rejoin(&mut self, number: usize, error: &str) {
        self.start(number, error.split('`').nth(1).unwrap());
        self.wait_until_replaced(number);
    }

    fn wait_until_replaced(&self, number: usize) {
        let is_replaced = |list: &str| {
            let list: serde_json::Value = serde_json::from_str(list).unwrap();
            let members = list["members"].as_array().unwrap();
            members.len() == 3 && members.iter().any(|it| it["id"] == 4 && it["kind"] == "voter")
        };
        let line = format!("quicraft member list -o json --endpoints {}", self.endpoint(2));
        run_until(&self.dir(1), &line, is_replaced);
        self.wait_for_key(number, "late");
    }
}

fn flags(machines: &Machines, number: usize) -> String {
    let host = format!("{}.{number}", machines.net);
    format!(
        "--name n{number} --data data --host {host} --client-listen {host}:7001 --peer-listen \
         {host}:7101"
    )
}

/// Corrupts the first WAL record whose line in `log dump -o json` contains `text`.
fn corrupt(dir: &Path, text: &str) {
    let mut segment = PathBuf::new();
    for line in run(dir, "quicraft log dump data -o json").1.lines() {
        let json: serde_json::Value = serde_json::from_str(line).unwrap();
        if let Some(path) = json["segment"].as_str() {
            segment = dir.join(path);
        } else if line.contains(text) {
            let file = fs::File::options().write(true).open(segment).unwrap();
            return file.write_all_at(b"XXXX", json["offset"].as_u64().unwrap() + 20).unwrap();
        }
    }
    panic!("no record contains {text}");
}

#[test]
fn the_first_node_repairs_its_wal_from_nodes_that_joined_and_salvage_keeps_them() {
    let mut site = Site::three();
    // The second round is the first start of a data directory from the previous release.
    for (record, prepare) in [("\"early\"", "true"), ("\"membership\"", "rm data/membership")] {
        site.stop(1);
        site.sh(1, prepare);
        corrupt(&site.dir(1), record);
        let (succeeded, refusal) = run(&site.dir(1), "quicraft log salvage data --yes");
        assert!(!succeeded && refusal.contains("(n1, n2, n3)"), "{refusal}");
        let advice: Vec<_> = refusal.split('`').skip(1).step_by(2).collect();
        let [export] = advice[..] else { panic!("expected one command: {refusal}") };
        assert!(refusal.contains("start it with --force-new-cluster"), "{refusal}");
        let (succeeded, forced) = run(&site.dir(1), "quicraft node --force-new-cluster");
        assert!(!succeeded && forced.contains("is reachable"), "{forced}");
        let (_, exported) = run(&site.dir(1), export);
        assert!(site.dir(1).join("keys.json").exists(), "{exported}");
        site.sh(1, "rm keys.json");
        site.start(1, "quicraft node");
        site.wait_for_key(1, "early");
        site.admin("status --check");
        run_until(&site.dir(1), "test -e data/membership", |_| true);
    }
    assert!(!site.dir(1).join("data/lost-1").exists(), "n1 should keep its member identity");
}

#[test]
fn a_clone_of_the_first_node_does_not_start_but_the_node_can_move() {
    let mut site = Site::single();
    site.clone_first(4);
    assert!(site.fails(4, 4).contains("n1 is already running"), "next to a single node");
    site.grow();
    site.clone_first(5);
    site.clone_first(6);
    site.sh(6, "rm data/membership");
    for clone in [4, 5, 6] {
        assert!(site.fails(clone, 4).contains("n1 is already running"), "machine {clone}");
    }
    site.stop(1);
    let net = site.machines.net.clone();
    site.sh(1, &format!("sed -i 's/{net}.1/{net}.7/' node.toml"));
    site.start(1, "quicraft node");
    site.admin("put moved v");
    site.wait_for_key(7, "moved");
}

#[test]
fn an_image_of_the_first_node_from_before_the_joins_stops_and_rejoins() {
    let mut site = Site::single();
    site.sh_paused(1, "cp -a data image");
    site.grow();
    site.stop(1);
    site.sh(1, "rm -r data && mv image data");
    let error = site.fails(1, 76);
    assert!(error.contains("from before n"), "{error}");
    let error = site.fails(1, 76);
    assert!(error.contains("restored from an older copy"), "at every later start: {error}");
    site.rejoin(1, &error);
}

#[test]
fn a_first_node_that_bootstraps_again_stops_and_rejoins() {
    let mut site = Site::three();
    site.stop(1);
    site.sh(1, "rm -r data && mv certs/client.toml saved && quicraft node --init");
    site.sh(1, "mv saved certs/client.toml");
    let error = site.fails(1, 76);
    assert!(error.contains("was emptied"), "{error}");
    site.fails(1, 76);
    site.rejoin(1, &error);
    assert!(site.dir(1).join("data/lost-1/wal").exists());
}

#[test]
fn init_or_join_replaces_a_first_node_that_knows_no_other_member() {
    let mut site = Site::three();
    site.stop(1);
    site.admin("put after v");
    site.sh(1, "rm -r data certs/client.toml");
    site.start(1, "quicraft node --init-or-join");
    site.wait_until_replaced(1);
}

#[test]
fn an_intact_wal_that_lacks_the_recorded_membership_is_not_used() {
    let mut site = Site::single();
    site.sh_paused(1, "cp -a data/wal image");
    site.grow();
    site.stop(1);
    site.sh(1, "rm -r data/wal && mv image data/wal");
    site.start(1, "quicraft node");
    site.wait_until_replaced(1);
}

#[test]
fn a_follower_restored_from_an_older_image_stops_and_rejoins() {
    let mut site = Site::three();
    // A leader change discards the proof, after which the follower just catches up.
    let error = loop {
        site.admin("transfer n1");
        site.sh_paused(3, "rm -rf image && cp -a data image");
        site.admin("put lost v");
        let before = site.term_when_acknowledged();
        site.stop(3);
        site.sh(3, "rm -r data && mv image data");
        site.start(3, "quicraft node");
        let line = "quicraft status -o json; true";
        let is_found = |status: &str| status.contains("\"lost_entries\"");
        let status = run_until(&site.dir(1), line, |it| is_found(it) || term(it) > Some(before));
        if is_found(&status) {
            assert!(status.contains("quicraft node --rejoin"), "{status}");
            assert_eq!(site.nodes[2].process.wait().code(), Some(76));
            break site.fails(3, 76);
        }
    };
    site.rejoin(3, &error);
    site.admin("status --check");
}

impl Site {
    /// Waits until the leader has all acknowledgments, and returns its term.
    fn term_when_acknowledged(&self) -> u64 {
        let is_acknowledged = |status: &str| {
            nodes(status).iter().any(|node| {
                let peers = node["peers"].as_array().filter(|peers| peers.len() == 2);
                peers.is_some_and(|all| {
                    all.iter().all(|it| it["match_index"] == node["last_log_index"])
                })
            })
        };
        term(&run_until(&self.dir(1), "quicraft status -o json", is_acknowledged)).unwrap()
    }
}

fn nodes(status: &str) -> Vec<serde_json::Value> {
    let status: serde_json::Value = serde_json::from_str(status).unwrap_or_default();
    status["nodes"].as_array().cloned().unwrap_or_default()
}

fn term(status: &str) -> Option<u64> {
    nodes(status).iter().filter_map(|node| node["term"].as_u64()).max()
}
