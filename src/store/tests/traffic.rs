//! How many bytes snapshots write, depending on which memory compactions precede them.

use super::history::{compact, compacted, save};
use super::shared_files::dir_on;
use super::{Client, Random};
use crate::disk::MemDisk;
use crate::proto::command::Revision;
use crate::store::{Adoption, Compaction, Options, Store};

/// A scale model of 150,000 values of 16 kB that are updated 1,000 times per second, with a
/// snapshot per GiB of log. One update stands for 64.
const KEYS: u64 = 2400;
const VALUE_BYTES: u64 = 1000;
const UPDATES_PER_SNAPSHOT: u64 = 1000;
const FIVE_MINUTES: u64 = 5000;
const WARM_UP_SNAPSHOTS: u64 = 12;
const MEASURED_SNAPSHOTS: u64 = 10;

type Policy = fn(&Store, u64) -> Option<Compaction>;
const THOROUGH: Policy = |store, before| store.next_compaction(false, false, before);
const PROFITABLE: Policy = Store::next_profitable_compaction;

#[derive(Debug)]
struct Cost {
    /// The bytes that snapshots wrote per 100 bytes of updated values.
    written_percent: u64,
    store_bytes_peak: u64,
}

/// Updates `hot_keys` of the keys at random, and keeps `history` revisions.
fn cost(policy: Policy, hot_keys: u64, history: u64) -> Cost {
    let mut client = Client::of(super::newest(Options::new(64 << 20, 7)));
    let mut random = Random(1);
    let mut value = random.bytes(VALUE_BYTES);
    let mut put = |client: &mut Client, key: u64| {
        // Equal extents would share a file.
        value[..8].copy_from_slice(&client.store.revision().0.to_le_bytes());
        client.put(&key.to_be_bytes(), &value);
    };
    (0..KEYS).for_each(|key| put(&mut client, key));
    let dir = dir_on(&MemDisk::new());
    let (mut written, mut store_bytes_peak) = (0, 0);
    for snapshot in 0..WARM_UP_SNAPSHOTS + MEASURED_SNAPSHOTS {
        (0..UPDATES_PER_SNAPSHOT).for_each(|_| put(&mut client, random.below(hot_keys)));
        let store = &mut client.store;
        let below = Revision(store.revision().0.saturating_sub(history));
        compact(store, below);
        store_bytes_peak = store.bytes().max(store_bytes_peak);
        let before = store.compactions();
        while let Some(compaction) = policy(store, before) {
            assert!(!matches!(store.adopt(compacted(compaction)), Adoption::Behind(_)));
        }
        // Two snapshots fill both file sets.
        if snapshot + 2 >= WARM_UP_SNAPSHOTS {
            let new_bytes = save(store, &dir).new_bytes;
            written += if snapshot >= WARM_UP_SNAPSHOTS { new_bytes } else { 0 };
            dir.retain(2).unwrap();
        }
    }
    let updated = MEASURED_SNAPSHOTS * UPDATES_PER_SNAPSHOT * VALUE_BYTES;
    Cost { written_percent: written * 100 / updated, store_bytes_peak }
}

#[test]
fn profitable_compactions_trade_a_little_memory_for_fewer_snapshot_writes() {
    let [old, new] = [THOROUGH, PROFITABLE].map(|policy| cost(policy, KEYS, FIVE_MINUTES));
    println!("thorough: {old:?}, profitable: {new:?}");
    assert!(new.written_percent < old.written_percent * 85 / 100, "{old:?} {new:?}");
    assert!(new.store_bytes_peak < old.store_bytes_peak * 5 / 4, "{old:?} {new:?}");
}

#[test]
fn expired_values_of_a_few_hot_keys_never_reach_a_snapshot() {
    let cost = cost(PROFITABLE, 20, 0);
    assert!(cost.written_percent < 50, "{cost:?}");
}
