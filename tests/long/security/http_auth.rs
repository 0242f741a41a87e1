//! Access control on the HTTP port: UI tokens, metrics tokens, client certificates and host names.
//!
//! Modes: native only, because the HTTP port and its settings do not exist with etcd's flags.

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;

use harness::Cluster;
use harness::web::{Response, free_address, get, parse, send_head};
use quicraft::pki::Credentials;
use quicraft::tls::{ServerVerifier, client};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

async fn start(more: &str) -> (Cluster, SocketAddr) {
    let address = free_address();
    let extra = format!("http_listen = \"{address}\"\n{more}");
    (Cluster::builder().settings(&extra).start().await, address)
}

#[tokio::test]
async fn the_data_api_requires_a_ui_token() {
    let (cluster, address) = start("").await;
    let whoami = |headers: &str| {
        let lines = format!("GET /api/v1/whoami HTTP/1.1\r\nhost: {address}\r\n{headers}");
        send_head(address, &lines).unwrap()
    };
    for headers in ["", "authorization: Bearer qct_0\r\n", "authorization: Basic YTpi\r\n"] {
        let refused = whoami(headers);
        assert_eq!(refused.code, 401, "{refused:?}");
        assert!(refused.head.contains("www-authenticate: Bearer"), "{refused:?}");
    }
    let printed = String::from_utf8(cluster.cli(&["ui"]).stdout).unwrap();
    let (url, token) = printed.trim().split_once("/#token=").unwrap();
    assert_eq!(url, format!("http://{address}"));
    let admitted = whoami(&format!("authorization: Bearer {token}\r\n"));
    assert!(admitted.body.starts_with("{\"name\":\"client\",\"seconds_left\":35"), "{admitted:?}");
    // A node certificate cannot obtain a UI token, and the token is never logged.
    assert_eq!(cluster.cli(&["ui", "--name", "n1"]).status.code(), Some(4));
    assert!(!cluster.log(0).contains(token));
}

#[tokio::test]
async fn an_unknown_host_header_is_rejected() {
    let (_cluster, address) = start("http_hosts = \"db.example\"").await;
    for (host, code) in [
        ("localhost", 200),
        ("127.0.0.1:80", 200),
        ("DB.example:7201", 200),
        ("evil.example", 421),
        ("db.example.evil", 421),
    ] {
        let reply =
            send_head(address, &format!("GET /livez HTTP/1.1\r\nhost: {host}\r\n")).unwrap();
        assert_eq!(reply.code, code, "{host}");
        for header in ["content-security-policy: default-src 'none'", "nosniff", "no-referrer"] {
            assert!(reply.head.contains(header), "{reply:?}");
        }
    }
    let post = send_head(address, &format!("POST /livez HTTP/1.1\r\nhost: {address}\r\n")).unwrap();
    assert!(post.code == 405 && post.head.contains("allow: GET"), "{post:?}");
    assert_eq!(get(address, "/nothing").unwrap().code, 404);
    let long = format!("GET /livez HTTP/1.1\r\nhost: localhost\r\nx: {}\r\n", "x".repeat(40_000));
    assert!(send_head(address, &long).is_none_or(|reply| reply.code == 431));
}

#[tokio::test]
async fn metrics_require_the_metrics_token_if_one_is_configured() {
    let address = free_address();
    let mut cluster = Cluster::builder().settings("metrics_token = \"scraper\"").prepare();
    let private = fs::File::options().create_new(true).write(true).mode(0o600).clone();
    let mut file = private.open(cluster.path("scraper")).unwrap();
    file.write_all(b"0123456789abcdef\n").unwrap();
    cluster.spawn_with(0, &["--http-listen", &address.to_string()]);
    cluster.leader().await;
    let code = |headers: &str| {
        let lines = format!("GET /metrics HTTP/1.1\r\nhost: {address}\r\n{headers}");
        send_head(address, &lines).unwrap().code
    };
    assert_eq!(code(""), 401);
    assert_eq!(code("authorization: Bearer 0123456789abcde\r\n"), 401);
    assert_eq!(code("authorization: Bearer 0123456789abcdef\r\n"), 200);
}

#[tokio::test]
async fn a_client_certificate_authenticates_over_tls() {
    let (cluster, address) = start("http_tls = true").await;
    let credentials = Credentials::load(&cluster.path("certs"), "client").unwrap();
    let verifier = Arc::new(ServerVerifier::new(&credentials, None));
    let settings = client(b"http/1.1", &credentials, verifier).unwrap();
    let stream = TcpStream::connect(address).await.unwrap();
    let connector = TlsConnector::from(Arc::new(settings));
    let mut stream = connector.connect(address.ip().into(), stream).await.unwrap();
    let request =
        format!("GET /api/v1/whoami HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    // Ignore the error: the server may close the connection without `close_notify`.
    let _ = stream.read_to_string(&mut text).await;
    let Response { code, body, .. } = parse(&text).unwrap();
    assert!(code == 200 && body.contains("\"client\""), "{text}");
    let printed = String::from_utf8(cluster.cli(&["ui"]).stdout).unwrap();
    assert!(printed.starts_with(&format!("https://{address}/#token=qct_")), "{printed}");
}
