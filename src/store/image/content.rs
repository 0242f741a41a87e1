//! The content of a snapshot: the replicated state in sections, then keys and long values.
//!
//! **In and out:** a `checkpoint` makes the [`Image`], and [`Image::write`] the files.
//!
//! **Always:** a small store without long values is one file. So is each store outside of a node's
//! directory, and before feature level 5.

use serde::{Deserialize, Serialize};

use super::compaction::DEAD_BYTES_MIN;
use super::files::{NewFile, Pace};
use super::format::Output;
use super::header::Header;
use super::sections::{BLOCK_BYTES, Section, Tag};
use super::shared::FileList;
use super::shared::pieces::{self, Pieces};
use super::shared::stored::Stored;
use super::shared::writer::{Reads, Writer};
use super::snapshot::{self, Dir, SnapshotInfo};
use crate::proto::command::Level;
use crate::proto::level;
use crate::store::keys::count::Counts;
use crate::store::keys::frozen::{Frozen, FrozenPart};
use crate::store::state::history::History;
use crate::store::state::leases::Leases;
use crate::store::state::newcomers::Newcomers;
use crate::store::state::once::Once;
use crate::store::state::session::Sessions;
use crate::store::{Error, Users};

/// The content of a snapshot file.
pub(super) struct Image {
    /// Its sections are named when the file is written.
    pub(super) header: Header,
    pub(super) small: Vec<Small>,
    pub(super) frozen: Frozen,
    pub(super) level: Level,
    pub(super) piece_bytes: u32,
    pub(super) reads_all: bool,
}

impl Image {
    /// Writes the file; see [`Checkpoint::write`](super::checkpoint::Checkpoint::write).
    pub(super) fn write(
        self,
        dir: &Dir,
        pace: &Pace,
        meanwhile: &mut dyn FnMut(),
    ) -> Result<SnapshotInfo, Error> {
        let written = self.write_files(dir, pace, meanwhile);
        if written.is_err() {
            // At the latest they go with the next snapshot.
            let _ = dir.remove_unused();
        }
        written
    }

    fn write_files(
        mut self,
        dir: &Dir,
        pace: &Pace,
        meanwhile: &mut dyn FnMut(),
    ) -> Result<SnapshotInfo, Error> {
        let file = NewFile::create(dir, &snapshot::name(self.header.meta.index), pace.clone())?;
        let has_values = self.frozen.extents().next().is_some();
        let keys_bytes: u64 = self.frozen.parts.iter().map(FrozenPart::bytes).sum();
        let is_cut =
            self.level >= level::PIECES && (has_values || keys_bytes > self.piece_bytes.into());
        self.header.has_files =
            dir.in_use.is_some() && (is_cut || self.level >= level::VALUE_FILES && has_values);
        if !self.header.has_files {
            self.small.extend(keys(&self.frozen));
            self.small.extend(extents(&self.frozen));
            return self.write_own(file, None, meanwhile);
        }
        let mut writer = self.writer(&file)?;
        let mut files = Vec::new();
        // The keys first: until they are read, writers of the store keep what they change.
        if is_cut {
            let mut pieces = Pieces { piece_bytes: self.piece_bytes, arenas: Vec::new() };
            for part in &self.frozen.parts {
                let to = (&mut writer, &mut files);
                pieces.arenas.push(pieces::write(part, self.piece_bytes, to, meanwhile)?);
            }
            self.small.extend([parts(&self.frozen), (Tag::PIECES, encode(&pieces))]);
        } else {
            self.small.extend(keys(&self.frozen));
        }
        self.write_own(file, Some((writer, files)), meanwhile)
    }

    /// The writer of the shared files. On a full disk room is made, and not by those that this
    /// snapshot uses again.
    fn writer(&self, own: &NewFile) -> Result<Writer, Error> {
        let extents = self.frozen.extents().filter_map(|(extent, len)| {
            Some(Stored { bytes: len as u32, hash: extent.known_hash(len)? })
        });
        let bases = self.frozen.parts.iter().flat_map(|it| pieces::bases(it, self.piece_bytes));
        let known: Vec<Stored> = bases.chain(extents).collect();
        let (group, index) = (own.group.clone(), self.header.meta.index);
        let set = group.dir.next_set(index)?;
        let reads = if self.reads_all { Reads::All } else { Reads::Some(index) };
        Writer::new(group, set, "checkpoint.values", reads, &known)
    }

    /// Writes the snapshot's own file, and the long values. If it has shared files, they are these
    /// and those of the long values.
    fn write_own(
        self,
        file: NewFile,
        shared: Option<(Writer, Vec<Stored>)>,
        meanwhile: &mut dyn FnMut(),
    ) -> Result<SnapshotInfo, Error> {
        let Image { mut header, small, frozen, .. } = self;
        let is_cut = small.iter().any(|(tag, _)| *tag == Tag::PIECES);
        let arenas = if is_cut { &[] } else { &frozen.parts[..] };
        let unhashed = frozen.extents().map(|(_, len)| Stored { bytes: len as u32, hash: [0; 32] });
        let mut shared = shared.map(|(writer, mut files)| {
            files.extend(unhashed);
            let list = FileList { set: writer.set, spread_bytes: frozen.spread_bytes(), files };
            (writer, list)
        });
        header.sections = sections(&small, arenas, &frozen, shared.as_ref().map(|(_, list)| list));
        let mut output = Output::begin(file, &header)?;
        let mut add = |block: &[u8]| {
            meanwhile();
            output.block(block)
        };
        small.iter().flat_map(|(_, bytes)| bytes.chunks(BLOCK_BYTES)).try_for_each(&mut add)?;
        arenas.iter().try_for_each(|part| part.read(BLOCK_BYTES, &mut add))?;
        let Some((writer, list)) = &mut shared else {
            in_blocks(frozen.values(), add)?;
            return snapshot::finish(output, &header);
        };
        let first = list.files.len() - frozen.extents().count();
        for ((extent, len), stored) in frozen.extents().zip(&mut list.files[first..]) {
            meanwhile();
            stored.hash = extent.hash(len);
            writer.add(*stored, &extent.bytes()[..len])?;
        }
        writer.sync()?;
        encode(list).chunks(BLOCK_BYTES).try_for_each(|block| output.block(block))?;
        output.bytes += writer.new_bytes;
        snapshot::finish(output, &header)
    }
}

/// Passes these bytes on in whole blocks, of which the last is shorter.
fn in_blocks<'a>(
    all: impl Iterator<Item = &'a [u8]>,
    mut add: impl FnMut(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    for mut bytes in all {
        while !bytes.is_empty() {
            let next;
            (next, bytes) = bytes.split_at(bytes.len().min(BLOCK_BYTES - block.len()));
            block.extend_from_slice(next);
            if block.len() == BLOCK_BYTES {
                add(&block)?;
                block.clear();
            }
        }
    }
    if block.is_empty() { Ok(()) } else { add(&block) }
}

/// A section that is no image and has no values.
pub(crate) type Small = (Tag, Vec<u8>);

/// The replicated state beside the keys, in sections. The level is the first one,
/// so that an older version can name it even if it does not know a later section. At the first
/// level there is no such section.
pub(crate) fn state(
    level: Level,
    sessions: &Sessions,
    once: &Once,
    leases: &Leases,
    users: &Users,
    history: &History,
) -> Vec<Small> {
    let mut state = Vec::new();
    if level > Level::FIRST {
        state.push((Tag::LEVEL, encode(&level)));
    }
    state.push((Tag::SESSIONS, sessions.encode()));
    state.push((Tag::ONCE, once.encode()));
    if leases.len() > 0 {
        state.push((Tag::LEASES, leases.encode()));
    }
    state.extend(leases.encode_own().map(|own| (Tag::OWN_LEASES, own)));
    if *users != Users::default() {
        state.push((Tag::USERS, encode(users)));
    }
    if users.newcomers != Newcomers::default() {
        state.push((Tag::NEWCOMERS, encode(&users.newcomers)));
    }
    state.push((Tag::HISTORY, encode(history)));
    state
}

pub(crate) fn encode<T: serde::Serialize>(part: &T) -> Vec<u8> {
    postcard::to_allocvec(part).expect("writing to memory does not fail for such types")
}

/// What a snapshot says of a part of the keys.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredPart {
    pub(crate) nodes: u64,
    pub(crate) keys: u64,
    pub(crate) live_bytes: u64,
    pub(crate) dead_bytes: u64,
    /// The number of its extents, and the dead bytes in them that are too spread for a compaction.
    pub(crate) extents: u32,
    pub(crate) spread_bytes: u64,
}

impl StoredPart {
    pub(crate) fn counts(&self) -> Counts {
        Counts { nodes: self.nodes, keys: self.keys, live_bytes: self.live_bytes }
    }
}

/// The section that describes the images, if they need one.
fn keys(image: &Frozen) -> Option<Small> {
    if let [only] = &image.parts[..] {
        // Less is not worth a compaction.
        let has_dead = only.dead_bytes >= DEAD_BYTES_MIN;
        return has_dead.then(|| (Tag::DEAD, encode(&only.dead_bytes)));
    }
    Some(parts(image))
}

/// The section that describes each part.
fn parts(image: &Frozen) -> Small {
    let stored = image.parts.iter().map(|part| StoredPart {
        nodes: part.counts.nodes,
        keys: part.counts.keys,
        live_bytes: part.counts.live_bytes,
        dead_bytes: part.dead_bytes,
        extents: part.extents().count() as u32,
        spread_bytes: part.spread_bytes,
    });
    (Tag::PARTS, encode(&stored.collect::<Vec<_>>()))
}

/// The section that describes the long values of an image, if it has any.
fn extents(image: &Frozen) -> Option<Small> {
    let lengths: Vec<usize> = image.values().map(<[u8]>::len).collect();
    let part = (!lengths.is_empty()).then(|| encode(&(lengths, image.spread_bytes())));
    part.map(|part| (Tag::EXTENTS, part))
}

/// The sections of a file with these small ones and these arenas. The list of shared files comes
/// after them, because it takes long to hash the extents. It has its length before that.
fn sections(
    small: &[Small],
    arenas: &[FrozenPart],
    image: &Frozen,
    list: Option<&FileList>,
) -> Vec<Section> {
    let small = small.iter().map(|(tag, bytes)| (*tag, bytes.len() as u64));
    let values = match list {
        Some(list) => Some(list.files.iter().map(|file| u64::from(file.bytes)).sum()),
        None => image.values().map(|values| values.len() as u64).reduce(|sum, len| sum + len),
    };
    let all = small.chain(arenas.iter().map(|part| (Tag::IMAGE, part.bytes())));
    let all = all.chain(list.map(|list| (Tag::EXTENTS, encode(list).len() as u64)));
    let all = all.chain(values.map(|bytes| (Tag::VALUES, bytes)));
    // Older versions do without that one.
    let section = |(tag, bytes)| Section { tag, is_required: tag != Tag::DEAD, version: 0, bytes };
    all.map(section).collect()
}
