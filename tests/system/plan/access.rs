//! An upper bound on what the confined client may access.

use std::collections::BTreeSet;

use super::script::Prefix;

#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Access {
    /// The client may access every key until its first grant.
    pub(crate) is_confined: bool,
    pub(crate) prefixes: BTreeSet<Prefix>,
}

impl Access {
    pub(crate) fn allows(&self, prefix: Prefix) -> bool {
        !self.is_confined || self.prefixes.contains(&prefix)
    }

    pub(crate) fn union(&self, other: &Access) -> Access {
        Access {
            is_confined: self.is_confined && other.is_confined,
            prefixes: &self.prefixes | &other.prefixes,
        }
    }
}
