//! The HTTP API behind the status page, on real nodes. `tests/browser` tests the page itself.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

use serde_json::Value as Json;

use crate::harness::web::{ask, free_address};
use crate::harness::{Cluster, PATIENCE, until};

/// A client for one node's status page API, with a UI token.
pub(crate) struct Page {
    address: SocketAddr,
    token: String,
}

impl Page {
    /// Obtains a UI token from node `i`, whose HTTP port is at `address`.
    pub(crate) fn of(cluster: &Cluster, i: usize, address: SocketAddr) -> Page {
        let printed = cluster.cli(&["ui", "--endpoints", &cluster.endpoint(i)]).stdout;
        let printed = String::from_utf8(printed).unwrap();
        let (_, token) = printed.trim().split_once("#token=").unwrap();
        Page { address, token: token.to_owned() }
    }

    /// Builds the request line and headers. Uses HTTP/1.0, so that the response is not chunked.
    fn lines(&self, path: &str, more: &str) -> String {
        let Page { address, token } = self;
        let path = format!("GET /api/v1/{path} HTTP/1.0\r\nhost: {address}\r\n");
        format!("{path}authorization: Bearer {token}\r\n{more}")
    }

    pub(crate) fn get(&self, path: &str) -> (u16, Json) {
        let answer = ask(self.address, &self.lines(path, "")).unwrap();
        (answer.code, serde_json::from_str(&answer.body).unwrap_or(Json::Null))
    }

    /// Opens a server-sent event stream and returns its lines.
    fn follow(&self, path: &str, more: &str) -> impl Iterator<Item = String> + use<> {
        let mut stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all((self.lines(path, more) + "\r\n").as_bytes()).unwrap();
        BufReader::new(stream).lines().map(Result::unwrap)
    }
}

#[tokio::test]
async fn each_node_tells_the_state_of_all_in_a_sentence() {
    let mut cluster = Cluster::prepare(3, "");
    let (address, etcd) = (free_address(), free_address());
    let [http_listen, etcd_listen] = [address, etcd].map(|address| address.to_string());
    let flags: [&str; 6] =
        ["--http-listen", &http_listen, "--etcd-listen", &etcd_listen, "--etcd-tls", "off"];
    cluster.spawn_with(0, &flags);
    (1..3).for_each(|i| cluster.spawn(i));
    cluster.leader().await;
    let page = Page::of(&cluster, 0, address);
    let says = async |sentence: &str| {
        until(sentence, async || {
            let (_, status) = page.get("status");
            let text = status["health"][0]["text"].as_str()?.to_owned();
            text.starts_with(sentence).then_some(status)
        })
        .await
    };
    says("All 3 nodes answer").await;
    // The history includes samples from a node whose own HTTP port is disabled.
    until("a sample of n2", async || {
        let (_, history) = page.get("history");
        history["series"][1]["at_ms"].as_array()?.first().map(|_| ())
    })
    .await;
    let client = cluster.client().await;
    client.put("k", "v").await.unwrap();
    let mut client_of_etcd = TcpStream::connect(etcd).unwrap();
    client_of_etcd.write_all(b"GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    until("a client of each protocol", async || {
        let (_, status) = page.get("status");
        let clients = status["clients"].as_array()?;
        let is_there = |is_of_etcd: bool| {
            clients.iter().any(|client| (client["name"] == "anybody") == is_of_etcd)
        };
        (is_there(true) && is_there(false)).then_some(())
    })
    .await;
    let (_, settings) = page.get("settings");
    let own = format!("http_listen = \"{address}\"");
    assert!(settings.as_str().is_some_and(|settings| settings.contains(&own)), "{settings}");
    cluster.kill9(2);
    let status = says("1 of 3 voters is down (n3): writes go on").await;
    assert_eq!((&status["takes_writes"], &status["failure_tolerance"]), (&true.into(), &0.into()));
    let finding = &status["findings"][0];
    assert_eq!((&finding["name"], &finding["severity"]), (&"voter_down".into(), &"warning".into()));
    assert_eq!(finding["command"], status["health"][0]["command"][0]);
    let node = &status["nodes"][2];
    assert_eq!((&node["answers"], &node["role"]), (&false.into(), &Json::Null));
    assert!(node["heard_ms_ago"].is_u64() && node["term"].is_u64(), "{node}");
}

#[tokio::test]
async fn keys_are_read_in_folders_and_a_broken_watch_goes_on_where_it_was() {
    let address = free_address();
    let cluster = Cluster::start_with(1, &format!("http_listen = \"{address}\"")).await;
    let page = Page::of(&cluster, 0, address);
    let client = cluster.client().await;
    for (key, value) in [(&b"a/1"[..], &b"x"[..]), (b"a/2", b"y"), (b"b\xff", b"\xfe")] {
        client.put(key, value).await.unwrap();
    }
    let (_, list) = page.get("keys?delimiter=%2F");
    assert_eq!(list["rows"][0], serde_json::json!({"folder": "YS8"}));
    assert_eq!((&list["rows"][1]["key"], &list["rows"][1]["value"]), (&"Yv8".into(), &"_g".into()));
    let (_, shown) = page.get("key?key=YS8x");
    assert_eq!((&shown["row"]["value"], &shown["row"]["revision"]), (&"eA".into(), &2.into()));
    for (path, code) in [
        ("keys?prefix=*", 400),
        ("key", 400),
        ("key?key=YQ&revision=99", 400),
        ("nothing", 404),
        ("history?since=x", 400),
    ] {
        assert_eq!(page.get(path).0, code, "{path}");
    }

    let data = |line: String| -> Option<Json> {
        line.strip_prefix("data: ").map(|json| serde_json::from_str(json).unwrap())
    };
    let mut lines = page.follow("watch?prefix=YS8&from_revision=2", "");
    let id = lines.find_map(|line| line.strip_prefix("id: ").map(str::to_owned)).unwrap();
    let told = lines.find_map(data).unwrap();
    assert_eq!(told["changes"].as_array().unwrap().len(), 2);
    drop(lines);
    client.delete("a/1").await.unwrap();
    let told = page.follow("watch?prefix=YS8", &format!("last-event-id: {id}\r\n")).find_map(data);
    let gone = serde_json::json!([{"key": "YS8x", "revision": 5, "row": null}]);
    assert_eq!(told.unwrap()["changes"], gone);
}
