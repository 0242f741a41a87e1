//! The leader authorizes requests against its own log, including the entries not yet applied.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::Arc;

use quicraft::node::{ClientIdentity, Origin, RequestBody};
use quicraft::pki::Role;
use quicraft::proto;
use quicraft::proto::client::{Denial, Manage, Refusal};
use quicraft::proto::command::{Command, Op, Outcome, Principal};
use quicraft::proto::lease::{LeaseId, LeaseRequest};
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{NewLease, NewValue, Step, Txn};
use quicraft::proto::users::access::{AccessChange, ClientChange};
use quicraft::proto::users::{
    CertificateOwner, JoinTokenRecord, Login, MetadataOp, Permission, ROOT, Revocation,
};
use quicraft::raft::RoleKind;

use crate::cluster::Cluster;
use crate::responses::Response;

const BUSY: Response = Response::Refused(Refusal::BUSY);

fn denied(denial: Denial<'_>) -> Response {
    Response::Refused(denial.into())
}

fn ann(issued_ms: u64) -> ClientIdentity {
    ClientIdentity {
        principal: Principal(7),
        uri: "".into(),
        role: None,
        owner: CertificateOwner { is_node: false, name: "ann".to_owned() },
        issued_ms: Some(issued_ms),
        login: Login::Exempt,
        origin: Origin::Forwarded,
    }
}

fn revoke_ann() -> MetadataOp {
    let revocation = Revocation { before_ms: 100, until_ms: u64::MAX };
    MetadataOp::RevokeCertificates { owner: ann(0).owner, revocation }
}

fn is_applied(response: &Response) -> bool {
    matches!(response, Response::Outcome(Outcome::Written { .. } | Outcome::Done))
}

impl Cluster {
    fn send_op(&mut self, node: usize, client: ClientIdentity, op: Op<'_>) -> u64 {
        let status = self.status(node);
        let id = status.last_log_index << 8 | self.cells[node].input.requests.len() as u64;
        let mut command = Vec::new();
        let since_index = status.applied_index;
        proto::encode(&Command::WriteOnce { id, since_index, op }, &mut command);
        self.send(node, RequestBody::Write { client: Arc::new(client), command: command.into() })
    }

    fn send_change(&mut self, node: usize, op: MetadataOp) -> u64 {
        self.send_op(node, (*ClientIdentity::unrestricted(Principal(1))).clone(), Op::Users(op))
    }

    fn change(&mut self, node: usize, op: MetadataOp) {
        let request = self.send_change(node, op);
        assert_eq!(self.wait(node, request), Response::Outcome(Outcome::Done));
    }

    fn put_as(&mut self, node: usize, client: ClientIdentity) -> Response {
        let request = self.send_op(node, client, Op::Put { key: b"k", value: b"v" });
        self.wait(node, request)
    }
}

#[test]
fn a_revocation_takes_effect_when_it_is_appended() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    assert!(is_applied(&cluster.put_as(leader, ann(99))));
    cluster.isolate(leader);
    cluster.send_change(leader, revoke_ann());
    assert_eq!(cluster.put_as(leader, ann(99)), BUSY, "in the same turn");
    assert_eq!(cluster.put_as(leader, ann(99)), BUSY, "while it is not committed");
    cluster.heal();
    cluster.run(20);
    assert_eq!(cluster.put_as(leader, ann(99)), denied(Denial::Revoked));
    assert!(is_applied(&cluster.put_as(leader, ann(100))), "a newer certificate");
}

#[test]
fn a_new_leader_respects_a_revocation_that_it_has_not_applied() {
    let mut cluster = Cluster::new(3);
    let old = cluster.elect();
    cluster.send_change(old, revoke_ann());
    cluster.turn(old);
    cluster.isolate(old);

    // Single turns stop the election before the new leader can commit anything.
    let mut followers = (0..3).filter(|node| *node != old).cycle().take(1000);
    let new = followers.find(|&node| {
        cluster.cells[node].input.ticks += 1;
        cluster.turn(node);
        cluster.cells[node].running.as_ref().unwrap().0.role() == RoleKind::Leader
    });
    let new = new.expect("no leader");

    // A put would prove nothing, because a new leader delays it until its memory use is known.
    let request = cluster.send_op(new, ann(99), Op::Delete { key: b"k" });
    cluster.turn(new);
    assert_eq!(cluster.response(new, request), Some(BUSY));
    cluster.run(20);
    assert_eq!(cluster.put_as(new, ann(99)), denied(Denial::Revoked));
}

#[test]
fn a_revoked_client_gets_nothing_else_from_the_leader() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    cluster.change(leader, revoke_ann());
    for (issued_ms, is_revoked) in [(99, true), (100, false)] {
        let client = Arc::new(ann(issued_ms));
        let manage = Manage::Transfer { to: leader as u64 + 1 };
        let request = LeaseRequest::KeepAlive { id: LeaseId(1) };
        for body in [
            RequestBody::Manage { manage, client: Some(Arc::clone(&client)) },
            RequestBody::Lease { request, client: Some(Arc::clone(&client)) },
            RequestBody::Authorize(client),
        ] {
            let request = cluster.send(leader, body);
            let response = cluster.wait(leader, request);
            assert_eq!(response == denied(Denial::Revoked), is_revoked, "{response:?}");
            assert_eq!(matches!(response, Response::Refused(_)), is_revoked, "{response:?}");
        }
    }
}

#[test]
fn an_etcd_user_is_authorized_against_the_users_of_the_leader() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let (root, app) = (|| ROOT.to_owned(), || "app".to_owned());
    let permission = Permission { reads: true, writes: true, keys: KeyRange::ALL.into() };
    for op in [
        MetadataOp::AddUser { name: root(), password: None },
        MetadataOp::GrantRole { user: root(), role: root() },
        MetadataOp::AddUser { name: app(), password: None },
        MetadataOp::AddRole { name: app() },
        MetadataOp::GrantPermission { role: app(), permission },
        MetadataOp::GrantRole { user: app(), role: app() },
    ] {
        cluster.change(leader, op);
    }
    let anonymous = ClientIdentity { login: Login::Anonymous, ..ann(0) };
    let user = |token| ClientIdentity {
        login: Login::User { name: app(), token, auth_revision: 1 },
        ..ann(0)
    };
    assert!(is_applied(&cluster.put_as(leader, anonymous.clone())));
    cluster.change(leader, MetadataOp::Enable);
    assert_eq!(cluster.put_as(leader, anonymous), denied(Denial::Unauthenticated));
    assert_eq!(cluster.put_as(leader, user(Some([1; 32]))), denied(Denial::Unauthenticated));
    assert!(is_applied(&cluster.put_as(leader, user(None))), "unrelated changes do not matter");
    cluster.send_change(leader, MetadataOp::RevokeRole { user: app(), role: app() });
    assert_eq!(cluster.put_as(leader, user(None)), BUSY);
    cluster.run(5);
    assert_eq!(cluster.put_as(leader, user(None)), denied(Denial::Role("user")));
    assert_eq!(
        cluster.put_as(leader, ann(0)),
        denied(Denial::User),
        "a certificate without a user"
    );
    let admin = ClientIdentity { role: Some(Role::Admin), ..ann(0) };
    assert!(is_applied(&cluster.put_as(leader, admin)));
}

fn confine_ann(change: fn(Vec<Permission>) -> AccessChange, prefix: &[u8]) -> MetadataOp {
    let change = change(vec![Permission::of_prefix(prefix, true, true)]);
    MetadataOp::ChangeClient(Box::new(ClientChange {
        name: "ann".to_owned(),
        external: None,
        change,
    }))
}

#[test]
fn a_confinement_takes_effect_when_it_is_appended() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let owner = CertificateOwner { is_node: false, name: "bob".to_owned() };
    let bob = ClientIdentity { principal: Principal(8), owner, ..ann(0) };
    let on_etcd_port = ClientIdentity { login: Login::Anonymous, issued_ms: None, ..ann(0) };
    let internal = ClientIdentity { issued_ms: None, ..ann(0) };
    cluster.send_change(leader, confine_ann(AccessChange::Grant, b"a/"));
    assert_eq!(cluster.put_as(leader, ann(0)), BUSY);
    cluster.run(5);
    for client in [ann(0), on_etcd_port] {
        assert_eq!(cluster.put_as(leader, client), denied(Denial::Confined));
    }
    assert!(is_applied(&cluster.put_as(leader, internal)), "a node's own write");
    let admin = ClientIdentity { role: Some(Role::Admin), ..ann(0) };
    let confirmation = cluster.send(leader, RequestBody::Authorize(Arc::new(admin)));
    assert_eq!(cluster.wait(leader, confirmation), denied(Denial::Confined));
    cluster.change(leader, confine_ann(AccessChange::Grant, b"k"));
    assert!(is_applied(&cluster.put_as(leader, ann(0))));
    cluster.send_change(leader, MetadataOp::DeleteUser { name: "ann".to_owned() });
    let other = cluster.send_op(leader, bob, Op::Put { key: b"k", value: b"v" });
    assert_eq!(cluster.put_as(leader, ann(0)), BUSY);
    assert!(is_applied(&cluster.wait(leader, other)));
    assert_eq!(cluster.put_as(leader, ann(0)), denied(Denial::Confined));
}

#[test]
fn a_lease_cannot_be_revoked_while_a_foreign_key_is_being_attached() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    cluster.change(leader, confine_ann(AccessChange::Grant, b"a/"));
    let id = LeaseId(5);
    let grant = cluster.send_op(leader, ann(0), Op::GrantLease { id, ttl_s: 600 });
    cluster.wait(leader, grant);
    let (value, lease) = (NewValue::Set(b"v"), NewLease::Attach(id));
    let steps = vec![Step::Put { key: b"foreign", value, lease, previous: false }];
    let other = (*ClientIdentity::unrestricted(Principal(1))).clone();
    cluster.send_op(leader, other, Op::Transact(Txn { steps }));
    for expected in [BUSY, denied(Denial::Confined)] {
        let revoke = cluster.send_op(leader, ann(0), Op::RevokeLease { id });
        assert_eq!(cluster.wait(leader, revoke), expected);
        cluster.run(5);
    }
}

#[test]
fn a_snapshot_keeps_the_creator_of_a_join_token() {
    let mut cluster = Cluster::with_snapshots_every(1, 1);
    let leader = cluster.elect();
    let join_token = Box::new(JoinTokenRecord { until_ms: 1, ..JoinTokenRecord::default() });
    let creator = Box::new(ann(0).owner);
    cluster.change(leader, MetadataOp::CreateJoinTokenBy { digest: [1; 32], join_token, creator });
    let created = cluster.status(leader).applied_index;
    while cluster.status(leader).snapshot_index < created {
        assert!(is_applied(&cluster.put_as(leader, ann(0))));
        assert!(cluster.status(leader).applied_index < 1000, "no snapshot was taken");
    }
    cluster.crash(leader);
    cluster.start(leader);
    cluster.elect();
    let tokens = |cluster: &Cluster| {
        cluster.cells[leader].running.as_ref().unwrap().0.metadata().enrollment.join_tokens.len()
    };
    assert_eq!(tokens(&cluster), 1);
    cluster.change(leader, revoke_ann());
    assert_eq!(tokens(&cluster), 0);
}
