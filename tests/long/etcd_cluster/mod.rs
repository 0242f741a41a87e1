//! Clusters of `quicraft etcd` processes: a static `--initial-cluster`, peer certificates from
//! another CA, and membership changes through the etcd API.
//!
//! Modes: etcd's flags only.

mod restored;
mod rollback;
mod standby;
mod supervisor;
mod wiped;

use std::fs::{self};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream, UdpSocket};
use std::process::Command;

use harness::drop_in::DropIn;
use harness::ports::{free_port, is_free};
use harness::tcp_proxy::TcpProxy;
use harness::{until, web};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};
use rustix::process::{Pid, Signal, WaitOptions, waitpid};
use serde_json::{Value, json};

const NAMES: [&str; 3] = ["ip-10-0-1-23.eu-west-1.compute.internal", "Node_B", "c"];

fn new_member(name: &str, scheme: &str) -> DropIn {
    let mut member = DropIn::new(name);
    member.peer_url = member.peer_url.replace("http", scheme);
    member
}

fn initial_cluster<'a>(members: impl IntoIterator<Item = &'a DropIn>) -> String {
    let pairs = members.into_iter().flat_map(|member| {
        member.peer_urls().into_iter().map(|url| format!("{}={url},", member.name))
    });
    format!("--initial-cluster={}", pairs.collect::<String>())
}

/// Starts each member with the same list in a different order.
fn start_all(members: &mut [DropIn]) {
    for i in 0..members.len() {
        let list = initial_cluster(members[i..].iter().chain(&members[..i]));
        members[i].launch(&[&list]);
    }
}

fn join(new: &mut DropIn, via: &DropIn) {
    let list = initial_cluster([&*new, via]);
    new.launch(&[&list, "--initial-cluster-state=existing"]);
}

/// A CA that has nothing to do with Quicraft, like kubeadm's.
struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    fn new() -> Ca {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ca(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// Gives a member a certificate for `host`, whose serial number is the member's peer port.
    fn issue(&self, member: &DropIn, host: &str, common_name: &str) {
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.serial_number = Some(u64::from(member.peer_port()).into());
        let key = KeyPair::generate().unwrap();
        fs::write(member.path("peer.key"), key.serialize_pem()).unwrap();
        fs::write(member.path("peer.crt"), params.signed_by(&key, &self.0).unwrap().pem()).unwrap();
    }

    /// Writes a member's revocation list.
    fn revoke(&self, at: &DropIn, revoked: &[&DropIn]) {
        let entry = |member: &&DropIn| RevokedCertParams {
            serial_number: u64::from(member.peer_port()).into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2999, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        fs::write(at.path("crl.der"), list.signed_by(&self.0).unwrap().der()).unwrap();
    }

    /// Prepares a member that has a valid certificate and accepts only the common name `peer`.
    fn member(&self, name: &str) -> DropIn {
        let mut member = new_member(name, "https");
        self.configure(&mut member);
        member
    }

    fn configure(&self, member: &mut DropIn) {
        fs::write(member.path("ca.crt"), self.0.pem()).unwrap();
        self.issue(member, "127.0.0.1", "peer");
        self.revoke(member, &[]);
        let flags = "--peer-cert-file=peer.crt --peer-key-file=peer.key --peer-crl-file=crl.der \
                     --peer-trusted-ca-file=ca.crt --peer-cert-allowed-cn=peer";
        member.flags = flags.split_whitespace().map(str::to_owned).collect();
    }
}

#[tokio::test]
async fn three_members_bootstrap_from_a_static_list_and_restart_with_the_same_flags() {
    let mut members = NAMES.map(|name| new_member(name, "http"));
    let second_url = format!("http://localhost:{}", members[1].peer_port());
    members[1].peer_url += &format!(",{second_url}");
    start_all(&mut members);
    members[0].put("key1", "").await;
    for member in &members {
        assert_eq!(members[2].entry(member).await.unwrap()["name"], member.name);
        assert_eq!(member.log().matches("peers are not authenticated").count(), 1);
        assert!(!member.log().contains("certificate is invalid"));
    }
    let ids =
        async |at: &DropIn| Vec::from_iter(at.members().await.iter().map(|it| it["ID"].clone()));
    let before = ids(&members[0]).await;
    members.iter_mut().for_each(|member| member.kill9());
    start_all(&mut members);
    assert!(members[1].has("key1").await);
    assert_eq!(ids(&members[1]).await, before);

    // A copy of a running member's directory does not start.
    let mut copy = new_member(NAMES[2], "http");
    members[2].kill9();
    let copied =
        Command::new("cp").arg("-r").arg(members[2].path("data")).arg(copy.path("data")).status();
    assert!(copied.unwrap().success());
    members[2].launch(&["--initial-cluster-token=ignored-on-restart"]);
    members[2].put("key2", "").await;
    copy.launch(&[]);
    assert!(!copy.exit().await.success());
    copy.logs("is already running").await;

    // Neither does a member that has lost its data.
    members[2].kill9();
    fs::remove_dir_all(members[2].path("data")).unwrap();
    let list = initial_cluster(&members);
    let shorter = initial_cluster(&members[1..]);
    for (list, state) in [(&list, "new"), (&shorter, "new"), (&list, "existing")] {
        members[2].launch(&[list, &format!("--initial-cluster-state={state}")]);
        assert!(!members[2].exit().await.success());
        members[2].logs("has already been bootstrapped").await;
        fs::remove_dir_all(members[2].path("data")).unwrap();
    }

    // A new token creates a new cluster next to the old one.
    members[1].kill9();
    fs::remove_dir_all(members[1].path("data")).unwrap();
    members[1..].iter_mut().for_each(|it| it.launch(&[&list, "--initial-cluster-token=new"]));
    members[2].put("key3", "").await;
    assert!(!members[1].has("key1").await);
}

#[tokio::test]
async fn a_majority_bootstraps_and_the_other_initial_members_start_only_once() {
    let mut members = ["a", "b", "c", "d", "e"].map(|name| new_member(name, "http"));
    let list = initial_cluster(&members);
    members[..3].iter_mut().for_each(|member| member.launch(&[&list]));
    members[0].call("lease/grant", json!({"TTL": 600})).await;
    members[0].put("key1", "").await;
    let is_reported = || members.iter().any(|it| it.log().contains("with Quicraft: d, e."));
    until("the finding", async || is_reported().then_some(())).await;
    // The late member is needed for the quorum.
    members[0].kill9();
    members[3].launch(&[&list]);
    assert!(members[3].has("key1").await);
    members[4].launch(&[&list, "--initial-cluster-state=existing"]);
    members[4].put("key2", "").await;
    members[3].wipe();
    members[3].launch(&[&list]);
    assert_rejected(&mut members[3]).await;
    assert!(!members[3].path("data/member").exists());
}

#[tokio::test]
async fn two_clusters_with_the_same_initial_members_reject_each_other() {
    let mut members = ["a", "b", "c"].map(|name| new_member(name, "http"));
    let list = initial_cluster(&members);
    let [wiped, first, second] = &mut members;
    wiped.launch(&[&list]);
    first.launch(&[&list]);
    first.put("key1", "").await;
    first.signal(Signal::TERM);
    first.exit().await;
    wiped.wipe();
    wiped.launch(&[&list]);
    second.launch(&[&list]);
    second.put("key2", "").await;
    first.launch(&[&list]);
    for member in [&first, &second] {
        member.logs("another cluster with the same initial members").await;
    }
    second.put("key3", "").await;
    assert!(!first.log().contains("following leader"));
}

#[tokio::test]
async fn a_blocked_port_and_another_cluster_are_reported() {
    let mut members = ["a", "b"].map(|name| new_member(name, "http"));
    let list = initial_cluster(&members);
    let port = members[1].peer_port();
    let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
    members[0].launch(&[&list]);
    members[0].logs("cannot reach b").await;
    let log = members[0].log();
    let first = log.lines().find(|line| line.contains("cannot reach b")).unwrap();
    assert!(first.contains(&format!("{port}: the machine is down, or a firewall")), "{first}");
    drop(silent);
    // A child that another test is spawning holds a copy of the socket until its `exec`.
    until("the closed socket", async || is_free(port).then_some(())).await;
    members[1].launch(&[&list, "--initial-cluster-token=other"]);
    for member in &members {
        member.logs("cluster ID mismatch").await;
        assert!(!member.log().contains("leader in term"));
    }
}

#[tokio::test]
async fn peer_certificates_are_verified_and_reloaded() {
    let ca = Ca::new();
    let mut members = NAMES.map(|name| ca.member(name));
    Ca::new().issue(&members[2], "127.0.0.1", "peer");
    start_all(&mut members);
    let [a, b, c] = &members;
    a.logs("not signed by this cluster's CA").await;
    c.logs("our certificate was not signed by the peer's CA").await;
    ca.issue(c, "elsewhere.example", "peer");
    a.logs("is not valid for 127.0.0.1 (it lists elsewhere.example)").await;
    a.logs("the peer certificate of c is not valid for https://127.0.0.1").await;
    assert!(!c.log().contains("leader in term"));
    ca.issue(c, "127.0.0.1", "peer");
    c.put("key1", "").await;
    assert!(members.iter().all(|member| !member.log().contains("not authenticated")));

    let mut new = ca.member("d");
    a.add(&new, true).await;
    ca.issue(&new, "elsewhere.example", "peer");
    join(&mut new, a);
    assert!(!new.exit().await.success());
    new.logs("the peer certificate of d is not valid").await;
    ca.issue(&new, "127.0.0.1", "not-a-peer");
    join(&mut new, a);
    a.logs("the name in its certificate is not allowed").await;
    assert!(a.entry(&new).await.unwrap()["name"].is_null());
    ca.issue(&new, "127.0.0.1", "peer");
    assert!(new.has("key1").await);

    // A revocation also closes open connections.
    ca.revoke(b, &[&new]);
    b.logs("its certificate was revoked").await;
}

#[tokio::test]
async fn a_member_is_added_started_promoted_removed_and_added_again() {
    let [mut first, mut second] = [NAMES[0], NAMES[1]].map(|name| new_member(name, "http"));
    first.launch(&[]);
    first.put("key1", "").await;
    join(&mut second, &first);
    assert!(!second.exit().await.success(), "a node cannot add itself");
    second.logs("etcdctl member add").await;

    let added = first.add(&second, true).await;
    assert_eq!((&added["name"], &added["isLearner"]), (&Value::Null, &json!(true)));
    let id = json!({"ID": added["ID"]});
    for (method, request, why) in [
        ("add", json!({"peerURLs": second.peer_urls()}), "Peer URLs already exists"),
        ("add", json!({"peerURLs": ["host:2380"]}), "member URLs are invalid"),
        ("update", json!({"ID": added["ID"], "peerURLs": first.peer_urls()}), "already exists"),
        ("promote", id.clone(), "in sync with leader"),
    ] {
        let error = first.rejection(method, &request).await;
        assert!(error.contains(why), "{error}");
    }
    join(&mut second, &first);
    second.logs("ready to serve client requests").await;
    // Unlike a read, the metrics do not wait for the learner to catch up.
    let metrics = until("the metrics", async || web::get(second.client, "/metrics")).await.body;
    assert!(metrics.contains("\netcd_debugging_mvcc_keys_total 1\n"), "{metrics}");
    assert!(second.has("key1").await);
    let started = second.entry(&second).await.unwrap();
    assert_eq!((&started["ID"], &started["name"]), (&added["ID"], &json!(NAMES[1])));
    assert_eq!(started["isLearner"], true);
    until("the promotion", async || {
        first.change("promote", id.clone(), "can only promote").await;
        first.entry(&second).await.unwrap()["isLearner"].is_null().then_some(())
    })
    .await;

    // The member moves to another port.
    let moved = new_member("", "http").peer_url;
    second.call("cluster/member/update", json!({"ID": added["ID"], "peerURLs": [moved]})).await;
    second.peer_url = moved;
    second.launch(&[]);
    second.put("key2", "").await;

    first.change("remove", id, "not found").await;
    assert!(second.exit().await.success());
    second.logs("permanently removed").await;
    fs::remove_dir_all(second.path("data")).unwrap();
    let again = first.add(&second, false).await;
    assert!(again["isLearner"].is_null() && again["ID"] != added["ID"]);
    // The voter that has not started does not count towards the quorum.
    first.put("key3", "").await;
    join(&mut second, &first);
    second.becomes_voter().await;
    assert!(second.has("key3").await);
    // A node may apply an entry before its own fsync, but this write is durable on both voters.
    second.put("key5", "").await;

    let lost = second.add(&new_member("", "http"), true).await;
    second.put("key6", "").await;

    // The first member is lost for good.
    first.kill9();
    second.launch(&["--force-new-cluster"]);
    second.put("key4", "").await;
    assert_eq!(second.members().await.len(), 1);
    second.launch(&[]);
    for key in ["key2", "key3", "key4", "key5"] {
        assert!(second.has(key).await, "{key}");
    }
    fs::remove_dir_all(first.path("data")).unwrap();
    let new = second.add(&first, false).await;
    assert_ne!(new["ID"], lost["ID"]);
    // A second recovery also skips the IDs that were assigned after the first.
    second.launch(&["--force-new-cluster"]);
    assert_ne!(second.add(&first, false).await["ID"], new["ID"]);
    join(&mut first, &second);
    assert!(first.has("key4").await);
}

#[tokio::test]
async fn members_join_and_restart_behind_tcp_proxies() {
    let ca = Ca::new();
    let [mut a, mut b] = ["a", "b"].map(|name| ca.member(name));
    let proxies = [&mut a, &mut b].map(|member| {
        let proxy = TcpProxy::start(format!("127.0.0.1:{}", member.peer_port()));
        member.advertise(format!("https://{}", proxy.address));
        proxy
    });
    grow(&mut a, &mut b).await;
    proxies.iter().for_each(TcpProxy::reset);
    b.put("key1", "").await;
    a.launch(&[]);
    assert!(a.has("key1").await);
}

#[tokio::test]
async fn a_member_that_cannot_be_dialed_joins_and_leads() {
    let [mut a, mut b] = ["a", "b"].map(|name| new_member(name, "http"));
    b.advertise(format!("http://127.0.0.1:{}", free_port()));
    grow(&mut a, &mut b).await;
    a.logs("b cannot be dialed").await;
    // The address of `b` now leads to a node that accepts the connection, and then rejects it.
    let mut other = new_member("other", "http");
    other.peer_url.clone_from(&b.peer_url);
    other.launch(&[]);
    other.logs("cluster ID mismatch").await;
    b.launch(&[]);
    let id = b.entry(&b).await.unwrap()["ID"].clone();
    until("the leadership transfer", async || {
        let _ = a.try_call("maintenance/transfer-leadership", &json!({"targetID": id})).await;
        (a.call("maintenance/status", json!({})).await["leader"] == id).then_some(())
    })
    .await;
    a.put("key1", "").await;
    a.change("remove", json!({"ID": id}), "not found").await;
    assert!(b.exit().await.success());
}

#[tokio::test]
async fn members_change_from_http_to_https_one_at_a_time() {
    let ca = Ca::new();
    let mut members = ["a", "b"].map(|name| new_member(name, "http"));
    start_all(&mut members);
    for member in &mut members {
        let id = member.entry(member).await.unwrap()["ID"].clone();
        member.peer_url = member.peer_url.replace("http", "https");
        member
            .call("cluster/member/update", json!({"ID": id, "peerURLs": member.peer_urls()}))
            .await;
        member.put("key1", "").await;
        ca.configure(member);
        member.launch(&[]);
        member.put("key2", "").await;
    }
    let [a, b] = &mut members;
    a.logs("b is not authenticated").await;
    let port = b.peer_port();
    a.logs(&format!("127.0.0.1:{port}: refused by this side: its certificate was not")).await;

    // The initial URL of `b` no longer exempts it.
    b.flags.clear();
    b.launch(&[&format!("--listen-peer-urls=http://127.0.0.1:{port}")]);
    a.launch(&[]);
    a.logs("its certificate was not signed by this cluster's CA").await;
    assert!(!a.log().contains("connected to b"));
}

#[tokio::test]
async fn peers_share_a_self_signed_wildcard_certificate_and_a_single_member_needs_no_ca() {
    let mut params = CertificateParams::new(["127.0.0.1", "*.etcd"].map(str::to_owned)).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap().pem();
    let [mut a, mut b] = ["a", "b"].map(|name| new_member(name, "https"));
    for member in [&mut a, &mut b] {
        fs::write(member.path("crt"), &certificate).unwrap();
        fs::write(member.path("key"), key.serialize_pem()).unwrap();
        member.flags = vec!["--peer-cert-file=crt".to_owned(), "--peer-key-file=key".to_owned()];
    }
    a.launch(&[]);
    a.put("key1", "").await;
    a.add(&b, false).await;
    b.flags.push("--peer-trusted-ca-file=crt".to_owned());
    join(&mut b, &a);
    a.logs("this member has no --peer-trusted-ca-file").await;
    a.launch(&["--peer-trusted-ca-file=crt", "--peer-cert-allowed-hostname=b.etcd"]);
    assert!(b.has("key1").await);
}

/// Bootstraps `first` alone, and adds `second`.
async fn grow(first: &mut DropIn, second: &mut DropIn) {
    first.launch(&[]);
    first.add(second, false).await;
    join(second, first);
    second.becomes_voter().await;
    second.put("kept", "").await;
}

async fn assert_rejected(member: &mut DropIn) {
    assert_eq!(member.exit().await.code(), Some(1));
    member.logs("etcdctl member add").await;
}

fn pending_writes(member: &DropIn) -> Option<u64> {
    let page = web::get(member.client, "/metrics")?.body;
    page.lines().find_map(|it| it.strip_prefix("etcd_server_proposals_pending ")?.parse().ok())
}

/// Starts a call while there is no quorum, and returns once its write is pending.
async fn start_call(member: &DropIn, path: &str, request: Value) -> TcpStream {
    let before = pending_writes(member);
    let mut stream = TcpStream::connect(member.client).unwrap();
    stream.write_all(member.request(path, &request).as_bytes()).unwrap();
    until("the write", async || (pending_writes(member) > before).then_some(())).await;
    stream
}

#[tokio::test]
async fn a_wiped_first_member_stops_and_keeps_its_writes_until_it_is_forced() {
    let [mut first, mut second] = ["a", "b"].map(|name| new_member(name, "http"));
    grow(&mut first, &mut second).await;
    second.kill9();
    first.wipe();
    first.launch(&[]);
    first.put("late", "").await;
    second.launch(&[]);
    assert_rejected(&mut first).await;
    second.kill9();
    first.launch(&[]);
    assert_rejected(&mut first).await;

    second.launch(&[]);
    until("the second member", async || pending_writes(&second)).await;
    first.launch(&["--force-new-cluster"]);
    first.logs("is reachable").await;
    second.kill9();
    first.launch(&["--force-new-cluster"]);
    first.put("forced", "").await;
    second.launch(&[]);
    first.logs("; a was bootstrapped with").await;
    assert!(first.has("late").await);
}

#[tokio::test]
async fn a_wiped_first_member_that_was_removed_stops_and_can_be_added_again() {
    let ca = Ca::new();
    let [mut first, mut second] = ["a", "b"].map(|name| ca.member(name));
    grow(&mut first, &mut second).await;
    let id = second.entry(&first).await.unwrap()["ID"].clone();
    second.change("remove", json!({"ID": id}), "not found").await;
    first.exit().await;
    second.launch(&[]);
    first.wipe();
    first.launch(&[]);
    assert_rejected(&mut first).await;
    first.wipe();
    second.add(&first, false).await;
    join(&mut first, &second);
    assert!(first.has("kept").await);
}

#[tokio::test]
async fn a_member_of_a_former_cluster_does_not_stop_a_recreated_one() {
    let [mut first, mut stale] = ["a", "b"].map(|name| new_member(name, "http"));
    grow(&mut first, &mut stale).await;
    let id = stale.entry(&first).await.unwrap()["ID"].clone();
    stale.change("remove", json!({"ID": id}), "not found").await;
    first.exit().await;
    stale.kill9();
    first.wipe();
    first.launch(&[]);
    first.add(&stale, true).await;
    stale.launch(&[]);
    first.logs("was removed from the cluster of b").await;
    first.put("anew", "").await;
    assert!(stale.has("kept").await && !stale.has("anew").await);
}

#[tokio::test]
async fn a_lock_or_campaign_that_is_canceled_during_its_write_deletes_only_its_own_key() {
    let [mut leader, mut follower] = ["a", "b"].map(|name| new_member(name, "http"));
    // The leader must not step down while the follower is paused.
    leader.flags.push("--election-timeout=30000".to_owned());
    grow(&mut follower, &mut leader).await;
    let id = leader.entry(&leader).await.unwrap()["ID"].clone();
    until("the leadership transfer", async || {
        let _ =
            follower.try_call("maintenance/transfer-leadership", &json!({"targetID": id})).await;
        (leader.call("maintenance/status", json!({})).await["leader"] == id).then_some(())
    })
    .await;
    leader.call("lease/grant", json!({"ID": 7, "TTL": 600})).await;
    let request = |name: &str| json!({"name": name, "lease": 7});
    let cancel = async |path: &str, name: &str| {
        let mut stream = start_call(&leader, path, request(name)).await;
        stream.shutdown(Shutdown::Write).unwrap();
        assert_eq!(stream.read(&mut [0]).unwrap(), 0, "the server should drop the call");
    };
    leader.call("lock/lock", request("held")).await;
    until("an idle leader", async || pending_writes(&leader).filter(|&it| it == 0)).await;
    follower.signal(Signal::STOP);
    waitpid(Pid::from_raw(follower.pid().cast_signed()), WaitOptions::UNTRACED).unwrap();
    cancel("lock/lock", "held").await;
    cancel("lock/lock", "redo").await;
    let mut retry = start_call(&leader, "lock/lock", request("redo")).await;
    cancel("lock/lock", "lock").await;
    cancel("lock/lock", "lock").await;
    cancel("election/campaign", "vote").await;
    follower.signal(Signal::CONT);
    let mut response = String::new();
    retry.read_to_string(&mut response).unwrap();
    assert_eq!(web::parse(&response).unwrap().code, 200, "{response}");
    leader.put("done", "").await;
    // "Lzc=" is the Base64 encoding of "/7".
    let has_key = async |name: &str| {
        leader.call("kv/range", json!({"key": format!("{name}Lzc=")})).await["count"] == "1"
    };
    for name in ["lock", "vote"] {
        until("the cleanup", async || (!has_key(name).await).then_some(())).await;
    }
    assert!(has_key("held").await && has_key("redo").await);
}

#[tokio::test]
async fn added_voters_that_serve_reads_survive_a_crash_and_cannot_be_removed_after_it() {
    let [mut a, mut b, mut c] = NAMES.map(|name| new_member(name, "http"));
    a.launch(&[]);
    a.put("key1", "").await;
    let mut ids = Vec::new();
    for new in [&mut b, &mut c] {
        ids.push(json!({"ID": a.add(new, false).await["ID"]}));
        join(new, &a);
        assert!(new.has("key1").await);
    }
    a.kill9();
    // One of the two members is the leader, and the other forwards the request.
    for (via, id) in [&c, &b].into_iter().zip(ids) {
        let error = via.rejection("remove", &id).await;
        assert!(error.contains("etcdserver: unhealthy cluster"), "{error}");
        via.put("key2", "").await;
    }
}

#[tokio::test]
async fn a_member_with_corrupt_data_replaces_itself() {
    let mut members = NAMES.map(|name| new_member(name, "http"));
    start_all(&mut members);
    members[2].put("key1", "").await;
    let before = members[0].entry(&members[2]).await.unwrap()["ID"].clone();
    members[2].kill9();
    for file in fs::read_dir(members[2].path("data/member/quicraft/wal")).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|it| it == "wal") {
            fs::write(path, [0xa5; 8192]).unwrap();
        }
    }
    members[2].launch(&[]);
    members[2].logs("restarting as new member").await;
    assert!(members[2].has("key1").await);
    until("the replacement", async || {
        let all = members[0].members().await;
        (all.len() == 3 && all.iter().all(|it| it["ID"] != before)).then_some(())
    })
    .await;
}
