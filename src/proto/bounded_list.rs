//! Deserialization of transaction lists that fails as soon as a list is too long.
//!
//! An element can take a few bytes on the wire but about a hundred in memory.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};

use super::limits::TXN_OPERATIONS_TOTAL_MAX;

/// An element of a transaction.
pub(super) trait Operations {
    /// The number of steps and comparisons in this element.
    fn operations(&self) -> usize;
}

struct BoundedList<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de> + Operations> Visitor<'de> for BoundedList<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {TXN_OPERATIONS_TOTAL_MAX} steps and comparisons")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
        let mut all = Vec::new();
        let mut operations = 0;
        while let Some(next) = list.next_element::<T>()? {
            operations += next.operations();
            if operations > TXN_OPERATIONS_TOTAL_MAX {
                return Err(A::Error::invalid_length(operations, &self));
            }
            all.push(next);
        }
        Ok(all)
    }
}

/// Decodes a list with at most [`TXN_OPERATIONS_TOTAL_MAX`] steps and comparisons.
pub(super) fn few<'de, T, D>(from: D) -> Result<Vec<T>, D::Error>
where
    T: Deserialize<'de> + Operations,
    D: Deserializer<'de>,
{
    from.deserialize_seq(BoundedList(PhantomData))
}
