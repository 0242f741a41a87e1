//! Tests of sessions: exactly-once writes in any order, expiry, eviction and limits.

use super::{Client, OPTIONS, OWNER, Random, apply, next, open, open_as, write};
use crate::proto::command::{Command, Op, Outcome, Principal, SessionId};
use crate::proto::limits::{
    OUTCOMES_MAX, OUTCOMES_PER_PRINCIPAL_MAX, SESSION_IDLE_MS_MAX, SESSION_IN_FLIGHT_MAX,
    SESSIONS_MAX, SESSIONS_PER_PRINCIPAL_MAX,
};
use crate::raft::Index;
use crate::store::Store;
use crate::test_size::test_size;

const APPEND: Op<'static> = Op::Append { key: b"k", value: b"x" };

fn clock(store: &mut Store, now_ms: u64) {
    assert_eq!(apply(store, &Command::Clock { now_ms }), Outcome::Done);
}

#[test]
fn a_retried_append_applies_once() {
    let Client { mut store, session, .. } = Client::new();
    let first = write(&mut store, session, 1, 1, APPEND);
    assert_eq!(first, Outcome::Written { revision: 2, existed: false });
    assert_eq!(write(&mut store, session, 1, 1, APPEND), first);
    assert_eq!(store.value_bytes(b"k"), 1);
}

#[test]
fn sequence_numbers_may_arrive_in_any_order_and_rejections_are_cached() {
    let Client { mut store, session, .. } = Client::new();
    let invalid = Op::Delete { key: b"" };
    let outcomes = [5, 2, 9, 1, 7].map(|seq| (seq, write(&mut store, session, seq, 1, APPEND)));
    assert_eq!(write(&mut store, session, 3, 1, invalid.clone()), Outcome::KeyInvalid);
    for (seq, outcome) in outcomes {
        assert_eq!(write(&mut store, session, seq, 1, invalid.clone()), outcome);
    }
    assert_eq!(write(&mut store, session, 3, 1, APPEND), Outcome::KeyInvalid);
    assert_eq!(store.value_bytes(b"k"), 5);
}

#[test]
fn acknowledged_numbers_are_stale_and_the_floor_never_decreases() {
    let Client { mut store, session, .. } = Client::new();
    let third = write(&mut store, session, 3, 1, APPEND);
    write(&mut store, session, 1, 1, APPEND);
    assert_eq!(write(&mut store, session, 0, 0, APPEND), Outcome::SequenceStale);
    write(&mut store, session, 4, 3, APPEND);
    assert_eq!(write(&mut store, session, 1, 1, APPEND), Outcome::SequenceStale);
    assert_eq!(write(&mut store, session, 2, 0, APPEND), Outcome::SequenceStale);
    assert_eq!(write(&mut store, session, 3, 1, APPEND), third);
    assert_eq!(write(&mut store, session, 9, u64::MAX, APPEND), Outcome::SequenceStale);
    assert_eq!(store.value_bytes(b"k"), 3);
}

#[test]
fn a_full_session_rejects_writes_until_outcomes_are_acknowledged() {
    let Client { mut store, session, .. } = Client::new();
    let max = SESSION_IN_FLIGHT_MAX as u64;
    for seq in 1..=max {
        write(&mut store, session, seq, 1, APPEND);
    }
    assert_eq!(write(&mut store, session, max + 1, 1, APPEND), Outcome::SessionFull);
    assert!(matches!(write(&mut store, session, max, 1, APPEND), Outcome::Written { .. }));
    assert!(matches!(write(&mut store, session, max + 1, 2, APPEND), Outcome::Written { .. }));
    assert_eq!(store.value_bytes(b"k") as u64, max + 1);
}

#[test]
fn unknown_and_closed_sessions_change_nothing() {
    let Client { mut store, session, .. } = Client::new();
    assert_eq!(write(&mut store, SessionId(77), 1, 1, APPEND), Outcome::SessionUnknown);
    assert_eq!(apply(&mut store, &Command::CloseSession(session)), Outcome::Done);
    assert_eq!(apply(&mut store, &Command::CloseSession(session)), Outcome::Done);
    assert_eq!(write(&mut store, session, 1, 1, APPEND), Outcome::SessionUnknown);
    assert_eq!((store.keys(), store.sessions()), (0, 0));
}

#[test]
fn only_idle_sessions_expire_by_replicated_time() {
    let mut store = Store::new(OPTIONS).unwrap();
    clock(&mut store, 1000);
    let idle = open(&mut store);
    let used = open(&mut store);
    clock(&mut store, 1000 + SESSION_IDLE_MS_MAX - 1);
    clock(&mut store, 5);
    assert_eq!(store.time_ms(), 1000 + SESSION_IDLE_MS_MAX - 1);
    write(&mut store, used, 1, 1, APPEND);
    assert_eq!(store.sessions(), 2);
    clock(&mut store, 1000 + SESSION_IDLE_MS_MAX);
    assert_eq!(write(&mut store, idle, 1, 1, APPEND), Outcome::SessionUnknown);
    assert!(matches!(write(&mut store, used, 2, 1, APPEND), Outcome::Written { .. }));
    clock(&mut store, u64::MAX);
    assert_eq!(store.sessions(), 0);
}

#[test]
fn another_principal_cannot_affect_a_session() {
    let Client { mut store, session, .. } = Client::new();
    let thief = Principal(OWNER.0 + 1);
    let close = Command::CloseSession(session);
    let first = write(&mut store, session, 1, 1, APPEND);
    clock(&mut store, 1000);
    let steal = |store: &mut Store, seq, acked_below| {
        let command = Command::Write { session, seq, acked_below, op: APPEND };
        store.apply(next(store), thief, &command)
    };
    // Another principal can neither acknowledge the session's writes nor change its cached
    // outcomes, and cannot close the session.
    for (seq, acked_below) in [(1, 1), (2, 1), (2, 2), (u64::MAX, u64::MAX)] {
        assert_eq!(steal(&mut store, seq, acked_below), Outcome::SessionUnknown);
    }
    assert_eq!(store.apply(next(&store), thief, &close), Outcome::SessionUnknown);
    assert_eq!(write(&mut store, session, 1, 1, APPEND), first);
    assert!(matches!(write(&mut store, session, 2, 1, APPEND), Outcome::Written { .. }));
    assert_eq!(store.value_bytes(b"k"), 2);
    // Requests from another principal do not reset the session's idle time.
    clock(&mut store, SESSION_IDLE_MS_MAX);
    steal(&mut store, 3, 3);
    clock(&mut store, 1000 + SESSION_IDLE_MS_MAX);
    assert_eq!(store.sessions(), 0);
}

#[test]
fn the_first_clock_command_does_not_expire_earlier_sessions() {
    let Client { mut store, session, .. } = Client::new();
    let start_ms = 1_700_000_000_000;
    clock(&mut store, start_ms);
    clock(&mut store, start_ms + SESSION_IDLE_MS_MAX - 1);
    assert_eq!(store.sessions(), 1);
    assert!(matches!(write(&mut store, session, 1, 1, APPEND), Outcome::Written { .. }));
    let idle = open(&mut store);
    clock(&mut store, start_ms + SESSION_IDLE_MS_MAX);
    assert_eq!(store.sessions(), 2);
    clock(&mut store, start_ms + 3 * SESSION_IDLE_MS_MAX);
    assert_eq!(write(&mut store, idle, 1, 1, APPEND), Outcome::SessionUnknown);
}

#[test]
fn the_state_hash_covers_the_owner() {
    let run = |owner| {
        let mut store = Store::new(OPTIONS).unwrap();
        open_as(&mut store, owner);
        store.state_hash()
    };
    assert_ne!(run(OWNER), run(Principal(OWNER.0 + 1)));
}

#[test]
fn the_per_principal_limit_evicts_the_least_recently_used_session() {
    let mut store = Store::new(OPTIONS).unwrap();
    let other = Principal(OWNER.0 + 1);
    let others = open_as(&mut store, other);
    let first: Vec<_> = (0..SESSIONS_PER_PRINCIPAL_MAX).map(|_| open(&mut store)).collect();
    write(&mut store, first[0], 1, 1, APPEND);
    write(&mut store, first[2], 1, 1, APPEND);
    open(&mut store);
    open(&mut store);
    assert_eq!(store.sessions(), SESSIONS_PER_PRINCIPAL_MAX + 1);
    for (index, ended) in [(0, false), (1, true), (2, false), (3, true), (4, false)] {
        let outcome = write(&mut store, first[index], 2, 1, APPEND);
        assert_eq!(outcome == Outcome::SessionUnknown, ended, "session {index}");
    }
    // Opening many more sessions evicts none of another principal's, even an idle one.
    for _ in 0..SESSIONS_MAX {
        open(&mut store);
    }
    let command = Command::Write { session: others, seq: 1, acked_below: 1, op: APPEND };
    let outcome = store.apply(next(&store), other, &command);
    assert!(matches!(outcome, Outcome::Written { .. }), "{outcome:?}");
    assert_eq!(store.sessions(), SESSIONS_PER_PRINCIPAL_MAX + 1);
    // Closing a session frees its slot.
    let newest = open(&mut store);
    apply(&mut store, &Command::CloseSession(newest));
    open(&mut store);
    assert_eq!(store.sessions(), SESSIONS_PER_PRINCIPAL_MAX + 1);
}

#[test]
fn the_global_limit_evicts_from_the_principal_with_most_sessions() {
    let mut store = Store::new(OPTIONS).unwrap();
    let few = open_as(&mut store, Principal(1));
    let many = (SESSIONS_MAX / SESSIONS_PER_PRINCIPAL_MAX) as u64;
    for principal in 2..2 + many {
        for _ in 0..SESSIONS_PER_PRINCIPAL_MAX - usize::from(principal == 2) {
            open_as(&mut store, Principal(principal));
        }
    }
    assert_eq!(store.sessions(), SESSIONS_MAX);
    // Each new session evicts a session of a principal that has many, even as those open more.
    let late: Vec<_> = (100..110).map(|owner| open_as(&mut store, Principal(owner))).collect();
    for principal in 2..2 + many {
        for _ in 0..100 {
            open_as(&mut store, Principal(principal));
        }
    }
    assert_eq!(store.sessions(), SESSIONS_MAX);
    for (owner, session) in (100..).zip(late).chain([(1, few)]) {
        let command = Command::Write { session, seq: 1, acked_below: 1, op: APPEND };
        let outcome = store.apply(next(&store), Principal(owner), &command);
        assert!(matches!(outcome, Outcome::Written { .. }), "{owner}: {outcome:?}");
    }
}

/// Fills sessions of `owner` with unacknowledged outcomes up to the limit, and returns their count.
fn fill(store: &mut Store, owner: Principal) -> usize {
    let mut count = 0;
    for _ in 0..=OUTCOMES_PER_PRINCIPAL_MAX / SESSION_IN_FLIGHT_MAX {
        let session = open_as(store, owner);
        for seq in 1..=SESSION_IN_FLIGHT_MAX as u64 {
            let op = Op::Delete { key: b"k" };
            let command = Command::Write { session, seq, acked_below: 1, op };
            match store.apply(next(store), owner, &command) {
                Outcome::Written { .. } => count += 1,
                Outcome::SessionFull => return count,
                other => panic!("{other:?}"),
            }
        }
    }
    panic!("no limit was reached after {count} unacknowledged outcomes")
}

#[test]
fn unacknowledged_outcomes_are_limited_per_principal_and_in_total() {
    let mut store = Store::new(OPTIONS).unwrap();
    assert_eq!(store.metadata_bytes(), 0);
    let principals = (OUTCOMES_MAX / OUTCOMES_PER_PRINCIPAL_MAX) as u64;
    for principal in 1..=principals {
        assert_eq!(fill(&mut store, Principal(principal)), OUTCOMES_PER_PRINCIPAL_MAX);
    }
    let bytes = store.metadata_bytes();
    assert!(bytes >= (OUTCOMES_MAX * size_of::<(u64, Outcome)>()) as u64, "{bytes} bytes");
    // Another principal still gets its fair share, but no more.
    let late = Principal(principals + 1);
    assert_eq!(fill(&mut store, late), OUTCOMES_MAX.div_ceil(principals as usize + 1));
    // Outcomes of expired sessions no longer count toward the limits.
    clock(&mut store, 1000);
    clock(&mut store, 1000 + SESSION_IDLE_MS_MAX);
    assert_eq!((store.sessions(), store.metadata_bytes()), (0, 0));
    assert_eq!(fill(&mut store, late), OUTCOMES_PER_PRINCIPAL_MAX);
}

#[test]
fn acknowledging_outcomes_frees_capacity_for_their_owner() {
    let mut store = Store::new(OPTIONS).unwrap();
    let first = open(&mut store);
    write(&mut store, first, 1, 1, APPEND);
    let empty = store.metadata_bytes();
    fill(&mut store, OWNER);
    assert_eq!(write(&mut store, first, 2, 1, APPEND), Outcome::SessionFull);
    assert!(matches!(write(&mut store, first, 2, 2, APPEND), Outcome::Written { .. }));
    assert!(store.metadata_bytes() > empty);
}

/// Compares the incrementally maintained counters with those recomputed after a restart.
#[test]
fn incremental_counters_match_a_recount() {
    let mut store = Store::new(OPTIONS).unwrap();
    let mut random = Random(9);
    let mut sessions = vec![SessionId(1)];
    for step in 0..test_size(5000, 20_000_u64) {
        let owner = Principal(1 + random.below(3));
        let session = sessions[random.below(sessions.len() as u64) as usize];
        let seq = random.below(40);
        let command = match random.below(30) {
            0 => Command::OpenSession,
            1 => Command::CloseSession(session),
            2 if step % 50 == 0 => Command::Clock { now_ms: step * SESSION_IDLE_MS_MAX / 5000 },
            _ => Command::Write { session, seq, acked_below: seq / 2, op: APPEND },
        };
        let outcome = store.apply(next(&store), owner, &command);
        if let Outcome::SessionOpened(session) = outcome {
            sessions.push(session);
            sessions.drain(..sessions.len().saturating_sub(20));
        }
        if step % 100 == 0 {
            let again = store.sessions_reloaded();
            assert_eq!(again, (store.sessions(), store.metadata_bytes()), "step {step}");
        }
    }
    assert!(store.sessions() > 3);
}

#[test]
#[should_panic(expected = "entry 1 is not after applied index 1")]
fn an_index_is_applied_once() {
    let Client { mut store, .. } = Client::new();
    store.apply(Index(1), OWNER, &Command::OpenSession);
}
