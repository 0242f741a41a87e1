//! Tests of repairing a snapshot's corrupt shards from a store that is sharded differently.

use std::path::{Path, PathBuf};

use super::history::{compact, compacted, save, tidy, whole};
use super::parts::{Twins, transact};
use super::shared_files::Place;
use super::{Client, OPTIONS, Random};
use crate::proto::command::Revision;
use crate::proto::peer::{FetchedKeys, KeyVersion};
use crate::proto::{self, Malformed};
use crate::store::{Mending, Store};
use crate::test_size::test_size;

/// Returns two stores with the same history, and the only snapshot of the sharded store.
fn saved(random: &mut Random) -> (Twins, Place, PathBuf) {
    let (mut twins, place) = (Twins::new(), Place::of(Client::new()));
    for round in 0..6 {
        (0..200).for_each(|_| twins.transact(random));
        if round == 2 {
            let below = Revision(twins.whole.store.revision().0 - 50);
            compact(&mut twins.divided.store, below);
            compact(&mut twins.whole.store, below);
        }
        tidy(&mut twins.divided.store);
    }
    let path = save(&mut twins.divided.store, &place.dir).path;
    (twins, place, path)
}

/// The encoded response of `store` to the request for the first corrupt shard.
fn answer(store: &Store, mending: &Mending) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    store.reader().export(&mending.wanted().unwrap(), |message| {
        messages.push(Vec::new());
        proto::encode(message, messages.last_mut().unwrap());
        true
    });
    messages
}

fn supply(mending: &mut Mending, answer: &[Vec<u8>]) -> Result<(), Malformed> {
    answer.iter().try_for_each(|message| mending.supply(&proto::decode(message, "keys")?))
}

/// Corrupts some shared files, repairs the snapshot from `other`, and loads it.
fn mend(place: &Place, path: &Path, other: &Store, random: &mut Random) -> Store {
    let names = place.names();
    let mut damaged: Vec<_> = (0..3).map(|_| random.below(names.len() as u64) as usize).collect();
    damaged.sort_unstable();
    damaged.dedup();
    damaged.iter().for_each(|&number| place.damage(&names[number]));
    assert!(Store::load(&place.dir, path, OPTIONS).is_err());
    let mut mending = Mending::open(&place.dir, path, OPTIONS).unwrap();
    let (lost, all) = mending.parts();
    assert!((1..=3).contains(&lost) && all > 4, "{lost} of {all}");
    for _ in 0..lost {
        let answer = answer(other, &mending);
        supply(&mut mending, &answer).unwrap();
    }
    assert_eq!(mending.wanted(), None);
    mending.write(&place.dir).unwrap();
    place.dir.remove_unused().unwrap();
    let stayed = names.iter().filter(|name| place.names().contains(name)).count();
    assert!(stayed > names.len() / 4, "{stayed} of {} files", names.len());
    Store::load(&place.dir, path, OPTIONS).unwrap().0
}

#[test]
fn a_mended_store_tells_the_same_at_every_revision() {
    for seed in 1..=test_size(2, 8) {
        let mut random = Random(seed);
        let (mut twins, place, path) = saved(&mut random);
        // The peer is ahead of the snapshot.
        let mut replay = Random(random.0);
        (0..50).for_each(|_| transact(&mut twins.whole, &mut random));
        let mended = mend(&place, &path, &twins.whole.store, &mut random);
        twins.divided.store.replace(mended);
        (0..50).for_each(|_| transact(&mut twins.divided, &mut replay));
        assert_eq!(twins.divided.store.state_hash(), twins.whole.store.state_hash());
        twins.compare(&mut random);
    }
}

#[test]
fn each_file_is_mended_also_if_its_new_bytes_are_the_old_ones() {
    let mut place = Place::new();
    place.save();
    place.put(0);
    let (info, _) = place.save();
    place.dir.retain(1).unwrap();
    for name in place.names() {
        if !place.names().contains(&name) {
            continue;
        }
        place.damage(&name);
        let mut mending = Mending::open(&place.dir, &info.path, OPTIONS).unwrap();
        let answer = answer(&place.client.store, &mending);
        supply(&mut mending, &answer).unwrap();
        mending.write(&place.dir).unwrap();
        place.dir.remove_unused().unwrap();
        place.assert_loads(&place.dir, &info.path);
        assert!(
            place.names().iter().all(|name| name.ends_with(".b.values")),
            "the file set is kept"
        );
    }
}

#[test]
fn history_that_the_other_node_lacks_is_refused_for_good() {
    let mut random = Random(3);
    let (mut twins, place, path) = saved(&mut random);
    let below = Revision(twins.whole.store.revision().0 - 20);
    compact(&mut twins.whole.store, below);
    twins.whole.store.adopt(compacted(whole(&twins.whole.store)));
    let mut mended = mend(&place, &path, &twins.whole.store, &mut random);
    assert_eq!(mended.oldest(), twins.divided.store.oldest(), "the replicated state is unchanged");
    // The revisions stay unreadable after an earlier `Compact`, a memory compaction and a restart.
    let earlier = mended.oldest().next();
    compact(&mut mended, earlier);
    mended.compact_now().unwrap();
    let path = save(&mut mended, &place.dir).path;
    for store in [Store::load(&place.dir, &path, OPTIONS).unwrap().0, mended] {
        twins.divided.store.replace(store);
        twins.compare(&mut random);
    }
}

#[test]
fn a_node_that_is_behind_is_silent_and_one_without_the_history_says_so() {
    let (mut twins, place, path) = saved(&mut Random(4));
    place.damage(&place.names()[0]);
    let mut mending = Mending::open(&place.dir, &path, OPTIONS).unwrap();
    assert!(answer(&Client::new().store, &mending).is_empty());
    twins.whole.put(b"one", b"more");
    let now = twins.whole.store.revision();
    compact(&mut twins.whole.store, now);
    twins.whole.store.compact_now().unwrap();
    let lack = answer(&twins.whole.store, &mending);
    assert_eq!(
        proto::decode::<FetchedKeys<'_>>(&lack[0], "keys").unwrap(),
        FetchedKeys::Unavailable
    );
    assert!(supply(&mut mending, &lack).is_err());
    assert!(mending.write(&place.dir).is_err());
}

#[test]
fn an_answer_under_way_keeps_the_memory_of_its_own_part_only() {
    let (twins, place, path) = saved(&mut Random(7));
    place.damage(&place.names()[0]);
    let want = Mending::open(&place.dir, &path, OPTIONS).unwrap().wanted().unwrap();
    let mut store = twins.divided.store;
    store.take_unread();
    let (parts, mut freed) = (store.parts(), 0);
    store.reader().export(&want, |_| {
        store.replace(Client::new().store);
        freed = store.take_unread().len();
        false
    });
    assert_eq!(freed, parts - 1);
}

#[test]
fn an_answer_with_versions_out_of_place_is_refused() {
    let (twins, place, path) = saved(&mut Random(5));
    place.damage(&place.names()[0]);
    let mut mending = Mending::open(&place.dir, &path, OPTIONS).unwrap();
    let good = answer(&twins.whole.store, &mending);
    let [begin, page, end] = &good[..] else { panic!("{} messages", good.len()) };
    let Ok(FetchedKeys::Versions(versions)) = proto::decode(page, "keys") else { panic!() };
    let changes: [fn(&mut Vec<KeyVersion<'_>>); 7] = [
        |all| all.clear(),
        |all| all.reverse(),
        |all| all.insert(0, all[0]),
        |all| all.push(all[all.len() - 1]),
        |all| all.push(KeyVersion { count: 1 << 20, ..all[all.len() - 1] }),
        |all| all.push(KeyVersion { revision: u64::MAX, ..all[0] }),
        |all| all[0].key = b"",
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let (mut versions, mut page) = (versions.clone(), Vec::new());
        change(&mut versions);
        proto::encode(&FetchedKeys::Versions(versions), &mut page);
        assert!(supply(&mut mending, &[begin.clone(), page, end.clone()]).is_err(), "{number}");
    }
    // Arbitrary bytes may be accepted or rejected, but must not cause a panic.
    let mut random = Random(6);
    for _ in 0..300 {
        let mut page = page.clone();
        let at = random.below(page.len() as u64) as usize;
        page[at] = random.below(256) as u8;
        let _ = supply(&mut mending, &[begin.clone(), page]);
    }
    assert!(supply(&mut mending, &[page.clone(), page.clone()]).is_err());
    supply(&mut mending, &good).unwrap();
    assert_eq!(mending.parts().0, 0);
}
