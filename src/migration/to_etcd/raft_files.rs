//! Encodes etcd's WAL segment and its Raft snapshot file. `src/migration/member/wal.rs` describes
//! the frames of a segment.

use prost::Message;

use super::cluster::EtcdCluster;
use crate::migration::raft_records::{
    CRC, ConfState, ENTRY, Entry, HARD_STATE, HardState, METADATA, Metadata, NORMAL, Position,
    RaftSnapshot, Record, SNAPSHOT, SnapshotFile, SnapshotMetadata, SnapshotRecord, crc32c,
};

/// The first segment of a WAL.
#[derive(Default)]
pub(super) struct Segment {
    bytes: Vec<u8>,
    /// The checksum of the data of all records so far.
    crc: u32,
}

impl Segment {
    /// Starts a WAL whose entries follow a snapshot.
    pub(super) fn new(cluster: &EtcdCluster, Position { index, term }: Position) -> Segment {
        let &EtcdCluster { member_id, cluster_id, .. } = cluster;
        let snapshot = SnapshotRecord { index, term, members: Some(conf_state(cluster)) };
        let mut segment = Segment::default();
        segment.push(CRC, &());
        segment.push(METADATA, &Metadata { member_id, cluster_id });
        segment.push(SNAPSHOT, &SnapshotRecord::default());
        segment.push(SNAPSHOT, &snapshot);
        segment
    }

    pub(super) fn append(&mut self, Position { index, term }: Position, data: Vec<u8>) {
        self.push(ENTRY, &Entry { kind: NORMAL, term, index, data: data.into() });
    }

    /// Adds the hard state, and returns the content of the file.
    pub(super) fn finish(mut self, term: u64, vote: Option<u64>, commit: u64) -> Vec<u8> {
        self.push(HARD_STATE, &HardState { term, vote: vote.unwrap_or(0), commit });
        self.bytes
    }

    fn push(&mut self, kind: i64, message: &impl Message) {
        let data = message.encode_to_vec();
        self.crc = crc32c(self.crc, &data);
        let record = Record { kind, crc: self.crc, data: data.into() }.encode_to_vec();
        let padding = record.len().next_multiple_of(8) - record.len();
        let flags = if padding == 0 { 0 } else { 0x80 | padding as u64 };
        self.bytes.extend((flags << 56 | record.len() as u64).to_le_bytes());
        self.bytes.extend(record);
        self.bytes.resize(self.bytes.len() + padding, 0);
    }
}

/// The content of a `.snap` file, which etcd needs up to version 3.6.
pub(super) fn snapshot(cluster: &EtcdCluster, Position { index, term }: Position) -> Vec<u8> {
    let metadata = SnapshotMetadata { members: conf_state(cluster), index, term };
    let data = RaftSnapshot { data: cluster.v2_store(), metadata }.encode_to_vec();
    SnapshotFile { crc: crc32c(0, &data), data }.encode_to_vec()
}

fn conf_state(cluster: &EtcdCluster) -> ConfState {
    let [voters, learners] = cluster.ids();
    ConfState { voters, learners }
}
