//! Encodes etcd's WAL segment and its Raft snapshot file. `src/migration/etcd_wal.rs` describes the
//! frames of a segment.

use prost::Message;

use super::cluster::EtcdCluster;
use crate::migration::etcd_wal::{
    CRC, ENTRY, Entry, HARD_STATE, METADATA, Metadata, NORMAL, Record, SNAPSHOT,
};

/// The index and the term of an etcd entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    pub(super) index: u64,
    pub(super) term: u64,
}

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
        self.push(ENTRY, &Entry { kind: NORMAL, term, index, data });
    }

    /// Adds the hard state, and returns the content of the file.
    pub(super) fn finish(mut self, term: u64, vote: Option<u64>, commit: u64) -> Vec<u8> {
        self.push(HARD_STATE, &HardState { term, vote: vote.unwrap_or(0), commit });
        self.bytes
    }

    fn push(&mut self, kind: i64, message: &impl Message) {
        let data = message.encode_to_vec();
        self.crc = crc32c(self.crc, &data);
        let record = Record { kind, crc: self.crc, data }.encode_to_vec();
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

/// Continues a CRC-32C (RFC 3720 B.4). The files are too small to need a table.
fn crc32c(crc: u32, bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    !bytes.iter().fold(!crc, |crc, &byte| (0..8).fold(crc ^ u32::from(byte), shift))
}

#[derive(Message)]
struct HardState {
    #[prost(uint64, required, tag = "1")]
    term: u64,
    #[prost(uint64, required, tag = "2")]
    vote: u64,
    #[prost(uint64, required, tag = "3")]
    commit: u64,
}

#[derive(Message)]
struct ConfState {
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    learners: Vec<u64>,
}

#[derive(Message)]
struct SnapshotRecord {
    #[prost(uint64, required, tag = "1")]
    index: u64,
    #[prost(uint64, required, tag = "2")]
    term: u64,
    #[prost(message, optional, tag = "3")]
    members: Option<ConfState>,
}

#[derive(Message)]
struct SnapshotFile {
    #[prost(uint32, required, tag = "1")]
    crc: u32,
    #[prost(bytes = "vec", tag = "2")]
    data: Vec<u8>,
}

#[derive(Message)]
struct RaftSnapshot {
    #[prost(bytes = "vec", tag = "1")]
    data: Vec<u8>,
    #[prost(message, required, tag = "2")]
    metadata: SnapshotMetadata,
}

#[derive(Message)]
struct SnapshotMetadata {
    #[prost(message, required, tag = "1")]
    members: ConfState,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    term: u64,
}
