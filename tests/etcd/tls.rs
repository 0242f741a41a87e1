//! The etcd port with TLS: which clients it accepts, and which permissions they get.

use std::net::SocketAddr;
use std::sync::Arc;

use harness::rpc::Connection;
use harness::web::free_address;
use harness::{Cluster, until};
use quicraft::pki::{Authority, Credentials, Issue, Role};
use quicraft::tls::{ServerVerifier, client};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

async fn dial(
    cluster: &Cluster,
    address: SocketAddr,
    name: &str,
    protocol: &str,
) -> TlsStream<TcpStream> {
    let credentials = Credentials::load(&cluster.path("certs"), name).unwrap();
    let verifier = Arc::new(ServerVerifier::new(&credentials, None));
    let settings = client(protocol.as_bytes(), &credentials, verifier).unwrap();
    let stream = TcpStream::connect(address).await.unwrap();
    let name = address.ip().into();
    TlsConnector::from(Arc::new(settings)).connect(name, stream).await.unwrap()
}

#[tokio::test]
async fn every_node_accepts_requests_with_the_permissions_of_the_certificate() {
    let mut cluster = Cluster::builder().size(3).prepare();
    let addresses = [free_address(), free_address(), free_address()];
    for (i, address) in addresses.iter().enumerate() {
        cluster.spawn_with(i, &["--etcd-listen", &address.to_string()]);
    }
    cluster.leader().await;
    let authority = Authority::load(&cluster.path("certs")).unwrap();
    authority.issue_client("reader", Role::ReadOnly, Issue::default()).unwrap();
    let mut revision = 1;
    for address in addresses {
        let mut admin =
            Connection::from_stream(dial(&cluster, address, "client", "h2").await).await;
        let mut reader =
            Connection::from_stream(dial(&cluster, address, "reader", "h2").await).await;
        let written = admin.call("KV/Put", "key: \"k\" value: \"v\"").await.unwrap();
        revision += 1;
        assert_eq!(written, format!("PutResponse {{header{{revision:{revision}}}}}\n"));
        // A node responds to a write only after applying it to its own store.
        let read = reader.call("KV/Range", "key: \"k\" serializable: true").await.unwrap();
        assert!(read.contains(&format!("mod_revision:{revision}")), "{read}");
        let denied = reader.call("KV/Put", "key: \"k\" value: \"v\"").await.unwrap();
        assert_eq!(denied, "error 7: etcdserver: permission denied\n");
        assert_urls(&mut admin, &addresses.map(Some)).await;
    }
}

/// Waits until the member list has the given client URLs, in member order. Each node advertises its
/// own URL after the first election.
async fn assert_urls(admin: &mut Connection, addresses: &[Option<SocketAddr>]) {
    let urls = addresses.iter().map(|address| match address {
        Some(address) => format!("clientURLs:[\"https://{address}\"]"),
        None => String::new(),
    });
    let urls: Vec<String> = urls.collect();
    until("the URLs of all members", async || {
        let response = admin.call("Cluster/MemberList", "linearizable: true").await.ok()?;
        let members: Vec<_> = response.split("name:").skip(1).collect();
        let has = |(member, url): (&&str, &String)| {
            if url.is_empty() { !member.contains("clientURLs") } else { member.contains(url) }
        };
        let matches = members.len() == urls.len() && members.iter().zip(&urls).all(has);
        matches.then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_url_of_a_member_that_is_down_stays_known_and_changes_with_its_configuration() {
    let mut cluster = Cluster::builder().size(3).prepare();
    let addresses = [free_address(), free_address(), free_address()];
    let listen = |i: usize| ["--etcd-listen".to_owned(), addresses[i].to_string()];
    for i in 0..3 {
        cluster.spawn_with(i, &listen(i).each_ref().map(|word| &**word));
    }
    cluster.leader().await;
    let mut admin =
        Connection::from_stream(dial(&cluster, addresses[0], "client", "h2").await).await;
    assert_urls(&mut admin, &addresses.map(Some)).await;

    // After the restart, neither running node has been in contact with n3.
    (0..3).for_each(|i| cluster.kill9(i));
    cluster.spawn_with(0, &listen(0).each_ref().map(|word| &**word));
    cluster.spawn(1);
    cluster.leader().await;
    let mut admin =
        Connection::from_stream(dial(&cluster, addresses[0], "client", "h2").await).await;
    assert_urls(&mut admin, &[Some(addresses[0]), None, Some(addresses[2])]).await;

    // A cluster restored from a backup must not advertise the URLs of the original cluster.
    assert!(cluster.cli(&["snapshot", "save", "old.snap"]).status.success());
    let mut second = Cluster::builder().size(3).configure();
    let snapshot = cluster.path("old.snap").to_str().unwrap().to_owned();
    let restored = second.cli(&["snapshot", "restore", &snapshot, "--config", "n1.toml"]);
    assert!(restored.status.success(), "{restored:?}");
    let address = free_address();
    second.spawn_with(0, &["--etcd-listen", &address.to_string()]);
    until("the etcd port", async || TcpStream::connect(address).await.ok()).await;
    let mut admin = Connection::from_stream(dial(&second, address, "client", "h2").await).await;
    let members = admin.call("Cluster/MemberList", "").await.unwrap();
    let has = |address: SocketAddr| members.contains(&format!("https://{address}"));
    assert!(has(address) && !addresses.into_iter().any(has), "{members}");
}

#[tokio::test]
async fn a_member_can_be_removed_through_a_follower() {
    let mut cluster = Cluster::builder().size(3).prepare();
    let addresses = [free_address(), free_address(), free_address()];
    for (i, address) in addresses.iter().enumerate() {
        cluster.spawn_with(i, &["--etcd-listen", &address.to_string()]);
    }
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let gone = (leader + 2) % 3;
    let mut admin =
        Connection::from_stream(dial(&cluster, addresses[follower], "client", "h2").await).await;
    let members = admin.call("Cluster/MemberList", "linearizable: true").await.unwrap();
    let (_, gone) = members.split_once(&format!("name:\"n{}\"", gone + 1)).unwrap_or_default();
    let before = &members[..members.len() - gone.len()];
    let id = before.rsplit_once("ID:").unwrap().1.split(',').next().unwrap();
    let removed = admin.call("Cluster/MemberRemove", &format!("ID: {id}")).await.unwrap();
    assert_eq!(removed.matches("ID:").count(), 2, "{removed}");
    assert!(!removed.contains(id), "{removed}");
    let again = admin.call("Cluster/MemberRemove", &format!("ID: {id}")).await.unwrap();
    assert_eq!(again, "error 5: etcdserver: member not found\n");
}

#[tokio::test]
async fn a_certificate_without_a_matching_user_is_denied() {
    let address = free_address();
    let cluster =
        Cluster::builder().settings(&format!("etcd_listen = \"{address}\"\n")).start().await;
    let mut client = Connection::from_stream(dial(&cluster, address, "client", "h2").await).await;
    for (method, request) in [
        ("Auth/UserAdd", "name: \"root\" password: \"r\""),
        ("Auth/UserGrantRole", "user: \"root\" role: \"root\""),
        ("Auth/AuthEnable", ""),
    ] {
        let response = client.call(method, request).await.unwrap();
        assert!(!response.contains("error"), "{method}: {response}");
    }
    for method in ["Auth/UserList", "KV/Compact", "Maintenance/Defragment", "Cluster/MemberRemove"]
    {
        let response = client.call(method, "").await.unwrap();
        assert_eq!(response, "error 9: etcdserver: user name not found\n", "{method}");
    }
    let denied = client.call("KV/Range", "key: \"k\"").await.unwrap();
    assert_eq!(denied, "error 7: etcdserver: permission denied\n");
}

#[tokio::test]
async fn http_1_is_served_on_the_same_port() {
    let address = free_address();
    let extra = format!("etcd_listen = \"{address}\"\netcd_tls = \"server\"\n");
    let cluster = Cluster::builder().settings(&extra).start().await;
    for (path, expected) in [
        ("/version", "{\"etcdserver\":\"3.7."),
        ("/health", "{\"health\":\"true\",\"reason\":\"\"}"),
        ("/readyz", "ok\n"),
        ("/nothing", "404 page not found"),
    ] {
        let mut stream = dial(&cluster, address, "client", "http/1.1").await;
        let request =
            format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        // Ignore the error: the server may close the connection without a TLS `close_notify`.
        let _ = stream.read_to_string(&mut response).await;
        assert!(response.contains(expected), "{path}: {response}");
    }
    // A plaintext request gets a readable error message.
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"GET /health HTTP/1.1\r\nhost: n1\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains("use https://"),
        "{response}"
    );
}
