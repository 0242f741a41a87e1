//! Reads etcd's write-ahead log, to find the entries that its database does not include.
//!
//! A segment is named `SEQUENCE-INDEX.wal` in hexadecimal, after the index of its first entry. It
//! is a sequence of frames, and ends with the file or at a length of zero:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 7 | length of the record, little-endian |
//! | 7 | 1 | `0x80` plus the length of the padding, or 0 without padding |
//! | 8 | | message `Record`, and its padding |

use std::path::Path;

use prost::Message;

use super::error::Error;
use crate::disk::{Disk, File};

/// What etcd's WAL says about a database with a given consistent index.
#[derive(Debug, Default)]
pub(super) struct WalSummary {
    pub(super) member_id: u64,
    pub(super) cluster_id: u64,
    /// The number of entries after the consistent index that may change keys, leases or users.
    pub(super) unapplied: u64,
    /// The initial members in JSON, if the log has no other entries: no leader was ever elected.
    pub(super) initial_members: Option<Vec<Vec<u8>>>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Record {
    #[prost(int64, tag = "1")]
    pub(super) kind: i64,
    #[prost(uint32, required, tag = "2")]
    pub(super) crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) data: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Metadata {
    #[prost(uint64, tag = "1")]
    pub(super) member_id: u64,
    #[prost(uint64, tag = "2")]
    pub(super) cluster_id: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Entry {
    #[prost(int32, required, tag = "1")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    #[prost(uint64, tag = "3")]
    pub(super) index: u64,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) data: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct ConfChange {
    #[prost(bytes = "vec", tag = "4")]
    member: Vec<u8>,
}

/// A request of the v2 API, with which etcd 3.4 also publishes its members' attributes.
#[derive(Clone, PartialEq, Message)]
struct V2Request {
    #[prost(bytes = "vec", optional, tag = "2")]
    method: Option<Vec<u8>>,
}

/// The fields of `InternalRaftRequest` whose requests change nothing that is imported.
#[derive(Clone, PartialEq, Message)]
struct HarmlessRequest {
    #[prost(bytes = "vec", optional, tag = "10")]
    alarm: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "1012")]
    authenticate: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "1102")]
    user_get: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "1106")]
    user_list: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "1107")]
    role_list: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "1202")]
    role_get: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "1300")]
    cluster_version: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "1301")]
    member_attributes: Option<Vec<u8>>,
}

impl Entry {
    /// Whether the entry may change imported data. etcd 3.4 does not advance its consistent index
    /// for the entries that every start appends, or for reads of users and roles.
    fn may_write(&self) -> bool {
        let data = &self.data[..];
        let is_harmless = data.is_empty()
            || V2Request::decode(data).is_ok_and(|request| request.method.is_some())
            || HarmlessRequest::decode(data).is_ok_and(|it| it != HarmlessRequest::default());
        self.kind != NORMAL || !is_harmless
    }
}

/// Reads the segments in `dir` that may have entries after `consistent_index`.
pub(super) fn read(
    disk: &dyn Disk,
    dir: &Path,
    consistent_index: u64,
) -> Result<WalSummary, Error> {
    let invalid = |reason| Error::EtcdWal { dir: dir.to_owned(), reason };
    let mut segments: Vec<(u64, u64, String)> =
        disk.list(dir)?.into_iter().filter_map(parse_name).collect();
    segments.sort();
    let first =
        segments.iter().rposition(|(_, index, _)| index.saturating_sub(1) <= consistent_index);
    let segments = &segments[first.ok_or_else(|| invalid("a segment is missing"))?..];
    if segments.windows(2).any(|pair| pair[1].0 - pair[0].0 != 1) {
        return Err(invalid("a segment is missing"));
    }
    let initial_members = (segments[0].0 == 0).then(Vec::new);
    let mut summary = WalSummary { initial_members, ..WalSummary::default() };
    for (_, _, name) in segments {
        let file = disk.open(&dir.join(name))?;
        let mut offset = 0;
        while let Some(record) = next_record(&*file, &mut offset)? {
            let added = summary.add(&record, consistent_index);
            added.map_err(|_| invalid("a record is incomplete or corrupt"))?;
        }
    }
    if summary.member_id == 0 {
        return Err(invalid("it does not identify its member"));
    }
    summary.initial_members.take_if(|members| members.is_empty());
    Ok(summary)
}

impl WalSummary {
    fn add(&mut self, record: &[u8], consistent_index: u64) -> Result<(), ()> {
        fn decode<M: Message + Default>(bytes: &[u8]) -> Result<M, ()> {
            M::decode(bytes).map_err(drop)
        }
        let Record { kind, data, .. } = decode(record)?;
        match kind {
            METADATA => {
                let Metadata { member_id, cluster_id } = decode(&data)?;
                (self.member_id, self.cluster_id) = (member_id, cluster_id);
            }
            ENTRY => {
                let entry: Entry = decode(&data)?;
                match &mut self.initial_members {
                    Some(members) if entry.kind == CONF_CHANGE && entry.term == 1 => {
                        members.push(decode::<ConfChange>(&entry.data)?.member);
                    }
                    Some(_) | None => {
                        self.initial_members = None;
                        let is_unapplied = entry.index > consistent_index && entry.may_write();
                        self.unapplied += u64::from(is_unapplied);
                    }
                }
            }
            HARD_STATE..=SNAPSHOT => {}
            _ => return Err(()),
        }
        Ok(())
    }
}

/// Returns a segment's sequence number, first index and name.
fn parse_name(name: String) -> Option<(u64, u64, String)> {
    let (sequence, index) = name.strip_suffix(".wal")?.split_once('-')?;
    let [sequence, index] = [sequence, index].map(|hex| u64::from_str_radix(hex, 16).ok());
    Some((sequence?, index?, name))
}

/// Reads the record at `offset` and advances it. A record that cannot be whole is returned empty.
fn next_record(file: &dyn File, offset: &mut u64) -> Result<Option<Vec<u8>>, Error> {
    let mut frame = [0; 8];
    let Some(left) = file.bytes()?.checked_sub(*offset + 8) else { return Ok(None) };
    file.read_at(*offset, &mut frame)?;
    let padding = u64::from(std::mem::take(&mut frame[7]) & 7);
    let length = u64::from_le_bytes(frame);
    if length == 0 && padding == 0 {
        return Ok(None);
    }
    let is_whole = length <= left.min(RECORD_BYTES_MAX);
    let mut record = vec![0; if is_whole { length as usize } else { 0 }];
    file.read_at(*offset + 8, &mut record)?;
    *offset += 8 + length + padding;
    Ok(Some(record))
}

/// The kinds of records.
pub(super) const METADATA: i64 = 1;
pub(super) const ENTRY: i64 = 2;
pub(super) const HARD_STATE: i64 = 3;
pub(super) const CRC: i64 = 4;
pub(super) const SNAPSHOT: i64 = 5;
/// The kinds of entries.
pub(super) const NORMAL: i32 = 0;
const CONF_CHANGE: i32 = 1;
/// Larger than any request whose value could be imported.
const RECORD_BYTES_MAX: u64 = 256 << 20;
