//! Compares the store with a reference model under random commands of every kind: writes,
//! transactions, leases and history compaction, interleaved with memory compactions and restarts.
//!
//! Two stores apply every command. One of them applies it in slices, and is periodically restarted
//! from a snapshot. Both must agree with the model.

mod generator;
mod oracle;
mod transact;

use generator::{Corpus, Generator, Next};
use oracle::{Key, Oracle, State, Value};
use transact::{Expected, flat};

use super::history::{compact_round, compacted, dir, merge_all, save};
use super::{OPTIONS, apply, apply_in_slices, newest, open};
use crate::proto::command::{Command, Op, Outcome, Revision, SessionId};
use crate::proto::lease::LeaseId;
use crate::proto::txn::Txn;
use crate::store::snapshot::Dir;
use crate::store::{Options, Range, Reader, Row, StepResult, Store, TxnOutcome, Versioned};
use crate::test_size::test_size;

/// The number of commands between restarts, at the full size.
const RESTART_EVERY: u64 = 20_000;
/// The number of commands between full comparisons with the model.
const CHECK_EVERY: u64 = 200;
/// The number of transactions that are kept so that their results can be checked again later.
const REMEMBERED: usize = 50;

/// An applied transaction and its expected results.
struct AppliedTxn<'a> {
    txn: Txn<'a>,
    done: TxnOutcome,
    wanted: Vec<Expected>,
}

struct Run<'a> {
    oracle: Oracle,
    /// The first store is never restarted, and the second is restarted periodically.
    stores: [Store; 2],
    session: SessionId,
    seq: u64,
    remembered: Vec<AppliedTxn<'a>>,
    /// A revision, and the state obtained by replaying the store's changes up to that revision.
    folded: (u64, State),
    /// The highest shard count seen so far.
    shards: usize,
    /// The snapshot directory of the store that is restarted.
    dir: Dir,
}

#[test]
fn random_commands_of_every_kind_match_the_reference_model() {
    let configured = std::env::var("MODEL_COMMANDS").ok();
    let commands =
        configured.map_or(test_size(12_000, 500_000_u64), |count| count.parse().expect("a number"));
    let corpus = Corpus::new();
    let mut generator = Generator::new(31, &corpus);
    let options = Options { shard_bytes: 4 << 10, ..OPTIONS };
    let mut stores = [(); 2].map(|()| newest(options));
    let [session, _] = stores.each_mut().map(open);
    let remembered = Vec::new();
    let folded = (1, State::new());
    let mut run = Run {
        oracle: Oracle::new(),
        stores,
        session,
        seq: 0,
        remembered,
        folded,
        shards: 1,
        dir: dir().sharing_files(),
    };
    let restart_every = test_size(5000, RESTART_EVERY);
    let mut outcomes = [0; 2];
    for count in 1..=commands {
        let is_done = run.step(&mut generator);
        outcomes[usize::from(is_done)] += 1;
        if count.is_multiple_of(CHECK_EVERY) {
            run.check_all(&mut generator);
        }
        if count.is_multiple_of(restart_every) {
            run.restart();
        }
    }
    assert!(run.shards > 2, "{} shards", run.shards);
    let [refused, done] = outcomes;
    assert!(done > refused && refused > commands / 100, "{done} applied, {refused} rejected");
    eprintln!("{done} commands applied, {refused} rejected, revision {}", run.oracle.revision);
}

impl<'a> Run<'a> {
    /// Runs one random command, and returns whether it was applied rather than rejected.
    fn step(&mut self, generator: &mut Generator<'a>) -> bool {
        self.seq += 1;
        let session = self.session;
        let seq = self.seq;
        let write = |op| Command::Write { session, seq, acked_below: seq, op };
        let mut wanted = None;
        let (command, expected) = match generator.next(&self.oracle) {
            Next::Write(op) => {
                let command = write(op);
                let expected = self.oracle.apply(&command);
                (command, expected)
            }
            Next::OfCluster(command) => {
                let expected = self.oracle.apply(&command);
                (command, expected)
            }
            Next::Transact(nodes) => {
                let (expected, results) = self.oracle.transact(&nodes);
                wanted = Some(results);
                (write(Op::Transact(flat(&nodes))), expected)
            }
        };
        let [whole, sliced] = &mut self.stores;
        let slice_keys = 1 + seq as usize % 5;
        let outcomes = [apply(whole, &command), apply_in_slices(sliced, &command, slice_keys)];
        for (store, outcome) in self.stores.iter().zip(outcomes) {
            assert_eq!(outcome, expected, "write {seq}: {command:?}");
            assert_eq!(store.revision().0, self.oracle.revision, "write {seq}: {command:?}");
        }
        if let Outcome::Transacted { revision, has_changed, .. } = expected
            && let Command::Write { op: Op::Transact(txn), .. } = command
        {
            let done = TxnOutcome { revision: Revision(revision), has_changed };
            let done =
                AppliedTxn { txn, done, wanted: wanted.expect("the command is a transaction") };
            self.check_results(&done, generator);
            self.remember(done, generator);
        }
        matches!(
            expected,
            Outcome::Done
                | Outcome::Written { .. }
                | Outcome::Transacted { .. }
                | Outcome::LeaseGranted { .. }
        )
    }

    /// Checks the results of a transaction, which may have been applied long ago.
    fn check_results(
        &self,
        AppliedTxn { txn, done, wanted }: &AppliedTxn<'a>,
        generator: &mut Generator<'a>,
    ) {
        let reader = self.stores[generator.below(2) as usize].reader();
        let before = done.revision.0 - u64::from(done.has_changed);
        let oldest = self.oracle.oldest;
        let is_gone =
            |it: &Expected| matches!(it, Expected::Rows { at: Some(at), .. } if *at < oldest);
        let Some(results) = reader.results(txn, *done) else {
            return assert!(before < oldest || wanted.iter().any(is_gone), "{txn:?}");
        };
        let is_equal = results.len() == wanted.len() && results.iter().zip(wanted).all(is_expected);
        assert!(is_equal, "{txn:#?}\ngave {results:#?}\nand not {wanted:#?}");
    }

    /// Keeps the transaction for a later check, and rechecks the one that it displaces.
    fn remember(&mut self, done: AppliedTxn<'a>, generator: &mut Generator<'a>) {
        if self.remembered.len() < REMEMBERED {
            return self.remembered.push(done);
        }
        let index = generator.below(REMEMBERED as u64) as usize;
        let other = std::mem::replace(&mut self.remembered[index], done);
        self.check_results(&other, generator);
    }

    /// Compares the complete state of both stores with the model.
    fn check_all(&mut self, generator: &mut Generator<'a>) {
        let at =
            self.oracle.oldest + generator.below(self.oracle.revision - self.oracle.oldest + 1);
        let past = self.oracle.keys_at(at);
        for store in &self.stores {
            let reader = store.reader();
            assert!(are_rows(&reader, self.oracle.revision, &self.oracle.keys));
            assert!(are_rows(&reader, at, &past), "at {at}");
            assert_eq!(
                (store.oldest().0, reader.oldest().0),
                (self.oracle.oldest, self.oracle.oldest)
            );
            let leases = store.leases_after(LeaseId::NONE).map(|(id, lease)| {
                let keys = lease.keys.iter().map(<[u8]>::to_vec).collect();
                (id.0, lease.ttl_s, lease.left_ms, keys)
            });
            let expected = self.oracle.leases.iter();
            let expected =
                expected.map(|(&id, it)| (id, it.ttl_s, it.left_ms, self.oracle.keys_of(id)));
            assert!(leases.eq(expected), "{:?}", self.oracle.leases);
        }
        assert_eq!(self.stores[0].state_hash(), self.stores[1].state_hash());
        self.fold(generator);
    }

    /// Replays the store's changes, and checks each against the model and the preceding state.
    fn fold(&mut self, generator: &mut Generator<'a>) {
        let reader = self.stores[generator.below(2) as usize].reader();
        let (until, keys) = &mut self.folded;
        if *until < self.oracle.oldest {
            assert!(*until + 1 >= self.oracle.oldest || reader.changes(Revision(*until)).is_none());
            (*until, *keys) = (self.oracle.oldest, self.oracle.keys_at(self.oracle.oldest));
        }
        let mut changes = reader.changes(Revision(*until + 1)).expect("the revision is readable");
        for expected in self.oracle.changes.iter().filter(|change| change.revision > *until) {
            let change = changes.next().expect("every change is reported");
            assert_eq!((change.revision().0, change.key()), (expected.revision, &expected.key[..]));
            assert_eq!(change.prev_value().map(value), keys.remove(change.key()));
            assert_eq!(change.value().map(value), expected.value);
            keys.extend(change.value().map(|now| (change.key().to_vec(), value(now))));
        }
        assert!(changes.next().is_none());
        *until = self.oracle.revision;
        assert_eq!(*keys, self.oracle.keys);
    }

    /// Compacts the memory of one store, and restarts the other from a snapshot.
    fn restart(&mut self) {
        let [kept, restarted] = &mut self.stores;
        match kept.revision().0 % 8 {
            0 => _ = kept.adopt(compacted(merge_all(kept))),
            _ => compact_round(kept),
        }
        self.shards = self.shards.max(kept.shards());
        if restarted.revision().0 % 2 == 0 {
            compact_round(restarted);
        }
        let info = save(restarted, &self.dir);
        *restarted = Store::load(&self.dir, &info.path, OPTIONS).unwrap().0;
        self.dir.retain(2).unwrap();
    }
}

fn value(found: Versioned<'_>) -> Value {
    Value {
        bytes: found.value.to_vec(),
        revision: found.revision.0,
        created: found.create_revision.0,
        version: found.version,
        lease: found.lease,
    }
}

fn are_rows(reader: &Reader, at: u64, expected: &State) -> bool {
    let rows: Vec<_> = reader.scan(Range::ALL, Revision(at)).collect();
    let found = |key: &Key| reader.get(key, Revision(at)).map(value);
    rows.len() == expected.len()
        && rows.iter().zip(expected).all(|(row, (key, value))| is_row(row, key, value))
        && expected.iter().all(|(key, value)| found(key).as_ref() == Some(value))
}

fn is_row(row: &Row<'_>, key: &[u8], expected: &Value) -> bool {
    row.key == key && value(row.versioned()) == *expected
}

fn is_expected((result, wanted): (&StepResult<'_>, &Expected)) -> bool {
    let are = |rows: &[Row<'_>], expected: &[(Key, Value)]| {
        let mut pairs = rows.iter().zip(expected);
        rows.len() == expected.len() && pairs.all(|(row, (key, value))| is_row(row, key, value))
    };
    match (result, wanted) {
        (StepResult::If(holds), Expected::If(expected)) => holds == expected,
        (StepResult::Put(old), Expected::Put(expected)) => are(old.as_slice(), expected.as_slice()),
        (StepResult::Deleted(count, rows), Expected::Deleted(expected, wanted)) => {
            count == expected && are(rows, wanted)
        }
        (StepResult::Rows(rows), Expected::Rows { rows: wanted, count, more, .. }) => {
            are(&rows.rows, wanted) && (rows.count, rows.more) == (*count, *more)
        }
        _ => false,
    }
}
