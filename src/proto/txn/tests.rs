//! Tests of transaction validation.

use super::*;

fn put(key: &str) -> Step<'_> {
    let value = NewValue::Set(b"");
    let lease = NewLease::None;
    Step::Put { key: key.as_bytes(), value, lease, previous: false }
}

fn delete<'a>(from: &'a str, to: &'a str) -> Step<'a> {
    let keys = KeyRange::between(from.as_bytes(), Some(to.as_bytes()));
    Step::Delete { keys, previous: false }
}

fn branch<'a>(then: u32, otherwise: u32) -> Step<'a> {
    Step::If { compares: Vec::new(), then, otherwise }
}

fn check<const N: usize>(steps: [Step<'_>; N]) -> Result<(), TxnError> {
    Txn { steps: steps.into() }.check(3)
}

#[test]
fn a_put_collides_with_any_of_several_overlapping_ranges() {
    let keys = ["a", "b", "c", "d"];
    for case in 0..4_usize.pow(7) {
        let [key, bounds @ ..]: [_; 7] = std::array::from_fn(|it| keys[case >> (2 * it) & 3]);
        let collides = bounds.chunks(2).any(|range| (range[0]..range[1]).contains(&key));
        let steps = bounds.chunks(2).map(|range| delete(range[0], range[1])).chain([put(key)]);
        assert_eq!(Txn { steps: steps.collect() }.check(4).is_err(), collides, "{key}: {bounds:?}");
    }
}

#[test]
fn no_key_is_written_twice_on_any_path() {
    let twice = Err(TxnError::DuplicateKey);
    assert_eq!(check([put("a"), put("b")]), Ok(()));
    assert_eq!(check([put("a"), put("a")]), twice);
    assert_eq!(check([delete("a", "c"), put("b")]), twice, "deleted before");
    assert_eq!(check([put("b"), delete("a", "c")]), twice, "deleted after");
    assert_eq!(check([delete("a", "c"), put("c")]), Ok(()));
    assert_eq!(check([delete("a", "c"), delete("b", "d")]), Ok(()), "deletes may overlap");
    assert_eq!(check([branch(1, 1), put("a"), put("a")]), Ok(()), "only one branch runs");
    assert_eq!(check([branch(1, 1), put("a"), put("a"), put("a")]), twice, "and one more");
    assert_eq!(check([branch(1, 1), put("a"), delete("b", "c"), put("b")]), twice);
    assert_eq!(check([branch(1, 0), put("a"), branch(0, 1), put("a")]), twice);
}

#[test]
fn branches_nest_properly_and_have_limits() {
    assert_eq!(check([branch(1, 1), put("a")]), Err(TxnError::BranchLength));
    assert_eq!(check([branch(u32::MAX, 1), put("a")]), Err(TxnError::BranchLength));
    let inner = [branch(1, 0), branch(1, 0), put("a"), put("b")];
    assert_eq!(
        check(inner),
        Err(TxnError::BranchLength),
        "the inner branch overruns the outer one"
    );
    assert_eq!(check([put("a"), put("b"), put("c")]), Ok(()));
    let four = [put("a"), put("b"), put("c"), put("d")];
    assert_eq!(check(four), Err(TxnError::TooMany { max: 3 }));
    let deep = |depth: u32| {
        let steps: Vec<_> = (0..depth).rev().map(|inner| branch(inner, 0)).collect();
        Txn { steps }.check(3)
    };
    assert_eq!(deep(TXN_DEPTH_MAX as u32), Ok(()));
    assert_eq!(deep(TXN_DEPTH_MAX as u32 + 2), Err(TxnError::TooDeep));
    let many = Txn { steps: vec![branch(0, 0); 3 * TXN_TOTAL_FACTOR + 1] };
    assert_eq!(many.check(3), Err(TxnError::TooManyTotal { max: 3 * TXN_TOTAL_FACTOR }));
    assert_eq!(check([put("")]), Err(TxnError::Key));
    let one = Compare {
        keys: KeyRange::key(b""),
        relation: Relation::Equal,
        operand: Operand::Version(0),
    };
    assert_eq!(
        check([Step::If { compares: vec![one], then: 0, otherwise: 0 }]),
        Err(TxnError::Key)
    );
}
