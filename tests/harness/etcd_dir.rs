//! Writes data directories in etcd's format, so that tests need no etcd.
//!
//! Every directory has the same history, compacted to revision 3: revision 2 puts `a`, 3 puts `b`
//! with lease 7, 4 puts `a` and `c`, and 5 deletes `c`. It also has the user `ann`.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use crc_fast::{CrcAlgorithm, Digest};
use quicraft::bolt::{Layout, Writer};

/// The state of one etcd member.
#[derive(Clone)]
pub struct EtcdDir {
    /// The name and the peer URL of each member.
    pub members: Vec<(String, String)>,
    /// The position of this member in `members`.
    pub own: usize,
    /// The client URL of each member, if they have been published.
    pub client_urls: Vec<String>,
    /// The requests in the WAL after the initial members.
    pub requests: Vec<Vec<u8>>,
    /// How many of the requests the database includes.
    pub applied: u64,
    pub has_corrupt_alarm: bool,
    pub cluster_version: Option<&'static str>,
}

impl EtcdDir {
    /// The result of `etcdutl snapshot restore`.
    pub fn restored(members: &[(String, String)], own: usize) -> EtcdDir {
        EtcdDir {
            members: members.to_vec(),
            own,
            client_urls: Vec::new(),
            requests: Vec::new(),
            applied: 0,
            has_corrupt_alarm: false,
            cluster_version: None,
        }
    }

    /// A single member named `default` that was stopped cleanly.
    pub fn stopped() -> EtcdDir {
        let members = [("default".to_owned(), "http://localhost:2380".to_owned())];
        let requests = vec![Vec::new(), put_request(), put_request()];
        EtcdDir { requests, applied: 3, ..EtcdDir::restored(&members, 0) }
    }

    /// Makes this a member of etcd 3.6 whose WAL ends with a put of `nested` that 3.6.14 rejects.
    pub fn with_nested_put(mut self) -> EtcdDir {
        let no_space = bytes(10, &[number(1, 1), number(3, 1)].concat());
        let inner = bytes(2, &bytes(2, &bytes(1, b"nested")));
        self.requests.extend([no_space, bytes(6, &bytes(2, &bytes(4, &inner)))]);
        EtcdDir { cluster_version: Some("3.6.0"), ..self }
    }

    /// Creates or replaces `member` in `dir`.
    pub fn write(&self, dir: &Path) {
        fs::create_dir_all(dir.join("member/snap")).unwrap();
        fs::create_dir_all(dir.join("member/wal")).unwrap();
        let layout = self.database(io::sink(), Layout::default()).unwrap();
        let mut database = Vec::new();
        self.database(&mut database, layout).unwrap();
        // The files of one restore differ between members.
        database.resize(database.len() + 4096 * self.own, 0);
        // The file may be a placeholder, which cannot be written.
        let _ = fs::remove_file(dir.join("member/snap/db"));
        fs::write(dir.join("member/snap/db"), database).unwrap();
        let wal = dir.join("member/wal/0000000000000000-0000000000000000.wal");
        fs::write(wal, self.wal()).unwrap();
    }

    fn database(&self, out: impl Write, layout: Layout) -> io::Result<Layout> {
        let position =
            |main: u64, sub: u64| [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat();
        let mut file = Writer::new(out, layout)?;
        file.bucket(b"alarm")?;
        if self.has_corrupt_alarm {
            file.put(&[number(1, 1), number(2, 2)].concat(), b"")?;
        }
        file.bucket(b"authUsers")?;
        file.put(b"ann", &[bytes(1, b"ann"), bytes(2, b"hash")].concat())?;
        if let Some(version) = self.cluster_version {
            file.bucket(b"cluster")?;
            file.put(b"clusterVersion", version.as_bytes())?;
        }
        file.bucket(b"key")?;
        let puts = [
            ((2, 0), "a", "old", [2, 1, 0]),
            ((3, 0), "b", "leased", [3, 1, 7]),
            ((4, 0), "a", "new", [2, 2, 0]),
            ((4, 1), "c", "", [4, 1, 0]),
        ];
        for ((main, sub), key, value, [created, version, lease]) in puts {
            let numbers =
                [(2, created), (3, main), (4, version), (6, lease)].map(|(tag, n)| number(tag, n));
            let row = [bytes(1, key.as_bytes()), numbers.concat(), bytes(5, value.as_bytes())];
            file.put(&position(main, sub), &row.concat())?;
        }
        file.put(&[position(5, 0), b"t".to_vec()].concat(), &bytes(1, b"c"))?;
        file.bucket(b"lease")?;
        file.put(&7_u64.to_be_bytes(), &[number(1, 7), number(2, 3600)].concat())?;
        file.bucket(b"members")?;
        for (id, json) in (1..).zip(self.member_json()) {
            file.put(format!("{id:x}").as_bytes(), json.as_bytes())?;
        }
        file.bucket(b"meta")?;
        file.put(b"consistent_index", &(self.members.len() as u64 + self.applied).to_be_bytes())?;
        file.put(b"finishedCompactRev", &position(3, 0))?;
        file.finish()
    }

    fn member_json(&self) -> impl Iterator<Item = String> {
        let json = |(id, (name, url)): (u64, &(String, String))| {
            let urls = Vec::from_iter(self.client_urls.get(id as usize - 1));
            format!(r#"{{"id":{id},"clientURLs":{urls:?},"peerURLs":["{url}"],"name":"{name}"}}"#)
        };
        (1..).zip(&self.members).map(json)
    }

    fn wal(&self) -> Vec<u8> {
        let members = (1..)
            .zip(self.member_json())
            .map(|(id, json)| (1, 1, [number(3, id), bytes(4, json.as_bytes())].concat()));
        let entries = members.chain(self.requests.iter().map(|request| (0, 2, request.clone())));
        let entries = (1..).zip(entries).map(|(index, (kind, term, data))| {
            (2, [number(1, kind), number(2, term), number(3, index), bytes(4, &data)].concat())
        });
        let metadata = [number(1, self.own as u64 + 1), number(2, 0xc1)].concat();
        let (mut wal, mut crc) = (Vec::new(), Digest::new(CrcAlgorithm::Crc32Iscsi));
        for (kind, data) in [(4, Vec::new()), (1, metadata)].into_iter().chain(entries) {
            crc.update(&data);
            let record = [number(1, kind), number(2, crc.finalize()), bytes(3, &data)].concat();
            let padding = record.len().next_multiple_of(8) - record.len();
            let flags = if padding > 0 { 0x80 | padding as u64 } else { 0 };
            wal.extend((flags << 56 | record.len() as u64).to_le_bytes());
            wal.extend(record.into_iter().chain(std::iter::repeat_n(0, padding)));
        }
        // etcd preallocates its segments.
        wal.resize(wal.len() + 4096, 0);
        wal
    }
}

/// A put, as it appears in the WAL.
pub fn put_request() -> Vec<u8> {
    [bytes(4, &bytes(1, b"a")), bytes(100, &number(1, 9))].concat()
}

/// The request with which etcd 3.4 publishes a member's attributes at every start.
pub fn publish_request() -> Vec<u8> {
    let value = bytes(4, br#"{"name":"default"}"#);
    [number(1, 9), bytes(2, b"PUT"), bytes(3, b"/0/members/1/attributes"), value, number(10, 0)]
        .concat()
}

fn varint(value: u64) -> Vec<u8> {
    match value {
        0..0x80 => vec![value as u8],
        _ => [vec![value as u8 | 0x80], varint(value >> 7)].concat(),
    }
}

fn number(tag: u64, value: u64) -> Vec<u8> {
    [varint(tag << 3), varint(value)].concat()
}

fn bytes(tag: u64, value: &[u8]) -> Vec<u8> {
    [&varint(tag << 3 | 2)[..], &varint(value.len() as u64), value].concat()
}
