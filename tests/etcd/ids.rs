//! The cluster, member and lease IDs of `quicraft etcd`.

use harness::drop_in::DropIn;
use harness::{binary, until};
use quicraft::proto::etcd_ids::EtcdIds;
use serde_json::json;

#[tokio::test]
async fn a_joining_member_gets_the_ids_of_the_bootstrap_and_keeps_them_when_it_is_forced() {
    let [mut first, mut second] = ["n1", "default"].map(DropIn::new);
    let ids = EtcdIds::of_bootstrap("etcd-cluster", [vec![first.peer_url.clone()]].into_iter());
    let expected = |node| {
        let member = ids.member(node).to_string();
        json!({"cluster_id": ids.cluster.to_string(), "member_id": member})
    };
    first.start(binary());
    assert_eq!(first.ids().await, expected(1));

    first.call("cluster/member/add", json!({"peerURLs": [second.peer_url]})).await;
    second.initial_cluster = format!("{},{}", first.initial_cluster, second.initial_cluster);
    second.flags.push("--initial-cluster-state=existing".to_owned());
    second.start(binary());
    until("the IDs", async || (second.ids().await == expected(2)).then_some(())).await;
    second.put("barrier", "").await;

    first.kill9();
    second.kill9();
    second.flags.push("--force-new-cluster".to_owned());
    second.start(binary());
    assert_eq!(second.ids().await, expected(2));
}

#[tokio::test]
async fn leases_with_one_ttl_have_ascending_ids_and_are_listed_in_that_order() {
    let mut member = DropIn::new("n1");
    member.start(binary());
    let id = |lease: &serde_json::Value| lease["ID"].as_str().unwrap().parse::<i64>().unwrap();
    let mut granted = Vec::new();
    for _ in 0..20 {
        granted.push(id(&member.call("lease/grant", json!({"TTL": 600})).await));
    }

    assert!(granted.is_sorted(), "{granted:?}");
    let listed: Vec<i64> = member.list("lease/leases", "leases").await.iter().map(id).collect();
    assert_eq!(listed, granted);
}
