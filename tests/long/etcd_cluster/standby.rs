//! The replacement of an etcd cluster one member at a time. `migrate to-etcd` creates the members'
//! directories, and a mock stands in for the members that still run etcd.
//!
//! Modes: etcd's flags only.

mod checks;

use std::convert::Infallible;

use bytes::Bytes;
use harness::etcd_dir::EtcdDir;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use quicraft::datadir::MemberFile;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::*;

/// The message of the `Unavailable` error with which a gRPC call that requires a leader fails.
async fn unavailable(member: &DropIn, method: &str) -> String {
    let tcp = tokio::net::TcpStream::connect(member.client).await;
    let stream = TokioIo::new(tcp.unwrap());
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    let request = Request::post(format!("http://localhost/etcdserverpb.{method}"))
        .header("content-type", "application/grpc")
        .header("hasleader", "true")
        .body(Full::new(Bytes::from_static(&[0; 5])));
    let (head, body) = sender.send_request(request.unwrap()).await.unwrap().into_parts();
    let trailers = body.collect().await.ok().and_then(|body| body.trailers().cloned());
    let status = trailers.unwrap_or(head.headers);
    assert_eq!(status["grpc-status"], "14");
    status["grpc-message"].to_str().unwrap().replace("%20", " ")
}

async fn identities(member: &DropIn) -> Vec<String> {
    let identity = |it: &Value| format!("{} {} {}", it["ID"], it["name"], it["isLearner"]);
    let mut all: Vec<_> = member.members().await.iter().map(identity).collect();
    all.sort();
    all
}

async fn raft_term(member: &DropIn) -> u64 {
    let response = member.call("kv/range", json!({"key": "term"})).await;
    response["header"]["raft_term"].as_str().unwrap().parse().unwrap()
}

/// Waits until a path has this status, and returns the body.
async fn responds(port: u16, path: &str, code: u16) -> String {
    let get = || web::get((Ipv4Addr::LOCALHOST, port).into(), path);
    until(path, async || get().filter(|it| it.code == code)).await.body
}

#[tokio::test]
async fn a_majority_continues_the_longest_log_and_the_other_members_join_later() {
    let ca = Ca::new();
    let mut members = ["a", "b", "c", "d"].map(|name| ca.member(name));
    start_all(&mut members[..3]);
    let [a, b, lagging, learner] = &mut members;
    a.add(learner, true).await;
    join(learner, a);
    // The learner may stop before the cluster has replicated its IDs.
    learner.has("none").await;
    let ids = |it: &DropIn| MemberFile::read(&it.path("data/member/quicraft")).unwrap().etcd_ids;
    assert_eq!(ids(learner), ids(a));
    assert!([&*a, b, lagging].iter().all(|it| !it.log().contains("may be an etcd member")));
    lagging.call("lease/grant", json!({"ID": 7, "TTL": 600})).await;
    let stop = async |member: &mut DropIn| {
        member.signal(Signal::TERM);
        member.exit().await;
        member.shell("$0 migrate to-etcd data && cp -a data etcd");
    };
    stop(learner).await;
    stop(lagging).await;
    a.call("kv/put", json!({"key": "late", "lease": 7})).await;
    let stored =
        async |at: &DropIn| at.call("kv/range", json!({"key": "late"})).await["kvs"].take();
    let (before, term) = ((stored(a).await, identities(a).await), raft_term(a).await);
    stop(a).await;
    stop(b).await;

    // A learner does not count towards the majority, and a standby changes nothing.
    learner.launch(&[]);
    lagging.launch(&[]);
    lagging.logs("members in standby: d, c.").await;
    let parts = ["\nd     standby", "one failure fewer"];
    let status = lagging.until_status(&[], |it| parts.iter().all(|part| it.contains(part))).await;
    assert_eq!(status.code, Some(0), "{status:?}");
    lagging.shell("diff -r data etcd");

    a.launch(&[]);
    assert_eq!((stored(lagging).await, identities(lagging).await), before);
    assert!(raft_term(lagging).await > term);
    assert_eq!(lagging.shell("cat data/member/quicraft/promise"), "0\n");
    assert!(!lagging.log().contains("certificates were reloaded"));
    lagging.put("next", "").await;
    assert!(learner.has("next").await);
    // The last member joins through a follower, and restores the quorum.
    a.kill9();
    b.launch(&[]);
    assert!(b.has("next").await);
    b.put("last", "").await;
    lagging.put("done", "").await;

    b.kill9();
    b.shell("rm -r data && mv etcd data");
    b.launch(&[]);
    assert_rejected(b).await;
    b.wipe();
    let list = initial_cluster([&*a, b, lagging]);
    b.launch(&[&list]);
    assert_rejected(b).await;
    b.logs("has taken over from etcd").await;
    EtcdDir::restored(&listed([&*a, b, lagging]), 1).write(&b.path("data"));
    b.launch(&[]);
    assert_rejected(b).await;
}

pub(super) fn listed<'a>(members: impl IntoIterator<Item = &'a DropIn>) -> Vec<(String, String)> {
    members.into_iter().map(|it| (it.name.clone(), it.peer_url.clone())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_or_restored_member_does_not_bootstrap_next_to_etcd_or_a_standby() {
    let mut all = ["a", "b", "c"].map(|name| new_member(name, "http"));
    let (members, list) = (listed(&all), initial_cluster(&all));
    let [standby, new, etcd] = &mut all;
    let restored = EtcdDir::restored(&members, 1);
    let mut is_refused = async |why| {
        for is_restored in [false, true] {
            if is_restored {
                restored.write(&new.path("data"));
            }
            new.launch(&[&list]);
            assert_rejected(new).await;
            assert!(new.log().contains(why) && !new.path("data/member/quicraft").exists());
            new.wipe();
        }
    };
    EtcdDir { members, ..EtcdDir::stopped() }.write(&standby.path("data"));
    standby.launch(&[]);
    standby.logs("members in standby").await;
    is_refused("is in standby").await;
    standby.kill9();
    tokio::spawn(mock_etcd(
        TcpListener::bind((Ipv4Addr::LOCALHOST, etcd.peer_port())).await.unwrap(),
        CLUSTER_ID,
    ));
    is_refused("runs etcd").await;
}

/// The cluster ID of an [`EtcdDir`].
const CLUSTER_ID: u8 = 0xc1;
/// The error that etcd's client retries at its next endpoint, even for a write.
const NOT_SENT: &str = "there is no connection available";

/// Acts as an etcd that requires authentication and loses its leader during each stream. Responds
/// to other requests with their headers. `cluster` must be at least 128.
async fn mock_etcd(listener: TcpListener, cluster: u8) {
    let service = service_fn(move |request: Request<Incoming>| async move {
        let path = request.uri().path();
        assert!(path == "/members" || request.headers().contains_key("grpcgateway-accept"));
        let echo =
            json!({"header": {"member_id": "5"}, "echo": format!("{:?}", request.headers())});
        let (body, status) = match path.strip_prefix("/etcdserverpb.") {
            Some("KV/Range") => (Vec::new(), Some((3, "etcdserver: user name is empty"))),
            Some("Auth/Authenticate") => (Vec::new(), Some((14, "etcdserver: request timed out"))),
            // The empty response of a stopping etcd.
            Some("KV/Compact") => (Vec::new(), None),
            // A message that has only a header with the cluster ID.
            Some(_) => {
                (vec![0, 0, 0, 0, 5, 10, 3, 8, cluster, 1], Some((14, "etcdserver: no leader")))
            }
            None => (echo.to_string().into_bytes(), None),
        };
        let mut response = Response::builder().header("x-etcd-cluster-id", "c1");
        if status.is_some() {
            response = response.header("content-type", "application/grpc");
        } else if path == "/v3/kv/txn" {
            // etcd's rejection of a client certificate with a common name.
            response = response.status(400).header("content-type", "text/plain");
        }
        let trailers = status.map(|(code, message): (u16, &str)| {
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", code.into());
            trailers.insert("grpc-message", message.parse().unwrap());
            Ok(trailers)
        });
        let body = Full::new(Bytes::from(body)).with_trailers(std::future::ready(trailers));
        Ok::<_, Infallible>(response.body(body).unwrap())
    });
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let mut start = [0; 3];
        stream.peek(&mut start).await.unwrap();
        let stream = TokioIo::new(stream);
        if &start == b"PRI" {
            connections
                .spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service));
        } else {
            connections.spawn(http1::Builder::new().serve_connection(stream, service));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_ready_while_it_can_forward_to_etcd_but_not_to_quicraft() {
    let mut members = ["a", "b", "c", "d", "e"].map(|name| new_member(name, "http"));
    let peers = listed(&members);
    let clients: Vec<_> =
        members.iter().map(|it| format!("http://127.0.0.1:{}", it.client.port())).collect();
    for (own, member) in members.iter().enumerate().take(3) {
        let (members, client_urls) = (peers.clone(), clients.clone());
        EtcdDir { members, client_urls, own, has_corrupt_alarm: own == 2, ..EtcdDir::stopped() }
            .write(&member.path("data"));
    }
    let [a, b, unfit, node, etcd] = &mut members;
    let metrics = free_port();
    a.launch(&[&format!("--listen-metrics-urls=http://127.0.0.1:{metrics}")]);
    b.launch(&[]);
    node.launch(&[]);
    a.logs("does not forward this request").await;
    a.logs("no longer runs etcd").await;
    a.logs("d runs a Quicraft cluster that a cannot join").await;
    node.kill9();
    // A member that fails its check does not complete the majority.
    unfit.launch(&[]);
    assert!(!unfit.exit().await.success());
    for port in [a.client.port(), metrics] {
        for (path, code) in [("/livez", 200), ("/health?serializable=true", 200), ("/health", 503)]
        {
            responds(port, path, code).await;
        }
    }

    let bind = async || TcpListener::bind(etcd.client).await.ok();
    let foreign = tokio::spawn(mock_etcd(until("the port", bind).await, CLUSTER_ID + 1));
    a.logs("belongs to another cluster").await;
    assert_eq!(unavailable(a, "KV/Put").await, NOT_SENT);
    foreign.abort();

    let mock = tokio::spawn(mock_etcd(until("the port", bind).await, CLUSTER_ID));
    responds(metrics, "/readyz", 200).await;
    assert!(unavailable(a, "Watch/Watch").await.ends_with("etcd has no quorum"));
    assert!(unavailable(a, "Auth/Authenticate").await.ends_with("etcd has no quorum"));
    assert!(unavailable(a, "KV/Compact").await.contains("lost its connection"));
    responds(a.client.port(), "/v3/kv/txn", 503).await;
    let status = a.until_status(&["--check", "-o", "json"], |it| it.code == Some(4)).await;
    assert!(status.contains(r#""role":"standby""#), "{status:?}");
    responds(b.client.port(), "/health", 200).await;
    assert!(responds(a.client.port(), "/v3/kv/range", 200).await.contains("quicraft-standby"));
    assert_eq!(b.call("maintenance/status", json!({})).await["header"]["member_id"], "2");
    assert!(responds(metrics, "/metrics", 200).await.contains(r#"{state="standby"} 1"#));
    responds(metrics, "/v3/kv/range", 503).await;
    responds(a.client.port(), "/v2/keys", 503).await;
    mock.abort();
    responds(metrics, "/readyz", 503).await;
    assert!(!a.log().contains("fencing") && !b.log().contains("fencing"));
}

#[tokio::test]
async fn a_restarted_standby_discards_its_import_and_publishes_its_vote_without_a_check() {
    let mut all = ["a", "b", "c"].map(|name| new_member(name, "http"));
    let data = EtcdDir { members: listed(&all), ..EtcdDir::stopped() };
    let [voter, source, _] = &mut all;
    EtcdDir { own: 1, ..data.clone() }.write(&source.path("data"));
    EtcdDir { has_corrupt_alarm: true, ..data }.write(&voter.path("data"));
    let dir = quicraft::datadir::EtcdDir::new(&voter.path("data"));
    dir.fence().unwrap();
    dir.record_vote(2).unwrap();
    let staged = dir.stage_takeover().unwrap();
    fs::create_dir(&staged).unwrap();
    voter.launch(&[]);
    voter.logs("last term 2, last index 6").await;
    assert!(!staged.exists());

    // The voter fails when it joins, so the source has no quorum. Clients must keep retrying.
    let obstacle = voter.path("data/member/quicraft.removed");
    fs::write(&obstacle, "").unwrap();
    source.launch(&[]);
    assert!(!voter.exit().await.success());
    assert_eq!(unavailable(source, "Watch/Watch").await, NOT_SENT);
    fs::remove_file(obstacle).unwrap();
    voter.launch(&[]);
    voter.put("next", "").await;
}

#[tokio::test]
async fn a_voter_continues_the_offered_log_without_its_source() {
    let mut all = ["a", "b", "c"].map(|name| new_member(name, "http"));
    let mut longer = EtcdDir { own: 1, ..write_etcd_data(&all) };
    let [voter, source, late] = &mut all;
    longer.requests.push(harness::etcd_dir::put_request());
    longer.write(&source.data());
    quicraft::datadir::EtcdDir::new(&source.data()).fence().unwrap();
    source.launch(&[]);
    source.logs("members in standby").await;
    // The source fails when it creates its node.
    let obstacle = source.path("data/member/quicraft.removed");
    fs::write(&obstacle, "").unwrap();
    voter.launch(&[]);
    assert!(!source.exit().await.success());
    voter.logs("took over etcd's data at revision 6").await;
    late.launch(&[]);
    late.put("next", "").await;
    assert_eq!(late.call("kv/range", json!({"key": "YQ=="})).await["kvs"][0]["version"], "3");

    fs::remove_file(obstacle).unwrap();
    source.launch(&[]);
    assert!(source.has("next").await);
}

#[tokio::test]
async fn a_voter_that_fails_with_its_source_continues_after_a_restart() {
    let mut all = ["a", "b", "c"].map(|name| new_member(name, "http"));
    write_etcd_data(&all);
    let [voter, source, late] = &mut all;
    // Both members fail when they create their nodes.
    let obstacle = "data/member/quicraft.removed";
    for member in [&mut *voter, &mut *source] {
        quicraft::datadir::EtcdDir::new(&member.data()).fence().unwrap();
        member.launch(&[]);
        member.logs("members in standby").await;
        member.signal(Signal::STOP);
        fs::write(member.path(obstacle), "").unwrap();
    }
    voter.signal(Signal::CONT);
    source.signal(Signal::CONT);
    assert!(!source.exit().await.success() && !voter.exit().await.success());

    fs::remove_file(voter.path(obstacle)).unwrap();
    voter.launch(&[]);
    voter.logs("took over etcd's data").await;
    late.launch(&[]);
    late.put("next", "").await;
}

#[tokio::test]
async fn a_standby_votes_for_a_member_that_etcd_added_after_it_stopped() {
    let mut all = ["a", "b", "c"].map(|name| new_member(name, "http"));
    let (before, after) = (listed(&all[..2]), listed(&all));
    let [stale, _, added] = &mut all;
    EtcdDir { members: before, ..EtcdDir::stopped() }.write(&stale.path("data"));
    EtcdDir { members: after, own: 2, ..EtcdDir::stopped() }.write(&added.path("data"));
    stale.launch(&[]);
    added.launch(&[]);
    stale.put("next", "").await;
}

#[tokio::test]
async fn the_check_reports_an_even_number_of_voters_and_a_missing_peer_ca() {
    let ca = Ca::new();
    let mut all = ["a", "b"].map(|name| ca.member(name));
    EtcdDir { members: listed(&all), ..EtcdDir::stopped() }.write(&all[0].path("data"));
    let member = &mut all[0];
    let check = |it: &DropIn| {
        let flags = format!("--listen-peer-urls={} {}", it.peer_urls()[0], it.flags.join(" "));
        it.shell(&format!("$0 migrate check -- --data-dir=data {flags} 2>&1 || echo failed"))
    };
    let output = check(member);
    assert!(output.contains("even number of voters") && !output.contains("failed"), "{output}");
    member.launch(&[]);
    member.logs("etcd has no quorum").await;
    member.until_status(&["--check"], |it| it.code == Some(3)).await;

    member.flags.truncate(2);
    member.launch(&[]);
    assert!(!member.exit().await.success());
    for output in [member.log(), check(member)] {
        assert!(output.contains("needs --peer-cert-file"), "{output}");
    }
}

/// Gives each member the same etcd data.
fn write_etcd_data(all: &[DropIn]) -> EtcdDir {
    let client_urls = all.iter().map(|it| format!("http://{}", it.client)).collect();
    let data = EtcdDir { members: listed(all), client_urls, ..EtcdDir::stopped() };
    for (own, member) in all.iter().enumerate() {
        EtcdDir { own, ..data.clone() }.write(&member.data());
    }
    data
}

#[tokio::test]
async fn a_remaining_etcd_stays_listed_and_is_stopped_only_by_a_quorum_of_its_successor() {
    let mut all = ["a", "b", "c"].map(|name| new_member(name, "http"));
    let data = write_etcd_data(&all);
    let [a, b, etcd] = &mut all;
    a.launch(&[]);
    b.launch(&[]);
    a.put("next", "").await;
    assert_eq!(a.entry(etcd).await.unwrap()["clientURLs"], json!([data.client_urls[2]]));
    let request_stream = |cluster: u8| {
        let head = format!(
            "GET /raft/stream/message/3 HTTP/1.1\r\nhost: a\r\nx-server-from: 3\r\n\
             x-server-version: 3.5.1\r\nx-etcd-cluster-id: {cluster:x}\r\n"
        );
        web::send_head((Ipv4Addr::LOCALHOST, a.peer_port()).into(), &head)
    };
    let with_status = |code| request_stream(CLUSTER_ID).filter(|it| it.code == code);
    let gone = until("status 410", async || with_status(410)).await;
    assert!(gone.head.contains("x-server-version: 3.5.1"));
    assert_eq!(until("a response", async || request_stream(CLUSTER_ID + 1)).await.code, 503);
    b.kill9();
    until("the loss of the leader", async || with_status(503)).await;
}
