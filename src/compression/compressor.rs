//! Replaces the values in encoded commands with compressed ones.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use super::encoder::{Encoder, VALUE_LENGTHS};
use crate::lock::Mutex;
use crate::proto;
use crate::proto::command::Command;
use crate::proto::compression::{CompressedValue, Compression};
use crate::proto::txn::NewValue;
use crate::store::Dictionaries;

/// Compresses writes on any thread, once it has been given a dictionary.
#[derive(Default)]
pub struct Compressor {
    is_disabled: bool,
    active: Mutex<Option<Arc<ActiveDictionary>>>,
}

struct ActiveDictionary {
    number: u8,
    encoder: Encoder,
    /// The consecutive values that have stayed plain, by a hash of their key prefix.
    failures: [AtomicU32; PREFIX_BUCKETS],
}

impl Compressor {
    pub fn new(is_enabled: bool) -> Compressor {
        Compressor { is_disabled: !is_enabled, ..Compressor::default() }
    }

    /// Switches to the newest of these dictionaries, which must be committed.
    pub fn use_newest(&self, dictionaries: &Dictionaries) {
        let in_use = self.active.lock().as_ref().map(|active| active.number);
        if let Some((number, content)) = dictionaries.newest()
            && !self.is_disabled
            && Some(number) > in_use
            && let Some(encoder) = Encoder::new(content)
        {
            let failures = [const { AtomicU32::new(0) }; PREFIX_BUCKETS];
            *self.active.lock() = Some(Arc::new(ActiveDictionary { number, encoder, failures }));
        }
    }

    /// Returns a command that has the same effect and outcome, and is no longer.
    #[inline]
    pub fn compress(&self, command: Bytes) -> Bytes {
        if command.len() < *VALUE_LENGTHS.start() {
            return command;
        }
        let active = self.active.lock().clone();
        active.and_then(|active| active.compress_command(&command)).unwrap_or(command)
    }
}

impl ActiveDictionary {
    /// Returns `None` if no value was compressed.
    fn compress_command(&self, encoded: &[u8]) -> Option<Bytes> {
        let mut frames = Vec::new();
        let mut command: Command<'_> = proto::decode(encoded, "command").ok()?;
        let (Command::Write { op, .. } | Command::WriteOnce { op, .. }) = &mut command else {
            return None;
        };
        frames.extend(op.puts().map(|(key, value)| self.compress_value(key, value)));
        frames.iter().flatten().next()?;
        op.replace_values(frames.iter().map(|compressed| {
            let &(compression, ref frame) = compressed.as_ref()?;
            Some(CompressedValue { compression, frame })
        }));
        let mut compressed = Vec::new();
        proto::encode(&command, &mut compressed);
        Some(compressed.into())
    }

    fn compress_value(&self, key: &[u8], value: NewValue<'_>) -> Option<(Compression, Vec<u8>)> {
        let NewValue::Set(value) = value else { return None };
        VALUE_LENGTHS.contains(&value.len()).then_some(())?;
        let failures = &self.failures[crc32fast::hash(prefix(key)) as usize % PREFIX_BUCKETS];
        let count = failures.fetch_add(1, Relaxed);
        if count > FAILURES_MAX && !count.is_multiple_of(FAILURES_MAX) {
            return None;
        }
        let frame = self.encoder.compress(value)?;
        failures.store(0, Relaxed);
        Some((Compression { dictionary: self.number, plain_bytes: value.len() as u32 }, frame))
    }
}

/// The start of a key that tells its kind of value, such as `/registry/secrets`.
fn prefix(key: &[u8]) -> &[u8] {
    let slashes = (1..key.len()).filter(|&at| key[at] == b'/');
    &key[..slashes.take(2).last().unwrap_or(0)]
}

/// After this many incompressible values under a prefix, only one in this many is tried.
pub(super) const FAILURES_MAX: u32 = 32;
const PREFIX_BUCKETS: usize = 256;
