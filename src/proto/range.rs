//! Ranges of keys.

use serde::{Deserialize, Serialize};

/// A single key or a half-open range of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange<'a> {
    /// The inclusive start of the range; empty for the first key.
    #[serde(borrow, with = "serde_bytes")]
    pub from: &'a [u8],
    /// The end of the range.
    #[serde(borrow)]
    pub to: End<'a>,
}

/// The end of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End<'a> {
    /// The range contains only its start key.
    One,
    /// The range ends just before this key.
    Before(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
    /// The range has no upper bound.
    Open,
}

impl<'a> KeyRange<'a> {
    /// Every key.
    pub const ALL: KeyRange<'static> = KeyRange { from: &[], to: End::Open };

    /// One key.
    pub const fn key(key: &'a [u8]) -> KeyRange<'a> {
        KeyRange { from: key, to: End::One }
    }

    /// The keys from `from` up to but excluding `to`, or without an upper bound.
    pub fn between(from: &'a [u8], to: Option<&'a [u8]>) -> KeyRange<'a> {
        KeyRange { from, to: to.map_or(End::Open, End::Before) }
    }

    /// Parses etcd's notation: an empty `range_end` means one key, and a zero byte no upper bound.
    pub fn from_etcd(key: &'a [u8], range_end: &'a [u8]) -> KeyRange<'a> {
        let to = match range_end {
            [] => End::One,
            [0] => End::Open,
            end => End::Before(end),
        };
        KeyRange { from: key, to }
    }

    /// Whether `key` is in the range.
    #[inline]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self.to {
            End::One => key == self.from,
            End::Before(end) => self.from <= key && key < end,
            End::Open => self.from <= key,
        }
    }

    /// Whether the range cannot contain any key, because its end is not after its start.
    pub fn is_empty(&self) -> bool {
        matches!(self.to, End::Before(end) if end <= self.from)
    }
}

/// The smallest key after all keys that start with `prefix`; `None` if there is no such key.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|&byte| byte != 0xFF)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_is_the_first_key_without_the_prefix() {
        assert_eq!(prefix_end(b"a"), Some(b"b".to_vec()));
        assert_eq!(prefix_end(b"a\xff"), Some(b"b".to_vec()));
        assert_eq!(prefix_end(b"\xff\xff"), None);
        assert_eq!(prefix_end(b""), None);
        assert_eq!(prefix_end(b"ab\x00"), Some(b"ab\x01".to_vec()));
    }

    #[test]
    fn a_range_has_its_first_key_and_not_its_end() {
        let range = KeyRange::between(b"b", Some(b"d"));
        let has = |range: &KeyRange<'_>, keys: &[&str]| -> Vec<bool> {
            keys.iter().map(|key| range.contains(key.as_bytes())).collect()
        };
        assert_eq!(has(&range, &["a", "b", "c\u{ff}", "d"]), [false, true, true, false]);
        assert_eq!(has(&KeyRange::key(b"b"), &["a", "b", "b\0"]), [false, true, false]);
        assert_eq!(has(&KeyRange::between(b"b", None), &["a", "b", "z"]), [false, true, true]);
        assert!(KeyRange::between(b"b", Some(b"b")).is_empty() && !range.is_empty());
    }
}
