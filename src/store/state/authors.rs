//! Resolves the stamps of log entries, and encodes the stamps of all revisions for a snapshot.
//!
//! An entry omits a time or an author that the previous stamped entry has stated. A snapshot can
//! end between the two entries, so the last stated values are part of the replicated state.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::proto::author::{AUTHOR_BYTES_MAX, Author, EntryStamp};
use crate::proto::command::Revision;
use crate::proto::{self, encode};
use crate::store::keys::stamps::{Chunk, RawStamp, StampWriter};

/// The time and author that the log has stated last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastStamp {
    pub(crate) time_ms: u64,
    author: Vec<u8>,
}

impl LastStamp {
    /// The complete stamp of the next entry. It is unknown if the entry has no stamp.
    #[inline]
    pub(crate) fn resolve(&mut self, entry: Option<EntryStamp<'_>>) -> RawStamp<'_> {
        let Some(EntryStamp { time_ms, author }) = entry else { return RawStamp::default() };
        self.time_ms = time_ms.unwrap_or(self.time_ms);
        if let Some(author) = author {
            author.clone_into(&mut self.author);
        }
        RawStamp { time_ms: self.time_ms, author: &self.author }
    }
}

/// Encodes an author other than a client.
pub(super) fn encoded(author: Author<&str>) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(&author, &mut bytes);
    bytes
}

/// The stamps at one log index. The chunks are shared with the store.
pub(crate) struct FrozenStamps {
    last: LastStamp,
    chunks: Vec<Arc<Chunk>>,
}

impl FrozenStamps {
    pub(crate) fn new(last: &LastStamp, stamps: &StampWriter) -> FrozenStamps {
        FrozenStamps { last: last.clone(), chunks: stamps.chunks() }
    }

    /// The snapshot section; `None` if no entry has had a stamp.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        if self.last == LastStamp::default() && self.chunks.is_empty() {
            return None;
        }
        let chunks: Vec<&Chunk> = self.chunks.iter().map(|chunk| &**chunk).collect();
        let chunk_bytes: u64 = chunks.iter().map(|chunk| chunk.bytes()).sum();
        let mut section = Vec::with_capacity(chunk_bytes as usize + 2 * AUTHOR_BYTES_MAX);
        encode(&(&self.last, chunks), &mut section);
        Some(section)
    }
}

/// Loads the section of a snapshot at revision `newest` into `stamps`. `None` if it is invalid.
pub(crate) fn restore(
    section: &[u8],
    newest: Revision,
    stamps: &mut StampWriter,
) -> Option<LastStamp> {
    let (last, chunks): (LastStamp, Vec<Chunk>) = proto::decode(section, "stamps").ok()?;
    stamps.restore(chunks, newest)?;
    (last.author.len() <= AUTHOR_BYTES_MAX).then_some(last)
}
