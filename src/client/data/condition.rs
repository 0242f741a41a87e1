//! Transaction conditions.
//!
//! A condition on a range holds if it holds for every key in the range. For a missing key, value
//! comparisons are always false (even `NotEqual`), and the version, revisions and lease are 0. An
//! empty range is treated as a missing key.

use crate::client::{Keys, LeaseId, Revision};
use crate::proto::txn::{Compare, Operand};

pub use crate::proto::txn::Relation;

/// A transaction condition, created by methods of [`Keys`] such as [`Keys::exists`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    pub(crate) keys: Keys,
    relation: Relation,
    /// The operand to compare with. The bytes of a value operand are stored in `value`.
    operand: Operand<'static>,
    value: Vec<u8>,
}

impl Keys {
    /// Holds if the key exists, or if the range contains at least one key.
    pub fn exists(&self) -> Condition {
        self.version(Relation::Greater, 0)
    }

    /// Holds if the key does not exist, or if the range is empty.
    pub fn is_missing(&self) -> Condition {
        self.version(Relation::Equal, 0)
    }

    /// Holds if the key has this value.
    pub fn has_value(&self, value: impl Into<Vec<u8>>) -> Condition {
        self.value(Relation::Equal, value)
    }

    /// Holds if the key was last modified at this revision.
    pub fn has_revision(&self, revision: Revision) -> Condition {
        self.revision(Relation::Equal, revision)
    }

    /// Compares the value, in lexicographic byte order.
    pub fn value(&self, relation: Relation, value: impl Into<Vec<u8>>) -> Condition {
        Condition { value: value.into(), ..self.condition(relation, Operand::Value(&[])) }
    }

    /// Compares the version: the number of writes since the key was created.
    pub fn version(&self, relation: Relation, version: u64) -> Condition {
        self.condition(relation, Operand::Version(version))
    }

    /// Compares the revision that created the key.
    pub fn create_revision(&self, relation: Relation, revision: Revision) -> Condition {
        self.condition(relation, Operand::CreateRevision(revision))
    }

    /// Compares the revision that last modified the key.
    pub fn revision(&self, relation: Relation, revision: Revision) -> Condition {
        self.condition(relation, Operand::Revision(revision))
    }

    /// Compares the lease ID, which is [`LeaseId::NONE`] for a key without a lease.
    pub fn lease(&self, relation: Relation, lease: LeaseId) -> Condition {
        self.condition(relation, Operand::Lease(lease))
    }

    fn condition(&self, relation: Relation, operand: Operand<'static>) -> Condition {
        Condition { keys: self.clone(), relation, operand, value: Vec::new() }
    }
}

impl Condition {
    /// Converts the condition to its wire format.
    pub(in crate::client) fn wire(&self) -> Compare<'_> {
        let operand = match self.operand {
            Operand::Value(_) => Operand::Value(&self.value),
            number => number,
        };
        Compare { keys: self.keys.wire(), relation: self.relation, operand }
    }
}
