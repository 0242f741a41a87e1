//! With default settings, every deployment of the manual restarts after two years, and serves the
//! clients that nothing has renewed. The Helm chart and the packages use the certificates of
//! `docs/operate.md` or join tokens.
//!
//! Modes: native only, because with etcd's flags the operator's CA sets the lifetimes.

use std::fs;

use harness::documents::run_until;
use harness::machines::{Machines, Node};
use harness::ports::base_port;
use harness::preload::Clock;

const DAY_S: i64 = 24 * 3600;
const NODES: [usize; 3] = [1, 2, 3];
/// The machine with the admin certificate, and with the certificate of the client `app`.
const WORKSTATION: usize = 9;

/// Machines that share one clock.
struct Site {
    machines: Machines,
    clock: Clock,
}

impl Site {
    fn new() -> Site {
        let machines = Machines::on_loopback();
        let clock = Clock::create(&machines.machine(0), "site");
        Site { machines, clock }
    }

    fn line(&self, line: &str) -> String {
        let line = line.replace("10.0.0", &self.machines.net);
        format!("export {}\n{line}", self.clock.variables())
    }

    /// Repeats a command until it succeeds, and returns its output.
    fn run(&self, number: usize, line: &str) -> String {
        run_until(&self.machines.machine(number), &self.line(line), |_| true)
    }

    fn start(&self, number: usize, flags: &str) -> Node {
        let ports = [("peer", 7101), ("client", 7001), ("etcd", 2379)];
        let ports = ports.map(|(kind, port)| format!("--{kind}-listen 10.0.0.{number}:{port}"));
        let own = format!("{} --http-listen off --segment 4MiB", ports.join(" "));
        let line = self.line(&format!("exec quicraft node {flags} {own}"));
        Node::spawn(&self.machines.machine(number), &line)
    }

    /// Stops the nodes for two years, and checks each of them after its restart.
    fn assert_survives(&self, nodes: Vec<Node>, flags: &str) {
        self.run(WORKSTATION, "quicraft put key value && quicraft status --check");
        let numbers = 1..=nodes.len();
        nodes.into_iter().for_each(|mut node| node.stop());
        self.clock.set(730 * DAY_S);
        let _nodes: Vec<_> = numbers.clone().map(|number| self.start(number, flags)).collect();
        for number in numbers {
            self.assert_serves(&format!("10.0.0.{number}:7001"), &format!("10.0.0.{number}:2379"));
        }
        self.run(WORKSTATION, "quicraft put key later && quicraft status --check");
    }

    fn assert_serves(&self, native: &str, etcd: &str) {
        // A native client renews its files, so it gets a copy.
        let copy = "--certs copy --name app";
        let files = "--cacert certs/ca.crt --cert certs/app.crt --key certs/app.key";
        for line in [
            format!("quicraft get key --endpoints https://{etcd} {files}"),
            format!("cp -rT certs copy && quicraft get key --endpoints {native} {copy}"),
        ] {
            assert_eq!(self.run(WORKSTATION, &format!("{line} 2>/dev/null")), "value", "{line}");
        }
    }

    /// Enrolls `app` on the workstation, with the admin certificate there.
    fn enroll_app(&self) {
        self.run(WORKSTATION, "quicraft token client app > token");
        self.run(WORKSTATION, "quicraft login 10.0.0.1:7001 --token-file token");
    }

    /// Copies the admin certificate of a node that has created it.
    fn fetch_admin(&self) {
        let files = "../1/certs/ca.crt ../1/certs/client.crt ../1/certs/client.key";
        self.run(
            WORKSTATION,
            &format!("mkdir -p certs && cp {files} ../1/certs/client.toml certs"),
        );
    }
}

#[test]
fn a_cluster_from_join_tokens_survives() {
    let site = Site::new();
    let mut nodes = vec![site.start(1, "--new --host 10.0.0.1 --name n1")];
    site.fetch_admin();
    for number in [2, 3] {
        site.run(
            WORKSTATION,
            &format!("mkdir -p ../{number}; quicraft token node > ../{number}/token"),
        );
        let join = "--join 10.0.0.1:7001 --token-file token";
        nodes.push(site.start(number, &format!("{join} --host 10.0.0.{number} --name n{number}")));
        site.run(WORKSTATION, &format!("quicraft health --endpoints 10.0.0.{number}:7001"));
    }
    site.enroll_app();
    site.run(WORKSTATION, "test -e ../1/certs/.gitignore -a -e ../2/certs/.gitignore");
    site.assert_survives(nodes, "");
}

#[test]
fn a_cluster_from_configuration_files_survives() {
    let site = Site::new();
    let clients = "quicraft cert client --role admin && quicraft cert client app";
    site.run(WORKSTATION, &format!("quicraft cert init && {clients}"));
    site.run(WORKSTATION, "echo 'endpoints = [\"10.0.0.1:7001\"]' > certs/client.toml");
    let net = &site.machines.net;
    let members = NODES.map(|id| {
        let addresses = format!("peer = '{net}.{id}:7101'\nclient = '{net}.{id}:7001'");
        format!("[[members]]\nid = {id}\nname = 'n{id}'\n{addresses}\n")
    });
    for id in NODES {
        let config = format!("name = 'n{id}'\ndata = 'data'\n{}", members.concat());
        fs::write(site.machines.machine(id).join("node.toml"), config).unwrap();
        site.run(WORKSTATION, &format!("quicraft cert node n{id} --host 10.0.0.{id}"));
        let files = format!("certs/ca.crt certs/n{id}.crt certs/n{id}.key");
        site.run(WORKSTATION, &format!("mkdir -p ../{id}/certs && cp {files} ../{id}/certs"));
    }
    let nodes = NODES.map(|number| site.start(number, "--init-or-join"));
    site.assert_survives(nodes.into(), "--init-or-join");
}

#[test]
fn a_planned_cluster_survives_without_replacing_its_files() {
    let site = Site::new();
    site.run(WORKSTATION, "quicraft cluster plan n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3");
    site.run(WORKSTATION, "cp -r cluster/client/certs .");
    let nodes = NODES.map(|number| {
        site.run(number, &format!("cp -r ../{WORKSTATION}/cluster/n{number}/* ."));
        site.start(number, "--init-or-join")
    });
    site.enroll_app();
    site.assert_survives(nodes.into(), "--init-or-join");
    site.run(WORKSTATION, "cmp cluster/n1/certs/n1.crt ../1/certs/n1.crt");
}

#[test]
fn a_restored_cluster_survives() {
    let site = Site::new();
    let mut old = site.start(2, "--new --host 10.0.0.2");
    site.run(2, "quicraft put old yes && quicraft snapshot save ../backup.snap --overwrite");
    old.stop();
    let flags = "--new --host 10.0.0.1 --restore ../backup.snap --ca-from ../2/certs";
    let nodes = vec![site.start(1, flags)];
    site.fetch_admin();
    site.enroll_app();
    site.run(1, "test -e certs/.gitignore");
    site.assert_survives(nodes, "");
}

#[test]
fn a_local_cluster_enrolls_a_client_and_survives() {
    let site = Site::new();
    let port = base_port();
    let line = site.line(&format!("exec quicraft cluster --base-port {port} >>log"));
    let mut supervisor = Node::spawn(&site.machines.machine(1), &line);
    site.run(1, "quicraft put key value && quicraft token client app > ../token");
    site.run(WORKSTATION, &format!("quicraft login 127.0.0.1:{port} --token-file ../token"));
    site.run(1, "test -e certs/.gitignore && quicraft status --check");
    supervisor.stop();

    site.clock.set(730 * DAY_S);
    supervisor.restart(&line);
    let config = fs::read_to_string(supervisor.dir.join("data/n1.toml")).unwrap();
    let config: toml::Table = config.parse().unwrap();
    site.assert_serves(&format!("127.0.0.1:{port}"), config["etcd_listen"].as_str().unwrap());
    site.run(1, "quicraft put key later && quicraft status --check");
    supervisor.stop();
}

#[test]
fn a_client_follows_a_routine_rotation_by_renewing_a_certificate_that_is_far_from_expiry() {
    let site = Site::new();
    let mut node = site.start(1, "--new --host 10.0.0.1");
    site.fetch_admin();
    site.enroll_app();
    site.run(1, "quicraft put key value && quicraft ca add");
    for (day, step) in [(92, "use"), (184, "drop")] {
        site.run(1, &format!("! quicraft ca {step} 2>error && grep 'wait until' error"));
        node.stop();
        site.clock.set(day * DAY_S);
        node = site.start(1, "");
        let renew = "cp certs/app.crt old; quicraft get key --name app && ! cmp old certs/app.crt";
        site.run(WORKSTATION, renew);
        site.run(1, &format!("quicraft ca {step}"));
    }
    site.assert_serves("10.0.0.1:7001", "10.0.0.1:2379");
}
