//! Tests that the lists in a transaction are bounded during decoding.

use super::{decode, encode};
use crate::proto::limits::TXN_OPERATIONS_TOTAL_MAX;
use crate::proto::range::KeyRange;
use crate::proto::txn::{Compare, Operand, Relation, Step, Txn};

#[test]
fn a_short_frame_does_not_become_a_long_list() {
    let decodes = |steps: Vec<Step<'_>>| {
        let mut bytes = Vec::new();
        encode(&Txn { steps }, &mut bytes);
        decode::<Txn<'_>>(&bytes, "transaction").is_ok()
    };
    let operand = Operand::Version(0);
    let one = Compare { keys: KeyRange::key(b"k"), relation: Relation::Equal, operand };
    let compares = |count| Step::If { compares: vec![one; count], then: 0, otherwise: 0 };
    assert!(decodes(vec![compares(0); TXN_OPERATIONS_TOTAL_MAX]));
    assert!(!decodes(vec![compares(0); TXN_OPERATIONS_TOTAL_MAX + 1]));
    assert!(decodes(vec![compares(TXN_OPERATIONS_TOTAL_MAX / 2 - 1); 2]));
    assert!(!decodes(vec![compares(TXN_OPERATIONS_TOTAL_MAX / 2); 2]));
}
