//! Key selectors for transactions and watches: a single key or a range.

use std::ops::Deref;

#[cfg(feature = "server")]
use crate::proto::range::End;
use crate::proto::range::KeyRange;
pub use crate::proto::range::prefix_end;
use crate::proto::users::{self, KeysEnd};

/// One key or a range of keys, for a transaction, a watch or a delete.
///
/// ```
/// use quicraft::client::{key, prefix, range};
///
/// let stock = key("stock");
/// let orders = prefix("order/");
/// let some = range("a", "n");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys(users::Keys);

/// A single key. It can be written, and can be used wherever [`Keys`] is accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key(Keys);

/// Selects a single key.
pub fn key(key: impl Into<Vec<u8>>) -> Key {
    Key(Keys::new(key.into(), KeysEnd::One))
}

/// Selects all keys that start with `prefix`.
pub fn prefix(prefix: impl Into<Vec<u8>>) -> Keys {
    let from = prefix.into();
    let to = prefix_end(&from).map_or(KeysEnd::Open, |end| KeysEnd::Before(end.into()));
    Keys::new(from, to)
}

/// Selects all keys from `from` (inclusive) to `to` (exclusive).
pub fn range(from: impl Into<Vec<u8>>, to: impl Into<Vec<u8>>) -> Keys {
    Keys::new(from.into(), KeysEnd::Before(to.into().into()))
}

/// Selects `from` and all keys after it.
pub fn from_key(from: impl Into<Vec<u8>>) -> Keys {
    Keys::new(from.into(), KeysEnd::Open)
}

impl Keys {
    fn new(from: Vec<u8>, to: KeysEnd) -> Keys {
        Keys(users::Keys { from: from.into(), to })
    }

    pub(in crate::client) fn wire(&self) -> KeyRange<'_> {
        self.0.range()
    }

    /// The key, if this selects a single key. Used by the CLI.
    #[cfg(feature = "server")]
    pub(crate) fn one(&self) -> Option<&[u8]> {
        (self.0.to == KeysEnd::One).then_some(&self.0.from)
    }

    /// The start of the range and its exclusive end, if it has one. Used by the CLI.
    #[cfg(feature = "server")]
    pub(crate) fn bounds(&self) -> (&[u8], Option<&[u8]>) {
        let KeyRange { from, to } = self.wire();
        (from, if let End::Before(end) = to { Some(end) } else { None })
    }
}

impl Key {
    pub(in crate::client) fn into_bytes(self) -> Vec<u8> {
        self.0.0.from.into_vec()
    }
}

impl Deref for Key {
    type Target = Keys;

    fn deref(&self) -> &Keys {
        &self.0
    }
}

impl From<Key> for Keys {
    fn from(key: Key) -> Keys {
        key.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_match_their_key_ranges() {
        let has = |keys: &Keys, key: &str| keys.wire().contains(key.as_bytes());
        assert!(has(&key("a"), "a") && !has(&key("a"), "ab"));
        assert!(has(&prefix("a"), "ab") && !has(&prefix("a"), "b"));
        assert!(has(&range("a", "c"), "b") && !has(&range("a", "c"), "c"));
        assert!(has(&from_key("b"), "z") && !has(&from_key("b"), "a"));
        assert!(has(&prefix(""), "a") && has(&prefix("\u{ff}"), "\u{ff}a"));
    }
}
