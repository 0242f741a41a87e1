//! Converts a protobuf response to JSON as its chunks arrive, without holding the whole message.
//!
//! The input comes from this node's encoders, which omit default values and write the items of a
//! list consecutively. Only the field types of etcd's responses are supported.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost::encoding::{decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::Value;
use tonic::Status;

use crate::api::etcd::errors::Result;

/// The state of the conversion of one message.
pub(super) struct Transcoder {
    /// The messages that have started and not ended, the outermost first.
    objects: Vec<Object>,
    /// The number of input bytes that have been converted.
    offset: usize,
    /// The remaining length of the `bytes` field that is being converted.
    bytes_left: Option<usize>,
    /// The end of the last chunk, which cannot be converted without the next one.
    rest: Vec<u8>,
}

struct Object {
    message: MessageDescriptor,
    /// The input offset at which the message ends.
    end: usize,
    /// The number of the latest field, or 0.
    field: u32,
    is_in_list: bool,
}

impl Transcoder {
    /// Starts a message whose encoding has `length` bytes.
    pub(super) fn start(message: MessageDescriptor, length: usize, out: &mut String) -> Transcoder {
        let objects = vec![Object::open(message, length, out)];
        Transcoder { objects, offset: 0, bytes_left: None, rest: Vec::new() }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.objects.is_empty()
    }

    /// Appends the JSON for the next chunk of the message.
    ///
    /// # Errors
    /// If a field is unknown or has an unsupported type, which indicates a bug.
    pub(super) fn push(&mut self, chunk: &[u8], out: &mut String) -> Result<()> {
        let joined = (!self.rest.is_empty()).then(|| [&self.rest, chunk].concat());
        let mut input = joined.as_deref().unwrap_or(chunk);
        while let Some(consumed) = self.step(input, out)? {
            self.offset += consumed;
            input = &input[consumed..];
        }
        self.rest = input.to_vec();
        Ok(())
    }

    /// Converts the next token, and returns its length; `None` if it has not arrived completely.
    fn step(&mut self, input: &[u8], out: &mut String) -> Result<Option<usize>> {
        if let Some(left) = self.bytes_left {
            // Base64 encodes groups of three bytes, and pads only the last group.
            let length = if left <= input.len() { left } else { input.len() / 3 * 3 };
            BASE64_STANDARD.encode_string(&input[..length], out);
            self.bytes_left = (length < left).then(|| left - length);
            out.extend((length == left).then_some('"'));
            return Ok((length > 0 || left == 0).then_some(length));
        }
        if let Some(object) = self.objects.pop_if(|object| object.end == self.offset) {
            out.push_str(if object.is_in_list { "]}" } else { "}" });
            return Ok(Some(0));
        }
        let Some(object) = self.objects.last_mut() else { return Ok(None) };
        let mut rest = input;
        let Ok((tag, _)) = decode_key(&mut rest) else { return Ok(None) };
        let Ok(number) = decode_varint(&mut rest) else { return Ok(None) };
        let (mut consumed, length) = (input.len() - rest.len(), number as usize);
        let unsupported = || Status::internal(format!("cannot convert field {tag} to JSON"));
        let field = object.message.get_field(tag).ok_or_else(unsupported)?;
        let kind = field.kind();
        if kind == Kind::String && rest.len() < length {
            return Ok(None);
        }
        object.start_field(&field, out);
        match kind {
            Kind::Message(inner) => {
                self.objects.push(Object::open(inner, self.offset + consumed + length, out));
            }
            Kind::Bytes => {
                out.push('"');
                self.bytes_left = Some(length);
            }
            Kind::String => {
                out.push_str(&Value::from(String::from_utf8_lossy(&rest[..length])).to_string());
                consumed += length;
            }
            Kind::Int64 => out.extend(["\"", &(number as i64).to_string(), "\""]),
            Kind::Uint64 => out.extend(["\"", &number.to_string(), "\""]),
            Kind::Uint32 => out.push_str(&number.to_string()),
            Kind::Bool => out.push_str(if number == 0 { "false" } else { "true" }),
            Kind::Enum(values) => match values.get_value(number as i32) {
                Some(value) => out.extend(["\"", value.name(), "\""]),
                None => out.push_str(&(number as i32).to_string()),
            },
            _ => return Err(unsupported()),
        }
        Ok(Some(consumed))
    }
}

impl Object {
    fn open(message: MessageDescriptor, end: usize, out: &mut String) -> Object {
        out.push('{');
        Object { message, end, field: 0, is_in_list: false }
    }

    /// Writes what precedes a field's value, or the next item of its list.
    fn start_field(&mut self, field: &FieldDescriptor, out: &mut String) {
        let previous = std::mem::replace(&mut self.field, field.number());
        if self.is_in_list && previous == self.field {
            return out.push(',');
        }
        if previous != 0 {
            out.push_str(if self.is_in_list { "]," } else { "," });
        }
        self.is_in_list = field.is_list();
        out.extend(["\"", field.name(), if self.is_in_list { "\":[" } else { "\":" }]);
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_reflect::{DynamicMessage, SerializeOptions, Value};

    use super::*;
    use crate::api::etcd::endpoint::{json, routes};

    /// A message with all fields set down to `depth`, and an empty item in each list.
    fn filled(descriptor: MessageDescriptor, depth: u32) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields().filter(|_| depth > 0) {
            let value = match field.kind() {
                Kind::Message(inner) => Value::Message(filled(inner, depth - 1)),
                Kind::Bytes => Value::Bytes(vec![0xfb; 130 + field.number() as usize].into()),
                Kind::String => Value::String("a \"é\"\n".to_owned()),
                Kind::Int64 => Value::I64(-7),
                Kind::Uint64 => Value::U64(u64::MAX),
                Kind::Uint32 => Value::U32(u32::MAX),
                Kind::Bool => Value::Bool(true),
                Kind::Enum(_) => Value::EnumNumber(depth as i32),
                kind => panic!("{} has the type {kind:?}", field.full_name()),
            };
            let items = vec![value.clone(), Value::default_value(&field.kind())];
            message.set_field(&field, if field.is_list() { Value::List(items) } else { value });
        }
        message
    }

    #[test]
    fn every_response_matches_the_reference_encoder_regardless_of_chunk_boundaries() {
        for method in routes::ALL.iter().filter(|method| !method.json.is_empty()) {
            for (depth, chunk_bytes) in [(0, 1), (2, 1), (4, 1), (4, 5), (4, 1 << 20)] {
                let descriptor = json::describe(method).output();
                let message = filled(descriptor.clone(), depth);
                let options = SerializeOptions::new().use_proto_field_name(true);
                let mut expected = serde_json::Serializer::new(Vec::new());
                message.serialize_with_options(&mut expected, &options).unwrap();
                let (encoded, mut text) = (message.encode_to_vec(), String::new());
                let mut transcoder = Transcoder::start(descriptor, encoded.len(), &mut text);
                for chunk in [&[][..]].into_iter().chain(encoded.chunks(chunk_bytes)) {
                    assert!(!transcoder.is_complete());
                    transcoder.push(chunk, &mut text).unwrap();
                }
                assert!(transcoder.is_complete());
                assert_eq!(text, String::from_utf8(expected.into_inner()).unwrap());
            }
        }
    }
}
