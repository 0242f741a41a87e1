//! Supervisor tests that need no node processes. End-to-end tests are in `tests/`.

use std::path::Path;
use std::sync::RwLock;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

use super::*;
use crate::config::Config;

/// Shared by the tests that close a socket and bind its address again, and held exclusively while a
/// process is spawned, because the child keeps the sockets of all threads open until its `exec`.
static SOCKETS: RwLock<()> = RwLock::new(());

/// Arguments for a two-node cluster on recently free ports, above the default port range.
fn args(dir: &Path) -> ClusterArgs {
    // Each test gets its own port range, because tests run concurrently.
    static RANGES: AtomicU16 = AtomicU16::new(0);
    let start = 20_000 + (std::process::id() % 50) as u16 * 100 + RANGES.fetch_add(250, Relaxed);
    let (port, _held) = ports::next_free(start, 2).unwrap();
    let data = dir.join("data");
    let certs = dir.join("certs");
    ClusterArgs {
        n: Some(2),
        data,
        certs,
        base_port: Some(port),
        members_from: None,
        restore: RestoreFlags::default(),
        etcd_tls: None,
        command: None,
    }
}

/// Runs the supervisor's preparation steps, without opening the control socket.
fn prepare(args: &ClusterArgs) -> Result<files::Plan> {
    let new = match members::existing(&args.data)? {
        Some(_) => None,
        None => Some(members::choose(args)?),
    };
    files::create_directory(&args.data)?;
    files::prepare(args, new)
}

fn refusal(args: &ClusterArgs) -> String {
    prepare(args).err().expect("preparation should fail").to_string()
}

fn settings(args: &ClusterArgs, name: &str) -> crate::server::Settings {
    Config::load(Some(&args.data.join(format!("{name}.toml"))), |_| None, &[], None)
        .unwrap()
        .settings
}

#[test]
fn each_base_port_gives_a_node_four_ports() {
    for base in 1..=ports::BASE_PORT_MAX {
        let [client, peer] = ports::addresses(base, 0);
        let mut all = ports::of_node(client, peer).map(ports::Listen::port);
        all.sort_unstable();
        assert!(all.windows(2).all(|pair| pair[0] < pair[1]), "{base}: {all:?}");
    }
}

#[test]
fn lines_are_shown_from_info_upwards() {
    let line = |level: &str| format!("2026-01-31T12:00:00.123Z {level} became leader term=2");
    let shown = |level| show::format_log_line(&line(level));
    assert_eq!(shown(" INFO").as_deref(), Some("became leader term=2"));
    assert_eq!(shown(" WARN").as_deref(), Some("warning: became leader term=2"));
    assert_eq!(shown("ERROR").as_deref(), Some("error: became leader term=2"));
    assert_eq!((shown("DEBUG"), shown("TRACE"), show::format_log_line("")), (None, None, None));
    let panic = "thread 'main' panicked";
    assert_eq!(show::format_log_line(panic).as_deref(), Some(panic));
}

#[test]
fn any_path_is_quoted_as_one_shell_word() {
    let _exclusive = SOCKETS.write();
    for path in ["/srv/certs", "a b", "it's", "$HOME/`id`", "~", ""] {
        let word = show::shell_word(Path::new(path));
        let echo = format!("printf %s {word}");
        let echoed = std::process::Command::new("sh").args(["-c", &echo]).output().unwrap();
        assert_eq!(String::from_utf8(echoed.stdout).unwrap(), path, "{word}");
    }
}

#[test]
fn missing_files_are_created_and_existing_files_are_kept() {
    let _shared = SOCKETS.read();
    let dir = tempfile::tempdir().unwrap();
    let args = args(dir.path());
    let plan = prepare(&args).unwrap();
    assert_eq!((plan.nodes.len(), plan.reserved.len(), plan.notes.len()), (2, 8, 0));
    let shares = plan.memory_share(0) + plan.memory_share(1);
    assert!(shares <= plan.nodes[0].memory.total(), "the nodes share the machine's memory");
    drop(plan);
    let first = settings(&args, "n1");
    assert_eq!((first.name.as_str(), first.members.len()), ("n1", 2));
    assert_eq!(
        first.peer_listen.port(),
        first.client_listen.unwrap().port() + ports::PEER_PORT_OFFSET
    );

    let read = |name: &str| std::fs::read(args.certs.join(name)).unwrap();
    let before = (read("ca.crt"), read("n1.key"), read("client.toml"));
    std::fs::remove_file(args.data.join("n1.toml")).unwrap();
    std::fs::remove_file(args.certs.join("n2.crt")).unwrap();
    std::fs::remove_file(args.certs.join("n2.key")).unwrap();
    prepare(&ClusterArgs { n: None, base_port: None, ..args.clone() }).unwrap();
    assert_eq!(before, (read("ca.crt"), read("n1.key"), read("client.toml")));
    assert!(args.certs.join("n2.crt").exists());
    assert_eq!(first, settings(&args, "n1"));
}

#[test]
fn flags_that_contradict_the_existing_cluster_are_rejected() {
    let _shared = SOCKETS.read();
    let dir = tempfile::tempdir().unwrap();
    let args = args(dir.path());
    prepare(&args).unwrap();
    let message = refusal(&ClusterArgs { n: Some(3), ..args.clone() });
    assert!(message.contains("contains a cluster with -n 2, not -n 3: omit -n"), "{message}");
    std::fs::remove_dir_all(&args.certs).unwrap();
    assert!(refusal(&args).contains("ca.crt is missing"));
}

#[test]
fn a_new_cluster_writes_nothing_before_it_has_ports() {
    let _shared = SOCKETS.read();
    let dir = tempfile::tempdir().unwrap();
    let args = args(dir.path());
    let base = args.base_port.unwrap();
    for port in [base + 1, base + ports::PEER_PORT_OFFSET] {
        let _taken = std::net::UdpSocket::bind(("127.0.0.1", port)).unwrap();
        let message = refusal(&args);
        assert!(message.starts_with(&format!("port {port} is in use: omit --base-port")));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}

#[test]
fn clusters_pick_free_ports_automatically() {
    let _shared = SOCKETS.read();
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let plans = dirs
        .each_ref()
        .map(|dir| prepare(&ClusterArgs { base_port: None, ..args(dir.path()) }).unwrap());
    let ports = plans.each_ref().map(|plan| plan.nodes[0].client_listen.unwrap().port());
    assert_ne!(ports[0], ports[1]);
    // The chosen ports depend on what other processes on this machine are using.
    for (plan, port) in plans.iter().zip(ports) {
        let says =
            plan.notes.iter().any(|note| note.contains(&format!("this cluster uses {port} to")));
        assert_eq!(says, port != ports::BASE_PORT_DEFAULT, "{port}: {:?}", plan.notes);
    }
}

#[test]
fn a_cluster_whose_port_is_taken_can_move() {
    let _shared = SOCKETS.read();
    let dir = tempfile::tempdir().unwrap();
    let args = args(dir.path());
    let old = args.base_port.unwrap();
    prepare(&args).unwrap();
    let n2 = args.data.join("n2.toml");
    let text = std::fs::read_to_string(&n2).unwrap();
    std::fs::write(&n2, format!("heartbeat = \"20ms\" # mine\n{text}")).unwrap();
    // Occupy only the first port, so that the cluster moves to a range overlapping its old ports.
    let _taken = std::net::UdpSocket::bind(("127.0.0.1", old)).unwrap();
    let message = refusal(&ClusterArgs { n: None, base_port: None, ..args.clone() });
    let hint = message.split_once("move this cluster to free ports with --base-port ");
    let new: u16 = hint.expect("the message suggests a port").1.parse().unwrap();
    let moving = ClusterArgs { n: None, base_port: Some(new), ..args.clone() };
    let plan = prepare(&moving).unwrap();
    assert!(plan.notes[0].contains(&format!("to ports starting at {new}")), "{:?}", plan.notes);
    drop(plan);
    let second = settings(&args, "n2");
    assert_eq!(second.heartbeat.as_millis(), 20);
    assert_eq!(second.client_listen.unwrap().port(), new + 1);
    assert_eq!(second.members, settings(&args, "n1").members);
    let client = std::fs::read_to_string(args.certs.join("client.toml")).unwrap();
    assert!(client.contains(&format!("127.0.0.1:{new}")), "{client}");
    assert!(prepare(&moving).unwrap().notes.is_empty());
}

#[test]
fn two_clusters_sharing_a_ca_do_not_overwrite_client_toml() {
    let _shared = SOCKETS.read();
    let dir = tempfile::tempdir().unwrap();
    let first = args(dir.path());
    let running = prepare(&first).unwrap();
    let client = || std::fs::read_to_string(first.certs.join("client.toml")).unwrap();
    let before = client();
    let second = ClusterArgs { data: dir.path().join("other"), base_port: None, ..first.clone() };
    let plan = prepare(&second).unwrap();
    assert_eq!(plan.endpoint, Some(settings(&second, "n1").client_listen.unwrap().to_string()));
    assert_eq!(client(), before);
    drop((running, plan));
    std::fs::remove_dir_all(&second.data).unwrap();
    assert_eq!(prepare(&second).unwrap().endpoint, None);
    assert_ne!(client(), before);
}

/// Writes a `--members-from` file for `n` nodes on free ports, in reverse order.
fn conf(path: &Path, n: u16) -> u16 {
    // Stay below 32768, where the ephemeral ports used by other tests start.
    let base = ports::next_free(28_000 + (std::process::id() % 200) as u16 * 20, n).unwrap().0;
    let lines =
        (0..n).rev().map(|i| format!("node{i}port = {}\r\nnode{i}ip=127.0.0.1\r\n", base + i));
    std::fs::write(path, lines.collect::<String>()).unwrap();
    base
}

#[test]
fn a_cluster_from_a_members_file_keeps_those_members() {
    let _shared = SOCKETS.read();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("test.conf");
    let other = dir.path().join("other.conf");
    let base = conf(&file, 5);
    let args = ClusterArgs { n: None, base_port: None, ..args(dir.path()) };
    let from = |path: &Path| ClusterArgs { members_from: Some(path.to_owned()), ..args.clone() };
    for args in [&from(&file), &from(&file), &args] {
        let plan = prepare(args).unwrap();
        let ports: Vec<_> =
            plan.nodes.iter().map(|node| node.client_listen.unwrap().port()).collect();
        assert_eq!(ports, (base..base + 5).collect::<Vec<_>>());
    }
    conf(&other, 3);
    let message = refusal(&from(&other));
    let part = "contains a cluster of n1, n2, n3, n4, n5, not n1, n2, n3 as in ";
    assert!(message.contains(part) && message.contains("omit --members-from"), "{message}");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&other, text.replace(&format!("{}", base + 1), "999")).unwrap();
    let message = refusal(&from(&other));
    let part = format!("with n2 at 127.0.0.1:{}, not at 127.0.0.1:999 as in ", base + 1);
    assert!(message.contains(&part), "{message}");
}

#[test]
fn a_members_file_with_remote_hosts_is_rejected_with_a_hint() {
    let _shared = SOCKETS.read();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("test.conf");
    let args = ClusterArgs { members_from: Some(path.clone()), ..args(dir.path()) };
    for (host, advice) in [
        ("192.0.2.1", "use 127.0.0.1"),
        ("0.0.0.0", "it is a wildcard address"),
        ("::", "it is a wildcard address"),
    ] {
        std::fs::write(&path, format!("\nnode0ip={host}\nnode0port=7001\n")).unwrap();
        let message = refusal(&args);
        assert!(message.starts_with(&format!("{}:3: ", path.display())), "{message}");
        assert!(message.contains(host) && message.contains(advice), "{message}");
    }
    assert!(!args.data.exists());
}

#[test]
fn only_one_supervisor_can_use_a_directory() {
    use std::os::unix::fs::PermissionsExt;
    let _shared = SOCKETS.read();
    let dir = tempfile::tempdir().unwrap();
    let control = control::Control::open(dir.path()).unwrap();
    let socket = dir.path().join("cluster.sock");
    assert_eq!(socket.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let message = control::Control::open(dir.path()).err().unwrap().to_string();
    assert!(message.starts_with("a cluster is already running in "), "{message}");
    drop(control);
    assert!(!socket.exists());
    let error = control::send_request(dir.path(), "kill", "n1").unwrap_err();
    assert!(error.to_string().starts_with("no cluster is running in ") && error.code() == 3);
    drop(std::os::unix::net::UnixListener::bind(&socket)); // a stale socket file
    control::Control::open(dir.path()).unwrap();
    let long = dir.path().join("x".repeat(120));
    assert!(control::Control::open(&long).err().unwrap().to_string().contains("too long"));
}
