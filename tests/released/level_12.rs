//! Feature level 12: dictionaries that were dropped, erased or retired, and a transaction with more
//! than 4,096 operations.

use std::path::Path;
use std::sync::Arc;

use harness::files::files;
use quicraft::datadir::wal_dir;
use quicraft::disk::{Disk, OsDisk};
use quicraft::proto::command::{Command, Op, decode_entry};
use quicraft::raft::EntryKind;
use quicraft::wal;

use crate::data::{Expected, replay};
use crate::layout::{LEVEL_12, samples};
use crate::sections::{newest_snapshot, section};
use crate::{prepare_with_data, restore_file, restore_target};

#[tokio::test]
async fn a_node_with_the_commands_and_state_of_level_12_can_be_upgraded() {
    for sample in samples(LEVEL_12) {
        let mut node = prepare_with_data(&sample);
        let snapshot = newest_snapshot(&node.data());
        assert!(section(&snapshot, "LEVL").unwrap()[0] >= 12);
        assert_eq!(dictionaries(&snapshot), ["empty", "intact"]);
        assert_eq!(commands(&node.data()), ["retirement", "large transaction"]);
        let expected = Expected::read(&sample.join("expected.jsonl"));
        expected.check_state(&node.data());
        node.start().await;
        expected.check(&node, false);
    }
}

#[tokio::test]
async fn a_backup_with_an_erased_dictionary_can_be_restored() {
    for sample in samples(LEVEL_12) {
        assert_eq!(dictionaries(&sample.join("backup.snap")), ["erased", "intact"]);
        let node = restore_file(&sample.join("backup.snap")).await;
        Expected::read(&sample.join("backup.jsonl")).check(&node, true);
    }
}

#[tokio::test]
async fn an_archive_with_the_commands_of_level_12_can_be_restored() {
    for sample in samples(LEVEL_12) {
        let target = sample.join("backups");
        // The only full backup precedes the retirement, so the restore needs the archive.
        let backups = Vec::from_iter(files(&target, "snap").iter().map(|it| dictionaries(it)));
        assert_eq!(backups, [["empty", "intact"]]);
        let mut node = restore_target(&target).await;
        Expected::read(&sample.join("expected.jsonl")).check(&node, true);
        node.cluster.kill9(0);
        assert_eq!(replay(&node.data()).store.reader().dictionaries().newest(), Some((2, &[][..])));
    }
}

/// Describes each dictionary in a snapshot.
fn dictionaries(snapshot: &Path) -> Vec<&'static str> {
    let section = section(snapshot, "DICT").unwrap();
    let describe = |content: &[u8]| match content {
        [] => "empty",
        _ if content.iter().all(|byte| *byte == 0) => "erased",
        _ => "intact",
    };
    postcard::from_bytes::<Vec<&[u8]>>(&section).unwrap().into_iter().map(describe).collect()
}

/// Describes each command in a node's WAL that a leader proposes only since feature level 12.
fn commands(data: &Path) -> Vec<&'static str> {
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let mut found = Vec::new();
    wal::read(&disk, &wal_dir(data), None, |_, meta, body| {
        if meta.kind == EntryKind::Command
            && let Command::Write { op, .. } | Command::WriteOnce { op, .. } =
                decode_entry(body).unwrap().1
        {
            match op {
                Op::AddDictionary { content: [], .. } => found.push("retirement"),
                Op::Transact(txn) if txn.steps.len() > 4096 => found.push("large transaction"),
                _ => (),
            }
        }
        Ok::<_, wal::Error>(())
    })
    .unwrap();
    // A client may have retried a command.
    found.dedup();
    found
}
