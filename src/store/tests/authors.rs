//! Tests of the author and time of revisions, and of listing the history of a key range.

use std::collections::BTreeMap;

use super::history::{dir, meta};
use super::{Client, OPTIONS, OWNER, Random, apply, next};
use crate::proto::author::{Author, EntryStamp, Stamp};
use crate::proto::command::{Command, Op, Principal, Revision};
use crate::proto::encode;
use crate::proto::lease::LeaseId;
use crate::proto::migration::{MigrationOp, Record, Runner};
use crate::proto::range::KeyRange;
use crate::proto::txn::{NewLease, NewValue, Step, Txn};
use crate::store::{HistoryCursor, Pace, Store};

const START_MS: u64 = 1_800_000_000_000;

fn stamp(name: &str, time_ms: u64) -> Stamp {
    Stamp { time_ms: Some(time_ms), author: Author::of_client(name, true, None).into_owned() }
}

impl Client {
    /// Applies a write whose entry states this time and client name.
    fn write_as(&mut self, time_ms: Option<u64>, name: Option<&str>, op: Op<'_>) {
        let mut author = Vec::new();
        if let Some(name) = name {
            encode(&Author::of_client(name, true, None), &mut author);
        }
        let stamp = EntryStamp { time_ms, author: name.map(|_| &author[..]) };
        let command = self.command(op);
        self.seq += 1;
        self.store.apply_stamped(next(&self.store), OWNER, &command, Some(stamp));
    }

    fn put_as(&mut self, name: &str, time_ms: u64) {
        self.write_as(Some(time_ms), Some(name), PUT);
    }

    fn stamps(&self) -> BTreeMap<u64, Stamp> {
        let all = (0..=self.store.revision().0 + 1).map(Revision);
        self.store.reader().stamps(all).into_iter().collect()
    }

    fn restart(&mut self) {
        let (dir, meta) = (dir(), meta(self.store.applied_index()));
        let written = self.store.checkpoint().write(&dir, &meta, &Pace::default(), &mut || ());
        self.store = Store::load(&dir, &written.unwrap().path, OPTIONS).unwrap().0;
    }
}

const PUT: Op<'static> = Op::Put { key: b"k", value: b"" };

#[test]
fn stamps_match_a_model_through_compactions_and_restarts() {
    let mut random = Random(5);
    let mut client = Client::new();
    let mut model = BTreeMap::new();
    let mut time_ms = START_MS;
    // The last rounds have more authors than fit into a chunk.
    for authors in [1, 3, 3, 300, 300, 10_000, 10_000] {
        for _ in 0..5000 {
            if random.below(50) == 0 {
                client.write(PUT);
                continue;
            }
            time_ms = match random.below(100) {
                0 => random.below(1 << 30) << 12 | 1,
                1..30 => time_ms + random.below(100),
                _ => time_ms,
            };
            let name = format!("c{}", random.below(authors));
            client.put_as(&name, time_ms);
            model.insert(client.store.revision().0, stamp(&name, time_ms));
        }
        assert!(client.stamps() == model, "{authors} authors");
        let below = client.store.revision().0.saturating_sub(random.below(12_000));
        apply(&mut client.store, &Command::Compact { below });
        model = model.split_off(&below);
        match random.below(2) {
            0 => client.restart(),
            _ => client.store.compact_now().unwrap(),
        }
        assert!(client.stamps() == model, "{authors} authors, compacted below {below}");
    }
}

#[test]
fn an_entry_inherits_omitted_fields_across_a_snapshot() {
    let mut client = Client::new();
    // The entry that states the fields creates no revision.
    client.write_as(Some(START_MS), Some("ann"), Op::Delete { key: b"missing" });
    client.restart();
    client.write_as(None, None, PUT);
    client.write_as(None, Some("bob"), PUT);
    assert_eq!(client.stamps(), [(2, stamp("ann", START_MS)), (3, stamp("bob", START_MS))].into());
}

#[test]
fn stamps_cost_a_few_bytes_per_revision_until_they_are_compacted() {
    const REVISIONS: u64 = 40_000;
    for (clients, bytes_max) in [(1, REVISIONS / 8), (256, 3 * REVISIONS)] {
        let mut client = Client::new();
        client.put(b"k", b"");
        let empty = client.store.metadata_bytes();
        for number in 0..REVISIONS {
            client.put_as(&format!("client-{}", number % clients), START_MS + number / 50);
        }
        let bytes = client.store.metadata_bytes() - empty;
        assert!((REVISIONS / 50..bytes_max).contains(&bytes), "{clients} clients: {bytes} bytes");
        apply(&mut client.store, &Command::Compact { below: u64::MAX });
        assert!(client.store.metadata_bytes() - empty < 32);
        assert_eq!(client.stamps().len(), 1);
    }
}

#[test]
fn the_state_hash_covers_the_author_and_the_time() {
    let hash = |name, time_ms| {
        let mut client = Client::new();
        client.put_as(name, time_ms);
        client.store.state_hash()
    };
    assert_eq!(hash("ann", 1), hash("ann", 1));
    assert_ne!(hash("ann", 1), hash("bob", 1));
    assert_ne!(hash("ann", 1), hash("ann", 2));
}

#[test]
fn each_expired_lease_is_the_author_of_its_revision() {
    let mut client = Client::new();
    let ids = vec![LeaseId(7), LeaseId(8)];
    for (&id, key) in ids.iter().zip([b"a", b"b"]) {
        let (value, lease) = (NewValue::Set(b""), NewLease::Own { id, ttl_s: 5 });
        let steps = vec![Step::Put { key, value, lease, previous: false }];
        client.write(Op::Transact(Txn { steps }));
    }
    let entry = Some(EntryStamp { time_ms: Some(START_MS), author: None });
    let index = next(&client.store);
    client.store.apply_stamped(index, Principal::CLUSTER, &Command::ExpireLeases { ids }, entry);
    let expiry = |id| Stamp { time_ms: Some(START_MS), author: Author::LeaseExpiry(LeaseId(id)) };
    assert_eq!(client.stamps(), [(4, expiry(7)), (5, expiry(8))].into());
}

#[test]
fn a_migrated_revision_is_not_attributed_to_the_client_that_copied_it() {
    let mut client = Client::new();
    let runner = Runner { id: 1, attempt: 0 };
    let mut part = Vec::new();
    encode(&Record::Revision(2), &mut part);
    encode(&Record::Delete { key: b"k" }, &mut part);
    let batch = MigrationOp::Apply { after: 1, records: 2, offset: 0, part: &part };
    for op in [MigrationOp::Begin { source: 9 }, batch] {
        client.write_as(Some(START_MS), Some("admin"), Op::Migrate { runner, op });
    }
    assert_eq!(client.stamps(), [(2, Stamp { time_ms: None, author: Author::Migration })].into());
}

#[test]
fn the_history_lists_every_change_once_newest_revision_first() {
    let mut random = Random(3);
    let mut client = Client::new();
    for number in 0..10_000 {
        client.put(format!("many/{number}").as_bytes(), b"");
        let large = if number % 2000 == 0 { 100_000 } else { 0 };
        client.put(format!("hot/{}", random.below(3)).as_bytes(), &vec![0; large]);
        if number % 1000 == 0 {
            client.put(b"rare", b"");
        }
    }
    // One revision with more changes than a page examines.
    let many = KeyRange::between(b"many/", Some(b"many0"));
    client.write(Op::Transact(Txn { steps: vec![Step::Delete { keys: many, previous: false }] }));
    client.write(Op::Delete { key: b"rare" });
    apply(&mut client.store, &Command::Compact { below: 3000 });
    client.store.compact_now().unwrap();
    let reader = client.store.reader();
    let some = KeyRange::between(b"many/9", Some(b"many0"));
    let one = |key: &'static str| KeyRange::key(key.as_bytes());
    for keys in [KeyRange::ALL, many, some, one("hot/1"), one("rare"), one("none")] {
        let all = reader.changes(reader.oldest()).unwrap().filter(|it| keys.contains(it.key()));
        let mut expected: Vec<_> = all.map(|it| (it.revision(), it.key())).collect();
        expected.sort_by_key(|(revision, _)| std::cmp::Reverse(*revision));
        let mut cursor = HistoryCursor::new(reader.revision());
        let mut found = Vec::new();
        while !cursor.is_finished(&reader) {
            let limit = 1 + random.below(2000);
            let page = cursor.page(&reader, &keys, limit);
            assert!(page.len() as u64 <= limit);
            found.extend(page.iter().map(|it| (it.revision(), it.key())));
        }
        assert!(found == expected, "{keys:?}: {} of {} changes", found.len(), expected.len());
    }
}

#[test]
fn the_encodings_of_feature_level_9_are_stable() {
    let ann = b"\x00\x03ann\x00";
    let mut entry = Vec::new();
    encode(&EntryStamp { time_ms: Some(100), author: Some(ann) }, &mut entry);
    assert_eq!(entry, b"\x01\x64\x01\x06\x00\x03ann\x00");
    let mut client = Client::new();
    for (name, time_ms) in [("ann", 100), ("ann", 100), ("bob", 100), ("ann", 99)] {
        client.put_as(name, time_ms);
    }
    let last = [&b"\x63\x06"[..], ann].concat();
    let records = b"\x02\xc8\x01\x06\x00\x03ann\x00\x05\x02\x06\x00\x03bob\x00\x02\x01";
    let section = [&last[..], &[1, 2, records.len() as u8], records].concat();
    assert_eq!(client.store.freeze_stamps().encode(), Some(section));
}
