//! Encodes responses directly from the rows in the store, so that each value is copied only once.
//!
//! A [`RowMessage`] holds the encoded fields of a response, but only a description of its rows. Its
//! length is therefore known before any row is copied, and it can be encoded in chunks.

use bytes::{BufMut, Bytes};
use prost::Message;
use prost::encoding::{WireType, encoded_len_varint, key_len};

use super::chunked::ChunkSender;
use super::responses::frame_of;
use crate::api::etcd::errors::Result;
use crate::api::etcd::messages::etcdserverpb::{RangeResponse, ResponseHeader};
use crate::api::etcd::messages::mvccpb::event::EventType;
use crate::proto::command::Revision;
use crate::proto::txn::Select;
use crate::store::{Change, RangeView, ReadAhead, Row, Value, ValueBytes, Versioned};

/// A protobuf message with lists of `KeyValue` rows. Concatenated messages merge, so its groups of
/// fields are added separately.
#[derive(Default)]
pub(crate) struct RowMessage<'a> {
    /// All fields except the rows.
    fields: Vec<u8>,
    lists: Vec<RowField<'a>>,
    /// The encoded length of all rows.
    row_bytes: usize,
    read_bytes: usize,
}

/// A repeated `KeyValue` field.
struct RowField<'a> {
    /// The position in `fields` at which the rows belong.
    offset: usize,
    tag: u32,
    list: RowList<'a>,
}

/// Rows that can be read repeatedly.
pub(crate) enum RowList<'a> {
    Collected(Vec<Row<'a>>),
    All(RangeView<'a, 'a>),
    /// The rows that a query in key order selects.
    Selected(RangeView<'a, 'a>, Select<'a>),
}

impl<'a> RowList<'a> {
    fn iter(&self) -> Box<dyn Iterator<Item = Row<'a>> + Send + '_> {
        match self {
            RowList::Collected(rows) => Box::new(rows.iter().copied()),
            RowList::All(view) => Box::new(view.rows(false)),
            RowList::Selected(view, select) => Box::new(view.matching(select)),
        }
    }
}

impl<'a> RowMessage<'a> {
    /// Starts a message with the fields that are set in `fields`.
    pub(crate) fn of(fields: &impl Message) -> RowMessage<'a> {
        RowMessage { fields: fields.encode_to_vec(), ..RowMessage::default() }
    }

    pub(crate) fn add_fields(&mut self, fields: &impl Message) {
        fields.encode_raw(&mut self.fields);
    }

    /// Adds rows as the field `tag`, and returns their number.
    pub(crate) fn add_rows(&mut self, tag: u32, list: RowList<'a>) -> u64 {
        let mut rows = 0;
        for row in list.iter() {
            rows += 1;
            self.read_bytes = self.read_bytes.max(row.value.read_bytes());
            self.row_bytes += field_len(tag, row_len(&row));
        }
        if rows > 0 {
            self.lists.push(RowField { offset: self.fields.len(), tag, list });
        }
        rows
    }

    /// Adds another message as the field `tag`.
    pub(crate) fn add_message(&mut self, tag: u32, inner: RowMessage<'a>) {
        put_prefix(tag, inner.bytes(), &mut self.fields);
        let start = self.fields.len();
        self.fields.extend(inner.fields);
        let moved = |field: RowField<'a>| RowField { offset: start + field.offset, ..field };
        self.lists.extend(inner.lists.into_iter().map(moved));
        self.row_bytes += inner.row_bytes;
        self.read_bytes = self.read_bytes.max(inner.read_bytes);
    }

    /// The encoded length.
    pub(crate) fn bytes(&self) -> usize {
        self.fields.len() + self.row_bytes
    }

    /// The memory for values that [`RowMessage::stream`] holds: the largest one that must be
    /// decompressed or read from a file, and those that it reads ahead.
    pub(crate) fn read_bytes(&self) -> usize {
        self.read_bytes + ReadAhead::HELD_BYTES_MAX
    }

    /// Encodes the whole message with its gRPC frame header.
    ///
    /// # Errors
    /// If it exceeds the maximum size of a gRPC message.
    pub(crate) fn frame(&self) -> Result<Bytes> {
        frame_of(self.bytes(), |frame| {
            let mut start = 0;
            for RowField { offset, tag, list } in &self.lists {
                frame.put_slice(&self.fields[start..*offset]);
                for read in ReadAhead::rows(|| list.iter()) {
                    let (row, value) = read?;
                    put_row(*tag, &row, &value, frame);
                }
                start = *offset;
            }
            frame.put_slice(&self.fields[start..]);
            Ok(())
        })
    }

    /// Encodes the message in chunks, each after the client has accepted the previous one.
    ///
    /// # Errors
    /// If the client has disconnected or is too slow.
    pub(crate) async fn stream(&self, out: &mut ChunkSender) -> Result<()> {
        let mut start = 0;
        for RowField { offset, tag, list } in &self.lists {
            out.write(&self.fields[start..*offset]).await?;
            for read in ReadAhead::rows(|| list.iter()) {
                let (row, value) = read?;
                if out.would_wait(row.key.len() + value.len()) {
                    stream_row(*tag, &row, value, self.read_bytes, out).await?;
                } else {
                    put_row(*tag, &row, &value, out.buffer());
                }
            }
            start = *offset;
        }
        out.write(&self.fields[start..]).await?;
        out.flush().await
    }
}

/// An item of `WatchResponse.events`.
pub(crate) struct RowEvent<'a> {
    kind: EventType,
    row: Row<'a>,
    previous: Option<Row<'a>>,
}

impl<'a> RowEvent<'a> {
    pub(crate) fn of(change: &Change<'a>, has_previous: bool) -> RowEvent<'a> {
        let key = change.key();
        let row = |found: Versioned<'a>| {
            let Versioned { value, revision, create_revision, version, lease } = found;
            Row { key, value, revision, create_revision, version, lease }
        };
        let previous = if has_previous { change.prev_value().map(row) } else { None };
        if let Some(found) = change.value() {
            return RowEvent { kind: EventType::Put, row: row(found), previous };
        }
        let (value, revision) = (Value::default(), change.revision());
        let row = Row { key, value, revision, create_revision: Revision(0), version: 0, lease: 0 };
        RowEvent { kind: EventType::Delete, row, previous }
    }

    /// The encoded length, as a field of the response.
    pub(crate) fn bytes(&self) -> usize {
        field_len(WATCH_EVENTS, self.content_len())
    }

    /// The memory for the larger value that must be decompressed or read from a file.
    pub(crate) fn read_bytes(&self) -> usize {
        self.row.value.read_bytes().max(self.previous.map_or(0, |row| row.value.read_bytes()))
    }

    /// Appends the event to a response.
    ///
    /// # Errors
    /// If a value is unreadable.
    pub(crate) fn encode(&self, into: &mut Vec<u8>) -> Result<()> {
        put_prefix(WATCH_EVENTS, self.content_len(), into);
        put_number(EVENT_TYPE, self.kind as u64, into);
        put_row(EVENT_ROW, &self.row, &self.row.value.read()?, into);
        if let Some(row) = &self.previous {
            put_row(EVENT_PREVIOUS, row, &row.value.read()?, into);
        }
        Ok(())
    }

    /// Like [`RowEvent::encode`], but sends each chunk that the event fills. The response has been
    /// charged for a value of `charged_bytes`.
    ///
    /// # Errors
    /// If the client has disconnected or is too slow, or a value is unreadable.
    pub(crate) async fn stream(&self, charged_bytes: usize, out: &mut ChunkSender) -> Result<()> {
        put_prefix(WATCH_EVENTS, self.content_len(), out.buffer());
        put_number(EVENT_TYPE, self.kind as u64, out.buffer());
        stream_row(EVENT_ROW, &self.row, self.row.value.read()?, charged_bytes, out).await?;
        if let Some(row) = &self.previous {
            stream_row(EVENT_PREVIOUS, row, row.value.read()?, charged_bytes, out).await?;
        }
        Ok(())
    }

    fn content_len(&self) -> usize {
        let previous = self.previous.map_or(0, |row| field_len(EVENT_PREVIOUS, row_len(&row)));
        number_len(EVENT_TYPE, self.kind as u64)
            + field_len(EVENT_ROW, row_len(&self.row))
            + previous
    }
}

/// Like [`put_row`], but sends each chunk that the row fills. While it waits for the client, it
/// holds at most a copy of `charged_bytes`, and never an extent, which may be evicted meanwhile.
async fn stream_row(
    tag: u32,
    row: &Row<'_>,
    value: ValueBytes<'_>,
    charged_bytes: usize,
    out: &mut ChunkSender,
) -> Result<()> {
    // A value that has been evicted since the response was charged may exceed the charge.
    let is_charged =
        row.value.is_compressed() || (row.value.is_in_file() && value.len() <= charged_bytes);
    let copy = if is_charged {
        Some(value.into_cow())
    } else {
        drop(value);
        None
    };

    put_before_key(tag, row, out.buffer());
    out.write(row.key).await?;
    put_after_key(row, out.buffer());
    match copy {
        Some(copy) => out.write(&copy).await?,
        None => stream_in_slices(row.value, out).await?,
    }
    put_number(LEASE, row.lease, out.buffer());
    Ok(())
}

/// Reads only as much of a value at a time as fills the current chunk.
async fn stream_in_slices(value: Value<'_>, out: &mut ChunkSender) -> Result<()> {
    let mut start = 0;
    while start < value.len() {
        if out.available_bytes() == 0 {
            out.flush().await?;
        }
        let end = value.len().min(start + out.available_bytes());
        out.buffer().put_slice(&value.slice(start..end).read()?);
        start = end;
    }
    Ok(())
}

/// Encodes the framed [`RangeResponse`] for a single key.
pub(crate) fn frame_one(header: ResponseHeader, row: Option<Row<'_>>) -> Result<Bytes> {
    let before = RangeResponse { header: Some(header), ..RangeResponse::default() };
    let after = RangeResponse { count: row.is_some().into(), ..RangeResponse::default() };
    let row_bytes = row.map_or(0, |row| field_len(RANGE_ROWS, row_len(&row)));
    frame_of(before.encoded_len() + row_bytes + after.encoded_len(), |frame| {
        before.encode_raw(frame);
        if let Some(row) = &row {
            put_row(RANGE_ROWS, row, &row.value.read()?, frame);
        }
        after.encode_raw(frame);
        Ok(())
    })
}

/// The encoded length of a row as a `KeyValue`.
#[inline]
fn row_len(row: &Row<'_>) -> usize {
    let text_len = |tag, length| if length == 0 { 0 } else { field_len(tag, length) };
    text_len(KEY, row.key.len())
        + number_len(CREATE_REVISION, row.create_revision.0)
        + number_len(MOD_REVISION, row.revision.0)
        + number_len(VERSION, row.version)
        + text_len(VALUE, row.value.len())
        + number_len(LEASE, row.lease)
}

/// Encodes a `KeyValue` as the field `tag`.
fn put_row(tag: u32, row: &Row<'_>, value: &[u8], into: &mut Vec<u8>) {
    put_before_key(tag, row, into);
    into.extend_from_slice(row.key);
    put_after_key(row, into);
    into.extend_from_slice(value);
    put_number(LEASE, row.lease, into);
}

/// Encodes everything that precedes the bytes of a row's key. Empty fields are omitted.
#[inline]
fn put_before_key(tag: u32, row: &Row<'_>, into: &mut Vec<u8>) {
    put_prefix(tag, row_len(row), into);
    if !row.key.is_empty() {
        put_prefix(KEY, row.key.len(), into);
    }
}

/// Encodes everything between the bytes of a row's key and of its value.
#[inline]
fn put_after_key(row: &Row<'_>, into: &mut Vec<u8>) {
    put_number(CREATE_REVISION, row.create_revision.0, into);
    put_number(MOD_REVISION, row.revision.0, into);
    put_number(VERSION, row.version, into);
    if !row.value.is_empty() {
        put_prefix(VALUE, row.value.len(), into);
    }
}

#[inline]
fn put_number(tag: u32, number: u64, into: &mut Vec<u8>) {
    if number != 0 {
        put_varint((tag << 3 | WireType::Varint as u32).into(), into);
        put_varint(number, into);
    }
}

#[inline]
fn put_prefix(tag: u32, length: usize, into: &mut Vec<u8>) {
    put_varint((tag << 3 | WireType::LengthDelimited as u32).into(), into);
    put_varint(length as u64, into);
}

/// Unlike prost's function, this is inlined, so that a constant tag becomes a single store.
#[inline(always)]
fn put_varint(mut number: u64, into: &mut Vec<u8>) {
    while number >= 0x80 {
        into.push(number as u8 | 0x80);
        number >>= 7;
    }
    into.push(number as u8);
}

/// The encoded length of an integer field, which is omitted if it is 0.
#[inline]
fn number_len(tag: u32, number: u64) -> usize {
    if number == 0 { 0 } else { key_len(tag) + encoded_len_varint(number) }
}

/// The encoded length of a length-delimited field with `length` bytes of content.
fn field_len(tag: u32, length: usize) -> usize {
    key_len(tag) + encoded_len_varint(length as u64) + length
}

/// The protobuf field number of `RangeResponse.kvs`.
pub(crate) const RANGE_ROWS: u32 = 2;
/// The protobuf field numbers of `KeyValue`.
const KEY: u32 = 1;
const CREATE_REVISION: u32 = 2;
const MOD_REVISION: u32 = 3;
const VERSION: u32 = 4;
const VALUE: u32 = 5;
const LEASE: u32 = 6;
/// Protobuf field numbers: `WatchResponse.events`, and the fields of `Event`.
const WATCH_EVENTS: u32 = 11;
const EVENT_TYPE: u32 = 1;
const EVENT_ROW: u32 = 2;
const EVENT_PREVIOUS: u32 = 3;

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::api::etcd::keys;
    use crate::api::etcd::messages::etcdserverpb::WatchResponse;
    use crate::api::etcd::messages::mvccpb::Event;
    use crate::api::etcd::wire::responses;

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
                    value: Value::plain(value.clone().leak()),
                    revision: Revision(numbers[0]),
                    create_revision: Revision(numbers[1]),
                    version: numbers[2],
                    lease: numbers[3],
                }
            };
            let rows: Vec<_> = texts.iter().map(row).collect();
            let first = ResponseHeader { revision: 7, ..ResponseHeader::default() };
            let header = Some(first);
            let kvs = rows.iter().map(|row| keys::row(row).unwrap()).collect();
            let count = rows.len() as i64;
            let expected = responses::frame(&RangeResponse { header, kvs, more, count }).unwrap();
            if rows.len() <= 1 && !more {
                let one = frame_one(first, rows.first().copied()).unwrap();
                prop_assert_eq!(&one, &expected);
            }
            if let Some(&row) = rows.first() {
                let kind = if more { EventType::Delete } else { EventType::Put };
                let event = RowEvent { kind, row, previous: rows.get(1).copied() };
                let [kv, prev_kv] = [0, 1].map(|at| rows.get(at).map(|it| keys::row(it).unwrap()));
                let events = vec![Event { r#type: kind.into(), kv, prev_kv }];
                let expected = WatchResponse { events, ..Default::default() }.encode_to_vec();
                let mut encoded = Vec::new();
                event.encode(&mut encoded).unwrap();
                prop_assert_eq!((event.bytes(), encoded), (expected.len(), expected));
            }
            let mut message = RowMessage::of(&RangeResponse { header, ..Default::default() });
            message.add_rows(RANGE_ROWS, RowList::Collected(rows));
            message.add_fields(&RangeResponse { more, count, ..Default::default() });
            prop_assert_eq!(message.frame().unwrap(), expected);
        }
    }
}
