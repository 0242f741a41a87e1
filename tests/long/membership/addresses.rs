//! Nodes of a cluster that was created with join tokens move to new addresses.
//!
//! Modes: native only, because Quicraft's CA and join tokens do not exist with etcd's flags.

use std::fs;
use std::net::SocketAddr;

use harness::documents::run_until;
use harness::machines::{Machines, Node, voters};
use harness::web;
use quicraft::pki::Credentials;

/// Starts the nodes `db1` to `db3` with the commands that they print.
pub(crate) fn three_nodes(machines: &Machines, flags: &str) -> [Node; 3] {
    let first = machines.start(1, &format!("quicraft node --new --name db1 {flags}"));
    let second = machines.start(2, &format!("{} --name db2", first.next));
    let third = machines.start(3, &format!("{} --name db3", second.next));
    run_until(&first.dir, "quicraft member list", |list| voters(list) == 3);
    [first, second, third]
}

const DUMP: &str = "quicraft log dump data/db1 -o json";

/// The number of membership entries in the output of [`DUMP`].
fn memberships(dump: &str) -> usize {
    dump.matches("\"kind\":\"membership\"").count()
}

fn start_again(node: &mut Node) {
    node.restart("exec quicraft node");
}

/// Restarts a node after replacing text in its `node.toml`.
fn reconfigure(node: &mut Node, old: &str, new: &str) {
    node.stop();
    let path = node.dir.join("node.toml");
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.contains(old), "{text}");
    fs::write(path, text.replace(old, new)).unwrap();
    start_again(node);
}

#[test]
fn nodes_that_moved_one_after_the_other_find_each_other_after_a_restart() {
    let machines = Machines::on_loopback();
    let net = &machines.net;
    let mut nodes = three_nodes(&machines, "");
    let admin = machines.machine(1);
    for number in [3, 2, 1] {
        let new = format!("{net}.2{number}:");
        reconfigure(&mut nodes[number - 1], &format!("{net}.{number}:"), &new);
        // Another node lists the new address once the leader can commit it.
        let other = if number == 3 { 2 } else { 23 };
        let list = format!("quicraft member list --endpoints {net}.{other}:7001");
        run_until(&admin, &list, |list| list.contains(&new));
        run_until(&admin, "quicraft status --check", |_| true);
        run_until(&admin, "quicraft put moved yes", |_| true);
    }
    // A node lists an address before the Raft log has it. The write commits that log entry.
    run_until(&nodes[1].dir, &format!("grep -aqF {net}.21:7101 data/db2/membership"), |_| true);
    run_until(&admin, "quicraft put recorded yes", |_| true);
    nodes.iter_mut().for_each(Node::stop);
    // No configuration file has another node's current address.
    nodes[1..].iter_mut().for_each(start_again);
    run_until(&admin, "quicraft put greeting hello", |_| true);
    run_until(&admin, "quicraft member list", |list| list.contains(&format!("{net}.21:7101")));
}

#[test]
fn the_certificate_and_client_file_of_a_single_node_follow_its_addresses() {
    let machines = Machines::on_loopback();
    let net = &machines.net;
    let mut node = machines.start(1, "quicraft node --new --name db1 --etcd-listen 10.0.0.1:2379");
    // The first two entries bootstrap the cluster, and the third has the node's address.
    let before = memberships(&run_until(&node.dir, DUMP, |dump| memberships(dump) >= 3));
    reconfigure(&mut node, &format!("{net}.1:"), &format!("{net}.21:"));
    run_until(&node.dir, "quicraft put greeting hello", |_| true);
    let certs = node.dir.join("certs");
    let hosts = || Credentials::load(&certs, "db1").unwrap().certificate().hosts.clone();
    assert!(hosts().contains(&format!("{net}.21")), "{:?}", hosts());
    assert!(!hosts().contains(&format!("{net}.1")), "{:?}", hosts());
    run_until(&node.dir, DUMP, |dump| memberships(dump) > before);

    reconfigure(&mut node, "etcd_listen", "etcd_advertise = \"db.example:2379\"\netcd_listen");
    run_until(&node.dir, "quicraft get greeting", |_| true);
    assert!(hosts().contains(&"db.example".to_owned()), "{:?}", hosts());
}

#[test]
fn an_unreachable_advertised_address_does_not_replace_the_committed_one() {
    let machines = Machines::on_loopback();
    let net = &machines.net;
    let [first, _second, mut third] = three_nodes(&machines, "");
    let typo = format!("{net}.33:7101");
    reconfigure(&mut third, &format!("peer = \"{net}.3:7101"), &format!("peer = \"{typo}"));
    run_until(&first.dir, "cat log", |log| log.contains("keeping the previous address of db3"));
    // Nor does the node record the address itself as leader.
    run_until(&third.dir, "cat log", |log| log.contains("keeping the previous address of db3"));
    run_until(&first.dir, "quicraft transfer db3", |_| true);
    run_until(&first.dir, "quicraft put greeting hello", |_| true);
    run_until(&first.dir, "quicraft transfer db1", |_| true);
    let list = format!("quicraft member list --endpoints {net}.1:7001");
    run_until(&first.dir, &list, |list| list.contains(&format!("{net}.3:7101")));
}

#[test]
fn joining_nodes_get_the_listeners_of_the_first_and_log_no_warning() {
    let machines = Machines::on_loopback();
    let nodes = three_nodes(&machines, "--etcd-listen 10.0.0.1:2379 --etcd-tls off");
    for (number, node) in (1..).zip(&nodes) {
        for (port, path) in [(7201, "/livez"), (7201, "/metrics"), (7201, "/"), (2379, "/version")]
        {
            let address: SocketAddr = format!("{}.{number}:{port}", machines.net).parse().unwrap();
            assert_eq!(web::get(address, path).map(|it| it.code), Some(200), "{address}{path}");
        }
        let log = fs::read_to_string(node.dir.join("log")).unwrap();
        assert!(!log.contains("WARN rejected"), "{log}");
    }
}
