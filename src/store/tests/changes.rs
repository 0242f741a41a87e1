//! Compares the change log with a reference list from every readable revision, before and after
//! memory compactions and restarts.

use super::history::{compact, compacted, dir, merge_all, save};
use super::{Client, OPTIONS, Random};
use crate::proto::command::{Op, Revision};
use crate::proto::range::KeyRange;
use crate::store::keys::changes::Changes;
use crate::store::keys::versions::VersionHeader;
use crate::store::{Adoption, Range, Reader, Store};
use crate::test_size::test_size;

/// An expected change: revision, key, new value and previous value.
type ExpectedChange = (u64, Vec<u8>, Option<Vec<u8>>, Option<Vec<u8>>);

fn collect_changes(changes: Changes<'_>) -> Vec<ExpectedChange> {
    let value = |found: crate::store::Versioned<'_>| found.value.to_vec();
    let change = changes.map(|change| {
        let now = change.value().map(value);
        let before = change.prev_value().map(value);
        (change.revision().0, change.key().to_vec(), now, before)
    });
    change.collect()
}

fn step(client: &mut Client, random: &mut Random, log: &mut Vec<ExpectedChange>) {
    let key = vec![b'k', random.below(50) as u8];
    let len = random.below(60);
    let value = random.bytes(len);
    let reader = client.store.reader();
    let before = reader.get(&key, reader.revision()).map(|found| found.value.to_vec());
    let now = match random.below(4) {
        0 => {
            client.write(Op::Delete { key: &key });
            None
        }
        1 => {
            client.write(Op::Append { key: &key, value: &value });
            Some([before.clone().unwrap_or_default(), value].concat())
        }
        _ => {
            client.put(&key, &value);
            Some(value)
        }
    };
    if now.is_some() || before.is_some() {
        log.push((log.len() as u64 + 2, key, now, before));
    }
}

fn check(reader: &Reader, log: &[ExpectedChange], random: &mut Random) {
    let oldest = reader.oldest();
    let newest = reader.revision();
    assert_eq!(newest.0, log.len() as u64 + 1);
    if oldest > Revision(1) {
        assert!(reader.changes(Revision(oldest.0 - 1)).is_none());
    }
    let some = [(); 6].map(|()| oldest.plus(random.below(newest.0 - oldest.0 + 1)));
    for first in some.into_iter().chain([oldest, newest, newest.next(), newest.plus(100)]) {
        let mut expected: Vec<ExpectedChange> =
            log.iter().filter(|change| change.0 >= first.0).cloned().collect();
        // A value from before the oldest revision is hidden, even while it is still in memory.
        if let Some(change) = expected.first_mut().filter(|change| change.0 == oldest.0) {
            change.3 = None;
        }
        let found = collect_changes(reader.changes(first).unwrap());
        assert!(found == expected, "from {first} on, {oldest} to {newest}");
        let passed = random.below(found.len() as u64 + 1) as usize;
        let (passed, at) = (passed.min(1), passed);
        let rest = collect_changes(reader.changes(first).unwrap().after(passed));
        assert!(rest == expected[passed..], "{passed} after {first}, {oldest} to {newest}");
        if let Some(next) = expected.get(at) {
            let mut changes = reader.changes(first).unwrap();
            changes.skip_to(Revision(next.0));
            assert!(collect_changes(changes) == expected[at..], "skipping to {}", next.0);
        }
        check_revisions(reader, first, newest, &expected, random);
    }
}

/// Checks that searching the keys' versions finds the same revisions as the change log.
fn check_revisions(
    reader: &Reader,
    first: Revision,
    newest: Revision,
    change: &[ExpectedChange],
    random: &mut Random,
) {
    let [from, to] = [(); 2].map(|()| [b'k', random.below(50) as u8]);
    for keys in [KeyRange::key(&from), KeyRange::between(&from, Some(&to)), KeyRange::ALL] {
        let last = Revision(first.0 + random.below(newest.0.saturating_sub(first.0) + 1));
        let hit = change.iter().filter(|change| change.0 <= last.0 && keys.contains(&change.1));
        let hit: Vec<Revision> = hit.map(|change| Revision(change.0)).collect();
        let found = reader.revisions_of(&keys, first, last, usize::MAX);
        assert!(found.as_ref() == Some(&hit), "{keys:?} from {first} to {last}");
        if !hit.is_empty() {
            assert_eq!(reader.revisions_of(&keys, first, last, hit.len()), None);
        }
    }
}

#[test]
fn changes_of_readable_revisions_survive_compactions_and_restarts() {
    let dir = dir();
    let mut client = Client::new();
    let mut random = Random(31);
    let mut log = Vec::new();
    let mut adopted = 0;
    for round in 0..24 {
        let count = random.below(test_size(600, 3000));
        (0..count).for_each(|_| step(&mut client, &mut random, &mut log));
        check(&client.store.reader(), &log, &mut random);
        if round % 3 > 0 {
            let newest = client.store.revision().0;
            compact(&mut client.store, Revision(newest - random.below(500).min(newest - 1)));
            check(&client.store.reader(), &log, &mut random);
        }
        let compaction = match round % 3 {
            0 => client.store.next_compaction(false, false, u64::MAX),
            _ => Some(merge_all(&client.store)),
        };
        if round % 4 == 0 {
            let info = save(&mut client.store, &dir);
            client.store.replace(Store::load(&dir, &info.path, OPTIONS).unwrap().0);
        } else if let Some(compaction) = compaction {
            let compacted = compacted(compaction);
            let count = random.below(test_size(400, 2000));
            (0..count).for_each(|_| step(&mut client, &mut random, &mut log));
            let adoption = match client.store.adopt(compacted) {
                Adoption::Behind(catch_up) => client.store.adopt(catch_up.run()),
                adoption => adoption,
            };
            adopted += usize::from(matches!(adoption, Adoption::Adopted));
        }
        check(&client.store.reader(), &log, &mut random);
    }
    assert!(adopted > 6, "{adopted} swaps");
}

#[test]
fn changes_of_one_revision_stay_in_their_order_and_versions_keep_their_lease() {
    let mut store = Store::new(OPTIONS).unwrap();
    let keys = [&b"m"[..], b"z", b"a", b"n", b"b"];
    for revision in 2..=4 {
        for (index, key) in (0_u64..).zip(keys) {
            let header = VersionHeader {
                revision,
                create_revision: 2,
                version: revision - 1,
                compression: None,
                lease: (index % 2) * (revision + index),
                tombstone: false,
            };
            store.space.add(key, header, key);
        }
        store.revision = Revision(revision);
        store.space.publish(store.revision);
    }
    compact(&mut store, Revision(3));
    store.compact_now().unwrap();
    let dir = dir();
    let info = save(&mut store, &dir);
    let (loaded, _) = Store::load(&dir, &info.path, OPTIONS).unwrap();
    for reader in [store.reader(), loaded.reader()] {
        let change = collect_changes(reader.changes(Revision(3)).unwrap());
        assert!(change.iter().map(|change| &change.1[..]).eq(keys.into_iter().chain(keys)));
        let rows = reader.scan(Range::ALL, reader.revision());
        let rows: Vec<_> = rows.map(|row| (row.value.to_vec(), row.version, row.lease)).collect();
        let rows: Vec<_> =
            rows.iter().map(|(value, version, lease)| (&value[..], *version, *lease)).collect();
        assert_eq!(
            rows,
            [(&b"a"[..], 3, 0), (b"b", 3, 0), (b"m", 3, 0), (b"n", 3, 7), (b"z", 3, 5)]
        );
        assert_eq!(reader.get(b"z", Revision(3)).unwrap().lease, 4);
    }
}
