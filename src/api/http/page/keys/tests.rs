//! Tests for key listings with folders and for version histories, on a standalone store.

use super::*;
use crate::api::http::page::from_base64url;
use crate::proto::command::{Command, Op, Outcome, Principal, SessionId};
use crate::raft::Index;
use crate::store::{Options, Store};

struct World {
    store: Store,
    session: SessionId,
    seq: u64,
}

impl World {
    fn new() -> World {
        let mut store = Store::new(Options::new(64 << 20, 1)).unwrap();
        let opened = store.apply(Index(1), Principal(1), &Command::OpenSession);
        let Outcome::SessionOpened(session) = opened else { panic!("{opened:?}") };
        World { store, session, seq: 0 }
    }

    fn write(&mut self, op: Op<'_>) {
        self.seq += 1;
        let session = self.session;
        let seq = self.seq;
        let command = Command::Write { session, seq, acked_below: seq, op };
        let index = self.store.applied_index().next();
        let outcome = self.store.apply(index, Principal(1), &command);
        assert!(matches!(outcome, Outcome::Written { .. }), "{outcome:?}");
    }

    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.write(Op::Put { key, value });
    }

    /// Concatenates all pages of a listing, with `limit` rows per page. Folders end in a slash.
    fn rows(&self, prefix: &[u8], limit: usize, delimiter: Option<u8>) -> Vec<Vec<u8>> {
        let mut rows = Vec::new();
        let mut from = None;
        loop {
            let options = ListOptions { prefix, from: from.as_deref(), to: None, limit, delimiter };
            let page = list(&self.store.reader(), self.store.revision(), options).unwrap();
            assert!(page.rows.len() <= limit);
            rows.extend(page.rows.iter().map(|row| match row {
                Row::Folder { folder } => from_base64url(folder).unwrap(),
                Row::Key(value) => from_base64url(&value.key).unwrap(),
            }));
            from = page.next.map(|next| from_base64url(&next).unwrap());
            if from.is_none() {
                return rows;
            }
        }
    }
}

#[test]
fn keys_with_a_common_prefix_are_grouped_at_any_page_size() {
    let mut world = World::new();
    let keys: [&[u8]; 9] =
        [b"a", b"a/1", b"a/2/x", b"a/2/y", b"a0", b"b/", b"b/\xff\xff", b"\xff/1", b"\xff\xff"];
    keys.iter().for_each(|key| world.put(key, b"v"));
    for limit in 1..=keys.len() {
        let top: [&[u8]; 6] = [b"a", b"a/", b"a0", b"b/", b"\xff/", b"\xff\xff"];
        assert_eq!(world.rows(b"", limit, Some(b'/')), top);
        assert_eq!(world.rows(b"a/", limit, Some(b'/')), [&b"a/1"[..], b"a/2/"]);
        assert_eq!(world.rows(b"b/\xff", limit, Some(b'/')), [b"b/\xff\xff"]);
        assert_eq!(world.rows(b"", limit, None), keys);
    }
}

#[test]
fn a_long_run_of_deleted_keys_hides_no_later_key() {
    let mut world = World::new();
    for number in 0..STATUS_PAGE_STEPS.get() + 10 {
        let key = format!("a/{number:06}");
        world.put(key.as_bytes(), b"");
        world.write(Op::Delete { key: key.as_bytes() });
    }
    world.put(b"a/z", b"");
    assert_eq!(world.rows(b"", 100, Some(b'/')), [b"a/"]);
    assert_eq!(world.rows(b"a/", 100, None), [b"a/z"]);
}

#[test]
fn a_key_comes_with_its_versions_and_its_deletions() {
    let mut world = World::new();
    world.put(b"k", b"one");
    world.write(Op::Delete { key: b"k" });
    world.put(b"k", &vec![b'x'; VALUE_BYTES + 1]);
    let newest = world.store.revision();
    let certificates = &world.store.metadata().certificates;
    let show = |at| show(&world.store.reader(), certificates, newest, at, b"k").unwrap();
    let shown = show(newest);
    let row = shown.row.unwrap();
    assert_eq!((row.bytes, row.version, row.revision), (VALUE_BYTES + 1, 1, 4));
    assert_eq!(from_base64url(&row.value).unwrap().len(), VALUE_BYTES);
    let old = |revision, bytes| KeyVersion { revision, bytes, time_ms: None, author: None };
    assert_eq!(shown.versions, [old(4, Some(VALUE_BYTES + 1)), old(3, None), old(2, Some(3))]);
    assert!(!shown.more && show(Revision(3)).row.is_none());
    assert_eq!(from_base64url(&show(Revision(2)).row.unwrap().value).unwrap(), b"one");
}

#[test]
fn the_id_of_a_lease_keeps_all_its_digits_in_a_browser() {
    let revision = Revision(2);
    let found = Versioned {
        value: crate::store::Value::plain(b"v"),
        revision,
        create_revision: revision,
        version: 1,
        lease: 0x7001_0000_0000_0001,
    };
    let lease = |found: Versioned<'_>| value(b"k", &found, PREVIEW_BYTES).unwrap().lease;
    assert_eq!(lease(found).as_deref(), Some("7001000000000001"));
    assert_eq!(lease(Versioned { lease: 0, ..found }), None);
}

#[test]
fn a_key_with_many_versions_shows_the_newest() {
    let mut world = World::new();
    (0..VERSIONS_STEPS_MAX + 5).for_each(|_| world.put(b"k", b"v"));
    let newest = world.store.revision();
    let certificates = &world.store.metadata().certificates;
    let shown = show(&world.store.reader(), certificates, newest, newest, b"k").unwrap();
    assert!(shown.more && shown.versions.len() == VERSIONS_MAX);
    assert_eq!(shown.versions[0].revision, newest.0);
    assert_eq!(shown.versions[49].revision, newest.0 - 49);
}
