//! Calls that wait for other clients: watches, locks and elections.

use std::time::Duration;

use harness::etcd_server::Server;
use harness::rpc::{Connection, ResponseStream, text};
use harness::until;
use http_body_util::BodyExt;
use quicraft::batch_size::LEASE_PAGE_ITEMS;
use tokio::time::timeout;

/// A timeout far longer than any of these calls takes.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of keys, chosen so that their events do not fit in one watch response.
const KEYS: usize = 9600;
/// The number of keys that one transaction writes.
const KEYS_PER_TXN: usize = 120;

async fn call(connection: &mut Connection, method: &str, request: &str) -> String {
    let response = timeout(TIMEOUT, connection.call(method, request)).await;
    response.expect("the call timed out").unwrap()
}

#[tokio::test]
async fn a_watch_reports_later_changes() {
    let server = Server::start().await;
    let mut watcher = Connection::open(server.address).await;
    let watch = tokio::spawn(async move {
        let request = "3 create_request: {key: \"a\" prev_kv: true start_revision: 2}";
        call(&mut watcher, "Watch/Watch", request).await
    });
    let mut writer = Connection::open(server.address).await;
    call(&mut writer, "KV/Put", "key: \"a\" value: \"1\"").await;
    // Keep writing, because the first two events may arrive in one response or in two.
    while !watch.is_finished() {
        call(&mut writer, "KV/Put", "key: \"a\" value: \"2\"").await;
    }
    let events = watch.await.unwrap();
    assert!(events.contains("value:\"1\"") && events.contains("value:\"2\""), "{events}");
}

#[tokio::test]
async fn progress_is_reported_once_all_watches_of_a_stream_have_caught_up() {
    let server = Server::start().await;
    let mut client = Connection::open(server.address).await;
    for _ in 0..3 {
        call(&mut client, "KV/Put", "key: \"a\" value: \"1\"").await;
    }
    let request = "4 create_request: {key: \"a\" start_revision: 2}; create_request: {key: \"b\"}; \
                   progress_request: {}";
    let responses = call(&mut client, "Watch/Watch", request).await;
    let last = responses.lines().last().unwrap();
    assert_eq!(last, "WatchResponse {header{revision:4},watch_id:-1}", "{responses}");
}

/// Returns the next response of a stream, which must still be open.
async fn next(responses: &mut ResponseStream) -> String {
    text(&timeout(TIMEOUT, responses.next()).await.unwrap().unwrap().unwrap())
}

/// Writes `KEYS` keys, starting at revision 2.
async fn write_all(client: &mut Connection) {
    for first in (0..KEYS).step_by(KEYS_PER_TXN) {
        let keys = first..first + KEYS_PER_TXN;
        let puts = keys.map(|key| format!("{{request_put: {{key: \"{key:05}\"}}}}"));
        let puts = puts.collect::<Vec<_>>().join(", ");
        call(client, "KV/Txn", &format!("success: [{puts}]")).await;
    }
}

#[tokio::test]
async fn progress_is_not_reported_while_a_newer_watch_is_catching_up() {
    let server = Server::start().await;
    let mut client = Connection::open(server.address).await;
    write_all(&mut client).await;
    let watch = "create_request: {key: \"0\" range_end: \"9\" start_revision: 2}";
    let request = format!("{watch}; progress_request: {{}}; {watch}");
    let mut responses = client.open_stream("Watch/Watch", &request).await.unwrap();
    let (mut watches, mut events) = (0, 0);
    while events < 2 * KEYS {
        let response = next(&mut responses).await;
        let is_progress = response.contains("watch_id:-1");
        assert!(!is_progress || events == watches * KEYS, "{watches} watches, {events} events");
        watches += response.matches("created:true").count();
        events += response.matches("create_revision").count();
    }
}

#[tokio::test]
async fn the_fragments_of_a_large_revision_are_not_interleaved() {
    let server = Server::start().await;
    let mut client = Connection::open(server.address).await;
    write_all(&mut client).await;
    call(&mut client, "KV/DeleteRange", "key: \"0\" range_end: \"9\"").await;
    let from = 2 + KEYS / KEYS_PER_TXN;
    let keys = format!("key: \"0\" range_end: \"9\" start_revision: {from}");
    let watch = format!("create_request: {{{keys} fragment: true}}");
    let request = format!("{watch}; {watch}");
    let mut responses = client.open_stream("Watch/Watch", &request).await.unwrap();
    let mut events = 0;
    let mut unfinished = None;
    while events < 2 * KEYS {
        let response = next(&mut responses).await;
        let is_second = response.contains("watch_id:1");
        assert!(unfinished.is_none_or(|it| it == is_second), "fragments are interleaved");
        unfinished = response.contains("fragment:true").then_some(is_second);
        events += response.matches("type:DELETE").count();
    }
}

#[tokio::test]
async fn a_large_revision_does_not_end_with_an_empty_fragment() {
    let server = Server::start().await;
    let mut client = Connection::open(server.address).await;
    write_all(&mut client).await;
    call(&mut client, "KV/Put", r#"key: "!""#).await;
    let request = r#"create_request: {key: "!" fragment: true}"#;
    let mut responses = client.open_stream("Watch/Watch", request).await.unwrap();
    assert!(next(&mut responses).await.contains("created:true"));
    call(&mut client, "KV/DeleteRange", r#"key: "!" range_end: "9""#).await;
    let deleted = next(&mut responses).await;
    assert!(deleted.contains("type:DELETE") && !deleted.contains("fragment"), "{deleted}");
    call(&mut client, "KV/Put", r#"key: "!" value: "later""#).await;
    assert!(next(&mut responses).await.contains("later"));
}

#[tokio::test]
async fn a_watch_without_fragmentation_gets_a_large_revision_in_one_response() {
    let server = Server::start().await;
    let mut client = Connection::open(server.address).await;
    write_all(&mut client).await;
    call(&mut client, "KV/DeleteRange", "key: \"0\" range_end: \"9\"").await;
    let from = 2 + KEYS / KEYS_PER_TXN;
    let watch = format!("create_request: {{key: \"0\" range_end: \"9\" start_revision: {from}}}");
    // No watch is partway through a revision when the progress request arrives, so it gets a reply.
    let request = format!("9 {watch}; {watch}; {watch}; {watch}; progress_request: {{}}");
    let responses = call(&mut client, "Watch/Watch", &request).await;
    assert!(responses.trim_end().ends_with("watch_id:-1}"));
}

#[tokio::test]
async fn the_next_waiter_gets_a_lock_after_an_unlock_or_a_lease_revocation() {
    let server = Server::start().await;
    let mut first = Connection::open(server.address).await;
    for lease in 1..=3 {
        call(&mut first, "Lease/LeaseGrant", &format!("ID: {lease} TTL: 600")).await;
    }
    call(&mut first, "Lock/Lock", "name: \"l\" lease: 1").await;
    let address = server.address;
    let mut waiting = Vec::new();
    for lease in 2..=3 {
        waiting.push(tokio::spawn(async move {
            let mut next = Connection::open(address).await;
            call(&mut next, "Lock/Lock", &format!("name: \"l\" lease: {lease}")).await
        }));
        // Wait until this client is queued, so that the waiters are in lease order.
        let waiter_key = format!("key: \"l/{lease}\" count_only: true");
        while !call(&mut first, "KV/Range", &waiter_key).await.contains("count:1") {}
    }
    assert!(!waiting[0].is_finished() && !waiting[1].is_finished());
    call(&mut first, "Lock/Unlock", "key: \"l/1\"").await;
    let second = waiting.remove(0).await.unwrap();
    assert!(second.contains("key:\"l/2\"") && !waiting[0].is_finished(), "{second}");
    call(&mut first, "Lease/LeaseRevoke", "ID: 2").await;
    assert!(waiting.remove(0).await.unwrap().contains("key:\"l/3\""));
}

#[tokio::test]
async fn a_client_that_stops_waiting_for_a_lock_leaves_the_queue() {
    let server = Server::start_node().await;
    let mut client = Connection::open(server.address).await;
    for lease in 1..=2 {
        call(&mut client, "Lease/LeaseGrant", &format!("ID: {lease} TTL: 600")).await;
    }
    call(&mut client, "Lock/Lock", "name: \"l\" lease: 1").await;
    let address = server.address;
    let waiting = tokio::spawn(async move {
        let mut next = Connection::open(address).await;
        call(&mut next, "Lock/Lock", "name: \"l\" lease: 2").await
    });
    let count = "key: \"l/2\" count_only: true";
    until("the waiter's watch", async || (server.watches().await > 0).then_some(())).await;
    assert!(call(&mut client, "KV/Range", count).await.contains("count:1"));
    waiting.abort();
    until("the removal of the waiter", async || {
        (!call(&mut client, "KV/Range", count).await.contains("count:1")).then_some(())
    })
    .await;
}

#[tokio::test]
async fn observers_get_the_last_value_of_a_leader_that_resigns_immediately() {
    let server = Server::start_node().await;
    let mut leader = Connection::open(server.address).await;
    call(&mut leader, "Lease/LeaseGrant", "ID: 1 TTL: 600").await;
    // The value is so large that the observer's stream stalls until its client reads more.
    let value = "x".repeat(3 << 20);
    let campaign = format!("name: \"e\" lease: 1 value: \"{value}\"");
    assert!(call(&mut leader, "Election/Campaign", &campaign).await.contains("rev:2"));
    let mut observer = Connection::open(server.address).await;
    let mut body = observer.send("Election/Observe", "name: \"e\"").await.unwrap().into_body();
    let mut next = async || {
        let frame = timeout(TIMEOUT, body.frame()).await.expect("the observer timed out");
        frame.unwrap().unwrap().into_data().unwrap()
    };
    next().await;
    let leader_key = "leader: {name: \"e\" key: \"e/1\" rev: 2 lease: 1}";
    call(&mut leader, "Election/Proclaim", &format!("{leader_key} value: \"done\"")).await;
    call(&mut leader, "Election/Resign", leader_key).await;
    while !next().await.windows(4).any(|part| part == b"done") {}
}

#[tokio::test]
async fn the_remaining_ttl_of_a_new_lease_is_below_its_granted_ttl() {
    let server = Server::start().await;
    let mut client = Connection::open(server.address).await;
    client.ttl_step_s = 1;
    for id in 1..=20 {
        call(&mut client, "Lease/LeaseGrant", &format!("ID: {id} TTL: 90")).await;
        let left = call(&mut client, "Lease/LeaseTimeToLive", &format!("ID: {id}")).await;
        assert!(left.contains(",TTL:8"), "{left}");
    }
}

#[tokio::test]
async fn the_keys_of_a_lease_are_listed_at_one_revision() {
    let server = Server::start().await;
    let mut client = Connection::open(server.address).await;
    call(&mut client, "Lease/LeaseGrant", "ID: 1 TTL: 600").await;
    let put = |key: &str| format!("success {{ request_put {{ key: \"{key}\" lease: 1 }} }} ");
    let keys: Vec<_> = (0..2 * LEASE_PAGE_ITEMS.get()).map(|number| format!("k{number}")).collect();
    for keys in keys.chunks(KEYS_PER_TXN) {
        call(&mut client, "KV/Txn", &keys.iter().map(|key| put(key)).collect::<String>()).await;
    }
    call(&mut client, "KV/Txn", &put("first")).await;

    // At every revision, the lease has exactly one of the two keys at the ends of its list.
    let mut writer = Connection::open(server.address).await;
    let moves = async {
        for (from, to) in [("first", "last"), ("last", "first")].into_iter().cycle() {
            let delete = format!("success {{ request_delete_range {{ key: \"{from}\" }} }}");
            call(&mut writer, "KV/Txn", &(put(to) + &delete)).await;
        }
    };
    let listings = async {
        for _ in 0..50 {
            let lease = call(&mut client, "Lease/LeaseTimeToLive", "ID: 1 keys: true").await;
            assert_ne!(lease.contains("\"first\""), lease.contains("\"last\""));
        }
    };
    tokio::select! {
        () = moves => unreachable!("the moves never end"),
        () = listings => {}
    }
}

#[tokio::test]
async fn any_key_under_the_prefix_holds_a_lock_or_wins_an_election() {
    let server = Server::start_node().await;
    let mut client = Connection::open(server.address).await;
    call(&mut client, "Lease/LeaseGrant", "ID: 26 TTL: 600").await;
    // This client writes its lease ID in decimal.
    call(&mut client, "KV/Put", "key: \"l/26\" lease: 26").await;
    let leader = call(&mut client, "Election/Leader", "name: \"l\"").await;
    assert!(leader.contains("key:\"l/26\""), "{leader}");
    // A client that passes no lease is granted one automatically, and waits like any other.
    let address = server.address;
    let waiting = tokio::spawn(async move {
        let mut next = Connection::open(address).await;
        call(&mut next, "Lock/Lock", "name: \"l\"").await
    });
    let count = "key: \"l/\" range_end: \"l0\" count_only: true";
    while !call(&mut client, "KV/Range", count).await.contains("count:2") {}
    assert!(!waiting.is_finished());
    call(&mut client, "Lock/Unlock", "key: \"l/26\"").await;
    assert!(waiting.await.unwrap().contains("key:\"l/"));
}
