//! The table of a snapshot's sections: parts can be added, and older builds know whether they can
//! do without.
//!
//! Little-endian, for each section:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 4 | tag |
//! | 4 | 1 | 1 if a reader must understand the section, 0 if it may leave it out |
//! | 5 | 3 | version of the section's content, 0 for all those of now |
//! | 8 | 8 | length in bytes |
//!
//! | tag | content |
//! |---|---|
//! | `LEVL` | the feature level of the cluster, in postcard; not there at the first level |
//! | `SESS` | the store's time and the sessions, in postcard |
//! | `ONCE` | writes without a session that are remembered, in postcard |
//! | `LEAS` | leases with their keys, in postcard; not there without leases |
//! | `OWNL` | ids of the leases that end with their last key, in postcard; not there without any |
//! | `USER` | users and roles, in postcard; not there without any |
//! | `NEWC` | revoked certificates, and tokens for new ones, in postcard; not there without any |
//! | `HIST` | the marks by which the age of revisions is told, in postcard |
//! | `DEAD` | about how many bytes a compaction would free if the history ended, in postcard; not there below 64 KiB, and with `PART`; not required |
//! | `EXTE` | the lengths of the extents, and how many dead bytes are spread over full ones, in postcard; not there without any, and before feature level 4. In format version 6 it comes after the keys, and is [`FileList`](super::shared::FileList) |
//! | `PART` | the size of each part of the keys, in postcard ([`StoredPart`](super::content::StoredPart)); not there if there is only one and no `PIEC`, and before feature level 6 |
//! | `PIEC` | how the arenas are cut into shared files, in postcard ([`Pieces`](super::shared::pieces::Pieces)); from feature level 7 on in the place of `KEYS`, if there are shared files |
//! | `HELD` | the oldest revision of which all is here, in postcard; not there unless a repair has left that later than the header's |
//! | `KEYS` | the arena from its first byte (format: `records`, `versions`, `bucket` and `change_log` in `keys`); one section for each part, in the order of the keys |
//! | `VALS` | the long values: the bytes of all extents, one after the other; not there without extents. In format version 6 the bytes of all shared files: they are not cut in blocks, and may lie beside the snapshot |
//!
//! Postcard stores the places of fields and variants. So a change of a type in a section raises the
//! version of that section, and its reader keeps the old type. A higher version is written only at
//! a feature level that earlier programs refuse, since the first ones do not look at it.

use std::fmt;

/// A section of the file, as the header announces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Section {
    pub(crate) tag: Tag,
    /// A reader that does not know the tag must refuse the file.
    pub(crate) is_required: bool,
    /// The version of its content.
    pub(crate) version: u32,
    /// The length.
    pub(crate) bytes: u64,
}

/// The content of a section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tag(pub(crate) [u8; 4]);

impl Tag {
    pub(crate) const LEVEL: Tag = Tag(*b"LEVL");
    pub(crate) const SESSIONS: Tag = Tag(*b"SESS");
    pub(crate) const ONCE: Tag = Tag(*b"ONCE");
    pub(crate) const LEASES: Tag = Tag(*b"LEAS");
    pub(crate) const OWN_LEASES: Tag = Tag(*b"OWNL");
    pub(crate) const USERS: Tag = Tag(*b"USER");
    pub(crate) const NEWCOMERS: Tag = Tag(*b"NEWC");
    pub(crate) const HISTORY: Tag = Tag(*b"HIST");
    pub(crate) const DEAD: Tag = Tag(*b"DEAD");
    pub(crate) const EXTENTS: Tag = Tag(*b"EXTE");
    pub(crate) const PARTS: Tag = Tag(*b"PART");
    pub(crate) const PIECES: Tag = Tag(*b"PIEC");
    pub(crate) const HELD: Tag = Tag(*b"HELD");
    pub(crate) const IMAGE: Tag = Tag(*b"KEYS");
    pub(crate) const VALUES: Tag = Tag(*b"VALS");

    fn is_known(self) -> bool {
        let state = [Tag::LEVEL, Tag::SESSIONS, Tag::ONCE, Tag::USERS, Tag::HISTORY];
        let others = [Tag::LEASES, Tag::OWN_LEASES, Tag::NEWCOMERS, Tag::DEAD];
        let keys = [Tag::PARTS, Tag::PIECES, Tag::HELD, Tag::EXTENTS, Tag::IMAGE, Tag::VALUES];
        state.contains(&self) || others.contains(&self) || keys.contains(&self)
    }
}

impl Section {
    /// Whether this build can read it.
    pub(crate) fn is_known(&self) -> bool {
        self.tag.is_known() && self.version == 0
    }

    pub(crate) fn encode(&self) -> [u8; SECTION_BYTES] {
        let mut entry = [0; SECTION_BYTES];
        entry[..4].copy_from_slice(&self.tag.0);
        entry[4..8]
            .copy_from_slice(&(self.version << 8 | u32::from(self.is_required)).to_le_bytes());
        entry[8..].copy_from_slice(&self.bytes.to_le_bytes());
        entry
    }

    /// The entry in these [`SECTION_BYTES`].
    pub(crate) fn decode(entry: &[u8]) -> Section {
        let tag = Tag([entry[0], entry[1], entry[2], entry[3]]);
        let is_required = entry[4] != 0;
        let version = u32::from_le_bytes([entry[5], entry[6], entry[7], 0]);
        let bytes = entry[8..].iter().rev().fold(0, |sum, &byte| sum << 8 | u64::from(byte));
        Section { tag, is_required, version, bytes }
    }
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.escape_ascii().fmt(f)
    }
}

/// A section is cut in blocks of this length.
pub(crate) const BLOCK_BYTES: usize = 1 << 20;
/// The length of an entry.
pub(crate) const SECTION_BYTES: usize = 16;
