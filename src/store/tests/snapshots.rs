//! Tests that loading a snapshot either reproduces the saved store exactly or fails.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use super::{Client, OPTIONS, OWNER, Random, apply, open, open_as, write};
use crate::disk::OsDisk;
use crate::proto::command::{Command, Level, Op, Outcome, Principal, SessionId};
use crate::raft::{Index, Term};
use crate::store::image::files::TemporaryFile;
use crate::store::image::format::sections::{Section, Tag};
use crate::store::image::format::{Decoder, Encoder};
use crate::store::image::snapshot::{Dir, SnapshotInfo, SnapshotMeta, name};
use crate::store::{Error, Options, Pace, Range, Store};
use crate::test_size::test_size;

fn save(store: &mut Store, dir: &Path) -> SnapshotInfo {
    let meta = meta(store.applied_index());
    store.checkpoint().write(&at(dir), &meta, &Pace::default(), &mut || ()).unwrap()
}

fn at(dir: &Path) -> Dir {
    Dir::new(Arc::new(OsDisk), dir.to_owned())
}

fn load(path: &Path, options: Options) -> Result<(Store, SnapshotMeta), Error> {
    Store::load(&at(path.parent().unwrap()), path, options)
}

fn verify(path: &Path) -> Result<SnapshotMeta, Error> {
    at(path.parent().unwrap()).verify(path)
}

fn meta(index: Index) -> SnapshotMeta {
    SnapshotMeta { cluster: *b"0123456789abcdef", index, term: Term(3), membership: vec![1, 2, 3] }
}

/// Applies the same random commands to every store, and asserts that the outcomes are equal.
fn work(stores: &mut [&mut Store], sessions: &[SessionId], seed: u64) {
    let mut random = Random(seed);
    for _ in 0..2000 {
        let key = [random.below(3) as u8, random.below(200) as u8];
        let len = random.below(50);
        let value = random.bytes(len);
        let index = stores[0].applied_index().0;
        let seq = index + random.below(300);
        let op = match random.below(3) {
            0 => Op::Delete { key: &key },
            1 => Op::Append { key: &key, value: &value },
            _ => Op::Put { key: &key, value: &value },
        };
        let session = sessions[random.below(sessions.len() as u64) as usize];
        // Sessions that are opened here and never used expire in the second round.
        let now_ms = index * 1000 + random.below(50_000);
        let command = match random.below(50) {
            0 => Command::Clock { now_ms },
            1 => Command::OpenSession,
            _ => Command::Write { session, seq, acked_below: seq.saturating_sub(500), op },
        };
        let outcomes: Vec<Outcome> =
            stores.iter_mut().map(|store| apply(store, &command)).collect();
        assert!(outcomes.windows(2).all(|pair| pair[0] == pair[1]), "{outcomes:?}");
    }
}

fn assert_same(a: &Store, b: &Store) {
    assert_eq!(
        (a.applied_index(), a.revision(), a.oldest()),
        (b.applied_index(), b.revision(), b.oldest())
    );
    assert_eq!(
        (a.state_hash(), a.keys(), a.live_bytes(), a.sessions(), a.time_ms()),
        (b.state_hash(), b.keys(), b.live_bytes(), b.sessions(), b.time_ms())
    );
    let reader_a = a.reader();
    let reader_b = b.reader();
    let at = a.revision();
    assert!(reader_a.scan(Range::ALL, at).eq(reader_b.scan(Range::ALL, at)));
    let reverse = Range { reverse: true, ..Range::ALL };
    assert!(reader_a.scan(reverse, at).eq(reader_b.scan(reverse, at)));
    for row in reader_a.scan(Range::ALL, at) {
        assert_eq!(reader_a.get(row.key, at), reader_b.get(row.key, at));
    }
}

#[test]
fn a_loaded_store_behaves_like_the_original() {
    let dir = tempfile::tempdir().unwrap();
    let Client { mut store, session, .. } = Client::new();
    let sessions = [session, open(&mut store), open(&mut store)];
    work(&mut [&mut store], &sessions, 5);
    apply(&mut store, &Command::Compact { below: u64::MAX });
    let info = save(&mut store, dir.path());
    assert_eq!(info.bytes, fs::metadata(&info.path).unwrap().len());
    assert_eq!(verify(&info.path).unwrap(), meta(store.applied_index()));
    let (mut loaded, found) = load(&info.path, OPTIONS).unwrap();
    assert_eq!(found, meta(store.applied_index()));
    assert_same(&store, &loaded);
    work(&mut [&mut store, &mut loaded], &sessions, 6);
    assert_same(&store, &loaded);
    let info = save(&mut loaded, dir.path());
    assert_same(&load(&info.path, OPTIONS).unwrap().0, &store);
}

#[test]
fn a_checkpoint_is_unaffected_by_later_writes() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = Client::new();
    client.put(b"kept", b"old");
    client.put(b"deleted later", b"old");
    let checkpoint = client.store.checkpoint();
    client.put(b"kept", b"new");
    client.put(b"added", b"new");
    client.write(Op::Delete { key: b"deleted later" });
    let meta = meta(checkpoint.index());
    let info = checkpoint.write(&at(dir.path()), &meta, &Pace::default(), &mut || ()).unwrap();
    let (loaded, _) = load(&info.path, OPTIONS).unwrap();
    let reader = loaded.reader();
    let rows: Vec<_> = reader
        .scan(Range::ALL, reader.revision())
        .map(|row| (row.key, row.value.to_vec()))
        .collect();
    assert_eq!(rows, [(&b"deleted later"[..], b"old".to_vec()), (b"kept", b"old".to_vec())]);
}

#[test]
fn a_multi_block_snapshot_round_trips() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = Client::new();
    for i in 0..40_u8 {
        client.put(&[i], &vec![i; 100_000]);
    }
    let info = save(&mut client.store, dir.path());
    assert_same(&load(&info.path, OPTIONS).unwrap().0, &client.store);
    let small = Options { arena_bytes: 1 << 20, ..OPTIONS };
    let error = load(&info.path, small).err().unwrap();
    assert!(matches!(error, Error::ArenaTooSmall { .. }), "{error}");
}

#[test]
fn no_changed_shortened_or_lengthened_file_is_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = Client::new();
    client.put(b"key", b"value");
    let info = save(&mut client.store, dir.path());
    let good = fs::read(&info.path).unwrap();
    let path = dir.path().join("changed");
    let refused = |bytes: &[u8], what: &str, offset: usize| {
        fs::write(&path, bytes).unwrap();
        assert!(verify(&path).is_err(), "{what} {offset} verified");
        assert!(load(&path, OPTIONS).is_err(), "{what} {offset} loaded");
        // ext4 would flush a file that is truncated and rewritten.
        fs::remove_file(&path).unwrap();
    };
    for offset in (0..good.len()).step_by(test_size(13, 1)) {
        let mut bytes = good.clone();
        bytes[offset] ^= 1 << (offset % 8);
        refused(&bytes, "flip at", offset);
        refused(&good[..offset], "prefix of", offset);
    }
    refused(&[&good[..], &[0]].concat(), "longer than", good.len());
}

#[test]
fn a_corrupt_newest_snapshot_is_skipped_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = Client::new();
    client.put(b"key", b"one");
    save(&mut client.store, dir.path());
    let hash = client.store.state_hash();
    client.put(b"key", b"two");
    let newest = save(&mut client.store, dir.path());
    let mut bytes = fs::read(&newest.path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&newest.path, bytes).unwrap();
    let temporary = dir.path().join("00000000000000ff.snap.tmp");
    fs::write(&temporary, b"half").unwrap();
    let recovery = at(dir.path()).load_newest(OPTIONS).unwrap();
    assert_eq!(recovery.loaded.unwrap().0.state_hash(), hash);
    let [Error::Corrupt { path, .. }] = &recovery.corrupt[..] else {
        panic!("{:?}", recovery.corrupt)
    };
    assert_eq!(*path, newest.path);
    assert!(!temporary.exists() && newest.path.exists());
}

#[test]
fn old_snapshots_are_removed_and_other_files_are_not() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = Client::new();
    for _ in 0..4 {
        client.put(b"key", b"value");
        save(&mut client.store, dir.path());
    }
    fs::write(dir.path().join("1.snap"), b"not ours").unwrap();
    assert_eq!(at(dir.path()).retain(2).unwrap(), [Index(5), Index(4)]);
    assert_eq!(at(dir.path()).list().unwrap().len(), 2);
    assert!(dir.path().join("1.snap").exists());
}

#[test]
fn a_cancelled_snapshot_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = Client::new();
    let pace = Pace::default();
    pace.cancel.store(true, std::sync::atomic::Ordering::Relaxed);
    let meta = meta(client.store.applied_index());
    let written = client.store.checkpoint().write(&at(dir.path()), &meta, &pace, &mut || ());
    let error = written.err().unwrap();
    assert!(matches!(error, Error::Cancelled));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn a_snapshot_is_readable_by_its_owner_only() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let info = save(&mut Client::new().store, dir.path());
    assert_eq!(fs::metadata(info.path).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn a_retry_after_a_restart_still_applies_once() {
    let dir = tempfile::tempdir().unwrap();
    let Client { mut store, session, .. } = Client::new();
    let append = Op::Append { key: b"k", value: b"x" };
    let first = write(&mut store, session, 4, 1, append.clone());
    let info = save(&mut store, dir.path());
    let (mut loaded, _) = load(&info.path, OPTIONS).unwrap();
    assert_eq!(write(&mut loaded, session, 4, 1, append), first);
    assert_eq!(loaded.value_bytes(b"k"), 1);
}

#[test]
fn a_session_has_its_owner_after_a_restart_too() {
    let dir = tempfile::tempdir().unwrap();
    let Client { mut store, session, .. } = Client::new();
    let foreign = open_as(&mut store, Principal(OWNER.0 + 1));
    write(&mut store, session, 1, 1, Op::Put { key: b"k", value: b"x" });
    let info = save(&mut store, dir.path());
    let (mut loaded, _) = load(&info.path, OPTIONS).unwrap();
    assert_eq!(loaded.metadata_bytes(), store.metadata_bytes());
    for store in [&mut store, &mut loaded] {
        let append = Op::Append { key: b"k", value: b"x" };
        assert_eq!(write(store, foreign, 1, 1, append.clone()), Outcome::SessionUnknown);
        assert!(matches!(write(store, session, 2, 2, append), Outcome::Written { .. }));
    }
    assert_same(&store, &loaded);
}

fn news(is_required: bool, version: u32) -> Section {
    Section { tag: Tag(*b"NEWS"), is_required, version, bytes: 5 }
}

/// Copies a snapshot and adds one section, as a later release might.
fn with_section(dir: &Dir, path: &Path, section: Section) -> std::path::PathBuf {
    let mut input = Decoder::open(dir, path).unwrap();
    let mut header = input.header().unwrap();
    let known = header.sections.clone();
    header.sections.push(section);
    let file = TemporaryFile::create(dir, "newer", Pace::default()).unwrap();
    let mut output = Encoder::create(file, &header).unwrap();
    for section in known {
        input.for_each_block(section.bytes, |block| output.block(block)).unwrap();
    }
    output.block(b"extra").unwrap();
    output.end().unwrap();
    output.file.sync().unwrap();
    output.file.publish_as(&name(header.meta.index.next())).unwrap()
}

#[test]
fn an_unknown_section_is_skipped_unless_it_is_required() {
    let temp = tempfile::tempdir().unwrap();
    let dir = at(temp.path());
    let mut client = Client::of(Store::new(OPTIONS).unwrap());
    client.put(b"key", b"value");
    let info = save(&mut client.store, temp.path());
    let newer = with_section(&dir, &info.path, news(false, 0));
    assert_same(&load(&newer, OPTIONS).unwrap().0, &client.store);
    // A restore preserves the unknown section.
    let other = tempfile::tempdir().unwrap();
    let copy = at(other.path()).restore_from(&dir, &newer, None, |meta| meta).unwrap();
    assert_eq!(fs::read(copy.path).unwrap(), fs::read(&newer).unwrap());
    let newer = with_section(&dir, &info.path, news(true, 0));
    let error = verify(&newer).unwrap_err().to_string();
    assert!(
        error.contains("has a section NEWS that this quicraft version does not support: upgrade"),
        "{error}"
    );
    assert!(matches!(load(&newer, OPTIONS), Err(Error::Section { .. })));
    // The load must fail rather than fall back to an older snapshot.
    assert!(matches!(dir.load_newest(OPTIONS), Err(Error::Section { .. })));
    // A known tag with a newer section version is treated like an unknown section.
    let later = Section { tag: Tag::SESSIONS, ..news(true, 1) };
    let newer = with_section(&dir, &info.path, later);
    assert!(matches!(load(&newer, OPTIONS), Err(Error::Section { .. })));
    let newer = with_section(&dir, &info.path, Section { is_required: false, ..later });
    assert_same(&load(&newer, OPTIONS).unwrap().0, &client.store);
}

#[test]
fn the_feature_level_is_reported_even_for_an_unsupported_snapshot() {
    let temp = tempfile::tempdir().unwrap();
    let dir = at(temp.path());
    let mut client = Client::of(Store::new(OPTIONS).unwrap());
    let before = save(&mut client.store, temp.path());
    apply(&mut client.store, &Command::RaiseLevel { to: Level(3) });
    apply(&mut client.store, &Command::RaiseLevel { to: Level(2) });
    assert_eq!(client.store.level(), Level(3), "the feature level never decreases");
    let info = save(&mut client.store, temp.path());
    let (loaded, _) = load(&info.path, OPTIONS).unwrap();
    assert_eq!(loaded.level(), Level(3));
    let levels = [&before, &info].map(|info| dir.describe(&info.path).unwrap().level);
    assert_eq!(levels, [Level(1), Level(3)]);
    let error = load(&with_section(&dir, &info.path, news(true, 0)), OPTIONS).err().unwrap();
    assert!(error.needs_newer() && error.to_string().contains("feature level 3"), "{error}");
}
