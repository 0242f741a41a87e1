//! A leader that was replaced while it was paused reports no stale revision.

use std::time::{Duration, Instant};

use harness::rpc::Connection;
use harness::web::free_address;
use harness::{Cluster, WAIT_TIMEOUT, until};
use tokio::task::JoinSet;

use super::restart::revision;

/// Requests whose responses have no revision of their own, and one that has.
const CALLS: &[(&str, &str)] = &[
    ("KV/Range", "key: \"k\""),
    ("Lease/LeaseGrant", "TTL: 600"),
    ("Lease/LeaseKeepAlive", "ID: 7"),
    ("Lease/LeaseTimeToLive", "ID: 7"),
    ("Lease/LeaseLeases", ""),
    ("Maintenance/Status", ""),
    ("Maintenance/Hash", ""),
    ("Maintenance/HashKV", ""),
    ("Maintenance/Alarm", "action: DEACTIVATE"),
    ("Maintenance/Downgrade", "action: CANCEL"),
    ("Auth/AuthStatus", ""),
    ("Watch/Watch", "1 create_request { key: \"k\" }"),
];

/// Methods that report the member's own revision if it cannot catch up quickly.
const WITH_FALLBACK: &[&str] = &[
    "Lease/LeaseKeepAlive",
    "Maintenance/Status",
    "Maintenance/Hash",
    "Maintenance/HashKV",
    "Watch/Watch",
];
/// The earliest fallback: the shortest timeout, less the last pause between attempts.
const FALLBACK_AFTER: Duration = Duration::from_millis(400);

#[tokio::test]
async fn every_header_includes_the_writes_that_a_new_leader_has_acknowledged() {
    let mut cluster = Cluster::builder().size(3).settings("etcd_tls = \"off\"\n").prepare();
    let addresses = [free_address(), free_address(), free_address()];
    (0..3).for_each(|i| cluster.spawn_with(i, &[&format!("--etcd-listen={}", addresses[i])]));
    for _ in 0..3 {
        let old = cluster.leader().await;
        let mut connection = Connection::open(addresses[old]).await;
        until("a lease", async || {
            let granted = connection.call("Lease/LeaseGrant", "TTL: 600 ID: 7").await.unwrap();
            (!granted.starts_with("error 14")).then_some(())
        })
        .await;
        let other = cluster.endpoint((old + 1) % 3);
        let client = cluster.client_for(vec![other], WAIT_TIMEOUT).await;
        cluster.pause(old).await;
        let acknowledged = client.put("k", "v").await.unwrap();
        // Queue the requests at the old leader, which reads them as soon as it resumes.
        let mut calls = JoinSet::new();
        for (method, request) in CALLS {
            let mut connection = connection.share();
            calls.spawn(async move {
                let response = connection.call(method, request).await.unwrap();
                (method, response, Instant::now())
            });
        }
        client.put("k", "w").await.unwrap();
        let resumed = Instant::now();
        cluster.resume(old);
        for (method, response, at) in calls.join_all().await {
            let is_late = WITH_FALLBACK.contains(method) && at - resumed >= FALLBACK_AFTER;
            if !is_late && !response.starts_with("error 14") {
                assert!(revision(&response) >= acknowledged, "{method}: {response}");
            }
        }
    }
}
