//! Encodes a range response directly from the rows in the store, so that each value is copied only
//! once.

use bytes::{BufMut, Bytes};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};

use super::responses::frame_of;
use crate::api::etcd::errors::Result;
use crate::api::etcd::messages::etcdserverpb::{RangeResponse, ResponseHeader};
use crate::api::etcd::messages::mvccpb::KeyValue;
use crate::store::{Row, Rows};

/// Encodes a framed [`RangeResponse`] with these rows.
///
/// # Errors
/// If the response exceeds the maximum size of a gRPC message.
pub(crate) fn frame(header: ResponseHeader, found: &Rows<'_>) -> Result<Bytes> {
    // Concatenated protobuf messages merge, so groups of fields can be encoded separately.
    let before = RangeResponse { header: Some(header), ..RangeResponse::default() };
    let more = found.more;
    let count = found.count as i64;
    let after = RangeResponse { more, count, ..RangeResponse::default() };
    let rows = found.rows.iter().map(|row| field_len(ROWS, row_len(row))).sum::<usize>();
    frame_of(before.encoded_len() + rows + after.encoded_len(), |frame| {
        before.encode(frame)?;
        for row in &found.rows {
            put_prefix(ROWS, row_len(row), frame);
            put_row(row, frame);
        }
        after.encode(frame)
    })
}

/// The encoded length of a row as a [`KeyValue`].
fn row_len(row: &Row<'_>) -> usize {
    let [between, after] = numbers(row);
    let texts = [(KEY, row.key), (VALUE, row.value)].into_iter().filter(|(_, it)| !it.is_empty());
    let texts = texts.map(|(tag, text)| field_len(tag, text.len())).sum::<usize>();
    between.encoded_len() + texts + after.encoded_len()
}

/// Encodes a [`KeyValue`].
fn put_row(row: &Row<'_>, into: &mut impl BufMut) {
    let [between, after] = numbers(row);
    put_bytes(KEY, row.key, into);
    between.encode_raw(into);
    put_bytes(VALUE, row.value, into);
    after.encode_raw(into);
}

/// Returns a row's integer fields: those between the key and the value, and those after it.
fn numbers(row: &Row<'_>) -> [KeyValue; 2] {
    let between = KeyValue {
        create_revision: row.create_revision.0 as i64,
        mod_revision: row.revision.0 as i64,
        version: row.version as i64,
        ..KeyValue::default()
    };
    [between, KeyValue { lease: row.lease as i64, ..KeyValue::default() }]
}

/// Encodes a `bytes` field, omitting it if it is empty.
fn put_bytes(tag: u32, text: &[u8], into: &mut impl BufMut) {
    if !text.is_empty() {
        put_prefix(tag, text.len(), into);
        into.put_slice(text);
    }
}

fn put_prefix(tag: u32, length: usize, into: &mut impl BufMut) {
    encode_key(tag, WireType::LengthDelimited, into);
    encode_varint(length as u64, into);
}

/// The encoded length of a length-delimited field with `length` bytes of content.
fn field_len(tag: u32, length: usize) -> usize {
    key_len(tag) + encoded_len_varint(length as u64) + length
}

/// Protobuf field numbers: `RangeResponse.kvs`, `KeyValue.key` and `KeyValue.value`.
const ROWS: u32 = 2;
const KEY: u32 = 1;
const VALUE: u32 = 5;

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::api::etcd::keys;
    use crate::api::etcd::wire::responses;
    use crate::proto::command::Revision;

    type Texts = (Vec<u8>, Vec<u8>);

    proptest! {
        #[test]
        fn direct_encoding_matches_the_generated_code(
            texts in vec((vec(any::<u8>(), 0..200), vec(any::<u8>(), 0..200)), 0..5),
            numbers in vec(prop_oneof![Just(0), any::<u64>()], 4),
            more: bool,
        ) {
            let row = |(key, value): &'_ Texts| -> Row<'static> {
                Row {
                    key: key.clone().leak(),
                    value: value.clone().leak(),
                    revision: Revision(numbers[0]),
                    create_revision: Revision(numbers[1]),
                    version: numbers[2],
                    lease: numbers[3],
                }
            };
            let found = Rows { rows: texts.iter().map(row).collect(), count: numbers[0], more };
            let header = ResponseHeader { revision: 7, ..ResponseHeader::default() };
            let message = RangeResponse {
                header: Some(header),
                kvs: found.rows.iter().map(keys::row).collect(),
                more,
                count: found.count as i64,
            };
            prop_assert_eq!(frame(header, &found).unwrap(), responses::frame(&message).unwrap());
        }
    }
}
