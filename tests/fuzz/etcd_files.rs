//! Feeds bytes to the readers of etcd's files, for the fuzz targets and for `tests/etcd/replay.rs`.

use std::path::Path;

use crc_fast::{CrcAlgorithm, Digest};
use quicraft::disk::{Disk, MemDisk};
use quicraft::migration::{Error, EtcdFiles, Imported, LoadOptions};
use quicraft::store::Scratch;

pub(crate) const SEGMENT: &str = "0000000000000000-0000000000000000.wal";
pub(crate) const OPTIONS: LoadOptions = LoadOptions {
    bytes_max: 64 << 20,
    cache_bytes: u64::MAX,
    scratch: Scratch::Memory,
    value_bytes_max: 1 << 20,
    election_timeout_ms: 1000,
};

pub(crate) fn open(files: &[(&str, &[u8])]) -> Result<EtcdFiles, Error> {
    let (disk, dir) = (MemDisk::new(), Path::new("/member"));
    disk.create_dir(dir)?;
    for (name, bytes) in files {
        disk.create(&dir.join(name))?.write_at(0, bytes)?;
    }
    EtcdFiles::open(&disk, &dir.join("db"), dir)
}

pub(crate) fn load(database: &[u8], segment: &[u8]) -> Result<Imported, Error> {
    let files = open(&[("db", database), (SEGMENT, segment)])?;
    files.load(files.state.last_index, &OPTIONS)
}

/// A segment of member 1 with valid checksums, from the kind and the data of each record.
pub(crate) fn segment(records: &[(u64, Vec<u8>)]) -> Vec<u8> {
    let (mut file, mut crc) = (Vec::new(), Digest::new(CrcAlgorithm::Crc32Iscsi));
    for (kind, data) in [(4, Vec::new()), (1, number(1, 1))].iter().chain(records) {
        crc.update(data);
        let record = [number(1, *kind), number(2, crc.finalize()), bytes(3, data)].concat();
        file.extend((record.len() as u64).to_le_bytes().into_iter().chain(record));
    }
    file
}

pub(crate) fn entry(kind: u64, term: u64, index: u64, data: &[u8]) -> (u64, Vec<u8>) {
    (2, [number(1, kind), number(2, term), number(3, index), bytes(4, data)].concat())
}

pub(crate) fn number(tag: u64, value: u64) -> Vec<u8> {
    [varint(tag << 3), varint(value)].concat()
}

pub(crate) fn bytes(tag: u64, value: &[u8]) -> Vec<u8> {
    [&varint(tag << 3 | 2)[..], &varint(value.len() as u64), value].concat()
}

fn varint(value: u64) -> Vec<u8> {
    match value {
        0..0x80 => vec![value as u8],
        _ => [vec![value as u8 | 0x80], varint(value >> 7)].concat(),
    }
}

/// A database without keys that includes the entries up to `applied`.
pub(crate) fn database(version: &str, applied: u64) -> Vec<u8> {
    let write = |out: &mut Vec<u8>, layout| {
        let mut file = quicraft::bolt::Writer::new(out, layout)?;
        file.bucket(b"cluster")?;
        file.put(b"clusterVersion", version.as_bytes())?;
        file.bucket(b"meta")?;
        file.put(b"consistent_index", &applied.to_be_bytes())?;
        file.finish()
    };
    let mut file = Vec::new();
    let written = write(&mut Vec::new(), Default::default()).and_then(|it| write(&mut file, it));
    written.map(|_| file).expect("writing to memory cannot fail")
}

/// Overwrites bytes of a real database: each 3 bytes of `input` are an offset and a value.
pub(crate) fn fuzz_database(input: &[u8]) {
    let mut file = include_bytes!("../golden/etcd-3.5.db").to_vec();
    for edit in input.as_chunks::<3>().0 {
        let offset = usize::from(u16::from_le_bytes([edit[0], edit[1]])) % file.len();
        file[offset] = edit[2];
    }
    drop(load(&file, &segment(&[])));
}

/// Reads `input` as frames, and its lines as records and as entries with valid checksums.
pub(crate) fn fuzz_wal(input: &[u8]) {
    let lines = || input.split(|byte| *byte == 0xfe).filter_map(<[u8]>::split_first);
    let records = Vec::from_iter(lines().map(|(kind, data)| (u64::from(kind % 6), data.to_vec())));
    let entries =
        lines().zip(1..).map(|((kind, data), at)| entry((*kind == 1).into(), 2, at, data));
    for file in
        [[&segment(&[]), input].concat(), segment(&records), segment(&Vec::from_iter(entries))]
    {
        drop(load(&database("3.7.0", 0), &file));
    }
}
