//! Tests for flattening nested transaction requests and rebuilding their responses.

use super::*;
use crate::api::etcd::messages::etcdserverpb::response_op::Response;
use crate::proto::command::{Command, Op, Principal, Revision};
use crate::proto::lease::LeaseId;
use crate::raft::Index;
use crate::store::{Options, Store, TxnOutcome};

fn operation(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

fn put(key: &'static str) -> pb::RequestOp {
    let value = "v".into();
    operation(Request::RequestPut(pb::PutRequest { key: key.into(), value, ..Default::default() }))
}

fn get(key: &'static str) -> pb::RequestOp {
    operation(Request::RequestRange(pb::RangeRequest { key: key.into(), ..Default::default() }))
}

fn delete(key: &'static str) -> pb::RequestOp {
    operation(Request::RequestDeleteRange(pb::DeleteRangeRequest {
        key: key.into(),
        ..Default::default()
    }))
}

fn inner(request: pb::TxnRequest) -> pb::RequestOp {
    operation(Request::RequestTxn(request))
}

fn flat(request: &pb::TxnRequest, max: usize) -> Result<Vec<Step<'_>>, String> {
    let mut flat = Flattener { steps: Vec::new(), is_serializable: true };
    flat.add(request, max).map_err(|status| status.message().to_owned())?;
    Ok(flat.steps)
}

#[test]
fn a_nested_transaction_becomes_a_nested_branch() {
    let nested = pb::TxnRequest { success: vec![put("c")], failure: vec![], compare: vec![] };
    let request = pb::TxnRequest {
        compare: vec![pb::Compare { key: "a".into(), ..Default::default() }],
        success: vec![put("a"), inner(nested)],
        failure: vec![get("b")],
    };
    let steps = flat(&request, 8).unwrap();
    let runs: Vec<_> = steps
        .iter()
        .map(|step| match step {
            Step::If { compares, then, otherwise } => (compares.len(), *then, *otherwise),
            _ => (9, 9, 9),
        })
        .collect();
    assert_eq!(runs, [(1, 3, 1), (9, 9, 9), (0, 1, 0), (9, 9, 9), (9, 9, 9)]);
    assert_eq!(Txn { steps }.check(8), Ok(()));
}

#[test]
fn inner_transactions_share_the_limit_with_the_outer_ones() {
    let two = || pb::TxnRequest { success: vec![put("a"), put("b")], ..Default::default() };
    let request = pb::TxnRequest { failure: vec![inner(two())], ..Default::default() };
    assert!(flat(&request, 3).is_ok());
    let many = Err("etcdserver: too many operations in txn request".to_owned());
    assert_eq!(flat(&request, 2), many);
    assert_eq!(flat(&two(), 1), many);
}

#[test]
fn each_error_has_the_etcd_message() {
    let one = |operation| pb::TxnRequest { success: vec![operation], ..Default::default() };
    let refused = |operation| flat(&one(operation), 8).unwrap_err();
    assert_eq!(refused(pb::RequestOp { request: None }), "etcdserver: key not found");
    assert_eq!(refused(put("")), "etcdserver: key is not provided");
    assert_eq!(refused(delete("")), "etcdserver: key is not provided");
    let both = pb::PutRequest {
        key: "a".into(),
        value: "v".into(),
        ignore_value: true,
        ..Default::default()
    };
    let refusal = refused(operation(Request::RequestPut(both)));
    assert_eq!(refusal, "etcdserver: value is provided");
}

#[test]
fn a_missing_operand_is_zero_and_a_lease_id_is_unsigned() {
    let target = CompareTarget::Lease as i32;
    let key = || "k".into();
    let with = pb::Compare { key: key(), target, target_union: None, ..Default::default() };
    assert_eq!(compare(&with).unwrap().operand, Operand::Lease(LeaseId::NONE));
    let target_union = Some(TargetUnion::Lease(-1));
    let with = pb::Compare { key: key(), target, target_union, ..Default::default() };
    assert_eq!(compare(&with).unwrap().operand, Operand::Lease(LeaseId(u64::MAX)));
    let target_union = Some(TargetUnion::Version(5));
    let with = pb::Compare { key: key(), target, target_union, ..Default::default() };
    assert_eq!(compare(&with).unwrap().operand, Operand::Lease(LeaseId::NONE), "wrong type");
}

#[test]
fn each_operation_header_has_the_revision_after_that_operation() {
    let request = pb::TxnRequest {
        success: vec![
            get("a"),
            delete("x"),
            put("a"),
            get("a"),
            inner(pb::TxnRequest { success: vec![get("a")], ..Default::default() }),
        ],
        ..Default::default()
    };
    let mut store = Store::new(Options::new(1 << 20, 1)).unwrap();
    store.skip_revisions(Revision(7));
    let (txn, _) = flatten(&request, 9).unwrap();
    let write = Command::WriteOnce { id: 1, since_index: 0, op: Op::Transact(txn.clone()) };
    store.apply(Index(1), Principal(1), &write);
    let done = TxnOutcome { revision: Revision(8), has_changed: true };
    let reader = store.reader();
    let mut steps = Steps::new(reader.step_views(&txn, done).unwrap(), done);
    let message = request.encode_results(pb::ResponseHeader::default(), &mut steps).unwrap();
    let response = pb::TxnResponse::decode(message.frame().unwrap().slice(5..)).unwrap();
    let revisions: Vec<_> = response
        .responses
        .iter()
        .map(|one| match one.response.as_ref().unwrap() {
            Response::ResponseRange(range) => range.header.unwrap().revision,
            Response::ResponsePut(put) => put.header.unwrap().revision,
            Response::ResponseDeleteRange(deleted) => deleted.header.unwrap().revision,
            Response::ResponseTxn(inner) => inner.header.unwrap().revision,
        })
        .collect();
    assert_eq!(revisions, [7, 7, 8, 8, 0]);
    assert!(response.succeeded);
}

#[test]
fn only_serializable_ranges_allow_stale_state() {
    let read = |key: &'static str, serializable| {
        operation(Request::RequestRange(pb::RangeRequest {
            key: key.into(),
            serializable,
            ..Default::default()
        }))
    };
    let allows = |success: Vec<pb::RequestOp>| {
        let compare = vec![pb::Compare { key: "a".into(), ..Default::default() }];
        let request = pb::TxnRequest { compare, success, failure: Vec::new() };
        flatten(&request, 9).unwrap().1
    };
    assert!(allows(vec![read("a", true), read("b", true)]));
    assert!(!allows(vec![read("a", true), read("b", false)]));
    assert!(!allows(Vec::new()), "a transaction that only compares");
    let nested = pb::TxnRequest { success: vec![read("a", true)], ..Default::default() };
    assert!(!allows(vec![inner(nested)]), "a nested transaction");
}

/// etcd operands are signed, but a key's revisions and version are never negative.
#[test]
fn a_comparison_with_a_negative_number_is_constant() {
    for (result, holds) in [
        (CompareResult::Greater, true),
        (CompareResult::NotEqual, true),
        (CompareResult::Less, false),
        (CompareResult::Equal, false),
    ] {
        let request = pb::Compare {
            key: "a".into(),
            result: result.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(-1)),
            ..Default::default()
        };
        let compare = super::compare(&request).unwrap();
        assert_eq!(compare.operand, Operand::Version(u64::MAX));
        assert_eq!(compare.relation == Relation::NotEqual, holds, "{result:?}");
    }
    let lease = |id| pb::Compare {
        target: CompareTarget::Lease.into(),
        target_union: Some(TargetUnion::Lease(id)),
        key: "a".into(),
        ..Default::default()
    };
    let request = lease(-7);
    let own = super::compare(&request).unwrap();
    assert_eq!(own.operand, Operand::Lease(LeaseId((-7_i64) as u64)), "a lease ID may be negative");
}
