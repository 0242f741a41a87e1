//! Stopped members in the states from which `quicraft migrate to-etcd` converts them.

use std::fs;
use std::process::Command;
use std::sync::Arc;

use quicraft::datadir;
use quicraft::disk::{Disk, OsDisk};
use quicraft::raft::{HardState, Index};
use quicraft::wal::{self, BatchBuilder, LogIo};
use rustix::process::Signal;
use serde_json::{Value as Json, json};

use crate::backups::printed;
use crate::drop_in::DropIn;
use crate::{binary, clear_env};

/// Returns the output of the command, as `Ok` if it succeeds.
pub fn convert(member: &DropIn) -> Result<String, String> {
    let mut command = Command::new(binary());
    clear_env(&mut command);
    let output = command.args(["migrate", "to-etcd"]).arg(member.data()).output().unwrap();
    if output.status.success() { Ok(printed(&output)) } else { Err(printed(&output)) }
}

/// The index of an entry that includes every acknowledged write, and that `member` has applied.
pub async fn applied(member: &DropIn) -> Index {
    member.has("key").await;
    let status = member.call("maintenance/status", json!({})).await;
    Index(status["raftAppliedIndex"].as_str().unwrap().parse().unwrap())
}

/// Rewrites the WAL of a killed member as if it had received only the entries up to `last`, and
/// knew only those up to `committed` to be committed.
pub fn rewind(member: &DropIn, committed: Index, last: Index) {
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

/// Kills and converts a single member with every kind of data, and returns its content.
pub async fn convert_single() -> (DropIn, Vec<Json>) {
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
