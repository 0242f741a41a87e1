//! Tests that a store with compressed values reads exactly like one with plain values.

use super::backups::{backup, load};
use super::history::{compact, compact_round, dir, save};
use super::repair::corrupt_and_repair;
use super::shards::StorePair;
use super::shared_files::Fixture;
use super::{Client, OPTIONS, Random, apply};
use crate::proto::command::{Command, Level, Op, Outcome, Revision};
use crate::proto::compression::{CompressedValue, Compression, DICTIONARIES_MAX, PLAIN_BYTES_MAX};
use crate::proto::level;
use crate::proto::range::KeyRange;
use crate::proto::txn::{Compare, NewLease, NewValue, Operand, Relation, Select, Sort, Step, Txn};
use crate::store::{Range, Rebase, Store};

/// The only feature level at which a write can use any dictionary.
const BEFORE_REMOVAL: Level = Level(level::DICTIONARY_REMOVAL.0 - 1);

fn dictionary(number: u8) -> Vec<u8> {
    Random(u64::from(number) + 1).bytes(600)
}

/// The plain and the compressed form of a value that consists mostly of a dictionary.
struct Sample {
    plain: Vec<u8>,
    frame: Vec<u8>,
    dictionary: u8,
}

impl Sample {
    fn new(number: u8, own: &[u8]) -> Sample {
        let content = dictionary(number);
        let plain = [own, &content].concat();
        let mut compressor = zstd::bulk::Compressor::with_dictionary(1, &content).unwrap();
        Sample { frame: compressor.compress(&plain).unwrap(), plain, dictionary: number }
    }

    fn compressed(&self) -> CompressedValue<'_> {
        let plain_bytes = self.plain.len() as u32;
        let compression = Compression { dictionary: self.dictionary, plain_bytes };
        CompressedValue { compression, frame: &self.frame }
    }
}

fn add_dictionary(client: &mut Client, number: u8) -> Outcome {
    client.write(Op::AddDictionary { number, content: &dictionary(number) })
}

/// Applies a random write to both stores. Only the sharded one gets compressed values.
fn write(pair: &mut StorePair, samples: &[Sample], random: &mut Random) {
    let key = format!("{:05}", random.below(1000) * 3).into_bytes();
    let (key, keys) = (&key[..], KeyRange::key(&key));
    let sample = &samples[samples.len() - 1 - random.below(4) as usize];
    let other = &samples[random.below(samples.len() as u64) as usize];
    let relations = [Relation::Equal, Relation::NotEqual, Relation::Less];
    let relation = relations[random.below(3) as usize];
    let compares = vec![Compare { keys, relation, operand: Operand::Value(&other.plain) }];
    let put = |value, lease| Step::Put { key, value, lease, previous: false };
    let set = NewValue::Set(&sample.plain);
    let txn = |steps| Op::Transact(Txn { steps });
    let mut op = match random.below(10) {
        0 => Op::Delete { key },
        1 => Op::Append { key, value: b"+" },
        2 => txn(vec![put(NewValue::Keep, NewLease::None)]),
        3 => txn(vec![put(set, NewLease::Keep)]),
        4 | 5 => txn(vec![Step::If { compares, then: 1, otherwise: 0 }, put(set, NewLease::None)]),
        _ => Op::Put { key, value: &sample.plain },
    };
    let expected = pair.unsharded.write(op.clone());
    let is_set = op.puts().any(|(_, value)| value == set);
    op.replace_values([is_set.then(|| sample.compressed())].into_iter());
    assert_eq!(pair.sharded.write(op), expected);
}

/// Two stores whose history spans three dictionaries, memory compactions and restarts.
fn stores(random: &mut Random) -> StorePair {
    let mut pair = StorePair::new();
    let mut samples = Vec::new();
    for number in 0..3 {
        assert_eq!(add_dictionary(&mut pair.sharded, number), Outcome::Done);
        samples.extend([0, 20, 20, 200].map(|own| Sample::new(number, &random.bytes(own))));
        (0..800).for_each(|_| write(&mut pair, &samples, random));
        let below = Revision(pair.sharded.store.revision().0 - 300);
        compact(&mut pair.sharded.store, below);
        compact(&mut pair.unsharded.store, below);
        compact_round(&mut pair.sharded.store);
        pair.compare(random);
        let (dir, store) = (dir(), &mut pair.sharded.store);
        let loaded = Store::load(&dir, &save(store, &dir).path, OPTIONS).unwrap().0;
        assert_eq!(loaded.saved_bytes(), store.saved_bytes());
        store.replace(loaded);
    }
    pair
}

#[test]
fn compression_is_invisible_across_compactions_restarts_repairs_and_restores() {
    let mut random = Random(1);
    let mut pair = stores(&mut random);
    let store = &mut pair.sharded.store;
    assert!(store.saved_bytes() > 2 * store.live_bytes());
    let fixture = Fixture::of(Client::new());
    let path = save(store, &fixture.dir).path;
    let repaired = corrupt_and_repair(&fixture, &path, store, &mut random);
    store.replace(repaired);
    pair.compare(&mut random);

    let (copy, at) = (dir(), Revision(1 << 20));
    let restored = copy.restore_from(&fixture.dir, &path, Some(&Rebase::to(at)), |meta| meta);
    let restored = Store::load(&copy, &restored.unwrap().path, OPTIONS).unwrap().0.reader();
    let plain = pair.unsharded.store.reader();
    assert!(restored.scan(Range::ALL, at).eq(plain.scan(Range::ALL, at)));
    let by_value = Select { sort: Sort::Value, ..Select::all(KeyRange::ALL) };
    assert!(restored.select(&by_value, at) == plain.select(&by_value, at));
}

#[test]
fn savings_end_with_their_versions() {
    let mut client = Client::new();
    add_dictionary(&mut client, 0);
    let sample = Sample::new(0, b"own");
    let saved = (sample.plain.len() - sample.frame.len()) as u64;
    for _ in 0..3 {
        client.write(Op::PutCompressed { key: b"k", value: sample.compressed() });
    }
    assert_eq!(client.store.saved_bytes(), 3 * saved);
    assert_eq!(client.store.value_bytes(b"k"), sample.plain.len());
    compact(&mut client.store, Revision(4));
    client.store.compact_now().unwrap();
    assert_eq!(client.store.saved_bytes(), saved);
}

#[test]
fn dictionaries_are_added_in_order_and_never_replaced() {
    let mut client = Client::new();
    let sample = Sample::new(0, b"own");
    let put = Op::PutCompressed { key: b"k", value: sample.compressed() };
    assert_eq!(client.write(put), Outcome::TxnInvalid);
    for number in 0..DICTIONARIES_MAX as u8 {
        assert_eq!(add_dictionary(&mut client, number + 1), Outcome::TxnInvalid);
        assert_eq!(add_dictionary(&mut client, number), Outcome::Done);
        assert_eq!(add_dictionary(&mut client, number), Outcome::TxnInvalid);
    }
    assert_eq!(add_dictionary(&mut client, DICTIONARIES_MAX as u8), Outcome::TxnInvalid);
}

#[test]
fn decompression_is_bounded_by_the_recorded_length() {
    let mut client = Client::new();
    add_dictionary(&mut client, 0);
    let (reader, sample) = (client.store.reader(), Sample::new(0, b"own"));
    let mut value = sample.compressed();
    assert_eq!(reader.dictionaries().decompress(value).as_ref(), Some(&sample.plain));
    for length in [0, sample.plain.len() - 1, sample.plain.len() + 1, PLAIN_BYTES_MAX + 1] {
        value.compression.plain_bytes = length as u32;
        assert_eq!(reader.dictionaries().decompress(value), None, "{length}");
    }
}

#[test]
fn a_write_with_a_replaced_dictionary_is_not_applied_and_can_be_retried() {
    let mut client = Client::new();
    let samples = [0, 1].map(|number| Sample::new(number, b"own"));
    let put = |number: usize| Op::PutCompressed { key: b"k", value: samples[number].compressed() };
    let once = |id, number| Command::WriteOnce { id, since_index: 0, op: put(number) };
    add_dictionary(&mut client, 0);
    let applied = apply(&mut client.store, &once(1, 0));
    add_dictionary(&mut client, 1);
    assert_eq!(apply(&mut client.store, &once(1, 0)), applied, "a duplicate keeps its outcome");
    for [stale, retry] in [[once(2, 0), once(2, 1)], [0, 1].map(|it| client.command(put(it)))] {
        let revision = client.store.revision().next().0;
        assert_eq!(apply(&mut client.store, &stale), Outcome::SessionFull);
        assert_eq!(apply(&mut client.store, &retry), Outcome::Written { revision, existed: true });
    }
    client.store.level = BEFORE_REMOVAL;
    assert!(matches!(apply(&mut client.store, &once(3, 0)), Outcome::Written { .. }));
}

#[test]
fn a_replaced_dictionary_is_dropped_with_its_last_value() {
    for level in [BEFORE_REMOVAL, level::DICTIONARY_REMOVAL] {
        let mut fixture = Fixture::of(Client::new());
        fixture.client.store.level = level;
        for number in 0..3 {
            add_dictionary(&mut fixture.client, number);
            let sample = Sample::new(number, b"own");
            fixture.client.write(Op::PutCompressed { key: &[number], value: sample.compressed() });
        }
        let found = |bytes: &[u8]| {
            [0, 1, 2].map(dictionary).map(|content| bytes.windows(600).any(|it| it == content))
        };
        let expected = [true, level == BEFORE_REMOVAL, true];
        fixture.remove(&[1]);
        fixture.remove(&[2]);
        compact(&mut fixture.client.store, Revision(u64::MAX));
        let info = fixture.save().0;
        let bytes = backup(&fixture.dir, info.index).unwrap();
        assert_eq!(found(&bytes), expected);
        assert_eq!(found(&fixture.disk.dump(&info.path).unwrap()), [true; 3]);
        fixture.client.store.compact_now().unwrap();
        let path = fixture.save().0.path;
        assert_eq!(found(&fixture.disk.dump(&path).unwrap()), expected);
        let restarted = Store::load(&fixture.dir, &path, OPTIONS).unwrap().0;
        assert_eq!(restarted.used_dictionaries(), fixture.client.store.used_dictionaries());
        for reader in [restarted.reader(), load(&bytes).reader()] {
            assert!(
                reader.get(&[0], reader.revision()).unwrap().value == Sample::new(0, b"own").plain
            );
            assert_eq!(reader.dictionaries().next_number(), 3);
        }
    }
}
