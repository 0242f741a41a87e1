//! Rewrites the logs of a cluster as a version with a lower feature level would have written them.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use quicraft::disk::OsDisk;
use quicraft::proto::command::{Command, Level, Op, Principal, decode_entry};
use quicraft::proto::encode;
use quicraft::raft::{EntryKind, HardState, Index};
use quicraft::wal::{self, Batch, BatchBuilder, LogIo, OpenedLog};

use crate::Cluster;

impl Cluster {
    /// Kills the nodes of a new cluster, and leaves them with logs at `level` whose only write puts
    /// the key `old`. Only the first node has the last entry, so no other node can be elected with
    /// its vote.
    pub async fn stop_at_level(&mut self, level: Level) {
        self.converge().await;
        (0..self.len()).for_each(|i| self.kill9(i));
        let entries = entries_at(level, &open(&self.node_path(0, "wal")));

        let last = entries.last_index();
        for i in 0..self.len() {
            let dir = self.node_path(i, "wal");
            let hard_state = open(&dir).recovered.hard_state;
            let identity = wal::identity(&OsDisk, &dir).unwrap();
            fs::remove_dir_all(&dir).unwrap();

            let OpenedLog { mut log, mut writer, .. } = open_as(&dir, identity);
            log.save_hard_state(HardState { commit_index: Index(0), ..hard_state });
            log.append(entries.slice(Index(1), if i == 0 { last } else { last.previous() }));
            log.save_hard_state(HardState { commit_index: last.previous(), ..hard_state });
            writer.write_and_sync(log.take_pending()).unwrap();
        }
    }
}

/// The committed log, with no-ops for its commands. It then has a put, and a final no-op.
fn entries_at(level: Level, opened: &OpenedLog) -> Batch {
    let body_of = |command: &Command<'_>| {
        let mut body = Principal::CLUSTER.to_bytes().to_vec();
        encode(command, &mut body);
        body
    };
    let last = opened.recovered.hard_state.commit_index;
    let committed = opened.log.read(Index(1), last, usize::MAX).unwrap();

    let mut entries = BatchBuilder::new(Index(1));
    for (meta, body) in committed.iter().flat_map(Batch::borrowed) {
        if meta.kind != EntryKind::Command {
            entries.push(meta.term, meta.kind, body);
        } else if let Ok((_, Command::RaiseLevel { .. })) = decode_entry(body) {
            entries.push(meta.term, meta.kind, &body_of(&Command::RaiseLevel { to: level }));
        } else {
            entries.push(meta.term, EntryKind::Noop, &[]);
        }
    }

    let term = opened.log.term(last).unwrap();
    let op = Op::Put { key: b"old", value: b"value" };
    let put = Command::WriteOnce { id: 1, since_index: 0, op };
    entries.push(term, EntryKind::Command, &body_of(&put));
    entries.push(term, EntryKind::Noop, &[]);
    entries.finish()
}

fn open(dir: &Path) -> OpenedLog {
    open_as(dir, wal::identity(&OsDisk, dir).unwrap())
}

fn open_as(dir: &Path, identity: wal::Identity) -> OpenedLog {
    let options = wal::Options { segment_bytes: 4 << 20, ..wal::Options::new(LogIo::Write) };
    match wal::open(Arc::new(OsDisk), dir, identity, options).unwrap() {
        wal::OpenOutcome::Intact(opened) => *opened,
        _ => panic!("the WAL is corrupt"),
    }
}
