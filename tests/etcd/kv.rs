//! `/kv`: keys over plain HTTP. The watch model in `random` covers the order of a long poll's
//! changes, and the permission matrix covers confined clients.

use std::net::SocketAddr;

use harness::drop_in::DropIn;
use harness::etcd_server::Server;
use harness::rpc::Connection;
use harness::web::{Response, get, send, send_head};
use harness::{binary, until};

/// Sends a request such as `PUT key=a`. Each header must end in a line break.
fn request(address: SocketAddr, line: &str, headers: &str, body: &str) -> Response {
    let (method, query) = line.split_once(' ').unwrap();
    let length = body.len();
    let head = format!("{method} /kv?{query} HTTP/1.0\r\n{headers}content-length: {length}");
    send(address, &format!("{head}\r\n\r\n{body}")).unwrap()
}

#[tokio::test]
async fn keys_are_read_and_written_with_conditions() {
    let server = Server::start_node_with("value_max = '1KiB'").await;
    let large = "v".repeat(1025);
    for (line, condition, body, code, expected) in [
        ("GET key=a", "", "", 404, "quicraft-revision: 1"),
        ("PUT key=a", "if-match: *", "x", 412, "not met"),
        ("PUT key=a", "if-none-match: *", "<b>", 200, "etag: \"2\""),
        ("PUT key=a", "if-none-match: *", "x", 412, "quicraft-revision: 2"),
        ("GET key=a", "", "", 200, "\n<b>"),
        ("GET key=a", "if-none-match: \"2\"", "", 304, "etag: \"2\""),
        ("GET key=a", "if-match: \"1\"", "", 412, ""),
        ("PUT key=a", "if-match: \"1\"", "x", 412, ""),
        ("PUT key=a", "if-match: \"1\", \"2\"", "x", 400, "one revision"),
        ("PUT key=a", "if-match: \"\"", "x", 400, "one revision"),
        ("PUT key=a", "if-match: \"2\"", "", 200, "{\"revision\":3}"),
        ("GET key=a", "", "", 200, "content-length: 0"),
        ("GET key=a&rev=2", "", "", 200, "<b>"),
        ("GET key=a&rev=9", "", "", 400, "future"),
        ("DELETE key=a", "if-match: \"2\"", "", 412, ""),
        ("DELETE key=a", "if-match: \"3\"", "", 200, "{\"revision\":4}"),
        ("DELETE key=a", "", "", 404, "quicraft-revision: 4"),
        ("PUT key=%ff+%2B&ttl=1h", "", "x", 200, ""),
        ("GET prefix=%FF", "", "", 200, "\"key\":{\"b64\":\"/yAr\"},\"lease\":\""),
        ("PUT key=a&ttl=1s", "", "x", 400, "from 2s"),
        ("PUT key=a&tll=1h", "", "x", 400, "unexpected parameter"),
        ("PUT key=a&key=b", "", "x", 400, "repeated parameter"),
        ("PUT key=a", "content-encoding: gzip", "x", 415, ""),
        ("PUT key=a", "", &large, 413, "1024 bytes"),
        ("PUT key=", "", "x", 400, "missing or empty"),
        ("DELETE prefix=", "", "", 400, "missing or empty"),
        ("POST key=a", "", "x", 405, "allow: GET"),
        ("GET key=a", "", "", 404, "quicraft-revision: 5"),
    ] {
        let headers = if condition.is_empty() { String::new() } else { format!("{condition}\r\n") };
        let response = request(server.address, line, &headers, body);
        let text = format!("{}\n{}", response.head, response.body);
        assert!(response.code == code && text.contains(expected), "{line} {condition}: {text}");
    }
}

#[tokio::test]
async fn the_pages_of_a_prefix_have_one_revision() {
    for items in [0, 1, 2, 3] {
        let server = Server::start_node_with_batches_of(items).await;
        let write = |line: String| assert_eq!(request(server.address, &line, "", "").code, 200);
        (10..40).for_each(|number| write(format!("PUT key=p%26/{number}")));
        (20..30).for_each(|number| write(format!("DELETE key=p%26/{number}")));
        write("PUT key=p%260".into());

        let mut next = Some("/kv?prefix=p%26/&limit=7".to_owned());
        let mut keys = Vec::new();
        while let Some(path) = next {
            let page = get(server.address, &path).unwrap().body;
            let page: serde_json::Value = serde_json::from_str(&page).unwrap();
            assert_eq!(page["revision"], 42);
            let rows = page["rows"].as_array().unwrap();
            keys.extend(rows.iter().map(|row| row["key"].as_str().unwrap().to_owned()));
            next = page["next"].as_str().map(str::to_owned);
            write("PUT key=p%26/5".into());
        }
        assert_eq!(keys, Vec::from_iter((10..20).chain(30..40).map(|it| format!("p&/{it}"))));
    }
}

#[tokio::test]
async fn a_long_poll_waits_times_out_and_reports_a_compaction() {
    let server = Server::start_node().await;
    let address = server.address;
    let polls = ["GET key=a&after=1", "GET prefix=a&after=1"]
        .map(|line| tokio::task::spawn_blocking(move || request(address, line, "", "")));
    until("two polls", async || (server.watches().await == 2).then_some(())).await;
    request(address, "PUT key=other", "", "");
    request(address, "PUT key=a", "", "new");
    for (poll, body) in polls.into_iter().zip(["new", "\"changes\":[{\"kind\":\"put\","]) {
        let response = poll.await.unwrap();
        assert!(
            response.body.contains(body) && response.head.contains("revision: 3"),
            "{response:?}"
        );
    }

    request(address, "DELETE key=a", "", "");
    request(address, "PUT key=other", "", "");
    Connection::open(address).await.call("KV/Compact", "revision: 3").await.unwrap();
    for (line, code, expected) in [
        ("GET key=a&after=3", 404, "quicraft-revision: 4"),
        ("GET key=a&after=4&wait=10ms", 304, "quicraft-revision: 5"),
        ("GET prefix=a&after=4&wait=0s", 200, "{\"revision\":5,\"changes\":[]}"),
        ("GET key=a&after=1", 410, "oldest available: 3"),
        ("GET prefix=a&after=1", 410, "oldest available: 3"),
        ("GET prefix=a&rev=2", 410, "oldest available: 3"),
        ("GET key=a&after=6", 400, "future"),
    ] {
        let response = request(address, line, "", "");
        assert!(
            response.code == code && format!("{response:?}").replace('\\', "").contains(expected),
            "{line}: {response:?}"
        );
    }
}

#[tokio::test]
async fn a_web_page_can_neither_read_nor_write() {
    let server = Server::start_node_with("http_hosts = '*'").await;
    request(server.address, "PUT key=a", "", "<script>secret</script>");
    for (header, code) in [
        ("origin: http://evil.example", 403),
        ("origin: null", 403),
        ("sec-fetch-site: cross-site", 403),
        ("host: evil.example", 421),
        ("host: *", 421),
    ] {
        for line in [
            "GET key=a",
            "GET prefix=",
            "GET key=a&after=1",
            "PUT key=a",
            "DELETE key=a",
            "OPTIONS key=a",
        ] {
            let response = request(server.address, line, &format!("{header}\r\n"), "");
            assert!(
                response.code == code && !response.body.contains("secret"),
                "{line}: {response:?}"
            );
            assert!(!response.head.contains("access-control"), "{line}: {response:?}");
        }
    }

    let typed = "GET /kv?key=a HTTP/1.1\r\nhost: localhost\r\nsec-fetch-site: none\r\n";
    let Response { head, body, .. } = send_head(server.address, typed).unwrap();
    assert!(body.contains("secret"), "{head}");
    for part in ["application/octet-stream", "attachment", "nosniff", "sandbox", "no-store"] {
        assert!(head.contains(part), "{head}");
    }
}

#[tokio::test]
async fn with_the_flags_of_etcd_the_route_needs_its_setting_and_the_gateway() {
    let mut member = DropIn::new("default");
    member.flags.push("--cors=*".to_owned());
    for (setting, gateway, code) in
        [(None, true, 404), (Some("true"), false, 404), (Some("true"), true, 200)]
    {
        member.env = Vec::from_iter(setting.map(|it| ("QUICRAFT_ETCD_KV_ROUTE", it.to_owned())));
        member.flags.push(format!("--enable-grpc-gateway={gateway}"));
        member.start(binary());
        until("a leader", async || get(member.client, "/health").filter(|it| it.code == 200)).await;
        assert_eq!(request(member.client, "PUT key=a", "", "").code, code, "{setting:?} {gateway}");
        let from_page = request(member.client, "GET key=a", "origin: http://evil.example\r\n", "");
        assert_ne!(from_page.code, 200);
        member.flags.pop();
        member.kill9();
    }
}
