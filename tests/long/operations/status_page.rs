//! The HTTP API behind the status page, on real nodes. `tests/browser` tests the page itself.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

use harness::programs::{ChildGuard, first_line};
use harness::web::{free_address, send_head};
use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, test_native_and_etcd, until};
use serde_json::Value as Json;

test_native_and_etcd! {
    any_node_reports_the_health_of_the_whole_cluster,
    keys_are_listed_by_delimiter_and_an_interrupted_watch_resumes,
}

/// A client for one node's status page API, with a UI token.
pub(crate) struct Page {
    address: SocketAddr,
    token: String,
    /// With etcd's flags, `quicraft ui` itself serves the page.
    _ui: ChildGuard,
}

impl Page {
    /// Opens the link that `quicraft ui` prints for node `i`.
    pub(crate) fn new(cluster: &Cluster, i: usize) -> Page {
        let args = ["ui", "--timeout=30s", "--endpoints", &cluster.endpoint(i)];
        let mut ui = ChildGuard::start(cluster.command().args(args));
        let link = first_line(&mut ui);
        let (url, token) = link.trim().split_once("/#token=").unwrap();
        let address = url.strip_prefix("http://").unwrap().parse().unwrap();
        Page { address, token: token.to_owned(), _ui: ui }
    }

    /// Builds the request line and headers. Uses HTTP/1.0, so that the response is not chunked.
    fn request_head(&self, path: &str, headers: &str) -> String {
        let Page { address, token, .. } = self;
        let path = format!("GET /api/v1/{path} HTTP/1.0\r\nhost: {address}\r\n");
        format!("{path}authorization: Bearer {token}\r\n{headers}")
    }

    pub(crate) fn get(&self, path: &str) -> (u16, Json) {
        let response = send_head(self.address, &self.request_head(path, "")).unwrap();
        (response.code, serde_json::from_str(&response.body).unwrap_or(Json::Null))
    }

    /// Opens a server-sent event stream and returns its lines.
    fn events(&self, path: &str, headers: &str) -> impl Iterator<Item = String> + use<> {
        let mut stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.write_all((self.request_head(path, headers) + "\r\n").as_bytes()).unwrap();
        BufReader::new(stream).lines().map(Result::unwrap)
    }
}

async fn any_node_reports_the_health_of_the_whole_cluster(mode: Bootstrap) {
    let mut cluster = Cluster::builder().mode(mode).size(3).prepare();
    let address = free_address();
    let etcd = free_address();
    let listeners = format!("http_listen = '{address}'\netcd_listen = '{etcd}'\netcd_tls = 'off'");
    cluster.spawn_with_settings(0, &listeners);
    (1..3).for_each(|i| cluster.spawn(i));
    // A quorum need not include n1, and a command fails if its only endpoint is still starting.
    cluster.converge().await;
    let page = Page::new(&cluster, 0);
    let wait_for = async |summary: &str| {
        until(summary, async || {
            let (_, status) = page.get("status");
            let text = status["findings"][0]["text"].as_str()?.to_owned();
            text.starts_with(summary).then_some(status)
        })
        .await
    };
    wait_for("Healthy: 3 of 3 nodes up").await;
    // The history includes samples from a node whose own HTTP port is disabled.
    until("a sample of n2", async || {
        let (_, history) = page.get("history");
        history["series"][1]["at_ms"].as_array()?.first().map(|_| ())
    })
    .await;
    let client = cluster.client().await;
    client.put("k", "v").await.unwrap();
    let mut etcd_client = TcpStream::connect(etcd).unwrap();
    etcd_client.write_all(b"GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    until("a client of each protocol", async || {
        let (_, status) = page.get("status");
        let clients = status["clients"].as_array()?;
        let has_client =
            |is_etcd: bool| clients.iter().any(|client| (client["name"] == "anybody") == is_etcd);
        (has_client(true) && has_client(false)).then_some(())
    })
    .await;
    let (_, settings) = page.get("settings");
    let setting = match mode {
        Bootstrap::EtcdFlags => format!("etcd_metrics_listen = \"http://{address}\""),
        _ => format!("http_listen = \"{address}\""),
    };
    assert!(settings.as_str().is_some_and(|settings| settings.contains(&setting)), "{settings}");
    cluster.kill9(2);
    let status = wait_for("1 of 3 voters is down (n3): writes succeed").await;
    assert_eq!((&status["takes_writes"], &status["failure_tolerance"]), (&true.into(), &0.into()));
    let finding = &status["findings"][0];
    assert_eq!((&finding["name"], &finding["severity"]), (&"voter_down".into(), &"warning".into()));
    assert_eq!(finding["command"].is_string(), mode != Bootstrap::EtcdFlags, "{finding}");
    let node = &status["nodes"][2];
    assert_eq!((&node["answers"], &node["role"]), (&false.into(), &Json::Null));
    assert!(node["heard_ms_ago"].is_u64() && node["term"].is_u64(), "{node}");
}

async fn keys_are_listed_by_delimiter_and_an_interrupted_watch_resumes(mode: Bootstrap) {
    let address = free_address();
    let cluster = Cluster::builder()
        .mode(mode)
        .settings(&format!("http_listen = \"{address}\""))
        .start()
        .await;
    let page = Page::new(&cluster, 0);
    let client = cluster.client().await;
    for (key, value) in [(&b"a/1"[..], &b"x"[..]), (b"a/2", b"y"), (b"b\xff", b"\xfe")] {
        client.put(key, value).await.unwrap();
    }
    let (_, list) = page.get("keys?delimiter=%2F");
    assert_eq!(list["rows"][0], serde_json::json!({"folder": "YS8"}));
    assert_eq!((&list["rows"][1]["key"], &list["rows"][1]["value"]), (&"Yv8".into(), &"_g".into()));
    let (_, old) = page.get("keys?revision=2");
    assert_eq!((&old["revision"], old["rows"].as_array().unwrap().len()), (&2.into(), 1));
    let (_, detail) = page.get("key?key=YS8x");
    assert_eq!((&detail["row"]["value"], &detail["row"]["revision"]), (&"eA".into(), &2.into()));
    let (_, du) = page.get("du");
    let largest = &du["prefixes"]["rows"][0];
    assert_eq!((&largest["name"], &largest["keys"]), (&"YS8".into(), &2.into()), "{du}");
    let _watch = client.watch(quicraft::client::prefix("a/")).start().await.unwrap();
    let (_, top) = page.get("top");
    let busiest = &top["prefixes"]["rows"][0];
    assert_eq!((&busiest["name"], &busiest["watches"]), (&"YS8".into(), &1.into()), "{top}");
    for (path, code) in [
        ("keys?prefix=*", 400),
        ("keys?revision=99", 400),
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
    let mut lines = page.events("watch?prefix=YS8&from_revision=2", "");
    let id = lines.find_map(|line| line.strip_prefix("id: ").map(str::to_owned)).unwrap();
    let event = lines.find_map(data).unwrap();
    assert_eq!(event["changes"].as_array().unwrap().len(), 2);
    drop(lines);
    client.delete("a/1").await.unwrap();
    let event = page.events("watch?prefix=YS8", &format!("last-event-id: {id}\r\n")).find_map(data);
    let deleted = serde_json::json!([{"key": "YS8x", "revision": 5, "row": null}]);
    assert_eq!(event.unwrap()["changes"], deleted);
}
