//! The puts that the clients have sent. Each value is unique, and identifies its request.

use std::collections::BTreeSet;
use std::ops::Index;

use harness::values::seeded;

use super::messages::{KeyValue, PutRequest};
use crate::{Result, ensure};

/// Values of at least this length are never compressible.
pub(crate) const INCOMPRESSIBLE_LENGTH: usize = 64 << 10;

/// The index of a write among all that were sent.
pub(super) type WriteId = usize;

/// A request that puts one or more keys atomically.
pub(super) struct Write {
    pub(super) epoch: usize,
    pub(super) keys: Vec<String>,
    pub(super) length: usize,
}

#[derive(Default)]
pub(super) struct Writes {
    sent: Vec<Write>,
    /// The transactions whose comparison has failed.
    pub(super) rejected: BTreeSet<WriteId>,
}

impl Writes {
    pub(super) fn add(&mut self, write: Write) -> (WriteId, Vec<PutRequest>) {
        let id = self.sent.len();
        let put = |(index, key): (usize, &String)| PutRequest {
            key: key.clone().into(),
            value: value(id, index, write.length).into(),
            ..Default::default()
        };
        let puts = write.keys.iter().enumerate().map(put).collect();
        self.sent.push(write);
        (id, puts)
    }

    /// Finds the write of a row, and checks every byte of its value.
    pub(super) fn identify(&self, row: &KeyValue) -> Result<WriteId> {
        let id = row.value.first_chunk().map_or(WriteId::MAX, |id| WriteId::from_le_bytes(*id));
        let expected = self.sent.get(id).and_then(|write| {
            Some(value(id, write.keys.iter().position(|key| row.key == *key)?, write.length))
        });
        let key = &row.key;
        ensure!(expected.is_some_and(|it| row.value == it), "no client wrote the value of {key:?}");
        ensure!(!self.rejected.contains(&id), "{key:?} has the value of a failed transaction");
        Ok(id)
    }

    /// Each written key up to its last slash. The keys of one such prefix fit in a response.
    pub(super) fn prefixes(&self) -> BTreeSet<String> {
        let keys = self.sent.iter().flat_map(|write| &write.keys);
        keys.map(|key| key.trim_end_matches(|it| it != '/').to_owned()).collect()
    }
}

impl Index<WriteId> for Writes {
    type Output = Write;

    fn index(&self, id: WriteId) -> &Write {
        &self.sent[id]
    }
}

/// The write's ID, followed by `length` bytes. Every third write has the same bytes, which a
/// dictionary compresses.
fn value(id: WriteId, index: usize, length: usize) -> Vec<u8> {
    let is_compressible = id.is_multiple_of(3) && length < INCOMPRESSIBLE_LENGTH;
    let seed = if is_compressible { 0 } else { (id << 16) + index };
    [&id.to_le_bytes()[..], &seeded(seed, length)].concat()
}
