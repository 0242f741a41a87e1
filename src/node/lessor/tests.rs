use std::collections::BTreeMap;

use serde_bytes::ByteBuf;

use super::*;
use crate::proto::command::{Op, Principal};
use crate::proto::migration::{MigrationOp, Record, Runner};
use crate::proto::txn::{NewLease, NewValue, Step, Txn};
use crate::store::Options;
use crate::test_size::test_size;

/// A simulated cluster that commits immediately. Its successive leaders share one store.
struct Cluster {
    store: Store,
    lessor: Lessor,
    now_ms: u64,
    entries: usize,
    slice_leases: usize,
}

impl Cluster {
    fn new() -> Cluster {
        let options = Options::new(64 << 20, 1);
        let store = Store::new(options).unwrap();
        let lessor = Lessor::default();
        let mut cluster =
            Cluster { store, lessor, now_ms: 1000, entries: 0, slice_leases: usize::MAX };
        cluster.turn();
        cluster
    }

    fn apply(&mut self, command: &Command<'_>) -> Outcome {
        self.entries += 1;
        let owner = Principal(u64::from(!command.is_internal()));
        let outcome = self.store.apply(self.store.applied_index().next(), owner, command);
        self.lessor.follow(true, &mut self.store);
        self.lessor.inherit_slice(&self.store, self.slice_leases);
        outcome
    }

    fn write(&mut self, op: Op<'_>) -> Outcome {
        let id = self.store.applied_index().0;
        self.apply(&Command::WriteOnce { id, since_index: id, op })
    }

    /// Grants a lease and attaches `keys` keys to it.
    fn grant(&mut self, id: u64, ttl_s: u64, keys: u64) {
        let granted = self.write(Op::GrantLease { id: LeaseId(id), ttl_s });
        assert!(matches!(granted, Outcome::LeaseGranted { .. }), "{granted:?}");
        for key in 0..keys {
            let key = format!("{id}/{key}").into_bytes();
            let value = NewValue::Set(b"");
            let lease = NewLease::Attach(LeaseId(id));
            let steps = vec![Step::Put { key: &key, value, lease, previous: false }];
            self.write(Op::Transact(Txn { steps }));
        }
    }

    fn turn(&mut self) -> Vec<Command<'static>> {
        self.lessor.set_now(self.now_ms, NO_ENTRIES);
        self.lessor.follow(true, &mut self.store);
        self.lessor.inherit_slice(&self.store, self.slice_leases);
        let due = self.lessor.due(&self.store, &BTreeSet::new());
        due.iter().for_each(|command| self.lessor.proposed(command, true));
        due.iter().for_each(|command| _ = self.apply(command));
        due
    }

    fn pass(&mut self, ms: u64) -> Vec<Command<'static>> {
        self.now_ms += ms;
        self.turn()
    }

    /// Elects a new leader after `gap_ms`, which knows only what is in the log.
    fn elect(&mut self, gap_ms: u64) {
        self.now_ms += gap_ms;
        self.lessor = Lessor::default();
        self.turn();
    }

    fn left_ms(&self, id: u64) -> Option<u64> {
        self.lessor.left_ms(LeaseId(id), self.store.lease(LeaseId(id))?)
    }

    /// Sends a keep-alive. Returns whether the lease was renewed.
    fn renew(&mut self, id: u64) -> bool {
        match self.lessor.renew(LeaseId(id), &self.store) {
            Renewal::Done { .. } => true,
            Renewal::Logged => {
                let renewed = self.apply(&Command::RenewLease { id: LeaseId(id) });
                matches!(renewed, Outcome::LeaseGranted { .. })
            }
            Renewal::Unknown => false,
        }
    }
}

#[test]
fn a_keep_alive_does_not_shorten_the_grace_period_of_a_takeover() {
    let mut cluster = Cluster::new();
    cluster.grant(1, 5, 0);
    cluster.apply(&Command::CheckpointLeases { left_ms: vec![(LeaseId(1), 7000)] });
    cluster.elect(0);
    for left_ms in [6200, 5400, 5000] {
        cluster.pass(800);
        assert!(cluster.renew(1));
        assert_eq!(cluster.left_ms(1), Some(left_ms));
    }
}

#[test]
fn a_lease_expires_right_after_its_ttl_with_all_its_keys() {
    let mut cluster = Cluster::new();
    cluster.grant(1, 5, 3);
    let before = cluster.store.revision();
    assert!(cluster.pass(5000).is_empty(), "clocks round down, so time may remain");
    assert!(cluster.renew(1) && cluster.pass(5000).is_empty());
    assert_eq!(cluster.left_ms(1), Some(0));
    cluster.pass(1);
    assert_eq!((cluster.store.leases(), cluster.store.keys()), (0, 0));
    assert_eq!(cluster.store.revision(), before.next(), "all keys are deleted in one revision");
    assert!(!cluster.renew(1));
    assert!(cluster.lessor.leases.is_empty() && cluster.lessor.checks.is_empty());
}

#[test]
fn the_timers_stop_while_an_entry_waits_up_to_a_limit() {
    for step_ms in [1, 7, 40_000] {
        let mut cluster = Cluster::new();
        cluster.grant(1, 50, 0);
        let mut wait = |ms: u64| {
            let end_ms = cluster.now_ms + ms;
            while cluster.now_ms < end_ms {
                cluster.now_ms = end_ms.min(cluster.now_ms + step_ms);
                cluster.lessor.set_now(cluster.now_ms, Index(7)..=Index(7 + cluster.now_ms));
            }
            cluster.lessor.leases[&LeaseId(1)].expires_ms - cluster.lessor.settled_ms()
        };
        assert_eq!(wait(30_000), 50_000);
        assert_eq!(wait(20_000), 30_000);

        // The timers then catch up at 1.5 times their speed.
        assert_eq!(cluster.pass(20_000), []);
        assert_eq!(cluster.pass(2), [Command::ExpireLeases { ids: vec![LeaseId(1)] }]);
    }
}

#[test]
fn a_steady_backlog_postpones_an_expiry_only_by_the_wait_of_one_entry() {
    for (backlog, command_ms) in [(4, 33), (16, 165), (500, 1)] {
        let mut cluster = Cluster::new();
        cluster.grant(1, 5, 0);
        let start_ms = cluster.now_ms;
        let mut first = Index(1);
        while !cluster.lessor.is_due() {
            cluster.now_ms += command_ms;
            cluster.lessor.set_now(cluster.now_ms, first..=first.plus(backlog - 1));
            first = first.next();
        }
        let late_ms = cluster.now_ms - start_ms - 5000;
        let wait_ms = backlog * command_ms;
        assert!((wait_ms..=wait_ms + command_ms + 10).contains(&late_ms), "{late_ms} ms late");
    }
}

/// A lease holder's view of its lease, and how late the expiry may be.
struct Holder {
    ttl_ms: u64,
    /// The time of the last acknowledged keep-alive.
    alive_ms: u64,
    late_ms: u64,
}

#[test]
fn leases_expire_neither_early_nor_late_across_leader_changes() {
    let mut cluster = Cluster::new();
    let mut seed = 3_u64;
    let mut below = |bound| {
        seed = seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        (seed >> 33) % bound
    };
    let mut holders = BTreeMap::<u64, Holder>::new();
    let (mut ended, mut logged) = (0, 0);
    let rounds = test_size(5000, 20_000);
    for round in 1..=rounds {
        let step_ms = below(1500);
        cluster.pass(step_ms);
        if below(200) == 0 {
            let gap_ms = below(3000);
            cluster.elect(gap_ms);
            holders.values_mut().for_each(|it| it.late_ms += LEASE_CHECKPOINT_MS + gap_ms + 1500);
        }
        let id = round;
        let now_ms = cluster.now_ms;
        match below(8) {
            0 => {
                let ttl_s = 2 + below(40) * below(40);
                cluster.grant(id, ttl_s, 0);
                let ttl_ms = ttl_s * 1000;
                holders.insert(id, Holder { ttl_ms, alive_ms: now_ms, late_ms: 1500 });
            }
            1..=5 if !holders.is_empty() => {
                let offset = below(holders.len() as u64) as usize;
                let (&id, holder) = holders.iter_mut().nth(offset).unwrap();
                let entries = cluster.entries;
                if cluster.renew(id) {
                    (holder.alive_ms, holder.late_ms) = (now_ms, 1500);
                }
                logged += cluster.entries - entries;
            }
            _ => {}
        }
        holders.retain(|&id, Holder { ttl_ms, alive_ms, late_ms }| {
            let silent_ms = now_ms - *alive_ms;
            let is_there = cluster.store.lease(LeaseId(id)).is_some();
            assert!(is_there || silent_ms > *ttl_ms, "{id} expired at {silent_ms} of {ttl_ms} ms");
            let last_ms = *ttl_ms + *late_ms;
            assert!(!is_there || silent_ms <= last_ms, "{id} is there after {silent_ms} ms");
            ended += u64::from(!is_there);
            is_there
        });
        assert_eq!(cluster.lessor.checks.len(), cluster.lessor.leases.len());
    }
    assert!(
        ended > rounds / 20 && logged as u64 > rounds / 400,
        "{ended} expired, {logged} renewals in the log"
    );
}

#[test]
fn the_remaining_ttl_survives_leader_changes() {
    let mut cluster = Cluster::new();
    cluster.grant(1, 3600, 0);
    let mut passed_ms = 0;
    while cluster.store.leases() > 0 {
        for _ in 0..300 {
            cluster.pass(1000);
        }
        cluster.elect(0);
        passed_ms += 300_000;
        assert!(passed_ms <= 2 * 3_600_000, "each leader restarts the full TTL");
    }
    assert!(passed_ms >= 3_600_000);
}

#[test]
fn a_new_leader_starts_the_timers_in_slices_and_serves_all_leases_meanwhile() {
    let mut cluster = Cluster::new();
    (1..=20).for_each(|id| cluster.grant(id, 5, 0));
    cluster.apply(&Command::CheckpointLeases { left_ms: vec![(LeaseId(19), 1000)] });
    cluster.slice_leases = 2;
    cluster.elect(0);
    assert_eq!(cluster.lessor.leases.len(), 2);

    assert_eq!((cluster.left_ms(19), cluster.left_ms(20)), (Some(1000), Some(5000)));
    assert!(cluster.renew(19) && cluster.renew(20));
    cluster.write(Op::RevokeLease { id: LeaseId(18) });
    cluster.grant(21, 5, 0);
    while cluster.lessor.is_inheriting() {
        let before = cluster.lessor.leases.len();
        cluster.turn();
        assert!(cluster.lessor.leases.len() <= before + 2);
    }
    assert_eq!((cluster.lessor.leases.len(), cluster.lessor.checks.len()), (20, 20));

    assert!(cluster.pass(5000).is_empty());
    cluster.pass(1);
    assert_eq!(cluster.store.leases(), 0);
}

#[test]
fn leases_expire_in_batches() {
    let mut cluster = Cluster::new();
    (1..=2500).for_each(|id| cluster.grant(id, 5, 0));
    let mut lots = vec![cluster.pass(5001)];
    lots.extend((0..2).map(|_| cluster.turn()));
    let sizes = lots.iter().flatten().map(|command| match command {
        Command::ExpireLeases { ids } => ids.len(),
        other => panic!("{other:?}"),
    });
    assert!(sizes.eq([1000, 1000, 500]));
    assert!(cluster.turn().is_empty() && cluster.store.leases() == 0);
    // Leases with many keys make the batches smaller.
    (1..=3).for_each(|id| cluster.grant(id, 5, BATCH_KEYS_MAX as u64 / 2));
    cluster.pass(5001);
    assert_eq!(cluster.store.leases(), 1);
    cluster.turn();
    assert_eq!((cluster.store.leases(), cluster.store.keys()), (0, 0));
}

#[test]
fn a_rejected_command_is_retried() {
    let mut cluster = Cluster::new();
    cluster.grant(1, 5, 0);
    cluster.lessor.set_now(cluster.now_ms + 5001, NO_ENTRIES);
    for _ in 0..3 {
        let due = cluster.lessor.due(&cluster.store, &BTreeSet::new());
        assert_eq!(due, [Command::ExpireLeases { ids: vec![LeaseId(1)] }]);
        cluster.lessor.proposed(&due[0], false);
    }
}

/// A lease is revoked and its ID granted again. While both entries are in the log but not yet
/// applied, the old lease's timer must not expire the new lease.
#[test]
fn an_expiry_does_not_hit_a_new_lease_with_the_same_id() {
    let mut cluster = Cluster::new();
    cluster.grant(1, 5, 0);
    cluster.lessor.set_now(cluster.now_ms + 5001, NO_ENTRIES);
    let granted = BTreeSet::from([LeaseId(1)]);
    assert!(cluster.lessor.due(&cluster.store, &granted).is_empty());
    cluster.write(Op::RevokeLease { id: LeaseId(1) });
    cluster.grant(1, 5, 0);
    cluster.now_ms += 5001;
    assert!(cluster.pass(4999).is_empty(), "the new lease has its full TTL");
    assert_eq!(cluster.pass(2).len(), 1);
}

#[test]
fn a_follower_renews_nothing() {
    let mut cluster = Cluster::new();
    cluster.grant(1, 5, 0);
    assert!(cluster.renew(1));
    cluster.lessor.follow(false, &mut cluster.store);
    assert_eq!(cluster.lessor.renew(LeaseId(1), &cluster.store), Renewal::Unknown);
    cluster.now_ms += 100_000;
    cluster.lessor.set_now(cluster.now_ms, NO_ENTRIES);
    assert!(cluster.lessor.due(&cluster.store, &BTreeSet::new()).is_empty());
}

#[test]
fn pages_of_keys_are_short_and_have_every_key_once() {
    let mut cluster = Cluster::new();
    cluster.grant(1, 5, 2500);
    let lease = cluster.store.lease(LeaseId(1)).unwrap();
    let mut all = Vec::new();
    let mut pages = 0;
    loop {
        let after = all.last().map_or(&[][..], |key: &ByteBuf| &key[..]);
        let LeaseReply::Keys { keys, more } = page_of_keys(lease, after) else { panic!("no keys") };
        all.extend(keys);
        pages += 1;
        if !more {
            break;
        }
    }
    assert!(all.iter().map(|key| &key[..]).eq(lease.keys.iter()));
    assert_eq!((all.len(), pages), (2500, 3));
}

#[test]
fn a_lease_does_not_expire_during_a_migration_and_then_has_its_full_ttl() {
    let mut cluster = Cluster::new();
    let runner = Runner { id: 1, attempt: 0 };
    let mut part = Vec::new();
    for record in [Record::Lease { id: LeaseId(7), ttl_s: 10 }, Record::Loading(false)] {
        crate::proto::encode(&record, &mut part);
    }
    let apply = MigrationOp::Apply { after: 1, records: 2, offset: 0, part: &part };
    for op in [MigrationOp::Begin { source: 1 }, apply] {
        assert_eq!(cluster.write(Op::Migrate { runner, op }), Outcome::Done);
    }
    assert_eq!(cluster.pass(3_600_000), []);
    cluster.elect(1000);
    assert_eq!(cluster.pass(3_600_000), []);
    let op = MigrationOp::Finish { revision: 1 };
    assert_eq!(cluster.write(Op::Migrate { runner, op }), Outcome::Done);
    assert_eq!(cluster.pass(10_000), []);
    assert_eq!(cluster.pass(1), [Command::ExpireLeases { ids: vec![LeaseId(7)] }]);
}

const NO_ENTRIES: RangeInclusive<Index> = Index(u64::MAX)..=Index(0);
