//! Reads snapshots in format versions 3 and 4, so that they can be restored into a new cluster.
//!
//! Every byte of the file is verified. The resulting [`Store`] contains the sessions and the newest
//! version of each key, but no older revisions.
//!
//! In these formats, the revision equals the log index. The header differs from the current one
//! (see `format`) in these fields:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 48 | 8 | state hash |
//! | 56 | 8 | number of keys |
//! | 64 | 8 | number of nodes in the image |
//! | 72 | 8 | bytes of keys and values |
//! | 80 | 8 | oldest revision that can be read |
//! | 88 | 8 | length of the state: sessions and history, in postcard |
//! | 96 | 8 | length of the image |
//!
//! There is no section table. Sessions have an owner since version 4.

use std::path::Path;

use serde::Deserialize;

use crate::proto::command::{Outcome, Principal, Revision, SessionId};
use crate::raft::{INDEX_MAX, Index, Term};
use crate::store::image::files::Dir;
use crate::store::image::format::Decoder;
use crate::store::image::format::header::{FOOTER_BYTES, PREFIX_BYTES, number};
use crate::store::image::format::sections::BLOCK_BYTES;
use crate::store::keys::arena::UNIT_BYTES;
use crate::store::meta::{FORMAT_VERSION, RESTORE_VERSION_MIN};
use crate::store::state::session::Sessions;
use crate::store::{Error, Import, Options, Row, Store, Value};

/// The contents of a snapshot in a legacy format.
pub struct LegacySnapshot {
    /// The ID of the cluster that wrote the snapshot.
    pub cluster: [u8; 16],
    /// The state after the last included log entry, whose index is also the store's revision.
    pub store: Store,
    /// The term of the last included log entry.
    pub term: Term,
}

impl LegacySnapshot {
    /// Reads a legacy snapshot. Returns `None` if its format version is not 3 or 4.
    ///
    /// # Errors
    /// [`Error::Corrupt`], [`Error::Disk`], [`Error::Reserve`].
    pub fn load(dir: &Dir, path: &Path) -> Result<Option<LegacySnapshot>, Error> {
        let mut input = Decoder::open(dir, path)?;
        let (prefix, version) = input.read_prefix()?;
        if !(RESTORE_VERSION_MIN..FORMAT_VERSION).contains(&version) {
            return Ok(None);
        }

        let header_bytes = PREFIX_BYTES + input.membership_bytes(&prefix)?;
        let header = input.rest_of_header(prefix, header_bytes)?;
        let cluster = *header[16..].first_chunk().expect("the header contains the cluster ID");
        let [index, term, nodes, state_bytes, image_bytes] =
            [32, 40, 64, 88, 96].map(|offset| number(&header, offset, 8));

        // This check also makes it safe to allocate buffers based on the section lengths.
        let sections = [state_bytes, image_bytes].into_iter().try_fold(0_u64, |sum, bytes| {
            sum.checked_add(bytes)?.checked_add(bytes.div_ceil(BLOCK_BYTES as u64) * 4)
        });
        let others = header_bytes as u64 + 4 + FOOTER_BYTES;
        let length = sections.and_then(|sections| sections.checked_add(others));
        if length != Some(input.source.len) || index >= INDEX_MAX {
            return Err(input.source.corrupt(88, "the file length does not match the header"));
        }

        let state = input.read_section(state_bytes)?;
        let image = Image(input.read_section(image_bytes)?);
        input.end()?;

        let invalid = |what| input.source.corrupt(header_bytes as u64 + 4, what);
        let sessions = sessions(&state, version, index);
        let sessions = sessions.ok_or_else(|| invalid("invalid session table"))?;
        let mut rows = image.rows(nodes).ok_or_else(|| invalid("invalid arena image"))?;
        rows.sort_unstable_by_key(|row| row.revision);

        // Reuse the hash seed, so that all nodes of the new cluster build an identical store.
        let seed =
            image.word(ROOT, 0).ok_or_else(|| invalid("the arena image has no root record"))?;
        // Set no size limit, because the WAL after the snapshot may hold any number of writes.
        let mut import = Import::new(Options::new(u64::MAX, seed))?;
        for row in &rows {
            import.put(row).map_err(|error| invalid(error.0))?;
        }

        let mut store = import.finish(Revision(index));
        store.sessions = sessions;
        store.applied = Index(index);
        Ok(Some(LegacySnapshot { cluster, store, term: Term(term) }))
    }
}

/// Decodes the sessions at the start of the state. Each ownerless session gets a distinct owner.
/// Older sessions get greater owner IDs, because eviction picks the greatest owner on a tie.
fn sessions(state: &[u8], version: u32, index: u64) -> Option<Sessions> {
    let (time_ms, sessions): (u64, Vec<Owned>) = match version {
        OWNERLESS => {
            let ((time_ms, sessions), _) =
                postcard::take_from_bytes::<(u64, Vec<Ownerless>)>(state).ok()?;
            let owned = |Ownerless(id, floor, used, outcomes)| {
                (id, Principal(!id.0), floor, used, outcomes)
            };
            (time_ms, sessions.into_iter().map(owned).collect())
        }
        _ => postcard::take_from_bytes(state).ok()?.0,
    };
    let bytes = postcard::to_vec(&(time_ms, sessions)).ok()?;
    Sessions::decode(&bytes, index)
}

/// A legacy session: ID, owner, lowest unacknowledged sequence number, last use, cached outcomes.
type Owned = (SessionId, Principal, u64, (u64, u64), Vec<(u64, Outcome)>);
#[derive(Deserialize)]
struct Ownerless(SessionId, u64, (u64, u64), Vec<(u64, Outcome)>);

/// The raw bytes of the store's memory region (arena), as saved in a legacy snapshot.
struct Image(Vec<u8>);

impl Image {
    /// The newest version of each live key, in key order. Returns `None` if the skiplist links are
    /// invalid.
    fn rows(&self, nodes: u64) -> Option<Vec<Row<'_>>> {
        let mut rows = Vec::new();
        let [mut node, _] = self.half_words(ROOT, TOWER)?;
        let mut left = nodes;
        while node != 0 {
            left = left.checked_sub(1)?;
            let [newest, _] = self.half_words(node, 0)?;
            let [_, meta] = self.half_words(node, 1)?;
            let key_bytes = meta & 0xffff;
            let height = (meta >> 16 & 0xff) as usize;
            let key = self.bytes(node, TOWER + height, key_bytes)?;
            if newest != 0 {
                rows.extend(self.row(key, newest)?);
            }
            [node, _] = self.half_words(node, TOWER)?;
        }
        Some(rows)
    }

    /// Decodes a version. Returns `Some(None)` for a tombstone, and `None` if it is out of bounds.
    #[expect(clippy::option_option, reason = "the outer `None` signals an error")]
    fn row<'s>(&'s self, key: &'s [u8], at: u32) -> Option<Option<Row<'s>>> {
        let revision = Revision(self.word(at, 0)?);
        let [_, meta] = self.half_words(at, 1)?;
        if meta & TOMBSTONE != 0 {
            return Some(None);
        }
        let head = 2 + usize::from(meta & JUMP != 0);
        let (create_revision, version, words) = if meta & FIRST != 0 {
            (revision, 1, head)
        } else {
            (Revision(self.word(at, head)?), self.word(at, head + 1)?, head + 2)
        };
        let value = self.bytes(at, words, meta & LENGTH)?;
        let value = Value::plain(value);
        Some(Some(Row { key, value, revision, create_revision, version, lease: 0 }))
    }

    /// Reads the 8-byte word with index `word` from the record at offset `at`.
    fn word(&self, at: u32, word: usize) -> Option<u64> {
        let bytes = self.0.get((at as usize + word) * UNIT_BYTES..)?;
        Some(u64::from_le_bytes(*bytes.first_chunk()?))
    }

    /// Reads an 8-byte word of the record at offset `at` as its low and high 32 bits.
    fn half_words(&self, at: u32, word: usize) -> Option<[u32; 2]> {
        let word = self.word(at, word)?;
        Some([word as u32, (word >> 32) as u32])
    }

    fn bytes(&self, at: u32, words: usize, length: u32) -> Option<&[u8]> {
        self.0.get((at as usize + words) * UNIT_BYTES..)?.get(..length as usize)
    }
}

/// The format version in which sessions have no owner.
const OWNERLESS: u32 = 3;
/// The offset of the root record, in units of 8 bytes.
const ROOT: u32 = 1;
/// The number of words before the skiplist links in a node or the root.
const TOWER: usize = 2;
const TOMBSTONE: u32 = 1 << 31;
const FIRST: u32 = 1 << 30;
const JUMP: u32 = 1 << 28;
const LENGTH: u32 = JUMP - 1;
