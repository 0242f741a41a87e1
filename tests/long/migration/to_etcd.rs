//! A real etcd starts on the result of `quicraft migrate to-etcd`. `tests/compat/run to-etcd`
//! repeats these tests with each etcd version.

use harness::to_etcd::{Stages, convert, convert_single, rewind};
use harness::{binary, etcd_binary};
use rustix::process::Signal;
use serde_json::json;

/// Starts etcd on the `quorum`, which must have the content of `stage`, and then on the
/// remaining member, which must get the same content.
async fn run_etcd(mut stages: Stages, quorum: [usize; 2], stage: usize) {
    for member in &stages.members {
        convert(member).unwrap();
    }
    quorum.iter().for_each(|i| stages.members[*i].start(etcd_binary()));
    for i in quorum {
        stages.members[i].login("root").await;
        assert_eq!(stages.members[i].content().await, stages.contents[stage - 1]);
    }
    stages.members[quorum[0]].put("etcd", "yes").await;
    let expected = stages.members[quorum[0]].content().await;
    stages.members[3 - quorum[0] - quorum[1]].start(etcd_binary());
    let mut hashes = Vec::new();
    for (member, ids) in stages.members.iter_mut().zip(stages.ids) {
        member.login("root").await;
        assert_eq!((member.ids().await, &member.content().await), (ids, &expected));
        match member.try_call("maintenance/hashkv", &json!({})).await {
            Ok(mut response) => hashes.push(response["hash"].take()),
            // The gateway of older versions lacks this method.
            Err(error) => assert_eq!(error.trim(), "Not Found"),
        }
    }
    assert!(hashes.iter().all(|hash| hash.is_number() && *hash == hashes[0]), "{hashes:?}");
}

#[tokio::test]
async fn etcd_continues_a_single_member_and_is_taken_over_again() {
    let (mut member, mut content) = convert_single().await;
    for binary in [etcd_binary(), etcd_binary(), binary().into()] {
        member.start(binary);
        member.login("root").await;
        assert_eq!(member.content().await, content);
        member.put("later", "yes").await;
        content = member.content().await;
        member.stop(Signal::TERM).await;
    }
}

#[tokio::test]
async fn etcd_commits_the_entries_of_its_leader() {
    run_etcd(Stages::new().await, [0, 2], 3).await;
}

#[tokio::test]
async fn etcd_discards_unacknowledged_entries_of_a_member_that_starts_late() {
    run_etcd(Stages::new().await, [1, 2], 2).await;
}

#[tokio::test]
async fn etcd_sends_a_snapshot_to_a_lagging_member() {
    let stages = Stages::new().await;
    rewind(&stages.members[0], stages.indexes[1], stages.indexes[2]);
    run_etcd(stages, [0, 2], 3).await;
}
