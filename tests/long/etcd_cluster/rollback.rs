//! The return to etcd from each stage of a takeover.
//!
//! Modes: etcd's flags only.

use std::path::Path;
use std::sync::Arc;

use harness::etcd_dir::{EtcdDir, put_request};
use quicraft::disk::{Disk, OsDisk};
use quicraft::node::StoppedNode;
use quicraft::proto::command;
use quicraft::raft::{DataId, EntryKind, NodeId};
use quicraft::wal;

use super::standby::listed;
use super::*;

/// Members with etcd's data, and a copy of it in `etcd`.
pub(super) fn stopped_etcd<const N: usize>() -> ([DropIn; N], EtcdDir) {
    let all: [_; N] = std::array::from_fn(|i| new_member(&format!("m{i}"), "http"));
    let data = EtcdDir { members: listed(&all), ..EtcdDir::stopped() };
    for (own, member) in all.iter().enumerate() {
        EtcdDir { own, ..data.clone() }.write(&member.data());
        member.shell("cp -a data etcd");
    }
    (all, data)
}

/// Starts a member that has voted for `source`, and that fails when it tries to join.
pub(super) async fn start_failing_voter(member: &mut DropIn, source: u64) {
    let dir = quicraft::datadir::EtcdDir::new(&member.data());
    dir.fence().unwrap();
    dir.record_vote(source).unwrap();
    member.launch(&[]);
    member.logs("last term").await;
    fs::write(member.path("data/member/quicraft.removed"), "").unwrap();
}

pub(super) fn cancel(member: &mut DropIn) {
    member.kill9();
    let output = member.shell("rm -f data/member/quicraft.removed && $0 migrate to-etcd data");
    assert!(output.starts_with("cancelled the takeover"), "{output}");
    member.shell("diff -r -x quicraft.outdated data etcd");
}

#[tokio::test]
async fn the_source_and_its_voters_get_etcds_files_back_before_the_first_election() {
    let ([mut fenced, mut joined, mut source, ..], _) = stopped_etcd::<5>();
    start_failing_voter(&mut fenced, 3).await;
    source.launch(&[]);
    source.logs("members in standby").await;
    joined.launch(&[]);
    joined.logs("etcd's files are in").await;
    [&mut fenced, &mut joined, &mut source].into_iter().for_each(cancel);
}

#[tokio::test]
async fn a_leftover_source_does_not_discard_later_writes_of_etcd() {
    let ([mut voter, mut source, _absent], mut data) = stopped_etcd();
    start_failing_voter(&mut voter, 2).await;
    source.launch(&[]);
    voter.exit().await;
    cancel(&mut voter);
    // etcd has acknowledged this write, but the member does not know that it is committed.
    data.requests.push(put_request());
    data.write(&voter.data());
    voter.launch(&[]);
    voter.logs("members in standby").await;
    voter.until_status(&[], |it| it.contains("an older log")).await;
    cancel(&mut source);
    source.launch(&[]);
    assert_eq!(source.call("kv/range", json!({"key": "YQ=="})).await["kvs"][0]["version"], "3");
}

#[tokio::test]
async fn a_converted_member_is_refused_while_the_other_members_have_a_quorum() {
    let (mut all, _) = stopped_etcd::<3>();
    all.iter_mut().for_each(|member| member.launch(&[]));
    for member in &all {
        member.put("key", "").await;
    }
    let [converted, ..] = &mut all;
    converted.has("key").await;
    converted.stop(Signal::TERM).await;
    let output = converted.shell("$0 migrate to-etcd data 2>&1");
    assert!(output.contains("--quota-backend-bytes=16777216"), "{output}");
    converted.launch(&[]);
    assert_rejected(converted).await;
}

#[tokio::test]
async fn converted_and_unconverted_members_have_different_compaction_revisions() {
    let ([mut a, mut b, _unconverted], _) = stopped_etcd();
    a.launch(&[]);
    b.launch(&[]);
    a.put("key", "").await;
    a.has("key").await;
    a.stop(Signal::TERM).await;
    a.shell("$0 migrate to-etcd data");
    let output = a.shell("$0 snapshot inspect --skip-hash-check data/member/snap/db -o json");
    assert_eq!(output.parse::<Value>().unwrap()["oldest_revision"], 4, "{output}");
}

#[tokio::test]
async fn the_quorum_of_the_first_write_is_converted() {
    let ([mut voter, mut source, _absent], _) = stopped_etcd();
    voter.launch(&[]);
    source.launch(&[]);
    source.put("first", "").await;
    source.kill9();
    voter.kill9();
    for member in [source, voter] {
        let output = member.shell("$0 migrate to-etcd data --undecided=cancel");
        assert!(output.starts_with("converted"), "{output}");
    }
}

/// The entry that confirms a takeover.
fn confirmation(node: &StoppedNode) -> (EntryKind, Vec<u8>) {
    let mut membership = node.memberships[0].clone();
    membership.data.insert(NodeId(1), DataId(1));
    (EntryKind::Membership, membership.encode())
}

/// A write, which earlier releases appended before the confirmation.
fn early_write(node: &StoppedNode) -> (EntryKind, Vec<u8>) {
    let op = command::Op::Put { key: b"early", value: b"" };
    let since_index = node.store.applied_index().0;
    let mut body = command::Principal(1).to_bytes().to_vec();
    quicraft::proto::encode(&command::Command::WriteOnce { id: 1, since_index, op }, &mut body);
    (EntryKind::Command, body)
}

/// Appends an entry to the log in a stopped member's data directory, without a commit.
fn append(data: &Path, entry: fn(&StoppedNode) -> (EntryKind, Vec<u8>)) {
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let node = StoppedNode::read(&disk, &data.join("member/quicraft")).unwrap();
    let (kind, body) = entry(&node);
    let dir = data.join("member/quicraft/wal");
    let identity = wal::identity(&OsDisk, &dir).unwrap();
    let opened = wal::open(disk, &dir, identity, wal::Options::new(wal::LogIo::Write)).unwrap();
    let wal::OpenOutcome::Intact(mut opened) = opened else { panic!("the WAL is corrupt") };
    let mut batch = wal::BatchBuilder::new(opened.log.last_index().next());
    batch.push(node.hard_state.term, kind, &body);
    opened.log.append(batch.finish());
    opened.writer.write_and_sync(opened.log.take_pending()).unwrap();
}

#[tokio::test]
async fn only_a_member_with_an_uncommitted_confirmation_follows_the_operators_decision() {
    let ([mut voter, mut source, _absent], _) = stopped_etcd();
    start_failing_voter(&mut voter, 2).await;
    source.launch(&[]);
    voter.exit().await;
    source.kill9();
    source.shell("cp -a data unconfirmed && cp -a data early");
    append(&source.path("data"), confirmation);
    append(&source.path("early"), early_write);
    let output = source.shell("$0 migrate to-etcd early --undecided=convert 2>&1");
    assert!(output.contains("Start etcd on the converted members first"), "{output}");
    let output = source.shell("! $0 migrate to-etcd data 2>&1 && cp -a data copy");
    assert!(output.contains("its takeover is undecided"), "{output}");
    for (arguments, expected) in [
        ("unconfirmed --undecided=convert", "cancelled"),
        ("copy --undecided=convert", "converted"),
        ("data --undecided=cancel", "cancelled"),
    ] {
        let output = source.shell(&format!("$0 migrate to-etcd {arguments}"));
        assert!(output.starts_with(expected), "{arguments}: {output}");
    }
    source.shell("diff -r -x quicraft.outdated data etcd");
}
