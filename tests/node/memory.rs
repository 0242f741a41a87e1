//! The store stays within `store_max` while it is emptied, replayed or replicated.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use harness::test_size;
use quicraft::node::{MemoryLimits, ReaderEviction};
use quicraft::proto::client::Refusal;
use quicraft::proto::command::{Command, Op, Outcome, SessionId};
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{NewLease, NewValue, Step, Txn};

use crate::cluster::Cluster;
use crate::responses::Response;

const STORE_MAX: u64 = 1 << 20;

/// A client of the leader.
struct Writer {
    leader: usize,
    session: SessionId,
    seq: u64,
}

impl Writer {
    fn new(cluster: &mut Cluster) -> Writer {
        let leader = cluster.elect();
        Writer { leader, session: cluster.open_session(leader), seq: 0 }
    }

    /// Writes, and retries for a simulated minute while the leader is busy.
    fn write(&mut self, cluster: &mut Cluster, op: Op<'_>) -> Result<Outcome, Refusal> {
        self.seq += 1;
        let Writer { leader, session, seq } = *self;
        let command = Command::Write { session, seq, acked_below: seq, op };
        for _ in 0..600 {
            let request = cluster.send_write(leader, &command);
            match cluster.wait(leader, request) {
                Response::Outcome(outcome) => return Ok(outcome),
                Response::Refused(Refusal::Busy { .. }) => cluster.now_ms += 100,
                Response::Refused(refusal) => return Err(refusal),
                other => panic!("{other:?}"),
            }
            cluster.run(10);
        }
        panic!("the leader stays busy");
    }

    /// Writes 100 keys at a time, until the store is full or holds `keys` keys.
    fn fill(&mut self, cluster: &mut Cluster, keys: usize) {
        for first in (0..keys).step_by(100) {
            let keys: Vec<_> = (first..first + 100).map(|key| format!("k{key:06}")).collect();
            let steps = keys.iter().map(|key| put(key, NewValue::Set(b"v"))).collect();
            if let Err(refusal) = self.write(cluster, Op::Transact(Txn { steps })) {
                return assert_eq!(refusal, Refusal::NoSpace);
            }
        }
    }

    fn delete(&mut self, cluster: &mut Cluster, end: &[u8]) -> Result<Outcome, Refusal> {
        let step = Step::Delete { keys: KeyRange::between(b"k", Some(end)), previous: false };
        self.write(cluster, Op::Transact(Txn { steps: vec![step] }))
    }

    /// Writes several times `STORE_MAX` to keys that fill half of the store.
    fn overwrite(&mut self, cluster: &mut Cluster) {
        for number in 0..test_size(300, 1000) {
            let key = format!("k{}", number % 50);
            self.write(cluster, Op::Put { key: key.as_bytes(), value: &[7; 10_000] }).unwrap();
        }
    }
}

fn put<'a>(key: &'a str, value: NewValue<'a>) -> Step<'a> {
    Step::Put { key: key.as_bytes(), value, lease: NewLease::None, previous: false }
}

fn restart(cluster: &mut Cluster, node: usize) {
    cluster.crash(node);
    cluster.start(node);
}

#[test]
fn deleting_a_full_store_of_tiny_keys_does_not_exceed_its_limit() {
    let mut cluster = Cluster::with_limits(3, u64::MAX, STORE_MAX);
    let mut writer = Writer::new(&mut cluster);
    writer.fill(&mut cluster, usize::MAX);
    let full = cluster.store_bytes_peak;
    writer.delete(&mut cluster, b"l").unwrap();
    (0..3).for_each(|node| restart(&mut cluster, node));
    let mut writer = Writer::new(&mut cluster);
    assert!(cluster.store_bytes_peak <= full + STORE_MAX / 16, "{}", cluster.store_bytes_peak);
    writer.write(&mut cluster, Op::Put { key: b"new", value: b"1" }).unwrap();
    assert_eq!(cluster.status(writer.leader).keys, 1);
}

#[test]
fn replaying_overwrites_stays_within_the_limit() {
    let mut cluster = Cluster::with_limits(1, u64::MAX, STORE_MAX);
    Writer::new(&mut cluster).overwrite(&mut cluster);
    let before = cluster.status(0);
    assert_eq!(before.snapshot_index, 0, "the whole WAL is replayed");
    restart(&mut cluster, 0);
    cluster.run(500);
    assert_eq!(cluster.status(0).revision, before.revision);
    assert!(cluster.store_bytes_peak <= STORE_MAX / 8 * 9, "{}", cluster.store_bytes_peak);
}

#[test]
fn a_follower_whose_compaction_is_slow_waits_for_it() {
    let mut cluster = Cluster::with_limits(3, u64::MAX, STORE_MAX);
    let mut writer = Writer::new(&mut cluster);
    let follower = (writer.leader + 1) % 3;
    cluster.delayed_compactions = Some((follower, Vec::new()));
    writer.overwrite(&mut cluster);
    assert!(cluster.status(follower).revision < cluster.status(writer.leader).revision);
    let (_, compacted) = cluster.delayed_compactions.take().unwrap();
    cluster.cells[follower].input.compacted.extend(compacted);
    cluster.run(500);
    cluster.expect_equal_states();
    assert!(cluster.store_bytes_peak <= STORE_MAX / 8 * 9, "{}", cluster.store_bytes_peak);
}

#[test]
fn a_store_above_a_lowered_limit_opens_and_is_emptied_in_ranges_that_fit() {
    let mut cluster = Cluster::with_limits(1, u64::MAX, 64 * STORE_MAX);
    Writer::new(&mut cluster).fill(&mut cluster, 40_000);
    cluster.store_bytes_max = STORE_MAX;
    cluster.memory = MemoryLimits { deleting_bytes_max: 2 * STORE_MAX, ..cluster.memory };
    restart(&mut cluster, 0);
    let mut writer = Writer::new(&mut cluster);
    assert_eq!(cluster.status(0).keys, 40_000);
    let new = Op::Put { key: b"new", value: b"1" };
    assert_eq!(writer.write(&mut cluster, new.clone()), Err(Refusal::NoSpace));
    assert!(matches!(writer.delete(&mut cluster, b"l"), Err(Refusal::Invalid { .. })));
    for end in ["k015000", "k030000", "k039999", "l"] {
        writer.delete(&mut cluster, end.as_bytes()).unwrap();
    }
    writer.write(&mut cluster, new).unwrap();
}

#[test]
fn many_deleted_keys_are_removed_although_they_use_little_memory() {
    let mut cluster = Cluster::with_limits(1, u64::MAX, 64 * STORE_MAX);
    let mut writer = Writer::new(&mut cluster);
    writer.fill(&mut cluster, 10_100);
    writer.delete(&mut cluster, b"l").unwrap();
    writer.write(&mut cluster, Op::Put { key: b"a", value: b"1" }).unwrap();
    let scan_is_long = |cluster: &Cluster| {
        cluster.cells[0].running.as_ref().unwrap().0.reader().has_many([KeyRange::ALL], 1000)
    };
    assert!(scan_is_long(&cluster));
    let revision = cluster.status(0).revision;
    writer.write(&mut cluster, Op::Compact { revision }).unwrap();
    cluster.run(3100);
    assert!(!scan_is_long(&cluster));
}

#[test]
fn one_transaction_cannot_multiply_the_store() {
    let mut cluster = Cluster::with_limits(1, u64::MAX, 8 * STORE_MAX);
    let mut writer = Writer::new(&mut cluster);
    let keys: Vec<_> = (0..14).map(|key| format!("k{key}")).collect();
    for key in &keys {
        writer.write(&mut cluster, Op::Put { key: key.as_bytes(), value: &[7; 500_000] }).unwrap();
    }
    let steps = keys.iter().map(|key| put(key, NewValue::Keep)).collect();
    assert_eq!(writer.write(&mut cluster, Op::Transact(Txn { steps })), Err(Refusal::NoSpace));
}

#[test]
fn memory_that_a_reader_holds_is_not_reused() {
    let mut cluster = Cluster::with_limits(1, u64::MAX, STORE_MAX);
    let mut writer = Writer::new(&mut cluster);
    writer.fill(&mut cluster, usize::MAX);
    let reader = cluster.cells[0].running.as_ref().unwrap().0.reader();
    writer.delete(&mut cluster, b"l").unwrap();
    writer.write(&mut cluster, Op::Put { key: b"a", value: &[7; 300_000] }).unwrap();
    let eviction =
        |cluster: &Cluster| cluster.cells[0].running.as_ref().unwrap().0.stats().reader_eviction;
    cluster.now_ms += 2000;
    cluster.run(200);
    assert_eq!(eviction(&cluster), ReaderEviction::None, "no write is waiting for the memory yet");
    let op = Op::Put { key: b"b", value: b"1" };
    let command = Command::WriteOnce { id: 1, since_index: u64::MAX >> 1, op: op.clone() };
    let request = cluster.send_write(0, &command);
    assert_eq!(cluster.wait(0, request), Response::Refused(Refusal::BUSY));
    cluster.run(50);
    assert_eq!(eviction(&cluster), ReaderEviction::Stalled);
    cluster.run(250);
    assert_eq!(eviction(&cluster), ReaderEviction::All);
    drop(reader);
    writer.write(&mut cluster, op).unwrap();
    cluster.run(1);
    assert_eq!(eviction(&cluster), ReaderEviction::None);
}

#[test]
fn many_short_entries_trigger_a_snapshot() {
    let mut cluster = Cluster::new(1);
    cluster.memory.snapshot_entries = 100;
    restart(&mut cluster, 0);
    let mut writer = Writer::new(&mut cluster);
    for _ in 0..350 {
        writer.write(&mut cluster, Op::Put { key: b"k", value: b"v" }).unwrap();
    }
    assert!(cluster.status(0).snapshot_index >= 300);
}
