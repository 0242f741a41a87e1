//! `quicraft migrate to-etcd`. The ignored tests start the binary in the variable `ETCD` on the
//! result. `.ci/run` runs them with Debian's etcd, and `tests/compat/run to-etcd` with each
//! etcd version.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use harness::backups::printed;
use harness::drop_in::DropIn;
use harness::{binary, clear_env};
use quicraft::datadir;
use quicraft::disk::{Disk, OsDisk};
use quicraft::migration::{EtcdFiles, LoadOptions};
use quicraft::raft::{HardState, Index};
use quicraft::store::Scratch;
use quicraft::wal::{self, BatchBuilder, LogIo};
use rustix::process::Signal;
use serde_json::{Value as Json, json};

/// Returns the output of the command, as `Ok` if it succeeds.
fn convert(member: &DropIn) -> Result<String, String> {
    let mut command = Command::new(binary());
    clear_env(&mut command);
    let output = command.args(["migrate", "to-etcd"]).arg(member.data()).output().unwrap();
    if output.status.success() { Ok(printed(&output)) } else { Err(printed(&output)) }
}

fn etcd() -> PathBuf {
    std::env::var_os("ETCD").expect("set ETCD to the path of the etcd binary").into()
}

/// The index of an entry that includes every acknowledged write, and that `member` has applied.
async fn applied(member: &DropIn) -> Index {
    member.has("key").await;
    let status = member.call("maintenance/status", json!({})).await;
    Index(status["raftAppliedIndex"].as_str().unwrap().parse().unwrap())
}

/// Rewrites the WAL of a killed member as if it had received only the entries up to `last`, and
/// knew only those up to `committed` to be committed.
fn rewind(member: &DropIn, committed: Index, last: Index) {
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let dir = datadir::wal_dir(&datadir::node_dir(&member.data()));
    let mut batch = BatchBuilder::new(Index(1));
    let report = wal::read(&disk, &dir, None, |_, entry, body| {
        if entry.index <= last {
            assert_eq!(batch.push(entry.term, entry.kind, body), entry.index);
        }
        Ok::<_, wal::Error>(())
    });
    let wal::Report { identity, hard_state, .. } = report.unwrap();
    assert_eq!(batch.len() as u64, last.0);
    fs::remove_dir_all(&dir).unwrap();
    let options = wal::Options { segment_bytes: 64 << 10, ..wal::Options::new(LogIo::Map) };
    let opened = wal::open(disk, &dir, identity, options).unwrap();
    let wal::OpenOutcome::Intact(mut opened) = opened else { panic!("the WAL is corrupt") };
    opened.log.append(batch.finish());
    opened.log.save_hard_state(HardState { commit_index: committed, ..hard_state });
    opened.writer.write_and_sync(opened.log.take_pending()).unwrap();
}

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

    /// Starts etcd on the `quorum`, which must have the content of `stage`, and then on the
    /// remaining member, which must get the same content.
    async fn run_etcd(mut self, quorum: [usize; 2], stage: usize) {
        for member in &self.members {
            convert(member).unwrap();
        }
        quorum.iter().for_each(|i| self.members[*i].start(etcd()));
        for i in quorum {
            self.members[i].login("root").await;
            assert_eq!(self.members[i].content().await, self.contents[stage - 1]);
        }
        self.members[quorum[0]].put("etcd", "yes").await;
        let expected = self.members[quorum[0]].content().await;
        self.members[3 - quorum[0] - quorum[1]].start(etcd());
        let mut hashes = Vec::new();
        for (member, ids) in self.members.iter_mut().zip(self.ids) {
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
}

/// Kills and converts a single member with every kind of data, and returns its content.
async fn convert_single() -> (DropIn, Vec<Json>) {
    let [mut member] = DropIn::cluster();
    member.start(binary());
    member.fill(1).await;
    let committed = applied(&member).await;
    member.fill(2).await;
    member.enable_auth().await;
    let (content, last) = (member.content().await, applied(&member).await);
    let error = convert(&member).unwrap_err();
    assert!(error.contains("another process"), "{error}");
    member.stop(Signal::KILL).await;
    rewind(&member, committed, last);
    assert!(convert(&member).unwrap().contains("with 8 keys"));
    (member, content)
}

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

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_continues_a_single_member_and_is_taken_over_again() {
    let (mut member, mut content) = convert_single().await;
    for binary in [etcd(), etcd(), binary().into()] {
        member.start(binary);
        member.login("root").await;
        assert_eq!(member.content().await, content);
        member.put("later", "yes").await;
        content = member.content().await;
        member.stop(Signal::TERM).await;
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_commits_the_entries_of_its_leader() {
    Stages::new().await.run_etcd([0, 2], 3).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_discards_unacknowledged_entries_of_a_member_that_starts_late() {
    Stages::new().await.run_etcd([1, 2], 2).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_sends_a_snapshot_to_a_lagging_member() {
    let stages = Stages::new().await;
    rewind(&stages.members[0], stages.indexes[1], stages.indexes[2]);
    stages.run_etcd([0, 2], 3).await;
}
