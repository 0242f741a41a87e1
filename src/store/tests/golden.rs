//! Golden snapshots in the current format versions: they must stay readable, and writing the same
//! store must reproduce them byte for byte.
//!
//! The first is `tests/golden/snapshot-v5/000000000000001f.snap`. `UPDATE_GOLDENFILES=1` creates
//! missing golden files but never changes existing ones. `snapshot-v5-extents` has separate
//! sections for long values (feature level 4), `snapshot-v6` has shared files for them (level 5),
//! and `snapshot-v6-pieces` also has shared files for the keys (level 7).

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{OPTIONS, apply, next, open, open_as, write};
use crate::disk::OsDisk;
use crate::proto::command::{Command, Level, Op, Principal, Revision};
use crate::proto::level::{CHUNKS, EXTENTS, VALUE_FILES};
use crate::raft::{Index, Term};
use crate::store::image::snapshot::{Dir, SnapshotMeta, name};
use crate::store::{Outgoing, Pace, Range, Store};

/// Builds a store that covers sessions, clock commands, history, deleted keys and compacted
/// revisions.
fn store(level: Level) -> Store {
    let mut store = Store::new(OPTIONS).unwrap();
    store.level = level;
    store.space.use_extents(level >= EXTENTS);
    apply(&mut store, &Command::Clock { now_ms: 1_700_000_000_000 });
    let other = Principal(0x0123_4567_89ab_cdef);
    let first = open(&mut store);
    let second = open_as(&mut store, other);
    store.advance(next(&store));
    for seq in 1..=8_u64 {
        let key = [b'a' + (seq % 3) as u8];
        write(&mut store, first, seq, 1, Op::Put { key: &key, value: &seq.to_le_bytes() });
        let op = Op::Append { key: b"log", value: b"line\n" };
        let command = Command::Write { session: second, seq, acked_below: seq, op };
        store.apply(next(&store), other, &command);
    }
    apply(&mut store, &Command::Clock { now_ms: 1_700_000_001_000 });
    write(&mut store, first, 9, 1, Op::Delete { key: b"a" });
    write(&mut store, first, 10, 1, Op::Put { key: b"\xff\0", value: &[0; 100] });
    apply(&mut store, &Command::Compact { below: 12 });
    for seq in 11..=16 {
        write(&mut store, first, seq, 1, Op::Put { key: b"b", value: &[seq as u8] });
    }
    write(&mut store, first, 17, 1, Op::Put { key: b"a", value: b"again" });
    store
}

fn add_keys(store: &mut Store) {
    let session = open(store);
    for seq in 1..=300_u64 {
        write(store, session, seq, seq, Op::Put { key: &seq.to_be_bytes(), value: b"" });
    }
}

fn patch(store: &mut Store) {
    let session = open(store);
    write(store, session, 1, 1, Op::Put { key: b"b", value: b"patched" });
}

fn meta() -> SnapshotMeta {
    SnapshotMeta {
        cluster: *b"0123456789abcdef",
        index: Index(0x1f),
        term: Term(3),
        membership: vec![1, 2, 3],
    }
}

fn dir(path: &Path) -> Dir {
    Dir::new(Arc::new(OsDisk), path.to_owned()).sharing_files()
}

/// The directory of the golden snapshot for a feature level.
fn golden(level: Level) -> PathBuf {
    let name = match level {
        level if level >= CHUNKS => "snapshot-v6-pieces",
        level if level >= VALUE_FILES => "snapshot-v6",
        level if level >= EXTENTS => "snapshot-v5-extents",
        _ => "snapshot-v5",
    };
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

/// Reads all files in a directory.
fn content(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    let name = |file: &fs::DirEntry| file.file_name().into_string().unwrap();
    files.map(|file| (name(&file), fs::read(file.path()).unwrap())).collect()
}

const LEVELS: [Level; 4] = [Level::FIRST, EXTENTS, VALUE_FILES, CHUNKS];

#[test]
fn snapshots_match_the_golden_files() {
    LEVELS.into_iter().for_each(assert_matches_golden);
}

fn assert_matches_golden(level: Level) {
    let temp = tempfile::tempdir().unwrap();
    let mut store = store(level);
    store.compact_now().unwrap();
    let save = |store: &mut Store| {
        let meta = SnapshotMeta { index: store.applied_index(), ..meta() };
        store.checkpoint().write(&dir(temp.path()), &meta, &Pace::default(), &mut || ()).unwrap();
    };
    save(&mut store);
    // Write further snapshots, so that the last one contains a patch file.
    if level >= CHUNKS {
        add_keys(&mut store);
        save(&mut store);
        patch(&mut store);
        save(&mut store);
        let is_patch = |file: &Vec<u8>| file.len().is_multiple_of(68) && file.len() < 2000;
        assert!(content(temp.path()).values().any(is_patch));
    }
    let golden = golden(level);
    let written = content(temp.path());
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() && !golden.exists() {
        fs::create_dir_all(&golden).unwrap();
        written.iter().for_each(|(name, bytes)| fs::write(golden.join(name), bytes).unwrap());
    }
    assert!(
        written == content(&golden),
        "the snapshot encoding has changed: bump the format version"
    );
}

#[test]
fn golden_snapshots_load_and_accept_writes() {
    LEVELS.into_iter().for_each(assert_golden_loads);
}

fn assert_golden_loads(level: Level) {
    let mut made = store(level);
    let path = golden(level).join(name(Index(0x1f)));
    let (mut loaded, found) = Store::load(&dir(&golden(level)), &path, OPTIONS).unwrap();
    assert_eq!(found, meta());
    assert_eq!((loaded.revision(), loaded.applied_index()), (Revision(26), Index(0x1f)));
    assert_eq!((loaded.state_hash(), loaded.oldest()), (made.state_hash(), Revision(12)));
    assert_eq!((loaded.sessions(), loaded.time_ms()), (2, 1_700_000_001_000));
    for store in [&mut made, &mut loaded] {
        let session = open(store);
        for seq in 1..=1000_u64 {
            let key = (seq % 700).to_be_bytes();
            write(store, session, seq, seq, Op::Put { key: &key, value: &key });
        }
    }
    let ours = made.reader();
    let theirs = loaded.reader();
    for at in (12..=26).chain([900, made.revision().0]) {
        let rows = |reader: &crate::store::Reader| -> Vec<_> {
            let rows = reader.scan(Range::ALL, Revision(at));
            rows.map(|row| (row.key.to_vec(), row.value.to_vec(), row.revision)).collect()
        };
        let expected = rows(&ours);
        assert_eq!(rows(&theirs), expected, "at {at}");
        for (key, value, revision) in expected {
            let found = theirs.get(&key, Revision(at)).unwrap();
            assert_eq!((&*found.value.to_vec(), found.revision), (&value[..], revision));
        }
    }
}

#[test]
fn a_patch_is_read() {
    let mut made = store(CHUNKS);
    add_keys(&mut made);
    patch(&mut made);
    let path = golden(CHUNKS).join(name(made.applied_index()));
    let (loaded, _) = Store::load(&dir(&golden(CHUNKS)), &path, OPTIONS).unwrap();
    let ours = made.reader();
    let theirs = loaded.reader();
    assert!(ours.scan(Range::ALL, ours.revision()).eq(theirs.scan(Range::ALL, theirs.revision())));
    assert_eq!(theirs.get(b"b", theirs.revision()).unwrap().value, b"patched");
}

#[test]
fn a_restored_snapshot_is_the_same_bytes() {
    for level in LEVELS {
        let temp = tempfile::tempdir().unwrap();
        let path = golden(level).join(name(Index(0x1f)));
        let to = dir(temp.path());
        let from = dir(&golden(level));
        let info = to.restore_from(&from, &path, None, |meta| meta).unwrap();
        let sent = Outgoing::open(&from, Index(0x1f)).unwrap().unwrap();
        let mut bytes = Vec::new();
        while bytes.len() < sent.bytes() as usize {
            bytes.extend(sent.read(bytes.len() as u64, 1000).unwrap());
        }
        assert_eq!(fs::read(&info.path).unwrap(), bytes);
    }
}
