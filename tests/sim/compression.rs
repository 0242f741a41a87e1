//! Compressed values and dictionary changes. A retry at another node may use another dictionary.

use std::path::PathBuf;
use std::sync::Arc;

use harness::rng::Rng;
use quicraft::disk::{Disk, MemDisk};
use quicraft::node::{ClientIdentity, RequestBody};
use quicraft::proto::command::Op;
use quicraft::raft::Index;
use quicraft::store::snapshot::Dir;
use quicraft::store::{Error, Outgoing, Pace, Range, Row, Store};

use crate::options::Options;
use crate::revocation::ADMINISTRATOR;
use crate::world::World;

impl Options {
    /// The padding of the values that clients put: enough to be compressed or evicted.
    pub(crate) fn padding(&self) -> usize {
        let to_compress = if self.compresses { 512 } else { 0 };
        let to_evict = if self.evicts_values() { 96 } else { 0 };
        self.protocol.padding.max(to_compress).max(to_evict)
    }
}

/// Pads a value. Usually a part of the padding is random, so that the value is still long enough to
/// be evicted after compression.
pub(crate) fn pad(value: &[u8], padding: usize, rng: &mut Rng) -> Vec<u8> {
    let words = padding / 8 * rng.below(4) as usize / 5;
    let mut padded = value.to_vec();
    padded.extend((0..words).flat_map(|_| rng.next_u64().to_le_bytes()));
    padded.resize(value.len() + padding, b'.');
    padded
}

/// Saves a backup of a snapshot, from which dead values and unused dictionaries are erased.
pub(crate) fn backup(from: &Dir, index: Index) -> Result<(Dir, PathBuf), Error> {
    let outgoing = Outgoing::open(from, index)?.expect("the snapshot exists");
    let outgoing = outgoing.redacted(from, &Pace::default())?;
    let (disk, path) = (MemDisk::new(), PathBuf::from("/backups/backup.snap"));
    let dir = Dir::new(Arc::new(disk.clone()), "/backups".into());
    dir.create()?;
    let (file, mut offset) = (disk.create(&path)?, 0);
    while offset < outgoing.bytes() {
        let bytes = outgoing.read(offset, 1 << 20)?;
        file.write_at(offset, &bytes)?;
        offset += bytes.len() as u64;
    }
    Ok((dir, path))
}

impl World {
    /// Checks that a store from a [`backup`] has the same values as the snapshot of the node `at`.
    pub(crate) fn check_restored_values(&self, at: usize, restored: &Store) -> Result<(), String> {
        let options = self.options_on(at, &self.hosts[at].image());
        let found =
            quicraft::node::snapshots_dir(&options.disk, &options.dir).newest(options.store);
        let (original, _) = found.map_err(|it| it.to_string())?.loaded.ok_or("no snapshot")?;
        let (original, restored) = (original.reader(), restored.reader());
        let is_same = |it| original.scan(Range::ALL, it).eq(restored.scan(Range::ALL, it));
        let is_intact = is_same(original.oldest()) && is_same(original.revision());
        is_intact.then_some(()).ok_or_else(|| format!("n{}: a backup has wrong values", at + 1))
    }

    /// Whether the current value of any key is both compressed and evicted on a node.
    pub(crate) fn has_compressed_file(&self, at: usize) -> bool {
        let Some(process) = &self.hosts[at].process else { return false };
        let reader = process.node.reader();
        let compressed = &self.oracle.model.state.compressed;
        let is_both = |row: Row<'_>| row.value.is_in_file() && compressed.contains(&row.revision.0);
        reader.scan(Range::ALL, reader.revision()).any(is_both)
    }

    /// Occasionally has a node propose a dictionary. A lagging node chooses a number that is taken.
    pub(crate) fn maybe_add_dictionary(&mut self, at: usize) {
        if !self.options.compresses || self.is_healed || !self.rng.permille(40) {
            return;
        }
        let Some(process) = &self.hosts[at].process else { return };
        let number = process.node.reader().dictionaries().next_number();
        // Only a restart frees their memory, so too many dictionaries would fill a small store.
        if u64::from(number) >= self.options.protocol.store_bytes_max / (128 << 10) {
            return;
        }
        // The offset of the padding differs, so the wrong dictionary would produce a wrong value.
        let content = ".".repeat(600) + &"x".repeat(self.rng.below(200) as usize);
        let op = Op::AddDictionary { number, content: content.as_bytes() };
        self.write_through(at, ClientIdentity::unrestricted(ADMINISTRATOR), op);
    }

    /// Compresses a write as the frontend of the node `at` would.
    pub(crate) fn compress(&mut self, at: usize, body: &mut RequestBody) {
        if let RequestBody::Write { command, .. } = body
            && let Some(process) = &self.hosts[at].process
        {
            process.compressor.use_newest(process.node.reader().dictionaries());
            *command = process.compressor.compress(command.clone());
        }
    }
}
