//! The cluster and member IDs of `quicraft etcd`.

use std::process::Command;

use quicraft::proto::etcd_ids::EtcdIds;
use serde_json::json;

use crate::harness::drop_in::DropIn;
use crate::harness::programs::ChildGuard;
use crate::harness::{QUICRAFT, clear_env, until};

#[tokio::test]
async fn a_joining_member_gets_the_ids_of_the_bootstrap_and_keeps_them_when_it_is_forced() {
    let ([mut first], [second]) = (DropIn::cluster(), DropIn::cluster());
    let ids = EtcdIds::of_bootstrap("etcd-cluster", [vec![first.peer_url.clone()]].into_iter());
    let expected = |node| {
        let member = ids.member(node).to_string();
        json!({"cluster_id": ids.cluster.to_string(), "member_id": member})
    };
    first.start(QUICRAFT);
    assert_eq!(first.ids().await, expected(1));

    let (client, peer) = (format!("http://{}", second.client), &second.peer_url);
    first.call("cluster/member/add", json!({"peerURLs": [peer]})).await;
    let mut command = Command::new(QUICRAFT);
    clear_env(&mut command);
    command.args(["etcd", "--initial-cluster-state=existing", "--data-dir"]).arg(second.data());
    command.arg(format!("--initial-cluster=n1={},default={peer}", first.peer_url));
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
    let process = ChildGuard::start(&mut command);
    until("the IDs", async || (second.ids().await == expected(2)).then_some(())).await;
    second.put("barrier", "").await;

    drop((first, process));
    let _process = ChildGuard::start(command.arg("--force-new-cluster"));
    assert_eq!(second.ids().await, expected(2));
}
