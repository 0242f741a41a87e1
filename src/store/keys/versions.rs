//! The layout and typed view of key versions, which form a linked list from newest to oldest.
//!
//! A version record:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 8 | revision |
//! | 8 | 4 | previous version |
//! | 12 | 4 | stored value length, plus 2^26 if the value is compressed (low 27 bits), bit 31 tombstone, bit 30 first (the version that created the key), bit 29 lease, bit 28 jump, bit 27 in extent |
//! | 16 | 4 | jump pointer to an older version; only with the jump bit, which is set in all versions but the oldest |
//! | 20 | 4 | number of older versions; only with the jump bit |
//! | +0 | 8 | create revision; omitted if tombstone or first |
//! | +8 | 8 | version number, from 1; omitted if tombstone or first |
//! | +0 | 8 | lease ID; only with the lease bit |
//! | +0 | 8 | plain length (low 4 bytes) and dictionary (next byte); only if the value is compressed |
//! | +0 | 8 | value location: offset in the extent (low 4 bytes) and extent number (high); only with the in-extent bit |
//! | | | value; omitted with the in-extent bit |
//!
//! The jump pointers follow Myers, *An applicative random-access stack* (1983). A version's jump is
//! derived from the previous version's jumps alone. A search takes every jump that does not
//! overshoot, and finds any of n versions in about 2 log n steps.

use super::arena::{Arena, ArenaWriter, Offset, UNIT_BYTES, word_of};
use super::extents::{ValueAt, ValueBytes};
use super::records::{self, Node};
use super::value::{Stored, Value};
use crate::proto::compression::{Compression, PLAIN_BYTES_MAX};
use crate::proto::limits::VALUE_BYTES_CEILING;

/// A read-only view of a key version in an arena.
#[derive(Clone, Copy)]
pub(crate) struct Version<'a> {
    pub(crate) arena: &'a Arena,
    pub(crate) at: Offset,
}

/// The metadata of a key version.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct VersionHeader {
    pub(crate) revision: u64,
    pub(crate) create_revision: u64,
    pub(crate) version: u64,
    /// The ID of the key's lease; 0 for none.
    pub(crate) lease: u64,
    pub(crate) tombstone: bool,
    pub(crate) compression: Option<Compression>,
}

impl VersionHeader {
    pub(crate) fn of_deletion(revision: u64) -> VersionHeader {
        VersionHeader { revision, tombstone: true, ..VersionHeader::default() }
    }
}

/// The value of a new version.
#[derive(Clone, Copy)]
pub(crate) enum Content<'a> {
    /// The concatenation of two slices.
    Bytes([&'a [u8]; 2]),
    /// The location and length of a value that is already stored in one of the arena's extents.
    InExtent(ValueAt, usize),
}

/// The value of a version that is copied from another shard.
pub(crate) enum CopiedValue<'a> {
    Bytes(ValueBytes<'a>),
    Content(Content<'a>),
}

impl CopiedValue<'_> {
    pub(crate) fn content(&self) -> Content<'_> {
        match self {
            CopiedValue::Bytes(bytes) => Content::Bytes([bytes, &[]]),
            CopiedValue::Content(content) => *content,
        }
    }
}

impl Content<'_> {
    pub(crate) fn len(&self) -> usize {
        match *self {
            Content::Bytes([first, second]) => first.len() + second.len(),
            Content::InExtent(_, len) => len,
        }
    }
}

impl<'a> Node<'a> {
    #[inline]
    pub(crate) fn newest(self) -> Option<Version<'a>> {
        let at = self.newest_offset();
        (!at.is_null()).then_some(Version { arena: self.arena, at })
    }

    /// The newest version at or before `revision`, which may be a tombstone.
    #[inline]
    pub(crate) fn version_at(self, revision: u64) -> Option<Version<'a>> {
        let mut version = self.newest()?;
        while version.revision() > revision {
            version = match version.jump() {
                Some(jump) if jump.revision() > revision => jump,
                Some(_) | None => version.before()?,
            };
        }
        Some(version)
    }

    /// The key's version at `revision`, or `None` if the key did not exist then.
    #[inline]
    pub(crate) fn live_at(self, revision: u64) -> Option<Version<'a>> {
        self.version_at(revision).filter(|version| !version.is_tombstone())
    }
}

impl<'a> Version<'a> {
    #[inline]
    pub(crate) fn revision(self) -> u64 {
        self.arena.word(self.at, 0)
    }

    #[inline]
    pub(crate) fn before(self) -> Option<Version<'a>> {
        let at = Offset(self.arena.half(self.at, VERSION_BEFORE_HALF));
        (!at.is_null()).then_some(Version { arena: self.arena, at })
    }

    /// The older version that the jump pointer refers to; `None` for the oldest version.
    #[inline]
    fn jump(self) -> Option<Version<'a>> {
        // Check the flag first: without a jump pointer, these bytes belong to something else.
        let at = self.layout().has_jump().then(|| self.arena.half(self.at, VERSION_JUMP_HALF))?;
        Some(Version { arena: self.arena, at: Offset(at) })
    }

    /// The number of older versions of the same key in this arena.
    #[inline]
    fn depth(self) -> u32 {
        if self.layout().has_jump() { self.arena.half(self.at, VERSION_DEPTH_HALF) } else { 0 }
    }

    /// The older version that the jump pointer of this version's successor will refer to. In two
    /// cases out of three, finding it reads no other version and so causes no cache miss.
    fn jump_of_next(self) -> Version<'a> {
        if jump_length(self.depth() + 1) == 1 {
            return self;
        }
        let jump = self.jump().expect("only a key's oldest version lacks a jump pointer");
        jump.jump().unwrap_or(jump)
    }

    /// Prefetches the fields of a typical version, which may span two cache lines.
    #[inline]
    pub(crate) fn prefetch_header(self) {
        self.arena.prefetch(self.at, 0);
        self.arena.prefetch(self.at, LINE_WORDS - 1);
    }

    /// Prefetches what is needed to add a version after this one: this version's header, and the
    /// version that [`Version::jump_of_next`] reads.
    pub(crate) fn prefetch_head_and_jump(self) {
        self.arena.prefetch(self.at, self.layout().head_words() + self.layout().long_words() - 1);
        if jump_length(self.depth() + 1) != 1
            && let Some(jump) = self.jump()
        {
            self.arena.prefetch(jump.at, 0);
            self.arena.prefetch(jump.at, VERSION_WORDS);
        }
    }

    #[inline(always)]
    pub(crate) fn header(self) -> VersionHeader {
        let (layout, revision) = (self.layout(), self.revision());
        let word = |index| self.arena.word(self.at, layout.head_words() + index);
        VersionHeader {
            revision,
            create_revision: if layout.is_short() { revision } else { word(0) },
            version: if layout.is_short() { 1 } else { word(1) },
            lease: if layout.has_lease() { word(layout.long_words()) } else { 0 },
            tombstone: layout.0 & TOMBSTONE != 0,
            compression: self.compression(),
        }
    }

    #[inline]
    pub(crate) fn is_tombstone(self) -> bool {
        self.layout().0 & TOMBSTONE != 0
    }

    #[inline]
    pub(crate) fn compression(self) -> Option<Compression> {
        let layout = self.layout();
        let word = layout.is_compressed().then(|| self.arena.word(self.at, layout.words() - 1))?;
        Some(Compression { plain_bytes: word as u32, dictionary: (word >> 32) as u8 })
    }

    /// The handle with which readers get the plain value.
    #[inline]
    pub(crate) fn plain(self) -> Value<'a> {
        self.value(self.compression())
    }

    /// Like [`Version::plain`], for a caller that has already read the header.
    #[inline(always)]
    pub(super) fn value(self, compression: Option<Compression>) -> Value<'a> {
        let layout = self.layout();
        let (words, len) = (layout.words(), layout.value_bytes());
        let stored = if layout.0 & IN_EXTENT != 0 {
            let at = ValueAt::of_word(self.arena.word(self.at, words));
            let extent = self.arena.extents().of(at);
            Stored::InExtent { extent, offset: at.offset, len: len as u32 }
        } else {
            // SAFETY: `push` allocated this many words and payload bytes, and version offsets come
            // only from acquire loads of links or from the writer itself.
            Stored::Bytes(unsafe { self.arena.payload(self.at, words, len) })
        };
        Value { stored, compressed: compression.map(|it| (it, self.arena.dictionaries())) }
    }

    /// The length of the stored value.
    #[inline]
    pub(crate) fn value_bytes(self) -> usize {
        self.layout().value_bytes()
    }

    /// The bytes of the arena that the version occupies, with its value if that is short.
    pub(crate) fn arena_bytes(self) -> usize {
        let payload = if self.value_at().is_some() { UNIT_BYTES } else { self.value_bytes() };
        self.layout().words() * UNIT_BYTES + payload
    }

    /// The bytes of the arena that the value occupies, if any.
    pub(crate) fn short_value_range(self) -> Option<std::ops::Range<u64>> {
        let start = (self.at.bytes() + self.layout().words() * UNIT_BYTES) as u64;
        let range = start..start + self.value_bytes() as u64;
        (self.value_at().is_none() && !range.is_empty()).then_some(range)
    }

    /// The location of the value, if it is stored in an extent.
    #[inline]
    pub(crate) fn value_at(self) -> Option<ValueAt> {
        let in_extent = self.layout().0 & IN_EXTENT != 0;
        in_extent.then(|| ValueAt::of_word(self.arena.word(self.at, self.layout().words())))
    }

    /// Prefetches the start of the value. The hardware prefetcher loads the rest.
    pub(crate) fn prefetch_value(self) {
        if let Some(at) = self.value_at() {
            return self.arena.extents().prefetch(at, self.value_bytes());
        }
        let words = self.layout().head_words() + self.value_bytes().div_ceil(UNIT_BYTES);
        for line in (LINE_WORDS..words.min(PREFETCH_WORDS)).step_by(LINE_WORDS) {
            self.arena.prefetch(self.at, line);
        }
    }

    #[inline]
    fn layout(self) -> Layout {
        Layout(self.arena.half(self.at, VERSION_META_HALF))
    }
}

/// A version's flags and value length, which determine the positions of its fields. Atomic loads
/// are never merged, so a reader of several fields loads this once.
#[derive(Clone, Copy)]
struct Layout(u32);

impl Layout {
    #[inline]
    fn value_bytes(self) -> usize {
        let field = self.0 & LEN_MASK;
        (if self.is_compressed() { field - COMPRESSED_BASE } else { field }) as usize
    }

    #[inline]
    fn is_short(self) -> bool {
        self.0 & (TOMBSTONE | FIRST) != 0
    }

    #[inline]
    fn has_jump(self) -> bool {
        self.0 & JUMP != 0
    }

    #[inline]
    fn has_lease(self) -> bool {
        self.0 & LEASE != 0
    }

    #[inline]
    fn is_compressed(self) -> bool {
        self.0 & LEN_MASK > COMPRESSED_BASE
    }

    /// The number of words before the value or its extent location.
    #[inline]
    fn words(self) -> usize {
        self.head_words()
            + self.long_words()
            + usize::from(self.has_lease())
            + usize::from(self.is_compressed())
    }

    /// How many 8-byte words hold the create revision and version number: 0 if they are omitted.
    #[inline]
    fn long_words(self) -> usize {
        if self.is_short() { 0 } else { VERSION_WORDS_LONG }
    }

    /// The number of words before the optional create revision.
    #[inline]
    fn head_words(self) -> usize {
        VERSION_WORDS + usize::from(self.has_jump())
    }
}

/// The jump length for a version with `depth` older versions: the smallest weight in the
/// skew-binary representation of `depth`, whose weights are 1, 3, 7, 15 and so on (Myers, "An
/// applicative random-access stack", 1983). This makes any version reachable in a logarithmic
/// number of steps.
fn jump_length(depth: u32) -> u32 {
    let mut rest = depth;
    loop {
        let weight = u32::MAX >> (rest + 1).leading_zeros() >> 1;
        rest -= weight;
        if rest == 0 {
            return weight;
        }
    }
}

/// Adds a new version to a node and returns its offset. Returns `None`, and changes nothing, if the
/// arena is full.
pub(crate) fn push(
    writer: &mut ArenaWriter,
    node: Offset,
    header: VersionHeader,
    content: Content<'_>,
) -> Option<Offset> {
    let len = u32::try_from(content.len()).expect("value lengths fit in a u32");
    assert!(len as usize <= VALUE_BYTES_CEILING, "a value of {len} bytes is too long");
    let first = header.version == 1 && header.create_revision == header.revision;
    let short = header.tombstone || first;

    let arena = writer.arena();
    let before = Node { arena, at: node }.newest_offset();
    let jump = if before.is_null() {
        None
    } else {
        let before = Version { arena, at: before };
        Some((before.jump_of_next().at, before.depth() + 1))
    };

    let flags = if header.tombstone { TOMBSTONE } else { 0 }
        | if first { FIRST } else { 0 }
        | if header.lease != 0 { LEASE } else { 0 }
        | if header.compression.is_some() { COMPRESSED_BASE } else { 0 }
        | if jump.is_some() { JUMP } else { 0 }
        | if matches!(content, Content::InExtent(..)) { IN_EXTENT } else { 0 };

    // Each optional field follows the previous one, as the module documentation specifies.
    let mut words = [0; VERSION_WORDS + 1 + VERSION_WORDS_LONG + 3];
    words[..VERSION_WORDS].copy_from_slice(&[header.revision, word_of([before.0, len | flags])]);
    let mut count = VERSION_WORDS;
    if let Some((jump, depth)) = jump {
        words[count] = word_of([jump.0, depth]);
        count += 1;
    }
    if !short {
        words[count..count + VERSION_WORDS_LONG]
            .copy_from_slice(&[header.create_revision, header.version]);
        count += VERSION_WORDS_LONG;
    }
    if header.lease != 0 {
        words[count] = header.lease;
        count += 1;
    }
    if let Some(Compression { plain_bytes, dictionary }) = header.compression {
        assert!((1..PLAIN_BYTES_MAX).contains(&content.len()), "a frame of {len} bytes");
        words[count] = u64::from(dictionary) << 32 | u64::from(plain_bytes);
        count += 1;
    }

    let value = match content {
        Content::Bytes(value) => value,
        Content::InExtent(at, _) => {
            words[count] = at.word();
            count += 1;
            [&[][..]; 2]
        }
    };

    let at = writer.alloc(&words[..count], value)?;
    records::set_newest(writer, node, at);
    Some(at)
}

/// The cache line size of most CPUs, in words.
const LINE_WORDS: usize = 8;
/// The maximum number of words of a value to prefetch.
const PREFETCH_WORDS: usize = 8 * LINE_WORDS;
const VERSION_WORDS: usize = 2;
/// The 8-byte words for the create revision and version number. New keys and tombstones omit them.
const VERSION_WORDS_LONG: usize = 2;
const VERSION_BEFORE_HALF: usize = 2;
const VERSION_META_HALF: usize = 3;
const VERSION_JUMP_HALF: usize = 4;
const VERSION_DEPTH_HALF: usize = 5;
const TOMBSTONE: u32 = 1 << 31;
const FIRST: u32 = 1 << 30;
const LEASE: u32 = 1 << 29;
const JUMP: u32 = 1 << 28;
const IN_EXTENT: u32 = 1 << 27;
const LEN_MASK: u32 = (1 << 27) - 1;
/// Added to the length of a compressed value, which is never 0. No plain value is longer than this.
const COMPRESSED_BASE: u32 = 1 << 26;

const _: () = assert!(VALUE_BYTES_CEILING <= COMPRESSED_BASE as usize);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jumps_match_the_random_access_stack_definition() {
        // Reference definition: two consecutive jumps of equal length merge into one longer jump.
        let mut jumps = vec![0_u32, 0];
        for depth in 2..100_000 {
            let before = depth - 1;
            let jump = jumps[before as usize];
            let second = jumps[jump as usize];
            jumps.push(if before - jump == jump - second { second } else { before });
        }
        for (depth, jump) in (0_u32..).zip(jumps).skip(1) {
            assert_eq!(depth - jump_length(depth), jump, "depth {depth}");
        }
    }
}
