//! Tests of the client against faulty nodes.

mod clusters;
#[allow(clippy::unwrap_used, reason = "test code, though not in a test function")]
mod fake;
mod leases;
mod members;
mod names;
mod scans;
mod slow_nodes;
mod starvation;
mod unsent;
mod watches;

use std::time::Duration;

use self::fake::{Act, Cluster, LONG_TIMEOUT};
use super::{Client, Error};
use crate::client::Builder;
use crate::proto::client::Refusal;
use crate::proto::command::Outcome;
use crate::proto::limits::SMALL_BYTES;

#[tokio::test]
async fn everything_works_on_one_node() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    assert!(client.get("a").await.unwrap().is_none());
    let revision = client.put("a", "x").await.unwrap();
    client.append("a", "y").await.unwrap();
    let value = client.get("a").await.unwrap().unwrap();
    assert_eq!(&value.bytes[..], b"xy");
    assert!(value.revision > revision);
    assert!(client.delete("a").await.unwrap().existed);
    assert!(!client.delete("a").await.unwrap().existed);
    assert_eq!(client.status(1).await.unwrap().name, "n1");
    client.close_sessions().await;
    assert!(cluster.with(|shared| shared.sessions.is_empty()));
    client.close().await;
    assert_eq!(client.get("a").await, Err(Error::Closed));
}

#[tokio::test]
async fn a_follower_sends_the_client_to_the_leader() {
    let cluster = Cluster::start(3);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.with(|shared| shared.leader = 3);
    client.put("a", "2").await.unwrap();
    let nodes: Vec<_> = cluster.with(|shared| shared.writes.iter().map(|w| w.0).collect());
    assert_eq!(nodes, [1, 3]);
    assert_eq!(client.leader(), Some(3));
}

#[tokio::test]
async fn a_write_whose_connection_broke_is_sent_again_with_the_same_number() {
    let cluster = Cluster::start(3);
    let client = cluster.client().await;
    client.put("a", "").await.unwrap();
    cluster.act(1, [Act::ApplyAndDrop]);
    client.append("a", "x").await.unwrap();
    let value = client.get("a").await.unwrap().unwrap();
    assert_eq!(&value.bytes[..], b"x", "applied once");
    cluster.with(|shared| {
        let [_, first, second] = shared.writes[..] else { panic!("{:?}", shared.writes) };
        assert_eq!((first.1, first.2), (second.1, second.2));
    });
}

#[tokio::test]
async fn a_write_lost_with_its_leader_is_sent_to_the_next_one() {
    let cluster = Cluster::start(3);
    let client = cluster.client().await;
    client.put("a", "").await.unwrap();
    client.put("a", "").await.unwrap();
    cluster.act(1, [Act::ApplyAndDrop]);
    let endpoint = cluster.endpoints[0].clone();
    endpoint.set_server_config(None);
    cluster.with(|shared| shared.leader = 2);
    client.append("a", "x").await.unwrap();
    cluster.with(|shared| {
        let [_, _, first, second] = shared.writes[..] else { panic!("{:?}", shared.writes) };
        assert_eq!((first.0, second.0), (1, 2));
        assert_eq!((first.1, first.2), (second.1, second.2));
        assert_eq!(shared.store[&b"a"[..]].0, b"x");
    });
}

#[tokio::test]
async fn the_client_fails_over_from_an_unresponsive_leader() {
    let cluster = Cluster::start(3);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.with(|shared| {
        shared.mute.push(1);
        shared.leader = 2;
    });
    // The unresponsive node keeps the connection alive, so QUIC alone would wait forever.
    client.put("a", "2").await.unwrap();
    assert_eq!(client.leader(), Some(2));
}

#[tokio::test]
async fn the_other_endpoints_are_dialed_only_once_the_client_has_lived_for_a_while() {
    let cluster = Cluster::start(3);
    let mut options = cluster.options(1);
    options.endpoints = cluster.addresses.iter().map(ToString::to_string).collect();
    let handshakes = || cluster.endpoints[2].stats().accepted_handshakes;
    // On a busy machine, the first endpoint may be too slow to be the only one.
    let lazy_client = async {
        loop {
            let before = handshakes();
            let client = Client::connect(options.clone()).await.unwrap();
            client.get("a").await.unwrap();
            if handshakes() == before {
                return client;
            }
        }
    };
    let client = tokio::time::timeout(LONG_TIMEOUT, lazy_client).await.unwrap();
    cluster.until(|_| client.connected_addresses().len() == 3).await;
}

#[tokio::test]
async fn a_client_with_the_minimum_mtu_exchanges_no_probes() {
    let cluster = Cluster::start(1);
    let sent_bytes = async |builder: Builder| {
        let client = builder.connect().await.unwrap();
        for _ in 0..20 {
            client.get("a").await.unwrap();
        }
        client.inner.routes.links()[0].traffic().sent_bytes
    };
    let builder = Builder::from(cluster.options(1));
    assert!(2 * sent_bytes(builder.clone().with_minimum_mtu()).await < sent_bytes(builder).await);
}

#[tokio::test]
async fn only_the_first_read_takes_the_shortcut_and_survives_a_silent_follower() {
    let cluster = Cluster::start(3);
    let connect =
        async || Builder::from(cluster.options(2)).with_shortcut().connect().await.unwrap();
    let client = connect().await;
    assert_eq!(client.inner.routes.take_shortcut().map(|link| link.node_id()), Some(2));
    assert!(client.inner.routes.take_shortcut().is_none());

    let client = connect().await;
    cluster.with(|shared| shared.mute.push(2));
    assert_eq!(client.get("a").await, Ok(None));
}

#[tokio::test]
async fn a_silent_follower_does_not_make_the_outcome_of_the_first_write_unknown() {
    let cluster = Cluster::start(3);
    let client = Builder::from(cluster.options(2)).with_shortcut().connect().await.unwrap();
    cluster.with(|shared| shared.mute.push(2));
    cluster.act(1, [Act::Refuse(Refusal::NoSpace)]);
    assert_eq!(client.put("a", "x").await, Err(Error::NoSpace));
}

#[tokio::test]
async fn a_silent_first_endpoint_does_not_prevent_a_connection() {
    let cluster = Cluster::start(1);
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut options = cluster.options(1);
    options.endpoints.insert(0, silent.local_addr().unwrap().to_string());
    assert_eq!(Client::connect(options).await.unwrap().get("a").await, Ok(None));
}

#[tokio::test]
async fn busy_and_unknown_are_retried() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let busy = Act::Refuse(Refusal::Busy { retry_after_ms: 1 });
    cluster.act(1, [busy.clone(), busy.clone(), Act::Refuse(Refusal::Unknown)]);
    client.put("a", "1").await.unwrap();
    cluster.act(1, [busy]);
    assert!(client.get("a").await.unwrap().is_some());
}

#[tokio::test]
async fn permanent_rejections_fail_immediately() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let role = "readonly".to_owned();
    for (refusal, error) in [
        (Refusal::NoSpace, Error::NoSpace),
        (Refusal::TooLarge { limit: 9 }, Error::TooLarge { limit: 9 }),
        (Refusal::Denied { role: role.clone() }, Error::Denied { role }),
    ] {
        cluster.act(1, [Act::Refuse(refusal)]);
        assert_eq!(client.put("a", "1").await, Err(error));
    }
    // After an attempt with an unknown outcome, a rejection must not imply that nothing was
    // written.
    cluster.act(1, [Act::Refuse(Refusal::Unknown), Act::Refuse(Refusal::NoSpace)]);
    assert_eq!(client.put("a", "1").await, Err(Error::Unknown));
}

#[tokio::test]
async fn a_timeout_says_whether_the_write_may_have_happened() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("a", "0").await.unwrap();
    cluster.act(1, vec![Act::Ignore; 20]);
    times_out(&client, true).await;
    let error = client.with_timeout(Duration::from_millis(100)).get("a").await.unwrap_err();
    assert!(matches!(error, Error::Timeout { may_have_happened: false, .. }), "{error:?}");
    cluster.with(|shared| (shared.leader, shared.acts) = (0, Default::default()));
    times_out(&client, false).await;
    // The next write must report the timed-out write's sequence number as no longer pending.
    cluster.with(|shared| shared.leader = 1);
    client.put("a", "2").await.unwrap();
    let last = cluster.with(|shared| *shared.writes.last().unwrap());
    assert_eq!(last.2, last.3, "no earlier sequence number is pending");
}

#[tokio::test]
async fn a_health_check_stays_with_its_node_when_another_leader_is_found() {
    let cluster = Cluster::start(2);
    let client = cluster.client().await;
    cluster.act(1, [Act::Ignore]);
    cluster.with(|shared| (shared.leader, shared.partitioned) = (2, Some(1)));
    let leader_is_found = async {
        while client.leader() != Some(2) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        client.get("a").await.unwrap();
    };
    tokio::select! {
        health = client.health() => panic!("the check should still be pending: {health:?}"),
        () = leader_is_found => {}
    }
}

/// Writes with growing timeouts until `may_have_happened` equals `sent`. On a busy machine, a short
/// timeout may expire before the request is sent, or before its response arrives.
async fn times_out(client: &Client, sent: bool) {
    for shift in 8..15 {
        let short_timeout = client.with_timeout(Duration::from_millis(1 << shift));
        match short_timeout.put("a", "1").await {
            Err(Error::Timeout { may_have_happened, .. }) if may_have_happened == sent => return,
            Err(Error::Timeout { .. }) => {}
            other => panic!("{other:?}"),
        }
    }
    panic!("no timeout had may_have_happened = {sent}");
}

#[tokio::test]
async fn the_first_write_needs_no_session_and_keeps_its_id() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    cluster.act(1, [Act::ApplyAndDrop, Act::Refuse(Refusal::Unknown)]);
    client.append("a", "x").await.unwrap();
    client.close().await;
    cluster.with(|shared| {
        let [first, second] = shared.writes[..] else { panic!("{:?}", shared.writes) };
        assert_eq!(first, second);
        assert_eq!(first.3, 7, "the index that the node reported");
        assert_eq!((&shared.store[&b"a"[..]].0[..], shared.revision), (&b"x"[..], 2));
    });
    // A rejected sessionless write falls back to a session, unless it may have been applied.
    for outcome in [Outcome::SessionUnknown, Outcome::SessionFull] {
        let client = cluster.client().await;
        cluster.act(1, [Act::Respond(outcome)]);
        client.append("a", "y").await.unwrap();
        let client = cluster.client().await;
        cluster.act(1, [Act::Drop, Act::Respond(outcome)]);
        assert_eq!(client.append("a", "z").await, Err(Error::Unknown));
    }
    assert_eq!(cluster.with(|shared| shared.store[&b"a"[..]].0.clone()), b"xyy");
}

#[tokio::test]
async fn an_expired_session_is_replaced_only_if_nothing_can_have_been_applied() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("a", "0").await.unwrap();
    client.put("a", "1").await.unwrap();
    cluster.with(|shared| shared.sessions.clear());
    client.put("a", "2").await.unwrap();
    assert_eq!(cluster.with(|shared| shared.sessions.len()), 1);

    cluster.act(1, [Act::Drop, Act::Respond(Outcome::SessionUnknown)]);
    assert_eq!(client.put("a", "3").await, Err(Error::Unknown));
    client.put("a", "4").await.unwrap();
}

#[tokio::test]
async fn the_sessions_of_small_and_bulk_writes_are_replaced_separately_and_closed_together() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let sessions = || cluster.with(|shared| shared.sessions.clone());
    let bulk = [7; SMALL_BYTES + 1];
    for value in [&bulk[..1], &bulk[..1], &bulk, &bulk[..1], &bulk] {
        client.append("a", value).await.unwrap();
    }
    let [small, expired] = sessions()[..] else { panic!("{:?}", sessions()) };

    cluster.with(|shared| shared.sessions.retain(|session| *session != expired));
    client.append("a", bulk).await.unwrap();
    cluster.act(1, [Act::ApplyAndDrop]);
    client.append("a", bulk).await.unwrap();
    assert_eq!(client.get("a").await.unwrap().unwrap().bytes.len(), 3 + 4 * bulk.len());
    assert_eq!((client.session(), sessions().len()), (Some(small), 2));

    client.close().await;
    assert_eq!(sessions(), []);
}

#[tokio::test]
async fn replies_find_their_requests_in_any_order() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    for i in 0..20 {
        client.put(format!("k{i}"), format!("v{i}")).await.unwrap();
    }
    cluster.with(|shared| shared.reverse_batch = 20);
    let mut gets = tokio::task::JoinSet::new();
    for i in 0..20 {
        let client = client.clone();
        gets.spawn(async move { (i, client.get(format!("k{i}")).await.unwrap().unwrap()) });
    }
    for (i, value) in gets.join_all().await {
        assert_eq!(value.bytes, format!("v{i}"));
    }
}

#[tokio::test]
async fn a_thousand_writes_share_one_connection() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let mut writes = tokio::task::JoinSet::new();
    for _ in 0..1000 {
        let client = client.clone();
        writes.spawn(async move { client.append("a", "x").await.unwrap() });
    }
    writes.join_all().await;
    assert_eq!(client.get("a").await.unwrap().unwrap().bytes.len(), 1000);
    assert_eq!(cluster.endpoints[0].open_connections(), 1);
    assert_eq!(cluster.with(|shared| shared.own_streams), 0);
}

#[tokio::test]
async fn large_values_use_a_dedicated_stream() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    let value = vec![7; 1 << 20];
    client.put("a", &value).await.unwrap();
    assert_eq!(cluster.with(|shared| shared.own_streams), 1);
    assert_eq!(client.get("a").await.unwrap().unwrap().bytes, value);
}

#[tokio::test]
async fn idle_time_before_a_large_write_is_not_counted_as_silence() {
    // A stalled machine can cause real silence. The bug would cause it in every attempt.
    for _ in 0..10 {
        let cluster = Cluster::start(1);
        let client = cluster.client().await;
        client.put("a", "").await.unwrap();
        cluster.with(|shared| shared.large_takes = Duration::from_millis(400));
        tokio::time::sleep(Duration::from_secs(1)).await;
        client.put("a", vec![7; 1 << 20]).await.unwrap();
        let sent = cluster.with(|shared| (shared.writes.len(), shared.own_streams));
        if sent == (2, 1) && cluster.endpoints[0].open_connections() == 1 {
            return;
        }
    }
    panic!("the large write was never sent exactly once over the existing connection");
}

#[tokio::test]
async fn canceling_a_large_write_resets_its_stream() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    client.put("a", "").await.unwrap();
    // The stream is not read, so the request stays half sent.
    cluster.with(|shared| shared.unread = true);
    tokio::select! {
        _ = client.put("a", vec![7; 2 << 20]) => panic!("the write completed without being read"),
        () = cluster.until(|shared| shared.own_streams > 0) => {}
    }
    cluster.until(|shared| shared.resets > 0).await;
}

#[tokio::test]
async fn limits_are_checked_before_anything_is_sent() {
    let cluster = Cluster::start(1);
    let client = cluster.client().await;
    assert_eq!(client.get("").await, Err(Error::KeyInvalid { bytes: 0 }));
    let bytes = crate::proto::limits::KEY_BYTES_MAX + 1;
    assert_eq!(client.put(vec![1; bytes], "").await, Err(Error::KeyInvalid { bytes }));
    let too_long = vec![0; (4 << 20) + 1];
    assert_eq!(client.put("a", too_long).await, Err(Error::TooLarge { limit: 4 << 20 }));
    assert!(cluster.with(|shared| shared.writes.is_empty()));
}

#[tokio::test]
async fn local_reads_stay_on_the_requested_node() {
    let cluster = Cluster::start(3);
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    cluster.with(|shared| shared.leader = 0);
    assert!(client.get_local("a", Some(3)).await.unwrap().is_some());
    assert!(client.get_local("a", None).await.unwrap().is_some());
    assert_eq!(client.get_local("a", Some(9)).await, Err(Error::NoSuchNode { node_id: 9 }));
}

#[tokio::test]
async fn a_lagging_node_does_not_shrink_the_member_list() {
    let cluster = Cluster::start(3);
    cluster.with(|shared| shared.behind = Some(2));
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    for node in [3, 2, 3] {
        assert!(client.get_local("a", Some(node)).await.unwrap().is_some());
    }
    assert_eq!(client.members().len(), 3);
}

#[tokio::test]
async fn status_of_all_shows_the_unreachable_too() {
    let cluster = Cluster::start(3);
    let client = cluster.client().await;
    let reachable = async |limit| {
        let all = client.status_within(limit).await;
        all.iter().map(|one| (one.member.id, one.status.is_ok())).collect::<Vec<_>>()
    };
    cluster.endpoints[1].close(0u32.into(), b"");
    assert_eq!(reachable(LONG_TIMEOUT).await, [(1, true), (2, false), (3, true)]);
    cluster.with(|shared| shared.mute = vec![1, 3]);
    let limit = Duration::from_millis(100);
    assert_eq!(reachable(limit).await, [(1, false), (2, false), (3, false)]);
}

#[tokio::test]
async fn a_closed_port_is_reported() {
    let cluster = Cluster::start(1);
    let mut options = cluster.options(1);
    // A socket that is connected to itself reserves its port, which the kernel reports as closed.
    let reserved = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let free = reserved.local_addr().unwrap().to_string();
    reserved.connect(&free).unwrap();
    options.endpoints = vec![free.clone()];
    let error = Client::connect(options.clone()).await.unwrap_err();
    let tried = vec![(free.clone(), "nothing is listening".to_owned())];
    assert_eq!(error, Error::Unreachable { tried });
    // One reachable endpoint is enough.
    options.endpoints = vec![free, cluster.addresses[0].to_string()];
    Client::connect(options).await.unwrap();
}

#[tokio::test]
async fn foreign_and_missing_certificates_are_reported() {
    let cluster = Cluster::start(1);
    let foreign = Cluster::start(1);
    let mut options = cluster.options(1);
    options.certs = foreign.dir.path().to_owned();
    let error = Client::connect(options.clone()).await.unwrap_err();
    assert!(matches!(error, Error::Rejected { .. }), "{error:?}");
    options.name = "nobody".into();
    let error = Client::connect(options).await.unwrap_err();
    assert!(matches!(error, Error::Credentials(_)), "{error:?}");
}

#[tokio::test]
async fn current_members_come_from_the_leader() {
    let cluster = Cluster::start(3);
    let client = cluster.client().await;
    assert_eq!(client.members().len(), 3);
    cluster.with(|shared| (shared.leader, shared.gone) = (2, vec![3]));
    let ids: Vec<u64> = client.current_members().await.unwrap().iter().map(|one| one.id).collect();
    assert_eq!((ids, client.leader()), (vec![1, 2], Some(2)));
}
