use super::*;
use crate::client::key;

fn put(name: &str) -> Put {
    key(name).put("")
}

/// A transaction with a nested transaction in each branch, surrounded by other steps.
fn nested() -> Txn {
    let inner = Txn::new().when(key("b").exists()).then(put("c")).then(put("d"));
    Txn::new()
        .when(key("a").exists())
        .then(put("b"))
        .then(inner.clone().otherwise(put("e")))
        .then(key("f").delete())
        .otherwise(inner)
}

#[test]
fn the_wire_format_has_the_lengths_of_both_branches() {
    let txn = nested();
    let wire = txn.wire();
    let lengths = wire.steps.iter().filter_map(|step| match step {
        Step::If { then, otherwise, .. } => Some((*then, *otherwise)),
        _ => None,
    });
    assert_eq!(lengths.collect::<Vec<_>>(), [(6, 3), (2, 1), (2, 0)]);
    assert_eq!(wire.steps.len(), 10);
    assert_eq!(wire.check(128), Ok(()));
    let plain = Txn::new().then(put("a"));
    assert_eq!(plain.wire().steps.len(), 1, "an unconditional transaction needs no If step");
}

#[test]
fn results_are_nested_like_the_transaction() {
    let txn = nested();
    let done = || StepResult::Put { previous: None };
    let branch = |succeeded| StepResult::Txn { succeeded, results: Vec::new() };
    let deleted = StepResult::Deleted { count: 1, previous: Vec::new() };
    let flat = |results| Transacted { revision: 7, succeeded: true, results: Some(results) };
    let results = vec![branch(true), done(), branch(false), done(), deleted.clone()];
    let put = StepResult::Put { previous: None };
    let inner = StepResult::Txn { succeeded: false, results: vec![put.clone()] };
    assert_eq!(txn.nest(flat(results)).results, Some(vec![put, inner, deleted]));
    assert_eq!(txn.nest(flat(vec![branch(true), done()])).results, None, "too few");
}

#[test]
fn an_unconditional_transaction_succeeds_regardless_of_its_first_step() {
    let txn = Txn::new().then(Txn::new().when(key("a").exists()));
    let flat = Transacted { revision: 7, succeeded: false, results: None };
    assert!(txn.nest(flat).succeeded);
}
