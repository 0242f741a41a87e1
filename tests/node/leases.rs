//! Leases on complete nodes: an idle cluster expires them, and only the leader renews them.

use harness::test_size;
use quicraft::node::RequestBody;
use quicraft::proto::client::Refusal;
use quicraft::proto::command::{Command, Op, Outcome, SessionId};
use quicraft::proto::lease::{LeaseId, LeaseRequest};
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{NewLease, NewValue, Step, Txn};

use crate::cluster::Cluster;
use crate::responses::Response;

const ID: LeaseId = LeaseId(7);
const TTL_S: u64 = 30;

impl Cluster {
    pub(crate) fn once(&mut self, node: usize, op: Op<'_>) -> Outcome {
        let born = self.status(node).applied_index;
        self.write(node, &Command::WriteOnce { id: born, since_index: born, op })
    }

    /// Grants a lease and attaches a key to it.
    fn grant(&mut self, node: usize) {
        let granted = self.once(node, Op::GrantLease { id: ID, ttl_s: TTL_S });
        assert_eq!(granted, Outcome::LeaseGranted { ttl_s: TTL_S });
        let value = NewValue::Set(b"v");
        let lease = NewLease::Attach(ID);
        let steps = vec![Step::Put { key: b"k", value, lease, previous: false }];
        let put = self.once(node, Op::Transact(Txn { steps }));
        assert!(matches!(put, Outcome::Transacted { has_changed: true, .. }));
    }

    /// Sends a keep-alive, as if forwarded by another node.
    fn send_keep_alive(&mut self, node: usize) -> u64 {
        let request = LeaseRequest::KeepAlive { id: ID };
        self.send(node, RequestBody::Lease { request, client: None })
    }

    /// Advances time without any requests.
    fn rest(&mut self, ms: u64) {
        for _ in 0..ms / 500 {
            self.now_ms += 500;
            self.run(1);
        }
    }
}

#[test]
fn an_idle_cluster_expires_leases_and_then_stops_writing() {
    for size in [1, 3] {
        let mut cluster = Cluster::new(size);
        let leader = cluster.elect();
        cluster.grant(leader);
        cluster.rest(TTL_S * 1000);
        assert_eq!(cluster.get(leader, "k"), Response::Value(b"v".to_vec()));
        cluster.rest(1000);
        assert_eq!(cluster.get(leader, "k"), Response::NotFound);
        cluster.expect_equal_states();
        // The outcomes of the writes are retained for a minute.
        cluster.rest(130_000);
        let last = cluster.status(leader).last_log_index;
        cluster.rest(300_000);
        assert_eq!(cluster.status(leader).last_log_index, last);
    }
}

#[test]
fn a_keep_alive_grants_the_full_ttl_across_restarts() {
    let mut cluster = Cluster::new(3);
    let mut leader = cluster.elect();
    cluster.grant(leader);
    for round in 0..4 {
        cluster.rest(TTL_S * 1000 - 1000);
        let request = cluster.send_keep_alive(leader);
        let alive = Response::Outcome(Outcome::LeaseGranted { ttl_s: TTL_S });
        assert_eq!(cluster.wait(leader, request), alive, "round {round}");
        let lost = if round % 2 == 0 { vec![leader] } else { vec![0, 1, 2] };
        lost.iter().for_each(|&node| cluster.crash(node));
        if lost.len() == 3 {
            (0..3).for_each(|node| cluster.start(node));
        }
        leader = cluster.elect();
        (0..3).filter(|_| lost.len() == 1).for_each(|node| {
            if cluster.cells[node].running.is_none() {
                cluster.start(node);
            }
        });
        assert_eq!(cluster.get(leader, "k"), Response::Value(b"v".to_vec()), "round {round}");
    }
    cluster.rest(TTL_S * 1000 + 1000);
    assert_eq!(cluster.get(leader, "k"), Response::NotFound);
}

#[test]
fn a_deposed_leader_renews_nothing() {
    let mut cluster = Cluster::new(3);
    let old = cluster.elect();
    cluster.grant(old);
    cluster.isolate(old);
    let request = cluster.send_keep_alive(old);
    let new = cluster.elect();
    assert_ne!(new, old);
    cluster.rest(TTL_S * 1000 + 1000);
    assert_eq!(cluster.get(new, "k"), Response::NotFound);
    let later = cluster.send_keep_alive(old);
    cluster.run(50);
    for request in [request, later] {
        let response = cluster.response(old, request);
        let is_refused = matches!(response, Some(Response::Refused(Refusal::NotLeader { .. })));
        assert!(is_refused, "{response:?}");
    }
    cluster.heal();
    cluster.expect_equal_states();
}

#[test]
fn invalid_lease_requests_are_rejected() {
    let mut cluster = Cluster::new(1);
    cluster.elect();
    let session = SessionId(77);
    for (id, ttl_s) in [(LeaseId(0), 5), (ID, u64::MAX)] {
        let op = Op::GrantLease { id, ttl_s };
        let request =
            cluster.send_write(0, &Command::Write { session, seq: 1, acked_below: 1, op });
        assert!(matches!(cluster.wait(0, request), Response::Refused(Refusal::Invalid { .. })));
    }
    let request = cluster.send_keep_alive(0);
    assert_eq!(cluster.wait(0, request), Response::Outcome(Outcome::LeaseUnknown));
    // The largest ID is valid.
    let op = || Op::GrantLease { id: LeaseId(u64::MAX), ttl_s: 0 };
    assert_eq!(cluster.once(0, op()), Outcome::LeaseGranted { ttl_s: 2 });
    assert_eq!(cluster.once(0, op()), Outcome::LeaseExists);
}

#[test]
fn a_transaction_may_visit_the_same_keys_hundreds_but_not_thousands_of_times() {
    let mut cluster = Cluster::new(1);
    cluster.elect();
    let keys: Vec<String> = (0..2000).map(|number| format!("key{number}")).collect();
    let value = NewValue::Set(b"");
    let lease = NewLease::None;
    for keys in keys.chunks(100) {
        let keys = keys.iter().map(String::as_bytes);
        let steps = keys.map(|key| Step::Put { key, value, lease, previous: false }).collect();
        cluster.once(0, Op::Transact(Txn { steps }));
    }
    let delete = Step::Delete { keys: KeyRange::ALL, previous: false };
    let run = Step::If { compares: Vec::new(), then: 100, otherwise: 0 };
    let runs = |count| {
        let run = std::iter::once(run.clone()).chain(vec![delete.clone(); 100]);
        let steps = std::iter::repeat_n(run, count).flatten().collect();
        Op::Transact(Txn { steps })
    };
    let session = cluster.open_session(0);
    let command = Command::Write { session, seq: 1, acked_below: 1, op: runs(43) };
    let request = cluster.send_write(0, &command);
    assert!(matches!(cluster.wait(0, request), Response::Refused(Refusal::Invalid { .. })));
    assert_eq!(cluster.status(0).keys, 2000);
    assert!(matches!(
        cluster.once(0, runs(test_size(2, 6))),
        Outcome::Transacted { has_changed: true, .. }
    ));
    assert_eq!(cluster.status(0).keys, 0);
}
