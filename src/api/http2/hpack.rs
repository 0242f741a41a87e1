//! Decodes HPACK header blocks (RFC 7541). A field may be an index into the connection's dynamic
//! table.
//!
//! The dynamic table must stay in sync with the client's, so the header blocks of rejected requests
//! are decoded too. A decoding error closes the connection. A field that HTTP forbids is not a
//! decoding error: it enters the table like any other, and makes only its request malformed.

use std::collections::VecDeque;
use std::sync::LazyLock;

use bytes::Bytes;
use http::{HeaderName, HeaderValue};

use super::huffman;

/// A decoded header field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Field {
    pub(super) name: Name,
    /// The value, or its length if it contains a forbidden character.
    pub(super) value: Result<HeaderValue, usize>,
}

/// The name of a header field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Name {
    /// A pseudo-header, identified by its index in [`PSEUDO_HEADERS`].
    Pseudo(usize),
    Header(HeaderName),
    /// A name of this length that no request may contain.
    Invalid(usize),
}

/// The pseudo-header fields of a request.
pub(super) const PSEUDO_HEADERS: [&str; 4] = [":method", ":scheme", ":authority", ":path"];

/// An HPACK decoding error, after which the dynamic table may differ from the client's.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DecodeError;

/// The HPACK decoder of one connection.
#[derive(Debug)]
pub(super) struct Decoder {
    /// The dynamic table, newest entry first.
    table: VecDeque<Field>,
    bytes: usize,
    /// The maximum size of the dynamic table, as set by the client.
    bytes_max: usize,
}

impl Default for Decoder {
    fn default() -> Decoder {
        Decoder { table: VecDeque::new(), bytes: 0, bytes_max: TABLE_BYTES_MAX }
    }
}

impl Decoder {
    /// Decodes a header block and passes each field to the callback.
    ///
    /// # Errors
    /// If the header block is not valid HPACK.
    pub(super) fn read(
        &mut self,
        block: &[u8],
        mut on_field: impl FnMut(Field),
    ) -> Result<(), DecodeError> {
        let mut rest = block;
        let mut has_fields = false;
        while let Some(&first) = rest.first() {
            match first {
                0x80.. => on_field(self.indexed(number(&mut rest, 7)?)?),
                0x40.. => {
                    let field = self.literal(&mut rest, 6)?;
                    self.insert(field.clone());
                    on_field(field);
                }
                0x20.. => {
                    let bytes_max = number(&mut rest, 5)?;
                    if has_fields || bytes_max > TABLE_BYTES_MAX {
                        return Err(DecodeError);
                    }
                    self.bytes_max = bytes_max;
                    self.evict(0);
                    continue;
                }
                _ => on_field(self.literal(&mut rest, 4)?),
            }
            has_fields = true;
        }
        Ok(())
    }

    fn indexed(&self, number: usize) -> Result<Field, DecodeError> {
        let index = number.checked_sub(1).ok_or(DecodeError)?;
        let found = match index.checked_sub(STATIC_TABLE.len()) {
            None => STATIC_TABLE.get(index),
            Some(index) => self.table.get(index),
        };
        found.cloned().ok_or(DecodeError)
    }

    fn literal(&self, rest: &mut &[u8], bits: u32) -> Result<Field, DecodeError> {
        let name = match number(rest, bits)? {
            0 => name(&text(rest)?),
            known => self.indexed(known)?.name,
        };
        let text = text(rest)?;
        let length = text.len();
        let value = HeaderValue::from_maybe_shared(text).map_err(|_| length);
        Ok(Field { name, value })
    }

    fn insert(&mut self, field: Field) {
        let bytes = field.bytes();
        self.evict(bytes);
        if bytes <= self.bytes_max {
            self.bytes += bytes;
            self.table.push_front(field);
        }
    }

    /// Evicts the oldest entries until the dynamic table has space for `needed` more bytes.
    fn evict(&mut self, needed: usize) {
        while self.bytes + needed > self.bytes_max
            && let Some(oldest) = self.table.pop_back()
        {
            self.bytes -= oldest.bytes();
        }
    }
}

impl Field {
    /// The size of the field as a table entry (RFC 7541 4.1).
    pub(super) fn bytes(&self) -> usize {
        let name = match &self.name {
            Name::Pseudo(index) => PSEUDO_HEADERS[*index].len(),
            Name::Header(name) => name.as_str().len(),
            Name::Invalid(length) => *length,
        };
        name + self.value.as_ref().map_or_else(|length| *length, HeaderValue::len) + 32
    }
}

fn name(text: &[u8]) -> Name {
    match PSEUDO_HEADERS.iter().position(|name| name.as_bytes() == text) {
        Some(index) => Name::Pseudo(index),
        None => HeaderName::from_lowercase(text).map_or(Name::Invalid(text.len()), Name::Header),
    }
}

/// Decodes an integer with a prefix of `bits` bits (RFC 7541 5.1).
fn number(rest: &mut &[u8], bits: u32) -> Result<usize, DecodeError> {
    let mut next = || {
        let (&first, tail) = rest.split_first().ok_or(DecodeError)?;
        *rest = tail;
        Ok(usize::from(first))
    };
    let full = (1 << bits) - 1;
    let mut number = next()? & full;
    if number < full {
        return Ok(number);
    }
    for shift in [0, 7, 14, 21] {
        let byte = next()?;
        number += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err(DecodeError)
}

fn text(rest: &mut &[u8]) -> Result<Bytes, DecodeError> {
    let is_coded = rest.first().is_some_and(|first| *first >= 0x80);
    let length = number(rest, 7)?;
    let (text, tail) = rest.split_at_checked(length).ok_or(DecodeError)?;
    *rest = tail;
    if is_coded {
        huffman::decode(text).map(Bytes::from).ok_or(DecodeError)
    } else {
        Ok(Bytes::copy_from_slice(text))
    }
}

static STATIC_TABLE: LazyLock<Vec<Field>> = LazyLock::new(|| {
    let fields = STATIC_FIELDS.iter().map(|&(text, value)| Field {
        name: name(text.as_bytes()),
        value: Ok(HeaderValue::from_static(value)),
    });
    fields.collect()
});

/// The maximum size of the dynamic table: the default of `SETTINGS_HEADER_TABLE_SIZE`.
const TABLE_BYTES_MAX: usize = 4096;

/// The entries of the static table (RFC 7541, appendix A).
const STATIC_FIELDS: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(decoder: &mut Decoder, block: &[u8]) -> Result<Vec<(String, String)>, DecodeError> {
        let mut fields = Vec::new();
        decoder.read(block, |field| {
            let name = match field.name {
                Name::Header(name) => name.to_string(),
                Name::Pseudo(index) => PSEUDO_HEADERS[index].to_owned(),
                Name::Invalid(_) => "invalid".to_owned(),
            };
            let value = field.value.as_ref().map(|value| value.to_str().unwrap_or("not text"));
            fields.push((name, value.unwrap_or("invalid").to_owned()));
        })?;
        Ok(fields)
    }

    fn fields(expected: &[(&str, &str)]) -> Vec<(String, String)> {
        expected.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
    }

    /// RFC 7541, appendix C.4.
    #[test]
    fn the_rfc_example_requests_are_decoded() {
        let decoder = &mut Decoder::default();
        let first = b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        let common = [(":method", "GET"), (":scheme", "http"), (":path", "/")];
        let host = (":authority", "www.example.com");
        assert_eq!(read(decoder, first), Ok(fields(&[&common[..], &[host]].concat())));
        let second = b"\x82\x86\x84\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf";
        let cache = ("cache-control", "no-cache");
        assert_eq!(read(decoder, second), Ok(fields(&[&common[..], &[host, cache]].concat())));
        let third = b"\x82\x87\x85\xbf\x40\x88\x25\xa8\x49\xe9\x5b\xa9\x7d\x7f\x89\x25\xa8\x49\xe9\
                      \x5b\xb8\xe8\xb4\xbf";
        let third = read(decoder, third).unwrap();
        let expected = [
            (":method", "GET"),
            (":scheme", "https"),
            (":path", "/index.html"),
            host,
            ("custom-key", "custom-value"),
        ];
        assert_eq!(third, fields(&expected));
        assert_eq!(decoder.bytes, 164);
    }

    #[test]
    fn the_oldest_entries_are_evicted() {
        let decoder = &mut Decoder::default();
        let field = [b"\x40\x01a\x7f\x09".as_slice(), &[b'x'; 136]].concat();
        for _ in 0..50 {
            read(decoder, &field).unwrap();
        }
        assert_eq!((decoder.table.len(), decoder.bytes), (24, 24 * 169));
        // The client shrinks the dynamic table, and then clears it.
        read(decoder, &[0x3f, 0xe1, 0x02]).unwrap();
        assert_eq!((decoder.bytes_max, decoder.table.len()), (384, 2));
        assert_eq!(read(decoder, &[0x20, 0xbe]), Err(DecodeError));
    }

    #[test]
    fn invalid_header_blocks_are_rejected() {
        for block in [
            &b"\x80"[..],                    // Index 0.
            b"\xbe",                         // An index beyond the dynamic table.
            b"\x40\x05a",                    // A truncated name.
            b"\x82\x20",                     // A table size update after a field.
            b"\x3f\xe2\x1f",                 // A table size above the limit.
            b"\xff\xff\xff\xff\xff\xff\x01", // An integer that is too large.
        ] {
            assert_eq!(read(&mut Decoder::default(), block), Err(DecodeError), "{block:x?}");
        }
    }

    #[test]
    fn forbidden_fields_keep_the_dynamic_table_in_sync() {
        let decoder = &mut Decoder::default();
        let first = read(decoder, b"\x88\x40\x01A\x01b\x40\x01c\x02d\n");
        assert_eq!(first, Ok(fields(&[("invalid", "200"), ("invalid", "b"), ("c", "invalid")])));
        assert_eq!(decoder.bytes, 34 + 35);
        // The name of the entry with the invalid value is reused with a valid value.
        let second = read(decoder, b"\xbf\x0f\x2f\x01e");
        assert_eq!(second, Ok(fields(&[("invalid", "b"), ("c", "e")])));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_decoded_or_rejected(
            blocks in prop::collection::vec(any::<Vec<u8>>(), 0..8),
        ) {
            let decoder = &mut Decoder::default();
            for block in blocks {
                if read(decoder, &block).is_err() {
                    break;
                }
                let bytes: usize = decoder.table.iter().map(Field::bytes).sum();
                prop_assert!(bytes == decoder.bytes && bytes <= TABLE_BYTES_MAX);
            }
        }
    }
}
