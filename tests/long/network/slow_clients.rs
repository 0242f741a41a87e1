//! Commands over a congested link, and over one with a long round trip.

use std::fs;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use harness::ports::free_port;
use harness::slow_link::{Shape, SlowLink};
use harness::values::seeded;
use harness::{Bootstrap, Cluster, Process, documents, test_native_and_etcd, until};
use quicraft::client::{Client, ScanRequest};

test_native_and_etcd! {
    commands_work_over_a_congested_link,
    commands_work_over_a_long_round_trip,
}

const CONGESTED: Shape = Shape {
    bits_per_s: 1_000_000,
    queue: Duration::from_secs(1),
    rtt: Duration::from_millis(20),
    blocks_udp: false,
};
const DISTANT: Shape =
    Shape { bits_per_s: 20_000_000, rtt: Duration::from_millis(1200), ..CONGESTED };

async fn commands_work_over_a_congested_link(mode: Bootstrap) {
    check(mode, CONGESTED).await;
}

async fn commands_work_over_a_long_round_trip(mode: Bootstrap) {
    check(mode, DISTANT).await;
}

// Modes: native only, because the etcd port has no UDP.
#[tokio::test]
async fn commands_work_over_a_congested_link_that_blocks_udp() {
    check(Bootstrap::Tokens, Shape { blocks_udp: true, ..CONGESTED }).await;
}

// Modes: native only, because the etcd port has no UDP.
#[tokio::test]
async fn commands_work_over_a_long_round_trip_that_blocks_udp() {
    check(Bootstrap::Tokens, Shape { blocks_udp: true, ..DISTANT }).await;
}

async fn check(mode: Bootstrap, shape: Shape) {
    // `login` needs join tokens.
    let mode = if mode == Bootstrap::EtcdFlags { mode } else { Bootstrap::Tokens };
    let remote = Remote::start(mode, shape).await;
    let mut scripts = SCRIPTS.to_vec();
    if mode == Bootstrap::Tokens {
        scripts.push(LOGIN);
    }
    // Each worker mostly waits on a distant link, whereas one fills a congested link.
    let per_worker = if shape.rtt == DISTANT.rtt { 1 } else { scripts.len() };
    thread::scope(|scope| {
        for scripts in scripts.chunks(per_worker) {
            scope.spawn(|| scripts.iter().for_each(|script| remote.run(script)));
        }
    });
    transfer_many_values(&remote).await;
    watch_a_large_value(&remote).await;
    remote.run("q snapshot save saved; quicraft snapshot inspect saved");
    remote.run("q compact 3; q transfer n2");
}

/// The commands with little data. The scripts are independent of each other.
const SCRIPTS: [&str; 8] = [
    "q put a 1; q append a 2; [ $(q get a) = 12 ]",
    "echo 'put b 1' | q txn; q del b; [ $(q history b | wc -l) = 2 ]",
    "id=$(q lease grant 1h); q lease keep $id --once; q lease show $id; q lease revoke $id",
    "q lock job --ttl 1m -- true; q elect leader me --ttl 1m -- true",
    "printf 'put c 1\\nput c 2\\n' | q shell; [ $(q get c --local) = 2 ]; q lease list",
    "q status --check; q status --check --endpoints $ONE; q health",
    "q member list; q du; q top --once",
    "q audit; q client list; q log-level n3 info",
];
const LOGIN: &str = "login=$(q token client app); mkdir app; cd app; $login; q put app 1";

/// Moves more data than the link carries within the default timeout.
async fn transfer_many_values(remote: &Remote) {
    for number in 0..60 {
        remote.direct.put(format!("row/{number:02}"), seeded(number, 16_000)).await.unwrap();
    }
    let rows = async || remote.direct.scan(ScanRequest::prefix("row/")).await.unwrap();
    let revision = rows().await.finish().await.unwrap().revision;
    remote.run("q export --prefix row/ rows; [ $(q scan row/ --keys-only | wc -l) = 60 ]");
    for restore in
        ["import rows".to_owned(), format!("undelete --prefix row/ --at {revision} --yes")]
    {
        remote.direct.delete_keys(quicraft::client::prefix("row/")).await.unwrap();
        remote.run(&format!("q {restore}"));
        let mut rows = rows().await;
        for number in 0..60 {
            let row = rows.next().await.unwrap().expect(&restore);
            assert!(row.value == seeded(number, 16_000), "{restore}: {number}");
        }
    }
}

async fn watch_a_large_value(remote: &Remote) {
    let cluster = &remote.cluster;
    remote.direct.put("large", "small").await.unwrap();
    let line =
        format!("exec quicraft {} watch large --present -- sh -c 'cat > copy'", remote.flags);
    let mut command = remote.shell(&line);
    let _watch = Process::spawn(command.stdout(Stdio::null()), &cluster.path("watch.log"));
    let has_copy = |value: &[u8]| fs::read(cluster.path("copy")).is_ok_and(|copy| copy == value);
    until("the first value", async || has_copy(b"small").then_some(())).await;
    let value = seeded(1, 500_000);
    remote.direct.put("large", &value).await.unwrap();
    until("the large value", async || has_copy(&value).then_some(())).await;
    remote.run("q30 put second @copy; q30 get second | cmp - copy");
}

/// A cluster whose commands reach it only over a slow link.
struct Remote {
    cluster: Cluster,
    _link: SlowLink,
    /// A client that bypasses the link.
    direct: Client,
    endpoints: Vec<String>,
    /// The flags of every command.
    flags: String,
}

impl Remote {
    async fn start(mode: Bootstrap, shape: Shape) -> Remote {
        let mut cluster = Cluster::builder().size(3).mode(mode).start().await;
        let port = |i| cluster.endpoint(i).parse::<SocketAddr>().unwrap().port();
        let own = Vec::from_iter((0..3).map(|i| (port(i), free_port())));
        let (link, direct, endpoints) = if mode == Bootstrap::EtcdFlags {
            let ports = Vec::from_iter(own.iter().map(|&(node, front)| (front, node)));
            let urls = ports.iter().map(|(front, _)| format!("https://127.0.0.1:{front}"));
            (SlowLink::start(&ports), cluster.client().await, Vec::from_iter(urls))
        } else {
            // Clients dial the advertised ports, so the link takes those, and the nodes move.
            let moved = Vec::from_iter(own.iter().map(|(_, port)| format!("127.0.0.1:{port}")));
            (0..3).for_each(|i| cluster.kill9(i));
            let link = SlowLink::start(&own);
            for (i, address) in moved.iter().enumerate() {
                cluster.spawn_with(i, &["--client-listen", address]);
            }
            cluster.converge().await;
            let direct = cluster.client_as("client").endpoints(moved).pinned().connect().await;
            (link, direct.unwrap(), Vec::from_iter((0..3).map(|i| cluster.endpoint(i))))
        };
        cluster.until_status(&["--check"], |status| status.code == Some(0)).await;
        link.set(shape);
        // Connecting alone takes several round trips.
        let flags = if shape.rtt == DISTANT.rtt { "--timeout 30s" } else { "" };
        Remote { cluster, _link: link, direct, endpoints, flags: flags.to_owned() }
    }

    fn shell(&self, line: &str) -> Command {
        let mut command = documents::shell(&self.cluster.path(""), line);
        command.env("QUICRAFT_ENDPOINTS", self.endpoints.join(",")).env("ONE", &self.endpoints[0]);
        command
    }

    /// Runs a script that must succeed. In it, `q` runs a command with the flags for the link, and
    /// `q30` with a timeout that suffices for one large value.
    fn run(&self, script: &str) {
        let flags = &self.flags;
        let line = format!(
            "set -ex; q() {{ quicraft {flags} \"$@\"; }}; q30() {{ quicraft --timeout 30s \"$@\"; }}
             {script}"
        );
        let output = self.shell(&line).output().unwrap();
        assert!(output.status.success(), "{script}\n{}", String::from_utf8_lossy(&output.stderr));
    }
}
