//! A cluster on loopback addresses whose nodes each have their own member list.

use std::collections::BTreeMap;
use std::fs;

use harness::documents::{run, run_until, until_durable};
use harness::machines::{Machines, Node};
use serde_json::Value;

/// The machine with the CA and the admin certificate.
pub(crate) const ADMIN: usize = 9;

pub(crate) struct FileCluster {
    pub(crate) nodes: BTreeMap<usize, Node>,
    pub(crate) machines: Machines,
}

impl FileCluster {
    /// Starts these initial members, and writes `key`.
    pub(crate) fn bootstrap(members: &[usize]) -> FileCluster {
        let mut cluster = FileCluster { nodes: BTreeMap::new(), machines: Machines::on_loopback() };
        cluster.ok(ADMIN, "quicraft cert init && quicraft cert client --role admin");
        cluster.ok(ADMIN, "echo 'endpoints = [\"10.0.0.1:7001\"]' >certs/client.toml");
        for &number in members {
            cluster.configure(number, members);
            cluster.ok(number, "quicraft node --init");
        }
        cluster.start_all(members);
        cluster.until(ADMIN, "quicraft put key value", "");
        cluster.until_healthy(members);
        cluster
    }

    /// Gives a node its certificates, and a `node.toml` that lists `members`.
    pub(crate) fn configure(&self, number: usize, members: &[usize]) {
        let name = format!("n{number}");
        let dir = self.machines.machine(number);
        fs::create_dir_all(dir.join("certs")).unwrap();
        self.ok(ADMIN, &format!("test -e certs/{name}.crt || quicraft cert node {name}"));
        self.ok(ADMIN, &format!("cp certs/ca.crt certs/{name}.* ../{number}/certs"));
        let mut text = format!(
            "name = '{name}'\ndata = 'data'\nsegment = '4MiB'\n\
             peer_listen = '10.0.0.{number}:7101'\nclient_listen = '10.0.0.{number}:7001'\n"
        );
        for id in members {
            text += &format!(
                "[[members]]\nid = {id}\nname = 'n{id}'\npeer = '10.0.0.{id}:7101'\n\
                 client = '10.0.0.{id}:7001'\n"
            );
        }
        fs::write(dir.join("node.toml"), self.localize(&text)).unwrap();
    }

    /// Adds a node that lists only itself.
    pub(crate) fn join(&mut self, number: usize) {
        self.configure(number, &[number]);
        self.start(number, "quicraft node --join 10.0.0.1:7001");
    }

    pub(crate) fn start(&mut self, number: usize, line: &str) {
        self.nodes.remove(&number);
        let line = format!("exec {}", self.localize(line));
        self.nodes.insert(number, Node::spawn(&self.machines.machine(number), &line));
    }

    pub(crate) fn start_all(&mut self, numbers: &[usize]) {
        numbers.iter().for_each(|&number| self.start(number, "quicraft node"));
    }

    /// Saves `../cluster.snap`, and kills all nodes.
    pub(crate) fn back_up_and_stop(&mut self) {
        self.until(ADMIN, "quicraft snapshot save ../cluster.snap --overwrite", "");
        until_durable(&self.machines.machine(ADMIN), "n1");
        self.nodes.clear();
    }

    /// Replaces a node's data with `../cluster.snap`.
    pub(crate) fn restore(&self, number: usize, flags: &str) -> String {
        self.ok(
            number,
            &format!("rm -rf data && quicraft snapshot restore ../cluster.snap {flags}"),
        )
    }

    /// Waits until the cluster is healthy, has exactly these voters, and has `key`.
    pub(crate) fn until_healthy(&self, voters: &[usize]) {
        let expected: Vec<String> = voters.iter().map(|number| format!("n{number}")).collect();
        let check = "quicraft status --check -o json 2>/dev/null";
        run_until(&self.machines.machine(ADMIN), check, |status| {
            let status: Value = serde_json::from_str(status).unwrap();
            let nodes = status["nodes"].as_array().unwrap().iter();
            let voting = nodes.filter(|node| node["kind"] != "learner");
            let mut names: Vec<&str> = voting.map(|node| node["name"].as_str().unwrap()).collect();
            names.sort_unstable();
            names == expected
        });
        self.until(ADMIN, "quicraft get key", "value");
    }

    /// Like [`FileCluster::until_healthy`], after a restore that has suspended the backups.
    pub(crate) fn disable_backups_until_healthy(&self, voters: &[usize]) {
        self.until(ADMIN, "quicraft backup disable", "");
        self.until_healthy(voters);
    }

    pub(crate) fn ok(&self, number: usize, line: &str) -> String {
        let (is_ok, output) = run(&self.machines.machine(number), &self.localize(line));
        assert!(is_ok, "{line}: {output}");
        output
    }

    /// Runs a command that must exit with code 4.
    pub(crate) fn refused(&self, number: usize, line: &str) -> String {
        self.ok(number, &format!("timeout 60 {line}; test $? = 4"))
    }

    /// Repeats a command until it succeeds and prints `text`.
    pub(crate) fn until(&self, number: usize, line: &str, text: &str) -> String {
        let text = self.localize(text);
        run_until(&self.machines.machine(number), &self.localize(line), |it| it.contains(&text))
    }

    pub(crate) fn localize(&self, text: &str) -> String {
        text.replace("10.0.0", &self.machines.net)
    }
}

#[track_caller]
pub(crate) fn assert_contains(output: &str, text: &str) {
    assert!(output.contains(text), "no {text:?} in: {output}");
}
