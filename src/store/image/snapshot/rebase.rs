//! Turns the state of one cluster into the initial state of another.
//!
//! [`Store::rebase`] changes a store in memory. [`Dir::restore_from`] makes the same changes while
//! it copies a snapshot file, in one pass and without loading the keys.

use std::path::Path;
use std::sync::Arc;

use super::load::LoadedSnapshot;
use super::{Description, Preview, SnapshotInfo, SnapshotMeta};
use crate::proto::command::Revision;
use crate::proto::etcd_ids::EtcdIds;
use crate::proto::users::{ALL_NODES, Revocations};
use crate::proto::{level, revision_clock};
use crate::raft::{Index, Membership, Term};
use crate::store::image::files::{Dir, Pace, TemporaryFile, in_parallel};
use crate::store::image::format::header::Header;
use crate::store::image::format::sections::{Sections, Tag, encode};
use crate::store::image::format::state::FrozenState;
use crate::store::image::format::{Decoder, Encoder};
use crate::store::image::shared::chunks::ChunkLayout;
use crate::store::image::shared::file::FileSource;
use crate::store::image::shared::writer::SharedWriter;
use crate::store::keys::extents::EXTENT_BYTES;
use crate::store::keys::records;
use crate::store::keys::stamps::StampWriter;
use crate::store::{ClusterMetadata, Dictionaries, Error, LastRestore, Recovery, Store};

/// How the initial state of a new cluster differs from the state that it is restored from. Join
/// tokens are always dropped.
#[derive(Clone, Debug)]
pub struct Rebase {
    /// The new cluster's first revision. If it is above the old revision, the log index advances
    /// too, and all older revisions are compacted, so that no client can resume from them.
    pub revision: Revision,
    /// Whether [`Dir::restore_from`] returns to a lower `revision` instead of ignoring it. An
    /// earlier rebase must have skipped that revision, with no write since.
    pub may_rewind: bool,
    /// Whether the same cluster continues, so that its archive may have the skipped log entries.
    pub is_salvage: bool,
    /// The wall-clock time to which the replicated clock jumps, in Unix milliseconds.
    pub now_ms: Option<u64>,
    /// Whether the new cluster has the same CA. If not, revocations, auth tokens and the known
    /// client certificates are dropped.
    pub keeps_ca: bool,
    /// Revocations to add or replace. Revoking all nodes supersedes any per-node revocation.
    pub revocations: Revocations,
    /// What the new cluster reports in its audit log.
    pub recovery: Option<Recovery>,
    /// The IDs that the new cluster reports to etcd clients, unless it derives them from its name.
    pub etcd_ids: Option<EtcdIds>,
}

impl Rebase {
    /// The changes for a cluster with a new CA that starts at `revision`.
    pub fn to(revision: Revision) -> Rebase {
        Rebase {
            revision,
            may_rewind: false,
            is_salvage: false,
            now_ms: None,
            keeps_ca: false,
            revocations: Revocations::new(),
            recovery: None,
            etcd_ids: None,
        }
    }

    /// The log index that belongs to a short first revision: its time in Unix microseconds. Clients
    /// compare the log indexes of two clusters to find the one that was restored later.
    fn clock_index(&self) -> Option<Index> {
        revision_clock::time_us(self.revision).map(Index)
    }

    fn change_metadata(&self, metadata: &mut ClusterMetadata) {
        let mut revocations = Revocations::clone(&metadata.enrollment.revocations);
        if !self.keeps_ca {
            revocations.clear();
            metadata.revoke_all_tokens();
            metadata.certificates = Arc::default();
        }
        if self.revocations.keys().any(|owner| owner.name == ALL_NODES) {
            revocations.retain(|owner, _| !owner.is_node);
        }
        revocations.extend(self.revocations.clone());
        metadata.enrollment.revocations = Arc::new(revocations);
        metadata.enrollment.join_tokens.clear();
        metadata.enrollment.creators.clear();
        metadata.enrollment.grants.clear();
        metadata.etcd_ids = self.etcd_ids.clone().map(Arc::new);
        // A CA that is missing from the restored files was not dropped.
        Arc::make_mut(&mut metadata.authorities).trusted.clear();
        Arc::make_mut(&mut metadata.audit).unreported.clone_from(&self.recovery);
    }
}

impl Store {
    /// Makes this store the initial state of a new cluster. Repeating the call changes nothing.
    pub fn rebase(&mut self, rebase: &Rebase) {
        let first_skipped = self.applied.next();
        if rebase.revision > self.revision {
            let advanced = self.applied.plus(rebase.revision.0 - self.revision.0);
            self.applied = rebase.clock_index().map_or(advanced, |index| index.max(advanced));
            self.skip_revisions(rebase.revision);
            self.history.compact(self.revision, self.revision);
            self.space.set_oldest(self.history.oldest());
        }
        if let Some(now_ms) = rebase.now_ms {
            self.sessions.clock(now_ms);
            self.once.clock(self.sessions.time_ms());
            self.history.clock(self.revision, self.sessions.time_ms());
        }
        let metadata = Arc::make_mut(&mut self.metadata);
        let mut salvages = Vec::new();
        if rebase.is_salvage {
            salvages.extend(metadata.last_restore.take().into_iter().flat_map(|it| it.salvages));
            salvages.extend(Some(first_skipped..self.applied).filter(|it| !it.is_empty()));
        }
        metadata.last_restore = Some(LastRestore { revision: self.revision, salvages });
        rebase.change_metadata(metadata);
    }

    /// Replaces the metadata of a store from which a new cluster is about to be restored.
    pub(crate) fn replace_metadata(&mut self, metadata: ClusterMetadata) {
        self.metadata = Arc::new(metadata);
    }

    /// Identifies this state of the cluster with the ID `cluster`. Unlike the digest of a snapshot,
    /// it does not depend on memory compactions, which differ between machines.
    pub fn digest(&self, cluster: [u8; 16]) -> [u8; 16] {
        // The state hash does not cover imported data. An etcd snapshot's hash is in the seed.
        let seed = records::seed(self.space.writers()[0].arena());
        let keys = (cluster, self.applied.0, self.revision.0, self.state_hash, seed);
        let mut hasher = blake3::Hasher::new();
        hasher.update(&encode(&keys));
        for (_, section) in FrozenState::of(self).encode_tables().0 {
            hasher.update(&section);
        }
        *hasher.finalize().as_bytes().first_chunk().expect("a hash has 32 bytes")
    }

    /// Describes the snapshot that a restore would create from this store. The size is an estimate.
    pub fn describe(&self, cluster: [u8; 16]) -> Description {
        let membership = Vec::new();
        Description {
            meta: SnapshotMeta { cluster, index: self.applied, term: Term(1), membership },
            keys: self.keys(),
            live_bytes: self.live_bytes(),
            revision: self.revision,
            oldest: self.oldest(),
            level: self.level,
            state_hash: self.state_hash,
            bytes: self.bytes(),
            label: None,
        }
    }

    /// Summarizes this store, which belongs to the cluster with the ID `cluster`.
    pub fn preview(&self, cluster: [u8; 16]) -> Preview {
        Preview {
            cluster,
            index: self.applied,
            revision: self.revision,
            level: self.level,
            keys: self.keys(),
            bytes: self.bytes(),
            evictable_bytes: if self.level >= level::PARITY { self.space.extent_bytes } else { 0 },
            time_ms: self.time_ms(),
            membership: Membership::default(),
            label: None,
            metadata: Arc::clone(&self.metadata),
        }
    }
}

/// What a restore does with the keys and values in shared files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SharedFiles {
    Verify,
    /// Embedded files are copied as they are, and separate files are skipped.
    Preserve,
}

impl Dir {
    /// Summarizes a snapshot. Reads and verifies neither its keys nor its values.
    ///
    /// # Errors
    /// As [`Dir::verify`].
    pub fn preview(&self, path: &Path) -> Result<Preview, Error> {
        let (store, header, mut input) = LoadedSnapshot::read_state(self, path)?;
        let can_evict = store.level >= level::PARITY;
        Ok(Preview {
            evictable_bytes: if can_evict { value_file_bytes(&header, &mut input)? } else { 0 },
            keys: header.counts.keys,
            bytes: header.file_bytes().expect("the header was validated"),
            membership: header.meta.decoded_membership().unwrap_or_default(),
            label: input.label,
            ..store.preview(header.meta.cluster)
        })
    }

    /// Reads the compression dictionaries of a snapshot.
    ///
    /// # Errors
    /// As [`Dir::verify`].
    pub fn dictionaries(&self, path: &Path) -> Result<Dictionaries, Error> {
        Ok(LoadedSnapshot::read_state(self, path)?.0.space.dictionaries().clone())
    }

    /// Copies the snapshot at `path` in `from` into this directory, verifying every byte. The state
    /// is changed by `rebase`, and the metadata by `meta`. The copy is not read back, because the
    /// node that loads it verifies it.
    ///
    /// # Errors
    /// As [`Dir::verify`].
    pub fn restore_from(
        &self,
        from: &Dir,
        path: &Path,
        rebase: Option<&Rebase>,
        meta: impl FnOnce(SnapshotMeta) -> SnapshotMeta,
    ) -> Result<SnapshotInfo, Error> {
        self.copy_from(from, path, rebase, meta, SharedFiles::Verify)
    }

    /// Like [`Dir::restore_from`], but tolerates corrupt shared files, which the node repairs
    /// later. The caller must move the separate files into this directory.
    pub(crate) fn restore_main_file(
        &self,
        from: &Dir,
        path: &Path,
        rebase: &Rebase,
        meta: impl FnOnce(SnapshotMeta) -> SnapshotMeta,
    ) -> Result<SnapshotInfo, Error> {
        self.copy_from(from, path, Some(rebase), meta, SharedFiles::Preserve)
    }

    fn copy_from(
        &self,
        from: &Dir,
        path: &Path,
        rebase: Option<&Rebase>,
        meta: impl FnOnce(SnapshotMeta) -> SnapshotMeta,
        shared: SharedFiles,
    ) -> Result<SnapshotInfo, Error> {
        let (mut input, mut header, state) = read_rebased(from, path, rebase)?;
        header.meta = meta(header.meta);

        let pace = Pace { is_loaded_next: true, ..Pace::default() };
        let file = TemporaryFile::create(self, &super::name(header.meta.index), pace)?;
        let mut output = Encoder::create(file, &header)?;
        for block in state.blocks() {
            output.block(block)?;
        }

        // A node would have to load all values that are embedded in the snapshot file.
        let has_separate_files = self.pins.is_some()
            && header.has_shared_files
            && header.shared_bytes() > EMBEDDED_BYTES_MAX
            && from.level(path)? >= level::PARITY;

        // Copy the sections after the rewritten state. `EXTENTS` lists the files of `VALUES`.
        let mut extents = Vec::new();
        for section in &header.sections[state.0.len()..] {
            match section.tag {
                Tag::VALUES if header.has_shared_files && shared == SharedFiles::Preserve => {
                    if input.has_inline_files {
                        output.file.copy_from(&mut input.source, section.bytes)?;
                        output.bytes += section.bytes;
                    }
                }
                Tag::VALUES if has_separate_files => {
                    let set = input.file_list(&header, &extents)?.set;
                    let mut writer = SharedWriter::new(
                        &output.file.group,
                        set,
                        "restored.values",
                        level::PARITY,
                        &[],
                    )?;
                    for source in input.files(&header, &extents)? {
                        writer.add(source.file_id, &source.bytes()?)?;
                    }
                    self.sync()?;
                    output.bytes += section.bytes;
                }
                Tag::VALUES if header.has_shared_files => {
                    inline_files(&input.files(&header, &extents)?, &mut output)?;
                }
                tag => input.for_each_block(section.bytes, |block| {
                    if tag == Tag::EXTENTS {
                        extents.extend_from_slice(block);
                    }
                    output.block(block)
                })?,
            }
        }

        input.end()?;
        super::finish(output, &header)
    }
}

/// The size of a snapshot's shared files, less its arenas. `input` must have read the state.
fn value_file_bytes(header: &Header, input: &mut Decoder) -> Result<u64, Error> {
    let rest = header.split_sections().1.iter();
    for section in rest.take_while(|section| ![Tag::ARENA, Tag::VALUES].contains(&section.tag)) {
        let bytes = input.read_section(section.bytes)?;
        if section.tag == Tag::CHUNKS
            && let Ok(ChunkLayout { arenas, .. }) = postcard::from_bytes(&bytes)
        {
            let sizes = arenas.iter().map(|it| it.bytes);
            return Ok(sizes.fold(header.shared_bytes(), u64::saturating_sub));
        }
    }
    Ok(0)
}

/// Reads the sections that precede the keys. Returns a reader for the remaining sections, the
/// header of the rebased snapshot, and its leading sections. Without `rebase`, reads no section.
fn read_rebased(
    from: &Dir,
    path: &Path,
    rebase: Option<&Rebase>,
) -> Result<(Decoder, Header, Sections), Error> {
    let Some(rebase) = rebase else {
        let mut input = Decoder::open(from, path)?;
        return input.header().map(|header| (input, header, Sections::default()));
    };
    let (mut store, mut header, input) = LoadedSnapshot::read_state(from, path)?;
    if rebase.may_rewind && rebase.revision < store.revision {
        let rewound = store.applied.0.saturating_sub(store.revision.0 - rebase.revision.0);
        store.applied = rebase.clock_index().unwrap_or(Index(rewound));
        store.revision = rebase.revision;
        store.history.rewind(rebase.revision);
        // Skipped revisions have no author.
        store.space.stamps = StampWriter::new();
    }
    store.rebase(rebase);
    let state = FrozenState::of(&store).encode();
    header.sections = state.table().chain(header.split_sections().1.iter().copied()).collect();
    header.meta.index = store.applied;
    header.revision = store.revision;
    header.oldest = store.history.oldest();
    Ok((input, header, state))
}

/// Embeds the shared files in the snapshot file, using all CPUs to verify them.
fn inline_files(sources: &[FileSource], output: &mut Encoder) -> Result<(), Error> {
    let bytes = |source: &FileSource| u64::from(source.file_id.bytes);
    let total = sources.iter().map(bytes).sum();
    let work: Vec<_> = sources.iter().map(|it| (it, output.file.skip(bytes(it)))).collect();
    output.bytes += total;
    let file = &output.file;
    in_parallel(work, total, |(source, start)| {
        source.for_each_block(|offset, block| file.fill(start + offset, block))?;
        file.write_back(start, bytes(source))
    })
    .map(drop)
}

/// The most keys and values that a restore embeds in a node's snapshot file.
const EMBEDDED_BYTES_MAX: u64 = 4 * EXTENT_BYTES as u64;
