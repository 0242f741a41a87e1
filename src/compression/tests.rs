//! Tests of the compressor and of the training, against a real store.

use super::compressor::FAILURES_MAX;
use super::shared_content::KEYS_MIN;
use super::{Compressor, Retirement, Samples, TrainingSchedule};
use crate::proto;
use crate::proto::command::{Command, Op, Principal, Revision};
use crate::proto::compression::PLAIN_BYTES_MAX;
use crate::proto::txn::{NewLease, NewValue, Step, Txn};
use crate::store::{Options, Store};

fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut noise);
    noise
}

/// A value that is compressible only with a dictionary of its kind.
fn value(kind: u64, number: u64) -> Vec<u8> {
    [noise(kind, 900), noise(1000 + number, 40)].concat()
}

struct Node {
    store: Store,
    compressor: Compressor,
}

impl Node {
    fn new() -> Node {
        let store = Store::new(Options::new(64 << 20, 1)).unwrap();
        Node { store, compressor: Compressor::default() }
    }

    fn trained() -> Node {
        let mut node = Node::new();
        assert!(node.train(|number| value(1, number)));
        node
    }

    /// Applies a write, and returns for each put whether it was compressed.
    fn write(&mut self, op: &Op<'_>) -> Vec<bool> {
        let index = self.store.applied_index().next();
        let mut encoded = Vec::new();
        let command = Command::WriteOnce { id: index.0, since_index: 0, op: op.clone() };
        proto::encode(&command, &mut encoded);
        let compressed = self.compressor.compress(encoded.into());
        self.store.apply(index, Principal(1), &proto::decode(&compressed, "command").unwrap());
        let reader = self.store.reader();
        self.compressor.use_newest(reader.dictionaries());
        let check = |(key, sent)| {
            let stored = reader.get(key, reader.revision()).unwrap().value;
            assert!(NewValue::Set(&stored.to_vec()) == sent);
            stored.read_bytes() > 0
        };
        op.puts().map(check).collect()
    }

    fn put(&mut self, key: &str, value: &[u8]) -> bool {
        self.write(&Op::Put { key: key.as_bytes(), value })[0]
    }

    /// Writes values, and returns whether they have led to a new dictionary.
    fn train(&mut self, value: impl Fn(u64) -> Vec<u8>) -> bool {
        self.train_on(40, 40, value)
    }

    fn dictionary_has(&self, part: &[u8]) -> bool {
        let reader = self.store.reader();
        reader.dictionaries().newest().unwrap().1.windows(part.len()).any(|it| it == part)
    }

    fn train_on(&mut self, keys: u64, writes: u64, value: impl Fn(u64) -> Vec<u8>) -> bool {
        let first = self.store.revision().next();
        for number in first.0..first.0 + writes {
            self.put(&(number % keys).to_string(), &value(number));
        }
        let reader = self.store.reader();
        let current = reader.dictionaries().newest().map(|(_, content)| content);
        let Some(content) = &Samples::collect(&reader, first).train(current) else { return false };
        self.write(&Op::AddDictionary { number: reader.dictionaries().next_number(), content });
        true
    }
}

#[test]
fn a_dictionary_is_added_only_if_it_is_clearly_better() {
    let mut node = Node::new();
    assert_eq!(Samples::collect(&node.store.reader(), Revision(2)).train(None), None);
    assert!(!node.train(|_| vec![0; 511]));
    assert!(!node.train(|number| noise(number, 1000)));
    assert!(node.train(|number| value(1, number)));
    assert!(!node.train(|number| value(1, number)));
    assert!(node.train(|number| value(2, number)));
    assert!(node.put("key", &value(2, 0)));
}

#[test]
fn a_transaction_mixes_compressed_and_plain_values() {
    let values =
        [vec![0; 511], value(1, 0), noise(5, 1000), vec![0; PLAIN_BYTES_MAX + 1], vec![0; 512]];
    let steps = b"abcde".chunks(1).zip(&values).map(|(key, value)| Step::Put {
        key,
        value: NewValue::Set(value),
        lease: NewLease::None,
        previous: false,
    });
    let compressed = Node::trained().write(&Op::Transact(Txn { steps: steps.collect() }));
    assert_eq!(compressed, [false, true, false, false, true]);
}

#[test]
fn a_prefix_with_incompressible_values_is_only_sampled_until_one_compresses() {
    let mut node = Node::trained();
    for number in 0..=FAILURES_MAX {
        assert!(!node.put(&format!("/registry/secrets/{number}/a"), &noise(7, 600)));
    }
    assert!(node.put("/registry/pods/a/a", &value(1, 0)));
    let puts = (0..2 * FAILURES_MAX).map(|_| node.put("/registry/secrets/b", &value(1, 0)));
    assert_eq!(puts.filter(|is_compressed| !is_compressed).count() as u32, FAILURES_MAX - 1);
}

#[test]
fn trainings_become_rarer() {
    let due = |dictionaries| {
        let mut schedule = TrainingSchedule::default();
        Vec::from_iter((0..1600).filter(|mib| schedule.take_due(mib << 20, dictionaries)))
    };
    assert_eq!(due(0), [8, 24, 56, 120, 248, 504, 1016, 1528]);
    assert_eq!(due(14), [1024]);
}

#[test]
fn content_that_few_keys_share_stays_out_however_often_it_is_written() {
    let (mut node, few) = (Node::new(), u64::from(KEYS_MIN) - 1);
    assert!(node.train_on(4 * few, 40 * few, |number| value(1, number % 4)));
    assert!(node.dictionary_has(&noise(1, 900)));
    assert!((0..4).all(|secret| !node.dictionary_has(&noise(1000 + secret, 8))));
}

#[test]
fn the_ends_of_a_short_secret_stay_out() {
    let mut node = Node::new();
    let (before, after) = (noise(1, 300), noise(2, 300));
    assert!(node.train_on(400, 400, |it| {
        [&before[..], &[(it % 7) as u8, (it / 7 % 7) as u8], &after].concat()
    }));
    assert!(node.dictionary_has(&before) && node.dictionary_has(&after));
    for digit in 1..7 {
        assert!(!node.dictionary_has(&[&before[..], &[digit]].concat()));
        assert!(!node.dictionary_has(&[&[digit], &after[..]].concat()));
    }
}

#[test]
fn the_values_of_one_key_are_compressed_with_an_empty_dictionary() {
    let mut node = Node::new();
    let value = noise(1, 100).repeat(10);
    assert!(node.train_on(1, 40, |_| value.clone()));
    assert_eq!(node.store.reader().dictionaries().newest(), Some((0, &[][..])));
    assert!(node.put("key", &value));
}

#[test]
fn a_dictionary_is_retired_after_its_last_value_or_if_it_may_contain_secrets() {
    let (mut node, mut retirement) = (Node::trained(), Retirement::default());
    let mut is_due = |node: &mut Node| {
        node.write(&Op::Compact { revision: node.store.revision().0 });
        node.store.compact_now().unwrap();
        retirement.is_due(&node.store.reader(), node.store.used_dictionaries(), node.store.keys())
    };
    assert!(!is_due(&mut node));
    assert!(node.put("key", &value(1, 0)) && !is_due(&mut node));
    node.write(&Op::Delete { key: b"key" });
    assert!(is_due(&mut node));
    node.write(&Op::AddDictionary { number: 1, content: &[] });
    assert!(!is_due(&mut node));
    node.write(&Op::AddDictionary { number: 2, content: &value(1, 0) });
    assert!(is_due(&mut node));
}

#[test]
fn a_dictionary_is_retired_once_a_large_delete_has_left_the_history() {
    let (mut node, mut retirement) = (Node::trained(), Retirement::default());
    let mut is_due = |node: &Node, keys| {
        retirement.is_due(&node.store.reader(), node.store.used_dictionaries(), keys)
    };
    assert!(node.put("key", &value(1, 0)));
    assert!(!is_due(&node, 1000));
    assert!(!is_due(&node, 500), "the deleted values are still readable");
    node.write(&Op::Compact { revision: node.store.revision().0 });
    assert!(is_due(&node, 500));
}
