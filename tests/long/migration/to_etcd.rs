//! `quicraft migrate to-etcd` on the members of a cluster, and a real etcd on the result.
//! `tests/compat/run to-etcd` repeats these tests with each etcd version.

use std::fs;

use harness::drop_in::DropIn;
use harness::to_etcd::{applied, convert, convert_single, rewind};
use harness::{binary, etcd_binary};
use quicraft::disk::OsDisk;
use quicraft::migration::{EtcdFiles, LoadOptions};
use quicraft::raft::Index;
use quicraft::store::Scratch;
use rustix::process::Signal;
use serde_json::{Value as Json, json};

async fn start_cluster() -> [DropIn; 3] {
    let mut members = DropIn::cluster();
    members.iter_mut().for_each(|member| member.start(binary()));
    for member in &members {
        member.has("key").await;
    }
    members
}

/// Kills the members once their WALs have all earlier entries.
async fn kill_all(members: &mut [DropIn; 3]) {
    // A write needs both remaining members, and each has the entries before that write.
    members[2].has("key").await;
    members[2].stop(Signal::TERM).await;
    members[0].put("barrier", "").await;
    for member in &mut members[..2] {
        member.stop(Signal::KILL).await;
    }
}

/// A cluster's content after each of three stages, whose last entries are in `indexes`.
struct Stages {
    members: [DropIn; 3],
    indexes: Vec<Index>,
    contents: Vec<Vec<Json>>,
    ids: Vec<Json>,
}

impl Stages {
    /// Prepares three stopped members. The first has all three stages, the second has two, and the
    /// third has one. All of them know only the first stage to be committed.
    async fn new() -> Stages {
        let mut members = start_cluster().await;
        members[0].enable_auth().await;
        let (mut indexes, mut contents, mut ids) = (Vec::new(), Vec::new(), Vec::new());
        for member in &mut members {
            member.login("root").await;
            ids.push(member.ids().await);
        }
        for stage in 1..=3 {
            members[0].fill(stage).await;
            if stage > 1 {
                members[0].call("lease/revoke", json!({"ID": stage - 1})).await;
            }
            indexes.push(applied(&members[0]).await);
            contents.push(members[0].content().await);
        }
        kill_all(&mut members).await;
        for (member, last) in members.iter().zip(indexes.iter().rev()) {
            rewind(member, indexes[0], *last);
        }
        Stages { members, indexes, contents, ids }
    }
}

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

#[tokio::test]
async fn only_committed_entries_are_in_the_database_and_later_ones_in_the_wal() {
    let Stages { members, ids, .. } = Stages::new().await;
    let mut files = Vec::new();
    for ((member, ids), stages) in members.iter().zip(ids).zip([2, 1, 0]) {
        convert(member).unwrap();
        let path = member.data().join("member/snap/db");
        let etcd = EtcdFiles::open(&OsDisk, &path, &member.data().join("member/wal")).unwrap();
        let state = &etcd.state;
        let options = LoadOptions {
            bytes_max: 64 << 20,
            cache_bytes: u64::MAX,
            scratch: Scratch::Memory,
            value_bytes_max: 1 << 20,
            election_timeout_ms: 1,
        };
        let revision = |index| etcd.load(index, &options).unwrap().store.revision().0;
        let [cluster_id, member_id] = [state.cluster_id, state.member_id].map(|id| id.to_string());
        assert_eq!(json!({"cluster_id": cluster_id, "member_id": member_id}), ids);
        // A stage has seven revisions.
        assert_eq!(
            (state.members.len(), revision(state.last_index) - revision(0)),
            (3, stages * 7)
        );
        files.push(fs::read(path).unwrap());
    }
    assert!(files.iter().all(|file| *file == files[0]));
}

#[tokio::test]
async fn an_uncommitted_entry_that_etcd_cannot_repeat_is_refused_until_it_is_committed() {
    let mut members = start_cluster().await;
    let puts = ["Yg==", "YQ=="].map(|key| json!({"request_put": {"key": key}}));
    members[0].call("kv/txn", json!({"success": puts})).await;
    let revision = members[0].put("b", "new").await;
    let id = members[2].ids().await["member_id"].take();
    let urls = [members[2].peer_url.clone(), members[2].peer_url.replace("127.0.0.1", "localhost")];
    let mut steps = Vec::new();
    // Each step starts at the end of the previous one, so that two members have every committed
    // entry, including an audit record that is appended between two steps.
    let mut committed = applied(&members[0]).await;
    for (path, body, cause) in [
        ("kv/compaction", json!({"revision": revision}), "a history compaction"),
        ("auth/role/add", json!({"name": "reader"}), "a change to users"),
        ("cluster/member/update", json!({"ID": id, "peerURLs": urls}), "a membership change"),
    ] {
        members[0].call(path, body).await;
        let last = applied(&members[0]).await;
        steps.push((committed, last, cause));
        committed = last;
    }
    kill_all(&mut members).await;
    for (member, (committed, last, cause)) in members.iter().rev().zip(steps) {
        rewind(member, committed, last);
        let error = convert(member).unwrap_err();
        assert!(error.contains(cause) && error.contains("with Quicraft"), "{error}");
    }
    members.iter_mut().for_each(|member| member.start(binary()));
    for member in &members {
        assert!(member.has("a").await);
    }
    for member in &mut members {
        member.stop(Signal::TERM).await;
        convert(member).unwrap();
    }
}
