//! Loads a store from a snapshot.

use std::path::Path;
use std::sync::Arc;

use super::compaction::part_address_bytes;
use super::content::{Small, StoredPart};
use super::files::Dir;
use super::format::{self, Input};
use super::header::Header;
use super::sections::{Section, Tag};
use super::shared::pieces::{self, PieceSource, Pieces};
use super::shared::stored::{self, FileSource};
use super::snapshot::SnapshotMeta;
use crate::proto::command::{Level, Revision};
use crate::proto::level;
use crate::store::keys::arena::{Arena, ArenaWriter};
use crate::store::keys::count::Counts;
use crate::store::keys::extents::{Extent, Extents};
use crate::store::keys::keyspace::{Keyspace, NewPart};
use crate::store::keys::skiplist;
use crate::store::keys::tree::Tree;
use crate::store::state::history::History;
use crate::store::state::leases::Leases;
use crate::store::state::once::Once;
use crate::store::state::session::Sessions;
use crate::store::{Error, Options, Store, Users};

impl Store {
    /// Loads a store from a snapshot, verifying every byte.
    pub fn load(dir: &Dir, path: &Path, options: Options) -> Result<(Store, SnapshotMeta), Error> {
        Content::read(dir, path, options, Damage::Fails)?.store()
    }
}

/// The contents of a snapshot that has been read into memory.
pub(super) struct Content {
    input: Input,
    pub(super) header: Header,
    pub(super) options: Options,
    /// The sections that contain neither arenas nor long values.
    small: Vec<Small>,
    pub(super) parts: Vec<LoadedPart>,
    /// The oldest revision whose data is completely in the shards.
    pub(super) held_from: Revision,
}

/// A shard read from a snapshot.
pub(super) struct LoadedPart {
    /// The inclusive lower bound of the shard's key range.
    pub(super) from: Box<[u8]>,
    pub(super) counts: Counts,
    /// The shard's data, or `None` if one of its files is corrupt.
    pub(super) tree: Option<Tree>,
}

/// How a load handles a corrupt shared file of a shard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Damage {
    Fails,
    LeavesOutPart,
}

/// The long values of a snapshot whose arenas are in the main file.
#[derive(Default)]
struct Values {
    all: Vec<Arc<Extent>>,
    /// The dead bytes in extents that are too densely used to be worth compacting.
    spread_bytes: u64,
}

impl Content {
    pub(super) fn read(
        dir: &Dir,
        path: &Path,
        options: Options,
        damage: Damage,
    ) -> Result<Content, Error> {
        let mut input = Input::open(dir, path)?;
        let header = input.header()?;
        let (small, parts, held_from) = (Vec::new(), Vec::new(), header.oldest);
        let mut content = Content { input, header, options, small, parts, held_from };
        content.read_sections(damage)?;
        if let Some(held_from) = content.section(Tag::HELD) {
            let held_from = postcard::from_bytes(held_from).ok().map(Revision);
            let held_from = held_from.filter(|it| *it <= content.header.revision);
            content.held_from =
                content.held_from.max(held_from.ok_or_else(|| content.senseless())?);
        }
        Ok(content)
    }

    /// Builds the store. Fails if a shard is missing or a section is invalid.
    pub(super) fn store(mut self) -> Result<(Store, SnapshotMeta), Error> {
        let parts = std::mem::take(&mut self.parts).into_iter();
        let parts: Option<Vec<NewPart>> = parts.map(|it| Some((it.from, it.tree?))).collect();
        let store = parts.filter(|parts| !parts.is_empty()).and_then(|parts| self.with(parts));
        Ok((store.ok_or_else(|| self.senseless())?, self.header.meta))
    }

    fn read_sections(&mut self, damage: Damage) -> Result<(), Error> {
        let sections = self.header.sections.clone();
        let count = |tag| sections.iter().filter(|section| section.tag == tag).count();
        let (images, is_cut) = (count(Tag::IMAGE), count(Tag::PIECES) > 0);
        let is_misplaced = is_cut && (images > 0 || !self.header.has_files);
        if count(Tag::EXTENTS) != count(Tag::VALUES) || is_misplaced {
            return Err(self.senseless());
        }
        let (mut arenas, mut values) = (Vec::<ArenaWriter>::new(), Values::default());
        for section in &sections {
            let &Section { tag, bytes, .. } = section;
            match tag {
                _ if !section.is_known() => self.input.pass(bytes, |_| Ok(()))?,
                Tag::IMAGE => {
                    let mut writer = self.reserve(bytes, images)?;
                    self.input.section(writer.restore(bytes)?)?;
                    arenas.push(writer);
                }
                Tag::VALUES => {
                    // Patches use no memory once applied, and make up at most 1/9 of the files.
                    let patches = if is_cut { bytes / 9 } else { 0 };
                    let keys = arenas.iter().map(|writer| writer.arena().used_bytes());
                    let (all, needed) =
                        (self.options.arena_bytes, (bytes - patches).saturating_add(keys.sum()));
                    if needed > all {
                        return Err(Error::ArenaTooSmall { bytes: all, needed });
                    }
                    match is_cut {
                        true => self.parts = self.read_parts(damage)?,
                        false => values = self.read_values(bytes)?,
                    }
                }
                _ => self.small.push((tag, self.input.whole(bytes)?)),
            }
        }
        self.input.end()?;
        if !is_cut {
            self.parts = self.join(arenas, &values).ok_or_else(|| self.senseless())?;
        }
        Ok(())
    }

    fn section(&self, tag: Tag) -> Option<&[u8]> {
        self.small.iter().find(|(found, _)| *found == tag).map(|(_, bytes)| &bytes[..])
    }

    /// Reserves an arena for an image of size `bytes`, in a snapshot that has `images` arenas.
    fn reserve(&self, bytes: u64, images: usize) -> Result<ArenaWriter, Error> {
        let Options { arena_bytes, part_bytes, .. } = self.options;
        Arena::reserve(match images == 1 || part_bytes < u64::MAX {
            true => part_address_bytes(arena_bytes, bytes, images == 1),
            // Sharding is disabled, so these shards will soon be merged.
            false => bytes.saturating_mul(2).saturating_add(SPARE_BYTES),
        })
    }

    /// Reads the shards from their shared files, one shard at a time.
    fn read_parts(&mut self, damage: Damage) -> Result<Vec<LoadedPart>, Error> {
        let list = self.section(Tag::EXTENTS).ok_or_else(|| self.senseless())?.to_vec();
        let files = self.input.files(&self.header, &list)?;
        let layout = self.decode::<Pieces>(Tag::PIECES).zip(self.decode::<Vec<_>>(Tag::PARTS));
        let layout = layout.filter(|(pieces, parts)| pieces.arenas.len() == parts.len());
        let (Pieces { piece_bytes, arenas }, parts) = layout.ok_or_else(|| self.senseless())?;
        let mut files = &files[..];
        let pieces = arenas.iter().map(|arena| arena.take(piece_bytes, &mut files));
        let pieces: Vec<_> = pieces.collect::<Option<_>>().ok_or_else(|| self.senseless())?;
        let extents: u64 = parts.iter().map(|part: &StoredPart| u64::from(part.extents)).sum();
        if extents != files.len() as u64 || !arenas.is_sorted_by(|a, b| a.from < b.from) {
            return Err(self.senseless());
        }
        let mut loaded = Vec::new();
        for ((arena, pieces), part) in arenas.iter().zip(pieces).zip(&parts) {
            let extents;
            (extents, files) = files.split_at(part.extents as usize);
            let room = (self.reserve(arena.bytes, arenas.len())?, arena.bytes);
            let tree = match self.read_part(room, part, (piece_bytes, &pieces), extents) {
                Err(error) if error.is_lost() && damage == Damage::LeavesOutPart => None,
                tree => Some(tree?),
            };
            // The first shard covers all keys below the second.
            let from = if loaded.is_empty() { Box::default() } else { arena.from[..].into() };
            loaded.push(LoadedPart { from, counts: part.counts(), tree });
        }
        Ok(loaded)
    }

    fn read_part(
        &self,
        (mut writer, bytes): (ArenaWriter, u64),
        part: &StoredPart,
        (piece_bytes, pieces): (u32, &[PieceSource<'_>]),
        extents: &[FileSource],
    ) -> Result<Tree, Error> {
        let saved = pieces::restore(pieces, piece_bytes, writer.restore(bytes)?)?;
        let mut tree =
            tree(writer, part, &read_extents(extents)?).ok_or_else(|| self.senseless())?;
        // If the chunk size differs, the next snapshot must write new chunks.
        if piece_bytes == self.options.piece_bytes {
            tree.is_saved(saved);
        }
        Ok(tree)
    }

    /// Reads the long values, which total `bytes` bytes.
    fn read_values(&mut self, bytes: u64) -> Result<Values, Error> {
        if self.header.has_files {
            let list = self.section(Tag::EXTENTS).ok_or_else(|| self.senseless())?.to_vec();
            let spread_bytes = self.input.file_list(&self.header, &list)?.spread_bytes;
            let all = read_extents(&self.input.files(&self.header, &list)?)?;
            return Ok(Values { all, spread_bytes });
        }
        let extents = self.decode::<(Vec<u32>, u64)>(Tag::EXTENTS).filter(|(lengths, spread)| {
            lengths.iter().map(|&len| u64::from(len)).sum::<u64>() == bytes && *spread <= bytes
        });
        let (lengths, spread_bytes) = extents.ok_or_else(|| self.senseless())?;
        let all = Extents::restore(&lengths, |memory| self.input.section(memory))?;
        Ok(Values { all, spread_bytes })
    }

    /// Combines the arenas and extents into shards. Returns `None` if they are inconsistent.
    fn join(&self, arenas: Vec<ArenaWriter>, values: &Values) -> Option<Vec<LoadedPart>> {
        let stored = match self.section(Tag::PARTS) {
            Some(_) => self.decode(Tag::PARTS)?,
            None => vec![self.only_part(values)?],
        };
        let (mut parts, mut extents) = (Vec::new(), &values.all[..]);
        if arenas.len() != stored.len() {
            return None;
        }
        for (writer, part) in arenas.into_iter().zip(&stored) {
            let tree = tree(writer, part, extents.split_off(..part.extents as usize)?)?;
            // The first shard covers all keys below the second.
            let from = match parts.is_empty() {
                true => Box::default(),
                false => skiplist::first(tree.arena())?.key().into(),
            };
            parts.push(LoadedPart { from, counts: part.counts(), tree: Some(tree) });
        }
        extents.is_empty().then_some(parts)
    }

    /// The statistics of the only shard in a snapshot that has no `PART` section.
    fn only_part(&self, values: &Values) -> Option<StoredPart> {
        let dead_bytes = self.section(Tag::DEAD).map_or(Some(0), |_| self.decode(Tag::DEAD))?;
        let Counts { nodes, keys, live_bytes } = self.header.counts;
        let (extents, spread_bytes) = (values.all.len() as u32, values.spread_bytes);
        Some(StoredPart { nodes, keys, live_bytes, dead_bytes, extents, spread_bytes })
    }

    /// Builds a store from the given shards. Returns `None` if a section is missing or invalid.
    fn with(&self, parts: Vec<NewPart>) -> Option<Store> {
        let header = &self.header;
        let index = header.meta.index.0;
        let sessions = Sessions::decode(self.section(Tag::SESSIONS)?, index)?;
        let once = Once::decode(self.section(Tag::ONCE)?, index)?;
        let leases = match self.section(Tag::LEASES) {
            Some(leases) => Leases::decode(leases, self.section(Tag::OWN_LEASES))?,
            None => Leases::default(),
        };
        let users = Users::decode(self.section(Tag::USERS), self.section(Tag::NEWCOMERS))?;
        let level = self.section(Tag::LEVEL).map_or(Some(Level::FIRST), format::decode_level)?;
        let history = self.section(Tag::HISTORY)?;
        let history = History::decode(history, header.revision, header.oldest)?;
        let mut space = Keyspace::of(parts, self.held_from);
        space.use_extents(level >= level::EXTENTS);
        space.publish(header.revision);
        Some(Store {
            space,
            sessions,
            once,
            leases,
            users: Arc::new(users),
            history,
            level,
            applied: header.meta.index,
            revision: header.revision,
            state_hash: header.state_hash,
            options: self.options,
            compactions: 0,
            retired: Vec::new(),
        })
    }

    fn decode<T: serde::de::DeserializeOwned>(&self, tag: Tag) -> Option<T> {
        postcard::from_bytes(self.section(tag)?).ok()
    }

    fn senseless(&self) -> Error {
        self.input.source.corrupt(0, "a section is missing or invalid")
    }
}

/// Builds a tree from a restored arena and its extents. `None` if there are too many extents.
fn tree(writer: ArenaWriter, part: &StoredPart, extents: &[Arc<Extent>]) -> Option<Tree> {
    let mut tree = Tree::of_image(writer, part.counts());
    if !extents.is_empty() {
        tree.restore_values(extents, part.spread_bytes)?;
    }
    tree.has_dead(part.dead_bytes);
    Some(tree)
}

fn read_extents(files: &[FileSource]) -> Result<Vec<Arc<Extent>>, Error> {
    let lengths: Vec<u32> = files.iter().map(|file| file.stored.bytes).collect();
    let all = Extents::restore(&lengths, |memory| stored::fill(files, memory))?;
    all.iter().zip(files).for_each(|(extent, file)| extent.know_hash(file.stored.hash));
    Ok(all)
}

/// The extra arena space for new writes in each shard that is waiting to be merged.
const SPARE_BYTES: u64 = 64 << 20;
