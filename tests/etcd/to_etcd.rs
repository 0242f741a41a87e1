//! `quicraft migrate to-etcd`. The long tier starts a real etcd on the result.

use std::fs;

use harness::binary;
use harness::to_etcd::{Stages, applied, convert, convert_single, kill_all, rewind, start_cluster};
use quicraft::disk::OsDisk;
use quicraft::migration::{EtcdFiles, LoadOptions};
use quicraft::store::Scratch;
use rustix::process::Signal;
use serde_json::json;

#[tokio::test]
async fn a_killed_member_is_converted_and_taken_over_again() {
    let (mut member, content) = convert_single().await;
    assert!(convert(&member).unwrap().contains("already has etcd's format"));
    // The second conversion reads the snapshot that the takeover wrote.
    for _ in 0..2 {
        member.start(binary());
        member.login("root").await;
        assert_eq!(member.content().await, content);
        member.stop(Signal::KILL).await;
        convert(&member).unwrap();
    }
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
