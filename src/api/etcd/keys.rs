//! Converts the keys and ranges of etcd requests, and the key-value pairs of responses.

use bytes::Bytes;

use super::errors::{self, Result};
use super::messages::mvccpb::event::EventType;
use super::messages::mvccpb::{Event, KeyValue};
use crate::proto::limits::KEY_BYTES_MAX;
use crate::proto::range::{End, KeyRange};
use crate::store::{Change, Row, Versioned};

/// Returns the key range of a request. No key exceeds [`KEY_BYTES_MAX`], so longer bounds are
/// truncated without changing the result, and an oversized single key matches nothing.
pub(super) fn range<'a>(key: &'a [u8], range_end: &'a [u8]) -> Result<KeyRange<'a>> {
    if key.is_empty() {
        return Err(errors::KEY_MISSING.into());
    }
    let from = shorten(key);
    let to = match KeyRange::from_etcd(key, range_end).to {
        End::One if key.len() > KEY_BYTES_MAX => End::Before(from),
        End::Before(end) => End::Before(shorten(end)),
        end => end,
    };
    Ok(KeyRange { from, to })
}

fn shorten(bound: &[u8]) -> &[u8] {
    &bound[..bound.len().min(KEY_BYTES_MAX + 1)]
}

/// Checks that `key` is neither empty nor too long.
pub(super) fn check(key: &[u8]) -> Result<()> {
    match key.len() {
        0 => Err(errors::KEY_MISSING.into()),
        bytes if bytes > KEY_BYTES_MAX => Err(errors::TOO_LARGE.into()),
        _ => Ok(()),
    }
}

/// Converts a store row to an etcd `KeyValue`.
pub(super) fn row(row: &Row<'_>) -> Result<KeyValue> {
    key_value(Bytes::copy_from_slice(row.key), row.versioned())
}

/// Converts a store change to an etcd event without the previous value.
pub(super) fn event(change: &Change<'_>) -> Result<Event> {
    let key = Bytes::copy_from_slice(change.key());
    let mod_revision = change.revision().0 as i64;
    let (kind, kv) = match change.value() {
        Some(found) => (EventType::Put, key_value(key, found)?),
        None => (EventType::Delete, KeyValue { key, mod_revision, ..KeyValue::default() }),
    };
    Ok(Event { r#type: kind.into(), kv: Some(kv), prev_kv: None })
}

/// Converts one version of a key to an etcd `KeyValue`.
fn key_value(key: Bytes, found: Versioned<'_>) -> Result<KeyValue> {
    Ok(KeyValue {
        key,
        create_revision: found.create_revision.0 as i64,
        mod_revision: found.revision.0 as i64,
        version: found.version as i64,
        value: found.value.read()?.into_cow().into_owned().into(),
        lease: found.lease as i64,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_oversized_key_is_a_bound_between_valid_keys() {
        let longest = vec![b'a'; KEY_BYTES_MAX];
        for more in [1, 2, 100_000] {
            let beyond = vec![b'a'; KEY_BYTES_MAX + more];
            let alone = range(&beyond, b"").unwrap();
            assert!(alone.is_empty() && alone.from.len() == KEY_BYTES_MAX + 1);
            let after = range(&beyond, b"b").unwrap();
            assert!(!after.contains(&longest) && after.contains(b"aab"));
            let before = range(b"a", &beyond).unwrap();
            assert!(before.contains(&longest) && !before.contains(b"aab"));
        }
        assert!(range(&longest, b"").unwrap().contains(&longest));
        assert!(range(b"", b"b").is_err());
    }
}
