//! Reading and replaying etcd's files. `tests/compat/replay` has recorded the killed members.

#[path = "../fuzz/etcd_files.rs"]
mod etcd_files;

use std::cell::Cell;
use std::fs::File;

use quicraft::bolt;
use quicraft::disk::OsDisk;
use quicraft::migration::{self, Batch, EtcdFiles, LoadOptions};
use quicraft::proto::etcd_ids::EtcdIds;
use quicraft::proto::lease::LeaseId;
use quicraft::proto::migration::Record;
use quicraft::store::{Range, Store};

use self::etcd_files::{OPTIONS, SEGMENT, bytes, database, entry, load, number, open, segment};

fn put(term: u64, index: u64, key: &str) -> (u64, Vec<u8>) {
    entry(0, term, index, &bytes(4, &bytes(1, key.as_bytes())))
}

fn add_member(term: u64, index: u64, url: &str) -> (u64, Vec<u8>) {
    let member = format!(r#"{{"peerURLs":["{url}"]}}"#);
    entry(1, term, index, &[number(3, index), bytes(4, member.as_bytes())].concat())
}

fn keys(store: &Store) -> String {
    let reader = store.reader();
    reader.scan(Range::ALL, store.revision()).map(|row| char::from(row.key[0])).collect()
}

/// Everything but the password hashes, which etcd 3.4 salts when it applies an entry.
fn content(store: &Store) -> String {
    let (reader, all) = (store.reader(), store.metadata());
    let base = Vec::from_iter(reader.scan(Range::ALL, store.oldest()));
    let changes = reader.changes(store.oldest().next()).unwrap();
    let changes = Vec::from_iter(changes.map(|it| (it.revision(), it.key(), it.value())));
    let leases =
        Vec::from_iter(store.leases_after(LeaseId::NONE).map(|(id, it)| (id, it.ttl_s, &it.keys)));
    let users = Vec::from_iter(all.users.iter().map(|(name, user)| (name, &user.roles)));
    format!("{:?}", (base, changes, leases, users, &all.roles, all.revision, all.has_auth))
}

#[test]
fn the_replay_equals_the_recovery_of_each_etcd_version() {
    for minor in 4..=7 {
        let dir = tempfile::tempdir().unwrap();
        let archive =
            format!("{}/tests/golden/killed/etcd-3.{minor}.tar.gz", env!("CARGO_MANIFEST_DIR"));
        let archive = flate2::read::GzDecoder::new(File::open(archive).unwrap());
        tar::Archive::new(archive).unpack(&dir).unwrap();
        let [db, wal, recovered] =
            ["member/snap/db", "member/wal", "recovered.db"].map(|it| dir.path().join(it));
        let files = EtcdFiles::open(&OsDisk, &db, &wal).unwrap();
        files.set_version("3.6.17");
        let state = &files.state;
        assert!(state.last_index > state.applied_index + 200 && state.minor_version == Some(minor));
        let ids = EtcdIds::of_bootstrap(
            "etcd-cluster",
            state.members.iter().map(|it| it.peer_urls.clone()),
        );
        assert_eq!((ids.cluster, ids.member(1)), (state.cluster_id, state.member_id));
        let expected = migration::load(&OsDisk, &recovered, true, &OPTIONS.scratch).unwrap().0;
        assert_eq!(
            content(&files.load(state.last_index, &OPTIONS).unwrap().store),
            content(&expected)
        );
        assert!(files.load(state.last_index, &LoadOptions { bytes_max: 1, ..OPTIONS }).is_err());
    }
}

#[test]
fn an_entry_that_depends_on_the_patch_version_is_never_replayed_by_a_guess() {
    let no_space = entry(0, 2, 2, &bytes(10, &[number(1, 1), number(3, 1)].concat()));
    let inner = bytes(2, &bytes(2, &bytes(1, b"a")));
    let nested = entry(0, 2, 3, &bytes(6, &bytes(2, &bytes(4, &inner))));
    let records = [add_member(1, 1, "x"), no_space, nested, add_member(2, 4, "y")];
    for (version, count, expected) in [
        ("3.6.13", 3, Some(("a", 0))),
        ("v3.6.14-0", 3, Some(("", 0))),
        ("3.5.14", 3, None),
        ("", 4, None),
    ] {
        let wal = segment(&records[..count]);
        let files = open(&[("db", &database("3.6.0", 0)), (SEGMENT, &wal)]).unwrap();
        files.set_version(version);
        let found = files.load(3, &OPTIONS).ok().map(|it| (keys(&it.store), it.warnings.len()));
        assert_eq!(found, expected.map(|(keys, count)| (keys.to_owned(), count)), "{version}");
    }
}

#[test]
fn overwritten_entries_and_rejected_membership_changes_have_no_effect() {
    let old = [add_member(1, 1, "x"), put(2, 2, "a"), put(2, 3, "b"), add_member(2, 4, "y")];
    let new = [put(3, 3, "c"), add_member(3, 4, "x"), add_member(3, 5, "z"), put(3, 6, "d")];
    let files =
        open(&[("db", &database("3.4.0", 0)), (SEGMENT, &segment(&[old, new].concat()))]).unwrap();
    assert_eq!([0, 4, 5].map(|index| files.state.members_at(index).len()), [1, 1, 2]);
    assert_eq!(
        [5, 6].map(|index| keys(&files.load(index, &OPTIONS).unwrap().store)),
        ["ac", "acd"]
    );
}

#[test]
fn a_snapshot_from_the_leader_replaces_the_database_once_it_is_committed() {
    let snapshot = (5, [number(1, 9), number(2, 3)].concat());
    let records = [put(2, 1, "a"), snapshot, (3, number(3, 9)), put(3, 10, "b")];
    let [old, new] = [0, 9].map(|applied| database("3.6.0", applied));
    for (count, last, expected) in [(2, (2, 1), "a"), (3, (3, 9), ""), (4, (3, 10), "b")] {
        let wal = segment(&records[..count]);
        let files =
            open(&[("db", &old), ("0000000000000009.snap.db", &new), (SEGMENT, &wal)]).unwrap();
        assert_eq!((files.state.last_term, files.state.last_index), last);
        assert_eq!(keys(&files.load(last.1, &OPTIONS).unwrap().store), expected);
        assert_eq!(load(&old, &wal).is_ok(), count == 2);
    }
}

#[test]
fn a_torn_record_is_dropped_but_corruption_never_shortens_the_log() {
    let (db, records) = (database("3.5.0", 0), [put(2, 1, "a"), put(2, 2, &"b".repeat(600))]);
    let (wal, first_end) = (segment(&records), segment(&records[..1]).len());
    let preallocated = |bytes: &[u8]| [bytes, &[0; 2048]].concat();
    for torn in [&wal[..first_end + 3], &wal[..wal.len() - 1], &preallocated(&wal[..512])] {
        assert_eq!(keys(&load(&db, torn).unwrap().store), "a");
    }
    for bit in 0..first_end * 8 {
        let mut corrupt = preallocated(&wal);
        corrupt[bit / 8] ^= 1 << (bit % 8);
        assert!(load(&db, &corrupt).ok().is_none_or(|it| keys(&it.store) == "ab"), "bit {bit}");
    }
}

#[test]
fn unknown_versions_and_entries_are_refused() {
    for (version, record) in [
        ("3.3.0", put(2, 1, "a")),
        ("3.8.0", put(2, 1, "a")),
        ("3.7.0", entry(2, 2, 1, b"")),
        ("3.7.0", entry(0, 2, 1, &bytes(12, b""))),
    ] {
        let error = load(&database(version, 0), &segment(&[record])).err().unwrap().to_string();
        assert!(error.contains("3.4 to 3.7 are supported"), "{error}");
    }
}

#[test]
fn a_lease_outlasts_the_keep_alives_of_a_leftover_leader() {
    let grant = entry(0, 2, 2, &bytes(8, &[number(1, 60), number(2, 7)].concat()));
    let checkpoint = entry(0, 2, 3, &bytes(11, &bytes(1, &[number(1, 7), number(2, 5)].concat())));
    let wal = segment(&[add_member(1, 1, "x"), grant, checkpoint, add_member(2, 4, "y")]);
    let store = load(&database("3.6.0", 0), &wal).unwrap().store;
    assert_eq!(store.lease(LeaseId(7)).unwrap().left_ms(), 62_000);
}

#[test]
fn a_batch_keeps_the_last_change_of_a_key_in_each_revision() {
    let batch = |keys: &[u8]| {
        let mut batch = Batch::new(1);
        for revision in [2, 3] {
            batch.advance(revision);
            keys.chunks(1).for_each(|key| batch.change(&Record::Delete { key }).unwrap());
        }
        batch
    };
    assert_eq!(batch(b"abca").deduplicated().bytes, batch(b"bca").bytes);
}

#[test]
fn random_damage_causes_no_panic() {
    let txn = bytes(6, &[bytes(1, &bytes(3, b"a")), bytes(2, &bytes(2, &bytes(1, b"a")))].concat());
    for seed in 0..harness::test_size(50, 500_u32) {
        let random = *blake3::hash(&seed.to_le_bytes()).as_bytes();
        etcd_files::fuzz_database(&random);
        let mut input =
            [&[2], &(if seed % 2 == 0 { txn.clone() } else { put(2, 1, "a").1 })[..]].concat();
        let offset = usize::from(random[0]) % input.len();
        input[offset] = random[1];
        etcd_files::fuzz_wal(&input);
    }
}

#[test]
fn a_database_that_is_rewritten_while_it_is_read_yields_each_row_once() {
    let versions = [100, 300].map(|value_bytes| {
        let write = |out: &mut Vec<u8>, layout| {
            let mut file = bolt::Writer::new(out, layout).unwrap();
            file.bucket(b"key").unwrap();
            (0..2000_u16).for_each(|n| file.put(&n.to_be_bytes(), &vec![0; value_bytes]).unwrap());
            file.finish().unwrap()
        };
        let mut file = Vec::new();
        write(&mut file, write(&mut Vec::new(), bolt::Layout::default()));
        file.resize(1 << 20, 0);
        file
    });
    let reads = Cell::new(0);
    let read = |offset, buffer: &mut [u8]| {
        let file = &versions[reads.replace(reads.get() + 1) / 41 % 2];
        buffer.copy_from_slice(&file[offset as usize..][..buffer.len()]);
        Ok(())
    };
    let mut found = Vec::new();
    let visit = |row: bolt::Row<'_>| {
        found.extend_from_slice(row.key);
        Ok::<_, bolt::Error>(())
    };
    bolt::Database::open_live(read).unwrap().rows(b"key", visit).unwrap();
    assert!(found.into_iter().eq((0..2000).flat_map(u16::to_be_bytes)));
}
