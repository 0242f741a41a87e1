//! The listeners of a node that replaces etcd, its history, and the cost of starting it.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpStream};

use harness::etcd_server::Server;
use harness::rpc::Connection;
use harness::values::incompressible_text;
use harness::web::free_address;
use harness::web::{get, send_head};
use harness::{Cluster, until};

/// Calls a method until its result is neither `Unavailable` nor "too many requests".
async fn call(client: &mut Connection, method: &str, request: &str) -> String {
    let is_final = |it: &String| !it.starts_with("error 14") && !it.contains("too many requests");
    until(method, async || Some(client.call(method, request).await.unwrap()).filter(is_final)).await
}

async fn until_healthy(address: SocketAddr) {
    until("a healthy node", async || get(address, "/health").filter(|it| it.code == 200)).await;
}

/// The TCP and UDP ports on which a process listens.
fn open_ports(pid: u32) -> BTreeSet<(&'static str, u16)> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    let links: Vec<_> = files.filter_map(|it| fs::read_link(it.ok()?.path()).ok()).collect();
    let mut ports = BTreeSet::new();
    for (table, state) in [("tcp", "0A"), ("tcp6", "0A"), ("udp", "07"), ("udp6", "07")] {
        let text = fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default();
        for line in text.lines().skip(1) {
            let cells: Vec<&str> = line.split_whitespace().collect();
            if cells[3] == state && links.contains(&format!("socket:[{}]", cells[9]).into()) {
                let port = u16::from_str_radix(cells[1].rsplit(':').next().unwrap(), 16).unwrap();
                ports.insert((&table[..3], port));
            }
        }
    }
    ports
}

fn bytes_written(pid: u32) -> u64 {
    let counters = fs::read_to_string(format!("/proc/{pid}/io")).unwrap();
    counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
}

#[tokio::test]
async fn a_node_opens_only_the_listeners_that_it_was_given() {
    let [plain, secure, metrics] = [(); 3].map(|()| free_address());
    let settings = format!(
        "etcd_listen = \"http://localhost:{},http://{plain},https://{secure}\"\n\
         etcd_metrics_listen = \"http://{metrics}\"",
        plain.port()
    );
    let mut cluster = Cluster::builder().settings(&settings).prepare();
    cluster.spawn_with(0, &["--client-listen", "off"]);
    until_healthy(metrics).await;
    let tcp = [plain, secure, metrics].map(|address| ("tcp", address.port()));
    let peer: SocketAddr = cluster.peer_endpoint(0).parse().unwrap();
    let expected: BTreeSet<_> =
        tcp.into_iter().chain([("udp", peer.port()), ("tcp", peer.port())]).collect();
    // A socket can be missing from one read of the kernel's table while other sockets change.
    until("the expected ports", async || (open_ports(cluster.pid(0)) == expected).then_some(()))
        .await;

    let written = call(&mut Connection::open(plain).await, "KV/Put", "key: \"k\"").await;
    assert!(written.starts_with("PutResponse"), "{written}");
    assert!(get(secure, "/health").unwrap().body.contains("use https://"));
    let scraped = send_head(metrics, "GET /metrics HTTP/1.1\r\nhost: etcd.example\r\n").unwrap();
    assert!(scraped.body.contains("\netcd_server_has_leader 1\n"), "{scraped:?}");
    for path in ["/livez", "/readyz", "/health?serializable=true"] {
        until(path, async || get(metrics, path).filter(|it| it.code == 200)).await;
    }
    for path in ["/", "/api/v1/whoami", "/v3/kv/range"] {
        assert_eq!(get(metrics, path).unwrap().code, 404, "{path}");
    }
}

#[tokio::test]
async fn other_members_return_the_advertised_urls_as_they_were_given() {
    let mut cluster = Cluster::builder().size(2).settings("etcd_tls = \"off\"").prepare();
    let addresses = [free_address(), free_address()];
    let advertise = ["--etcd-advertise", "http://0.0.0.0:2379,https://DB.example:443"];
    cluster.spawn_with(0, &["--etcd-listen", &addresses[0].to_string()]);
    cluster
        .spawn_with(1, &["--etcd-listen", &addresses[1].to_string(), advertise[0], advertise[1]]);
    until("the etcd port", async || TcpStream::connect(addresses[0]).ok()).await;
    let mut client = Connection::open(addresses[0]).await;
    let urls = "clientURLs:[\"http://0.0.0.0:2379\",\"https://DB.example:443\"]";
    until("the URLs", async || {
        call(&mut client, "Cluster/MemberList", "").await.contains(urls).then_some(())
    })
    .await;
}

#[tokio::test]
async fn unlimited_history_fills_the_store_until_it_is_compacted() {
    let settings =
        "store_max = \"4MiB\"\nhistory_revisions = \"unlimited\"\nhistory_age = \"unlimited\"";
    let server = Server::start_node_with(settings).await;
    let mut client = Connection::open(server.address).await;
    // The parser recurses for each character outside ASCII, so 32 KiB need many adjacent literals.
    let literal = |_| format!("\"{}\" ", incompressible_text(256));
    let put = || format!("key: \"k\" value: {}", (0..128).map(literal).collect::<String>());
    let mut last = String::new();
    for _ in 0..2 {
        let mut count = 0;
        loop {
            let response = call(&mut client, "KV/Put", &put()).await;
            if response.starts_with("error") {
                assert_eq!(response, "error 8: etcdserver: mvcc: database space exceeded\n");
                break;
            }
            (last, count) = (response, count + 1);
            assert!(count < 1000, "history was discarded");
        }
        assert!(count > 32, "the store was full after {count} writes");
        until("the alarm", async || {
            call(&mut client, "Maintenance/Alarm", "").await.contains("NOSPACE").then_some(())
        })
        .await;
        let revision: u64 = last.trim_matches(|c: char| !c.is_ascii_digit()).parse().unwrap();
        let oldest = format!("key: \"k\" revision: {} count_only: true", revision + 1 - count);
        assert!(call(&mut client, "KV/Range", &oldest).await.contains("count:1"));
        call(&mut client, "KV/Compact", &format!("revision: {revision}")).await;
    }
}

#[tokio::test]
async fn a_single_node_starts_without_an_election_timeout_and_writes_little() {
    let address = free_address();
    let settings = format!(
        "segment = \"auto\"\nelection_timeout = \"1m\"\netcd_listen = \"http://{address}\""
    );
    let mut cluster = Cluster::builder().settings(&settings).configure();
    for start in ["first start", "restart"] {
        cluster.spawn_with(0, &["--init-or-join"]);
        until_healthy(address).await;
        let written = call(&mut Connection::open(address).await, "KV/Put", "key: \"k\"").await;
        assert!(written.starts_with("PutResponse"), "{written}");
        let tasks = format!("/proc/{}/task", cluster.pid(0));
        until("the end of the preallocation", async || {
            let name = |task: fs::DirEntry| fs::read_to_string(task.path().join("comm")).ok();
            let mut names = fs::read_dir(&tasks).unwrap().flatten().filter_map(name);
            names.all(|name| name != "wal-ahead\n").then_some(())
        })
        .await;
        let bytes = bytes_written(cluster.pid(0));
        assert!(bytes < 2_000_000, "the {start} wrote {bytes} bytes");
        assert!(cluster.term(0).await.success());
    }
}
