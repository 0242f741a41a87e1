//! The checks that keep a takeover from starting.
//!
//! Modes: etcd's flags only.

use std::sync::{Arc, Mutex};

use harness::etcd_dir::put_request;

use super::*;

/// Waits until the output of `migrate check`, followed by its exit code, has all `parts`.
async fn check_reports(member: &DropIn, parts: &[&str]) {
    let flags = format!("--name={} {}", member.name, member.flags.join(" "));
    let line = format!(
        "$0 migrate check -- --data-dir=data --listen-peer-urls={} {flags} 2>&1; echo code $?",
        member.peer_url
    );
    let has_all = |output: &String| parts.iter().all(|part| output.contains(part));
    until(parts[0], async || Some(member.shell(&line)).filter(has_all)).await;
}

fn is_fenced(member: &DropIn) -> bool {
    member.path("data/member/etcd.outdated").exists()
}

fn corrupt_database(member: &DropIn, from: &str, to: &str) {
    member.shell(&format!("LC_ALL=C sed -i s/{from}/{to}/g data/member/snap/db"));
}

/// The bodies that a mock serves for each path. The last entry for a path applies.
type Pages = Arc<Mutex<Vec<(&'static str, String)>>>;

/// Acts as a port of the etcd member with ID 2.
async fn serve_pages(port: u16, pages: Pages) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.unwrap();
    let service = service_fn(move |request: Request<Incoming>| {
        let pages = pages.lock().unwrap();
        let page = pages.iter().rfind(|(path, _)| *path == request.uri().path());
        let header = vec![0, 0, 0, 0, 7, 10, 5, 8, CLUSTER_ID, 1, 16, 2];
        let body = Full::new(Bytes::from(page.map_or(header, |it| it.1.clone().into_bytes())));
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let body = body.with_trailers(std::future::ready(Some(Ok(trailers))));
        std::future::ready(Response::builder().header("x-etcd-cluster-id", "c1").body(body))
    });
    while let Ok((stream, _)) = listener.accept().await {
        let mut start = [0];
        let is_grpc = stream.peek(&mut start).await.is_ok() && &start == b"P";
        let (stream, service) = (TokioIo::new(stream), service.clone());
        if is_grpc {
            tokio::spawn(
                http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service),
            );
        } else {
            tokio::spawn(http1::Builder::new().serve_connection(stream, service));
        }
    }
}

#[tokio::test]
async fn members_with_different_data_wait_for_a_majority_with_equal_data() {
    let mut all = ["a", "b", "c"].map(|name| new_member(name, "http"));
    let data = EtcdDir { own: 2, ..write_etcd_data(&all) };
    // The last member has the highest rank.
    let [a, b, corrupt] = &mut all;
    let mut longer = data.clone();
    longer.requests.push(put_request());
    a.launch(&[]);
    for (data, from, to) in [(&data, "ann", "eve"), (&longer, "new", "bad")] {
        corrupt.kill9();
        data.write(&corrupt.data());
        corrupt_database(corrupt, from, to);
        corrupt.launch(&[]);
        corrupt.logs("the data of c differs from that of a").await;
        assert!(!is_fenced(a) && !is_fenced(corrupt));
    }
    b.launch(&[]);
    let response = corrupt.call("kv/range", json!({"key": "YQ=="})).await;
    assert_eq!(response["kvs"][0]["mod_revision"], "4", "{response}");
}

#[tokio::test]
async fn nothing_is_fenced_while_a_member_cannot_be_dialed_or_has_lost_a_key_file() {
    let mut all = ["a", "b", "c"].map(|name| new_member(name, "http"));
    write_etcd_data(&all);
    let [a, b, _] = &mut all;
    fs::write(a.path("secret"), "secret").unwrap();
    a.launch(&["--auth-token=jwt,sign-method=HS256,priv-key=secret"]);
    let registered = std::mem::replace(&mut b.peer_url, format!("http://{}", web::free_address()));
    b.launch(&[]);
    b.logs("Waiting for a to connect").await;
    b.logs("its peers cannot reach b").await;

    a.shell("mv secret moved");
    a.logs("not ready: --auth-token").await;
    b.peer_url = registered;
    b.launch(&[]);
    b.logs("a: cannot take over").await;
    assert!(!is_fenced(a) && !is_fenced(b));
    a.shell("mv moved secret");
    b.put("next", "").await;
}

#[tokio::test]
async fn peer_client_certificates_are_verified_as_in_etcd_before_the_takeover() {
    use rcgen::SanType::{DnsName, IpAddress, URI};

    let ca = Ca::new();
    let mut all = ["a", "b", "c"].map(|name| ca.member(name));
    write_etcd_data(&all);
    let names = [
        DnsName("localhost".try_into().unwrap()),
        URI("spiffe://test/etcd".try_into().unwrap()),
        IpAddress([127, 0, 0, 9].into()),
    ];
    for (member, name) in all.iter_mut().zip(names) {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.distinguished_name.push(DnType::CommonName, "peer");
        params.subject_alt_names = vec![name];
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::Any];
        let pem = params.signed_by(&key, &ca.0).unwrap().pem() + &key.serialize_pem();
        fs::write(member.path("out.pem"), pem).unwrap();
        member.flags.extend(["cert", "key"].map(|it| format!("--peer-client-{it}-file=out.pem")));
    }
    let [a, b, c] = &mut all;
    check_reports(c, &["is valid neither for", "code 4"]).await;
    ca.issue(a, "127.0.0.9", "peer");
    check_reports(a, &["would reject a as a peer", "code 4"]).await;
    ca.issue(a, "127.0.0.1", "peer");
    a.launch(&[]);
    b.launch(&[]);
    a.put("next", "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_and_the_standby_query_the_members_that_run_etcd() {
    let mut all = ["a", "b", "c"].map(|name| new_member(name, "http"));
    let mut data = write_etcd_data(&all);
    let [a, etcd, _] = &mut all;
    data.client_urls[1] = format!("http://0.0.0.0:{}", etcd.client.port());
    data.write(&a.data());
    let pages = Pages::default();
    let set = |path, body: &str| pages.lock().unwrap().push((path, body.to_owned()));
    tokio::spawn(serve_pages(etcd.client.port(), pages.clone()));
    check_reports(a, &["its peers cannot reach b", "code 4"]).await;

    tokio::spawn(serve_pages(etcd.peer_port(), pages.clone()));
    set("/metrics", "etcd_debugging_mvcc_watcher_total 4e+09\nprocess_open_fds 1e+09\n");
    check_reports(a, &["4000000000 watches", "code 4"]).await;
    set("/metrics", "");
    set("/members/hashkv", r#"{"header":{"revision":5},"hash":2754138151,"compact_revision":3}"#);
    corrupt_database(a, "leased", "LEASED");
    check_reports(a, &["the data of a differs from that of b", "code 4"]).await;
    data.write(&a.data());
    check_reports(a, &["c is unreachable", "code 0"]).await;

    a.launch(&[]);
    responds(a.client.port(), "/readyz", 200).await;
    set("/health", r#"{"health":"false","reason":"ALARM NOSPACE"}"#);
    a.logs("not ready: etcd is unhealthy").await;
    responds(a.client.port(), "/health", 503).await;
}

#[tokio::test]
async fn v2_keys_prevent_a_takeover_while_the_v2_api_is_enabled() {
    let mut member = new_member("default", "http");
    let mut data = EtcdDir { members: listed([&member]), ..EtcdDir::stopped() };
    data.requests.push(b"\x08\x09\x12\x03PUT\x1a\x04/1/k\x22\x01v\x50\x00".to_vec());
    data.write(&member.data());
    check_reports(&member, &["v2 API are not taken over", "code 0"]).await;
    member.launch(&["--enable-v2"]);
    assert!(!member.exit().await.success());
    assert!(member.log().contains("remove --enable-v2") && !is_fenced(&member));
}
