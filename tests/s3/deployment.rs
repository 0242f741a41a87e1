//! A cluster that is backed up to a real S3 server, and a spare machine for restores.

use std::fs;
use std::time::{Duration, Instant};

use harness::documents::{run, run_until};
use harness::machines::{Machines, Node, voters};
use harness::values::incompressible;
use serde_json::Value as Json;

use crate::server::{CLEAN_ENV, Endpoint, Product, Server};
use crate::wait::until;

pub(crate) struct Deployment {
    nodes: Vec<Node>,
    pub(crate) server: Server,
    pub(crate) machines: Machines,
    /// The command prefix that provides the `AWS_*` variables.
    pub(crate) env: String,
    /// The backup target, quoted for a shell.
    pub(crate) target: String,
}

impl Deployment {
    /// Starts the server and one node, without backups.
    pub(crate) fn start(product: Product, endpoint: Endpoint) -> Deployment {
        let server = Server::start(product, endpoint);
        let env = format!("{CLEAN_ENV} {}", server.variables());
        let target = format!("'{}'", server.target());
        let machines = Machines::on_loopback();
        let nodes = vec![machines.start(1, &format!("{env} {NEW} --name n1"))];
        Deployment { nodes, server, machines, env, target }
    }

    pub(crate) fn add_node(&mut self) {
        let number = self.nodes.len() + 1;
        let join = format!("{} {} --name n{number}", self.env, self.nodes[number - 2].next);
        self.nodes.push(self.machines.start(number, &join));
    }

    pub(crate) fn until_voters(&self, count: usize) {
        run_until(&self.machines.machine(1), "quicraft member list", |it| voters(it) == count);
    }

    pub(crate) fn stop(&mut self) {
        self.nodes.iter_mut().for_each(Node::stop);
    }

    /// Restarts the nodes with these additional variables.
    pub(crate) fn restart(&mut self, variables: &str) {
        self.stop();
        let line = format!("exec {} {variables} quicraft node", self.env);
        self.nodes.iter_mut().for_each(|node| node.restart(&line));
        self.contents(1);
    }

    /// Runs a command that must succeed on the first machine.
    #[track_caller]
    pub(crate) fn run(&self, line: &str) -> String {
        let (succeeded, output) = run(&self.machines.machine(1), &format!("{} {line}", self.env));
        assert!(succeeded, "{line}: {output}");
        output
    }

    /// Runs a command that must exit with code 4 and print `reason`.
    #[track_caller]
    pub(crate) fn assert_refused(&self, machine: usize, line: &str, reason: &str) {
        let line = format!("timeout 120 {} {line}; test $? = 4", self.env);
        let line = line.replace("10.0.0", &self.machines.net);
        let (is_refused, output) = run(&self.machines.machine(machine), &line);
        assert!(is_refused && output.contains(reason), "{line}: {output}");
    }

    /// Writes `count` keys in separate log entries, and returns the last revision.
    pub(crate) fn put(&self, prefix: &str, count: usize) -> u64 {
        let puts: Vec<_> = (0..count).map(|it| format!("put {prefix}/{it} {it}\n")).collect();
        fs::write(self.machines.machine(1).join("puts"), puts.concat()).unwrap();
        let revisions = self.run("quicraft shell --timeout 60s <puts");
        revisions.lines().rev().find_map(|line| line.parse().ok()).unwrap()
    }

    /// Writes enough incompressible data for an upload in two parts.
    pub(crate) fn put_large_values(&self) {
        for key in 0..7 {
            fs::write(self.machines.machine(1).join("value"), incompressible(1 << 20)).unwrap();
            self.run(&format!("quicraft put large/{key} - --timeout 60s <value"));
        }
    }

    /// The number of keys in the cluster of a machine, and a checksum of the keys and values.
    pub(crate) fn contents(&self, machine: usize) -> String {
        let line = "quicraft scan >rows 2>/dev/null && wc -l <rows && cksum <rows";
        run_until(&self.machines.machine(machine), line, |_| true)
    }

    /// Enables backups, and waits for the first full backup.
    pub(crate) fn enable(&self, flags: &str) {
        self.run(&format!("quicraft backup enable {} {flags}", self.target));
        self.until_status(|status| status["last_backup"].is_object());
    }

    pub(crate) fn until_status(&self, accept: impl Fn(&Json) -> bool) {
        run_until(&self.machines.machine(1), STATUS, |it| accept(&it.parse().unwrap()));
    }

    /// Waits until the archive contains every write that was acknowledged before the call.
    pub(crate) fn until_archived(&self) {
        let started = Instant::now();
        until("a complete archive", || {
            let waited = started.elapsed();
            let status: Json = self.run(STATUS).parse().unwrap();
            let lag = Duration::from_millis(status["archive_lag_ms"].as_u64().unwrap_or(u64::MAX));
            status["archived_index"].is_u64() && status["gap"] == false && lag < waited
        });
    }

    /// What `quicraft backup list` reports for the target's only timeline.
    pub(crate) fn list(&self) -> Json {
        let listed = self.run(&format!("quicraft backup list {} -o json 2>/dev/null", self.target));
        listed.parse::<Json>().unwrap()["timelines"][0].take()
    }

    pub(crate) fn restore_line(&self, flags: &str) -> String {
        format!("quicraft node --new --host 10.0.0.{SPARE} --restore {} {flags}", self.target)
    }

    /// Restores the target on the spare machine, and returns the new cluster's contents.
    pub(crate) fn restored(&self, flags: &str) -> String {
        self.restored_by(&self.restore_line(flags))
    }

    pub(crate) fn restored_by(&self, line: &str) -> String {
        let dir = self.machines.machine(SPARE);
        let line = line.replace("10.0.0", &self.machines.net);
        let mut node = Node::spawn(&dir, &format!("exec {} {line} >&2", self.env));
        until("the restore", || {
            assert_eq!(node.process.try_exit(), None, "{line}");
            node.process.log().contains("`quicraft token node`")
        });
        let contents = self.contents(SPARE);
        drop(node);
        fs::remove_dir_all(dir).unwrap();
        contents
    }
}

pub(crate) const SPARE: usize = 9;
const STATUS: &str = "quicraft backup status -o json 2>/dev/null";
const NEW: &str = "quicraft node --new --host 10.0.0.1";
