//! The part of the Protocol Buffers encoding that etcd's messages need.

/// An encoded message, to which fields are appended.
#[derive(Default)]
pub struct Message(pub Vec<u8>);

impl Message {
    pub fn number(mut self, field: u64, value: u64) -> Message {
        self.varint(field << 3);
        self.varint(value);
        self
    }

    pub fn bytes(mut self, field: u64, value: &[u8]) -> Message {
        self.0.reserve(value.len() + 16);
        self.varint(field << 3 | 2);
        self.varint(value.len() as u64);
        self.0.extend_from_slice(value);
        self
    }

    pub fn message(self, field: u64, value: Message) -> Message {
        self.bytes(field, &value.0)
    }

    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }
}

/// The number in the field at `path`, which leads through nested messages; 0 if it is absent.
pub fn number(message: &[u8], path: &[u64]) -> u64 {
    let find = |message, wanted| fields(message).find(|(field, ..)| *field == wanted);
    let found = path.iter().try_fold((0, 0, message), |(.., inner), &field| find(inner, field));
    found.map_or(0, |(_, number, _)| number)
}

/// The number of elements of a repeated field.
pub fn count(message: &[u8], wanted: u64) -> u64 {
    fields(message).filter(|(field, ..)| *field == wanted).count() as u64
}

/// Each field's number, its integer value or length, and its bytes. Stops at malformed input.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u64, u64, &[u8])> {
    std::iter::from_fn(move || {
        let tag = varint(&mut message)?;
        let number = varint(&mut message)?;
        let bytes = message.split_off(..if tag & 7 == 2 { number as usize } else { 0 })?;
        Some((tag >> 3, number, bytes))
    })
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let last = bytes.iter().position(|byte| *byte < 0x80)?;
    let groups = bytes.split_off(..=last)?.iter().rev();
    Some(groups.fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}
