//! Nodes on machines that have a network namespace of their own.

use std::fs;

use harness::documents::{blocks, run, run_until};
use harness::machines::{Machines, Node, voters};

const PAGE: &str = include_str!("../../docs/machines.md");

/// Follows `docs/machines.md` on machines that are isolated in separate network namespaces.
pub(crate) fn machines_in_separate_namespaces_join_are_replaced_and_leave() {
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

pub(crate) fn a_loopback_member_serves_remote_clients_but_admits_no_node() {
    let machines = Machines::isolated(3).unwrap();
    let listen = "--peer-listen 0.0.0.0:7101 --client-listen 0.0.0.0:7001 --http-listen off";
    let first = machines.start(1, &format!("quicraft node --new --host 127.0.0.1 {listen}"));
    let on = |number: usize, line: &str| {
        let line = line.replace("127.0.0.1", "10.0.0.1");
        run(&machines.machine(number), &format!("{}{line}", machines.exec_prefix(number)))
    };
    let (ok, output) = on(2, &format!("timeout 60 {}", first.next));
    assert!(!ok && output.contains("advertises the loopback address 127.0.0.1:7101"), "{output}");

    let (_, login) = on(1, "quicraft token client app 2>/dev/null");
    for line in [&login, "quicraft put key value", "quicraft get key"] {
        let (ok, output) = on(3, line);
        assert!(ok, "{line}: {output}");
    }
    // The second endpoint is unreachable, which must not hide the response of the first.
    let line = format!("exec {}quicraft ui", machines.exec_prefix(3));
    let ui = Node::spawn(&machines.machine(3), &line);
    run_until(&ui.dir, "cat log", |log| log.contains("Serving the status page"));
}

pub(crate) fn a_token_cluster_is_restored_in_its_old_directories() {
    let machines = Machines::isolated(2).unwrap();
    let admin = machines.machine(1);
    let on_first = |line: &str| format!("{}{line}", machines.exec_prefix(1));
    let bootstrap = |line: &str| {
        let first = machines.start(1, line);
        let second = machines.start(2, &first.next);
        run_until(&admin, &on_first("quicraft member list"), |list| voters(list) == 2);
        [first, second]
    };
    let nodes = bootstrap(blocks(PAGE, "sh")[0][0]);
    run_until(&admin, &on_first("quicraft put greeting hello"), |_| true);
    run_until(&admin, &on_first("quicraft snapshot save backup"), |_| true);
    drop(nodes);
    (1..=2).for_each(|number| fs::remove_dir_all(machines.machine(number).join("data")).unwrap());
    let (ok, advice) = run(&admin, &on_first("quicraft snapshot restore backup"));
    assert!(!ok && advice.contains("with --members-from-backup"), "{advice}");
    let _nodes = bootstrap("quicraft node --new --restore backup");
    run_until(&admin, &on_first("quicraft get greeting"), |value| value == "hello");
}

pub(crate) fn a_node_whose_machine_lost_its_address_says_so() {
    let machines = Machines::on_loopback();
    let dir = machines.machine(1);
    // Each command has a network namespace of its own, with only the loopback interface.
    let isolated = |line: &str| format!("exec unshare -n sh -c 'ip link set lo up; {line}'");
    let new = "exec quicraft node --new --host 10.0.0.1 --segment 4MiB";
    let mut node = Node::spawn(&dir, &isolated(new));
    run_until(&node.dir, "cat log", |log| log.contains("does not have the address 10.0.0.1:7101"));
    node.stop();
    let (ok, output) = run(&node.dir, &isolated("quicraft node --peer-listen 10.0.0.1:7101"));
    assert!(!ok && output.contains("this machine does not have that IP address"), "{output}");
}

pub(crate) fn a_host_may_have_both_address_families_or_brackets() {
    // The first machine may resolve its own name differently from the other machines.
    for own_hosts in [DUAL_STACK_HOSTS, "127.0.1.1 first\n"] {
        let machines = Machines::isolated(3).unwrap();
        for (number, hosts) in (1..).zip([own_hosts, DUAL_STACK_HOSTS, DUAL_STACK_HOSTS]) {
            let dir = machines.machine(number);
            fs::write(dir.join("hosts"), hosts).unwrap();
            fs::write(dir.join("with-hosts"), WITH_HOSTS).unwrap();
            let prefix = machines.exec_prefix(number);
            assert!(run(&dir, &format!("{prefix}ip addr add fd00::{number}/64 dev eth0 nodad")).0);
        }
        let start = |number, line: &str| machines.start(number, &format!("sh with-hosts {line}"));
        let first = start(1, "quicraft node --new --host first");
        let second = start(2, &first.next);
        let _third = start(3, &format!("{} --host '[fd00::3]'", second.next));
        let list = format!("{}sh with-hosts quicraft member list", machines.exec_prefix(1));
        run_until(&first.dir, &list, |list| voters(list) == 3);
    }
}

const DUAL_STACK_HOSTS: &str = "10.0.0.1 first\nfd00::1 first\n";
/// `ip netns exec` gives each command its own mounts.
const WITH_HOSTS: &str = r#"mount --bind hosts /etc/hosts && exec "$@""#;
