//! Tests that a store without some of its shards exports only what a complete store would.

use super::history::save;
use super::repair::{encoded, setup};
use super::shared_files::Fixture;
use super::{Client, OPTIONS, OWNER, Random};
use crate::proto::command::{Command, Op};
use crate::proto::lease::LeaseId;
use crate::proto::peer::{FetchKeys, FetchRange};
use crate::proto::range::KeyRange;
use crate::proto::txn::{Compare, NewLease, NewValue, Operand, Relation, Step, Txn};
use crate::raft::Term;
use crate::store::{Export, PartialStore, Range, SnapshotRepair, Store};
use crate::test_size::test_size;

impl Client {
    /// Writes `op`, and returns its command.
    fn logged<'a>(&mut self, op: Op<'a>) -> Command<'a> {
        let command = self.command(op.clone());
        self.write(op);
        command
    }

    /// The request of a peer whose snapshot has this state.
    fn request(&self, from: &[u8], before: Option<&[u8]>) -> FetchRange {
        let keys = FetchKeys {
            from: from.to_vec(),
            before: before.map(<[u8]>::to_vec),
            oldest: self.store.oldest().0,
            newest: self.store.revision().0,
        };
        FetchRange { keys, index: self.store.applied_index(), term: Term(1) }
    }

    fn assert_exports(&self, want: &FetchRange, export: Export) {
        let expected = encoded(self.store.reader().export(&want.keys).unwrap());
        assert!(encoded(export) == expected, "{want:?}");
    }

    fn revision_of(&self, key: &[u8]) -> u64 {
        self.store.reader().get(key, self.store.revision()).map_or(0, |found| found.revision.0)
    }

    /// Some existing keys from all shards.
    fn sample(&self) -> Vec<Vec<u8>> {
        let reader = self.store.reader();
        let rows = reader.scan(Range::ALL, reader.revision());
        rows.step_by(self.store.keys() as usize / 10).map(|row| row.key.to_vec()).collect()
    }

    fn random_write<'a>(&mut self, keys: &'a [Vec<u8>], random: &mut Random) -> Command<'a> {
        let mut key = || &keys[random.below(keys.len() as u64) as usize][..];
        let [key, other, third] = [key(), key(), key()];
        let id = LeaseId(1 + random.below(3));
        let revision = self.revision_of(key) + u64::from(random.below(5) == 0);
        let delete = |keys| Step::Delete { keys, previous: false };
        let txn = |steps| Op::Transact(Txn { steps });
        self.logged(match random.below(16) {
            0 => Op::Delete { key },
            1 => Op::Append { key, value: b"more" },
            2 => Op::RevokeLease { id },
            3 | 4 => Op::GrantLease { id, ttl_s: 60 },
            5..=7 => txn(vec![put(key, NewLease::Attach(id))]),
            8 => txn(vec![put(key, NewLease::Keep)]),
            9 => txn(vec![delete(KeyRange::key(key)), put(other, NewLease::None)]),
            10 => txn(vec![delete(KeyRange::between(key, Some(other)))]),
            11 | 12 => swap(key, revision, other, None),
            13 => swap(key, revision, other, Some(third)),
            _ => Op::Put { key, value: other },
        })
    }
}

fn put(key: &[u8], lease: NewLease) -> Step<'_> {
    Step::Put { key, value: NewValue::Set(b"new"), lease, previous: false }
}

/// Writes `then` if `key` has this revision, and otherwise `otherwise`.
fn swap<'a>(key: &'a [u8], revision: u64, then: &'a [u8], otherwise: Option<&'a [u8]>) -> Op<'a> {
    let operand = Operand::Revision(revision);
    let compares = vec![Compare { keys: KeyRange::key(key), relation: Relation::Equal, operand }];
    let mut steps = vec![Step::If { compares, then: 1, otherwise: otherwise.is_some().into() }];
    steps.extend([then].into_iter().chain(otherwise).map(|key| put(key, NewLease::None)));
    Op::Transact(Txn { steps })
}

fn replay(partial: &mut PartialStore, commands: &[Command<'_>]) {
    commands.iter().for_each(|command| partial.apply(Some((OWNER, command)), u64::MAX));
}

#[test]
fn whatever_a_replay_exports_equals_the_complete_store() {
    let mut random = Random(8);
    let (pair, fixture, path) = setup(&mut random);
    let keys = pair.sharded.sample();
    // The number of exports after a certain replay, after assumptions, and of unchanged keys.
    let mut counts = [0; 3];
    for _ in 0..test_size(10, 200) {
        let mut complete = Client::of(Store::load(&fixture.dir, &path, OPTIONS).unwrap().0);
        (0..20).for_each(|_| drop(complete.random_write(&keys, &mut random)));
        let own = Fixture::of(Client::new());
        let path = save(&mut complete.store, &own.dir).path;
        let names = own.key_files();
        own.corrupt(&names[random.below(names.len() as u64) as usize]);
        let mut repair = SnapshotRepair::open(&own.dir, &path, OPTIONS).unwrap();
        let first = complete.store.applied_index();
        let mut commands = Vec::new();
        for _ in 0..12 {
            commands.push(complete.random_write(&keys, &mut random));
            let partial = repair.intact();
            replay(partial, &commands[commands.len() - 1..]);
            let at = random.below(keys.len() as u64 - 1) as usize;
            let want = complete.request(&keys[at], Some(&keys[at + 1]));
            let uncertain = &commands[(partial.certain_index().0 - first.0) as usize..];
            let unchanged = partial.export_unchanged(&want.keys);
            let unchanged = unchanged.filter(|(_, may_change)| !uncertain.iter().any(may_change));
            let (kind, export) = match partial.export(&want) {
                Some(export) => (usize::from(!uncertain.is_empty()), Some(export)),
                None => (2, unchanged.map(|(export, _)| export)),
            };
            if let Some(export) = export.filter(|export| !export.is_prefix()) {
                complete.assert_exports(&want, export);
                counts[kind] += 1;
            }
        }
    }
    assert!(counts.iter().all(|count| *count > 0), "{counts:?}");
}

/// The deletion creates no revision and the transaction creates one. A replay that assumes the
/// opposite for the deletion sees the transaction fail, and so arrives at the same revision.
#[test]
fn two_errors_of_a_replay_do_not_cancel_out() {
    let (pair, fixture, _) = setup(&mut Random(9));
    let mut complete = pair.sharded;
    fixture.dir.retain(0).unwrap();
    let path = save(&mut complete.store, &fixture.dir).path;
    fixture.corrupt(&fixture.key_files()[0]);
    let mut repair = SnapshotRepair::open(&fixture.dir, &path, OPTIONS).unwrap();
    let lost = repair.wanted().unwrap().keys;
    let absent = [&lost.from[..], b"\0"].concat();
    let key = complete.sample().into_iter().find(|key| !lost.contains(key)).unwrap();
    let end = [&key[..], b"\0"].concat();
    let revision = complete.store.revision().0 + 1;
    let ops = [
        Op::Delete { key: &absent },
        Op::Put { key: &key, value: b"old" },
        swap(&key, revision, &key, None),
    ];
    replay(repair.intact(), &ops.map(|op| complete.logged(op)));
    assert_eq!(complete.revision_of(&key), revision + 1);
    assert!(repair.intact().export(&complete.request(&key, Some(&end))).is_none());
}
