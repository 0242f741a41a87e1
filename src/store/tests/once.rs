//! Tests that sessionless writes are applied at most once, whenever they arrive.

use std::collections::BTreeMap;

use super::history::{dir, meta};
use super::{Client, OPTIONS, OWNER, Random, apply, next};
use crate::proto::command::{Command, Op, Outcome, Principal};
use crate::proto::limits::{ONCE_MAX, ONCE_PER_PRINCIPAL_MAX, ONCE_RETENTION_MS};
use crate::store::{Pace, Store};

const APPEND: Op<'static> = Op::Append { key: b"k", value: b"x" };

fn send(store: &mut Store, owner: Principal, id: u64, since_index: u64) -> Outcome {
    store.apply(next(store), owner, &Command::WriteOnce { id, since_index, op: APPEND })
}

/// Applies one no-op write per ID, which caches an outcome but uses no arena space.
fn flood(store: &mut Store, owner: Principal, ids: std::ops::Range<u64>) {
    for id in ids {
        let command = Command::WriteOnce { id, since_index: 0, op: Op::Delete { key: b"none" } };
        store.apply(next(store), owner, &command);
    }
}

fn advance_time(store: &mut Store, ms: u64) {
    let now_ms = store.time_ms() + ms;
    apply(store, &Command::Clock { now_ms });
}

/// Saves a snapshot and loads a new store from it.
fn restarted(store: &mut Store) -> Store {
    let dir = dir();
    let meta = meta(store.applied_index());
    let info = store.checkpoint().write(&dir, &meta, &Pace::default(), &mut || ()).unwrap();
    Store::load(&dir, &info.path, OPTIONS).unwrap().0
}

#[test]
fn a_write_that_is_sent_again_applies_once_and_costs_one_entry() {
    let mut store = Store::new(OPTIONS).unwrap();
    advance_time(&mut store, 1000);
    let first = send(&mut store, OWNER, 7, 1);
    assert_eq!(first, Outcome::Written { revision: 2, existed: false });
    assert_eq!((store.applied_index().0, store.sessions()), (2, 0));
    assert_eq!(send(&mut store, OWNER, 7, 1), first);
    // Write IDs are scoped to their owner.
    assert_ne!(send(&mut store, Principal(OWNER.0 + 1), 7, 1), first);
    assert_eq!(send(&mut restarted(&mut store), OWNER, 7, 1), first);
    advance_time(&mut store, ONCE_RETENTION_MS - 1);
    assert_eq!(send(&mut store, OWNER, 7, 1), first);
    advance_time(&mut store, 1);
    for store in [&mut restarted(&mut store), &mut store] {
        assert_eq!(send(store, OWNER, 7, 1), Outcome::SessionUnknown);
        assert_eq!(store.value_bytes(b"k"), 2);
        // A write first sent after the expired writes is accepted as new.
        let since_index = store.applied_index().0;
        assert!(matches!(
            send(store, OWNER, 8, since_index),
            Outcome::Written { existed: true, .. }
        ));
    }
}

#[test]
fn the_first_clock_command_does_not_expire_earlier_writes() {
    let mut store = Store::new(OPTIONS).unwrap();
    let first = send(&mut store, OWNER, 7, 0);
    advance_time(&mut store, 1_700_000_000_000);
    assert_eq!(send(&mut store, OWNER, 7, 0), first);
}

#[test]
fn excess_writes_are_rejected_without_evicting_sessions_or_outcomes() {
    let Client { mut store, session, .. } = Client::new();
    let other = Principal(OWNER.0 + 1);
    let first = send(&mut store, OWNER, 0, 0);
    flood(&mut store, OWNER, 1..ONCE_PER_PRINCIPAL_MAX as u64);
    assert_eq!(store.once.len(), ONCE_PER_PRINCIPAL_MAX);
    assert_eq!(send(&mut store, OWNER, u64::MAX, 0), Outcome::SessionFull);
    assert_eq!(send(&mut store, OWNER, 0, 0), first);
    assert!(matches!(super::write(&mut store, session, 1, 1, APPEND), Outcome::Written { .. }));
    assert!(matches!(send(&mut store, other, 0, 0), Outcome::Written { .. }));
    // The total is also limited, but principals with few cached writes are still served.
    for owner in 100..110 {
        flood(&mut store, Principal(owner), 0..ONCE_PER_PRINCIPAL_MAX as u64);
    }
    assert_eq!(send(&mut store, Principal(100), u64::MAX, 0), Outcome::SessionFull);
    assert!(matches!(send(&mut store, other, 1, 0), Outcome::Written { .. }));
    assert!(store.once.len() < 2 * ONCE_MAX);
    advance_time(&mut store, 1000);
    advance_time(&mut store, ONCE_RETENTION_MS);
    assert_eq!(store.once.len(), 0);
}

/// A write that its client resends at random times, regardless of the response.
struct Sent {
    owner: Principal,
    id: u64,
    since_index: u64,
    outcome: Option<Outcome>,
}

#[test]
fn no_write_is_applied_twice_however_late_and_often_it_comes() {
    let mut store = Store::new(OPTIONS).unwrap();
    let mut random = Random(17);
    let mut sent: Vec<Sent> = Vec::new();
    let mut applied = BTreeMap::<Vec<u8>, u64>::new();
    let (mut refused, mut repeated) = (0, 0);
    for step in 0..60_000_u64 {
        match random.below(20) {
            0 => {
                let ms = random.below(4000);
                advance_time(&mut store, ms);
            }
            1 if step % 100 == 0 => store = restarted(&mut store),
            2..=6 => {
                let since_index = store.applied_index().0.saturating_sub(random.below(30));
                let owner = Principal(1 + random.below(3));
                let id = random.below(1 << 30);
                sent.push(Sent { owner, id, since_index, outcome: None });
            }
            _ => {}
        }
        let newest = sent.len().min(3000) as u64;
        let Some(index) = (sent.len() as u64).checked_sub(1 + random.below(newest.max(1))) else {
            continue;
        };
        let Sent { owner, id, since_index, outcome } = &mut sent[index as usize];
        let key = [owner.0.to_le_bytes(), id.to_le_bytes()].concat();
        let op = Op::Append { key: &key, value: b"x" };
        let command = Command::WriteOnce { id: *id, since_index: *since_index, op };
        let index = store.applied_index().next();
        let before = store.revision();
        let found = store.apply(index, *owner, &command);
        if store.revision() > before {
            *applied.entry(key).or_default() += 1;
        }
        match (&outcome, found) {
            (_, Outcome::SessionUnknown) => refused += 1,
            (Some(first), found) => {
                assert_eq!(found, *first);
                repeated += 1;
            }
            (None, Outcome::Written { .. }) => *outcome = Some(found),
            (None, other) => panic!("{other:?}"),
        }
    }
    assert!(applied.values().all(|count| *count == 1));
    assert!(applied.len() > 1000 && refused > 1000 && repeated > 1000, "{refused}, {repeated}");
}
