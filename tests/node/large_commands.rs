//! Commands whose work exceeds one turn of the event loop.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quicraft::node::{Node, RequestBody};
use quicraft::proto::client::Refusal;
use quicraft::proto::command::{Command, Op, Outcome};
use quicraft::proto::lease::{LeaseId, LeaseRequest};
use quicraft::proto::peer::FetchSnapshot;
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{Compare, NewLease, NewValue, Operand, Relation, Step, Txn};
use quicraft::store::Range;

use crate::cluster::Cluster;
use crate::responses::Response;

const SLICE_KEYS: usize = 4;
const KEYS: u64 = 100;
/// The lease of all keys.
const LARGE: LeaseId = LeaseId(1);
/// A lease without keys.
const OTHER: LeaseId = LeaseId(2);
const TTL_S: u64 = 30;
/// A short lease without keys.
const LOCK: LeaseId = LeaseId(3);
const LOCK_TTL_S: u64 = 5;
const LOCK_RENEWED: Response = Response::Outcome(Outcome::LeaseGranted { ttl_s: LOCK_TTL_S });
const UNKNOWN: Response = Response::Outcome(Outcome::LeaseUnknown);

/// Returns a cluster with both leases and the keys, and its leader.
fn filled(size: usize) -> (Cluster, usize) {
    let mut cluster = Cluster::new(size);
    cluster.slice_keys = SLICE_KEYS;
    for node in 0..size {
        cluster.crash(node);
        cluster.start(node);
    }
    let leader = cluster.elect();
    for id in [LARGE, OTHER] {
        cluster.once(leader, Op::GrantLease { id, ttl_s: TTL_S });
    }

    let keys: Vec<_> = (0..KEYS).map(|key| format!("k{key}").into_bytes()).collect();
    let (value, lease) = (NewValue::Set(b"v"), NewLease::Attach(LARGE));
    let steps = keys.iter().map(|key| Step::Put { key, value, lease, previous: false }).collect();
    cluster.once(leader, Op::Transact(Txn { steps }));
    cluster.expect_equal_states();
    (cluster, leader)
}

fn delete_all() -> Op<'static> {
    Op::Transact(Txn { steps: vec![Step::Delete { keys: KeyRange::ALL, previous: false }] })
}

impl Cluster {
    fn running_node(&self, at: usize) -> &Node {
        &self.cells[at].running.as_ref().unwrap().0
    }

    fn send_once(&mut self, node: usize, op: Op<'_>) -> u64 {
        let id = self.status(node).applied_index;
        self.send_write(node, &Command::WriteOnce { id, since_index: id, op })
    }

    /// Gives each node one turn at a time, until `is_done`.
    fn turns_until(&mut self, mut is_done: impl FnMut(&Cluster) -> bool) {
        for _ in 0..10 * KEYS {
            if is_done(self) {
                return;
            }
            (0..self.cells.len()).for_each(|node| self.turn(node));
        }
        panic!("the condition never holds");
    }

    /// Sends a write, and returns its request number when the leader has applied its first slice.
    fn start_applying(&mut self, leader: usize, op: Op<'_>) -> u64 {
        let request = self.send_once(leader, op);
        self.turns_until(|cluster| cluster.running_node(leader).has_unfinished_command());
        request
    }

    fn send_lease_request(&mut self, node: usize, request: LeaseRequest) -> u64 {
        self.send(node, RequestBody::Lease { request, client: None })
    }

    /// Grants the lease [`LOCK`].
    fn grant_lock(&mut self, leader: usize) {
        self.once(leader, Op::GrantLease { id: LOCK, ttl_s: LOCK_TTL_S });
    }

    fn keep_alive(&mut self, leader: usize, id: LeaseId) -> Response {
        let request = self.send_lease_request(leader, LeaseRequest::KeepAlive { id });
        self.wait(leader, request)
    }

    /// Lets each turn take `turn_ms`, until the request has a response.
    fn wait_slowly(&mut self, leader: usize, request: u64, turn_ms: u64) {
        while self.response(leader, request).is_none() {
            self.now_ms += turn_ms;
            (0..self.cells.len()).for_each(|node| self.turn(node));
        }
    }
}

#[test]
fn each_turn_deletes_a_slice_and_readers_see_all_keys_or_none() {
    for removal in [Some(delete_all()), Some(Op::RevokeLease { id: LARGE }), None] {
        let (mut cluster, leader) = filled(3);
        match removal {
            Some(op) => _ = cluster.send_once(leader, op),
            None => cluster.now_ms += (TTL_S + 1) * 1000,
        }

        let mut deleted = 0;
        cluster.turns_until(|cluster| {
            let node = cluster.running_node(leader);
            let before = std::mem::replace(&mut deleted, node.operations().deletes);
            assert!(deleted - before <= SLICE_KEYS as u64, "{before} to {deleted} in one turn");

            let view = node.read_view();
            let visible = view.reader.scan(Range::ALL, view.at).count() as u64;
            assert!(visible == KEYS || (visible, deleted) == (0, KEYS), "{visible} keys");
            visible == 0
        });
        cluster.expect_equal_states();
    }
}

#[test]
fn the_leases_of_deleted_keys_are_removed_in_slices() {
    let (mut cluster, leader) = filled(1);
    let keys: Vec<_> = (0..KEYS).map(|key| format!("ttl{key}").into_bytes()).collect();
    let steps = keys.iter().zip(10..).map(|(key, id)| {
        let lease = NewLease::Own { id: LeaseId(id), ttl_s: TTL_S };
        Step::Put { key, value: NewValue::Set(b"v"), lease, previous: false }
    });
    cluster.once(leader, Op::Transact(Txn { steps: steps.collect() }));
    cluster.send_once(leader, delete_all());

    let mut leases = KEYS + 2;
    cluster.turns_until(|cluster| {
        let before = std::mem::replace(&mut leases, cluster.status(leader).leases);
        assert!(before - leases <= SLICE_KEYS as u64, "{before} to {leases} in one turn");
        leases == 2
    });
}

#[test]
fn a_snapshot_is_taken_between_large_commands_that_follow_each_other() {
    let (mut cluster, leader) = filled(1);
    let keys: Vec<_> = (0..KEYS).map(|key| format!("n{key}").into_bytes()).collect();
    let (value, lease) = (NewValue::Set(b"v"), NewLease::None);
    let steps = keys.iter().map(|key| Step::Put { key, value, lease, previous: false }).collect();
    let first = cluster.status(leader).applied_index + 1;
    cluster.start_applying(leader, delete_all());
    let op = Op::Transact(Txn { steps });
    let second = cluster.send_write(leader, &Command::WriteOnce { id: 0, since_index: first, op });
    let want = FetchSnapshot { at_least: cluster.running_node(leader).applied().0 };
    cluster.send(leader, RequestBody::FetchSnapshot(want));

    cluster.turns_until(|cluster| cluster.running_node(leader).newest_snapshot().is_some());
    assert_eq!(cluster.response(leader, second), None);
    cluster.crash(leader);
    cluster.start(leader);
    cluster.elect();
    cluster.expect_equal_states();
    assert_eq!(cluster.status(leader).keys, KEYS);
    assert_eq!(cluster.get(leader, "k0"), Response::NotFound);
}

#[test]
fn a_stopping_node_finishes_its_command_before_the_last_snapshot() {
    let (mut cluster, leader) = filled(1);
    cluster.start_applying(leader, delete_all());
    let node = &mut cluster.cells[leader].running.as_mut().unwrap().0;
    node.last_checkpoint();
    assert!(!node.has_unfinished_command());
    assert_eq!(node.status().keys, 0);
}

#[test]
fn the_local_leases_are_not_listed_inside_a_command() {
    let (mut cluster, leader) = filled(1);
    let list = || RequestBody::LocalLeases { after: LeaseId::NONE };
    let revocation = cluster.start_applying(leader, Op::RevokeLease { id: LARGE });
    let inside = cluster.send(leader, list());
    assert_eq!(cluster.wait(leader, inside), Response::Refused(Refusal::BUSY));

    cluster.wait(leader, revocation);
    let after = cluster.send(leader, list());
    assert_eq!(cluster.wait(leader, after), Response::Other);
}

#[test]
fn the_keys_of_a_lease_are_not_listed_inside_a_command() {
    let (mut cluster, leader) = filled(3);
    cluster.send_once(leader, delete_all());
    let mut listings = Vec::new();
    for _ in 0..KEYS {
        for node in 0..3 {
            listings.push((node, cluster.send(node, RequestBody::LeaseKeys(LARGE))));
            cluster.turn(node);
        }
    }

    let whole = [Response::LeaseKeys(Some(KEYS as usize)), Response::LeaseKeys(Some(0))];
    for (node, listing) in listings {
        let response = cluster.wait(node, listing);
        assert!(whole.contains(&response), "{response:?}");
    }
}

#[test]
fn only_the_keep_alives_of_other_leases_overtake_a_command() {
    let (mut cluster, leader) = filled(3);
    let revocation = cluster.start_applying(leader, Op::RevokeLease { id: LARGE });
    let revoked = cluster.send_lease_request(leader, LeaseRequest::KeepAlive { id: LARGE });
    let listing = cluster.send_lease_request(leader, LeaseRequest::Show { id: OTHER });
    let other = cluster.send_lease_request(leader, LeaseRequest::KeepAlive { id: OTHER });

    cluster.turns_until(|cluster| cluster.response(leader, other).is_some());
    let renewed = Response::Outcome(Outcome::LeaseGranted { ttl_s: TTL_S });
    assert_eq!(cluster.response(leader, other), Some(renewed));
    for request in [revocation, revoked, listing] {
        assert_eq!(cluster.response(leader, request), None);
    }
    assert_eq!(cluster.wait(leader, revoked), UNKNOWN);
}

#[test]
fn the_keep_alives_of_unknown_and_expiring_leases_overtake_a_command() {
    let (mut cluster, leader) = filled(3);
    cluster.now_ms += (TTL_S + 1) * 1000;
    cluster.turns_until(|cluster| cluster.running_node(leader).has_unfinished_command());

    for id in [LeaseId(99), LARGE] {
        let request = cluster.send_lease_request(leader, LeaseRequest::KeepAlive { id });
        cluster.turns_until(|cluster| cluster.response(leader, request).is_some());
        assert_eq!(cluster.response(leader, request), Some(UNKNOWN));
        assert!(cluster.running_node(leader).has_unfinished_command(), "{id}");
    }
}

/// As on an etcd stream, the second keep-alive is read only after the response to the first.
#[test]
fn a_lease_survives_while_its_keep_alive_is_queued_behind_a_waiting_one() {
    let (mut cluster, leader) = filled(3);
    cluster.grant_lock(leader);
    let start_ms = cluster.now_ms;
    cluster.start_applying(leader, Op::RevokeLease { id: LARGE });

    let waiting = cluster.send_lease_request(leader, LeaseRequest::KeepAlive { id: LARGE });
    cluster.wait_slowly(leader, waiting, 400);
    assert!(cluster.now_ms - start_ms > LOCK_TTL_S * 1000);
    assert_eq!(cluster.keep_alive(leader, LOCK), LOCK_RENEWED);
}

#[test]
fn a_lease_survives_the_comparison_of_a_long_range() {
    let (mut cluster, leader) = filled(1);
    cluster.grant_lock(leader);
    let operand = Operand::Version(1);
    let compares = vec![Compare { keys: KeyRange::ALL, relation: Relation::Equal, operand }];
    let steps = vec![
        Step::If { compares, then: 1, otherwise: 0 },
        Step::Delete { keys: KeyRange::key(b"k0"), previous: false },
    ];
    let request = cluster.send_once(leader, Op::Transact(Txn { steps }));

    // The first job counts the range, and the second compares it.
    for job_ms in [0, 2 * LOCK_TTL_S * 1000] {
        cluster.delayed_reads = Some((leader, Vec::new()));
        cluster.turns_until(|cluster| !cluster.delayed_reads.as_ref().unwrap().1.is_empty());
        cluster.now_ms += job_ms;
        let (_, jobs) = cluster.delayed_reads.take().unwrap();
        cluster.cells[leader].input.value_reads.extend(jobs.into_iter().map(|job| job.run()));
    }
    cluster.wait(leader, request);
    assert_eq!(cluster.keep_alive(leader, LOCK), LOCK_RENEWED);
}

#[test]
fn a_lease_expires_during_a_continuous_series_of_large_commands() {
    let (mut cluster, leader) = filled(1);
    cluster.grant_lock(leader);
    let keys: Vec<_> = (0..KEYS).map(|key| format!("n{key}").into_bytes()).collect();
    let (value, lease) = (NewValue::Set(b"v"), NewLease::None);

    // No time passes between the commands, and each takes 100 ms per slice.
    let command_ms = 100 * KEYS.div_ceil(SLICE_KEYS as u64);
    let deadline_ms = cluster.now_ms + LOCK_TTL_S * 1000 + 2 * command_ms;
    while cluster.now_ms <= deadline_ms {
        let steps = keys.iter().map(|key| Step::Put { key, value, lease, previous: false });
        let request = cluster.start_applying(leader, Op::Transact(Txn { steps: steps.collect() }));
        cluster.wait_slowly(leader, request, 100);
    }
    assert_eq!(cluster.keep_alive(leader, LOCK), UNKNOWN);
}

#[test]
fn a_lease_survives_a_backlog_of_small_commands() {
    let (mut cluster, leader) = filled(1);
    cluster.grant_lock(leader);
    let since_index = cluster.status(leader).applied_index;
    let mut last = 0;
    for number in 0..KEYS {
        let (id, op) = (1000 + number, Op::Put { key: b"small", value: b"v" });
        last = cluster.send_write(leader, &Command::WriteOnce { id, since_index, op });
    }
    cluster.turns_until(|cluster| cluster.status(leader).applied_index > since_index);

    cluster.now_ms += LOCK_TTL_S * 1000 + 1;
    assert_eq!(cluster.response(leader, last), None);
    assert_eq!(cluster.keep_alive(leader, LOCK), LOCK_RENEWED);
}

#[test]
fn a_long_range_is_counted_and_compared_by_jobs_without_a_change_of_leader() {
    let (mut cluster, leader) = filled(3);
    let operand = Operand::Version(1);
    let compares = vec![Compare { keys: KeyRange::ALL, relation: Relation::Equal, operand }];
    let steps = vec![
        Step::If { compares, then: 1, otherwise: 0 },
        Step::Delete { keys: KeyRange::key(b"k0"), previous: false },
    ];
    let term = cluster.status(leader).term;
    let request = cluster.send_once(leader, Op::Transact(Txn { steps }));

    for job in ["count", "comparison"] {
        cluster.delayed_reads = Some((leader, Vec::new()));
        cluster.now_ms += 3000;
        cluster.run(300);
        assert_eq!(cluster.response(leader, request), None, "before the {job}");
        let (_, jobs) = cluster.delayed_reads.take().unwrap();
        assert_eq!(jobs.len(), 1, "the {job}");
        cluster.cells[leader].input.value_reads.extend(jobs.into_iter().map(|job| job.run()));
    }

    let response = cluster.wait(leader, request);
    assert!(matches!(response, Response::Outcome(Outcome::Transacted { succeeded: true, .. })));
    assert_eq!(cluster.status(leader).term, term);
}
