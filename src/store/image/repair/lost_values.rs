//! Replaces the values of a missing or corrupt extent file while the node keeps running.
//!
//! [`Reader::lost_values`] lists the unreadable versions, and each is requested from a peer like a
//! shard with one key. The obsolete values in the file cannot be fetched, so the file is never
//! restored: a memory compaction copies the extent's values, and the next snapshot writes them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use crate::proto::compression::Compression;
use crate::proto::lease::LeaseId;
use crate::proto::peer::{FetchKeys, FetchValue, FetchedKeys, KeyVersion};
use crate::store::keys::extents::Extent;
use crate::store::keys::records::Node;
use crate::store::keys::skiplist;
use crate::store::{Error, Pace, Reader, Store};

/// A version whose value is unreadable.
pub struct LostValue {
    /// The request for the key at the last revision that has this version.
    pub want: FetchKeys,
    pub revision: u64,
    compression: Option<Compression>,
    extent: Arc<Extent>,
    range: Range<usize>,
}

/// Corrupt extents that are repaired together.
pub struct CorruptExtents(Vec<Arc<Extent>>);

impl Store {
    /// Deletes the keys whose values are lost, and returns them. Also discards the history, so that
    /// no corrupt extent remains. This is not replicated, so the store must not belong to a node.
    ///
    /// # Errors
    /// As [`Compaction::run`](crate::store::Compaction::run).
    pub fn discard_lost_values(&mut self) -> Result<Vec<Vec<u8>>, Error> {
        let reader = self.reader();
        let current = reader.lost_values().filter(|it| it.want.newest == self.revision.0);
        let keys: Vec<_> = current.map(|it| it.want.from).collect();
        let revision = self.revision.next();
        for key in &keys {
            let lease = self.space.delete(revision.0, key);
            self.leases.move_key(key, lease.unwrap_or_default(), LeaseId::NONE);
        }
        self.leases.remove_all_abandoned();
        if !keys.is_empty() {
            self.skip_revisions(revision);
        }
        self.history.compact(self.revision, self.revision);
        self.space.set_oldest(self.history.oldest());
        let compactions = self.compactions();
        while let Some(compaction) = self.next_repair_compaction(compactions) {
            self.adopt(compaction.run(&Pace::default())?);
        }
        Ok(keys)
    }
}

impl Reader {
    /// Reads all value files, so that every corrupt one is either repaired locally or known.
    pub fn verify_files(&self) {
        let extents = self.shards().all().iter().flat_map(|it| it.arena.extents().iter());
        // Ignore errors: the extent records its corruption.
        extents.filter(|it| !it.is_corrupt()).for_each(|it| _ = it.read(0..it.len()));
    }

    /// The corrupt extents, in groups of at most `bytes_max` or of one extent.
    pub fn corrupt_extents(&self, bytes_max: u64) -> Vec<CorruptExtents> {
        let extents = self.shards().all().iter().flat_map(|it| it.arena.extents().iter());
        let (mut groups, mut seen, mut bytes) = (Vec::new(), BTreeSet::new(), 0);
        for extent in extents.filter(|it| it.is_corrupt() && seen.insert(Arc::as_ptr(it))) {
            bytes += extent.len() as u64;
            match groups.last_mut() {
                Some(CorruptExtents(last)) if bytes <= bytes_max => last.push(Arc::clone(extent)),
                Some(_) | None => {
                    bytes = extent.len() as u64;
                    groups.push(CorruptExtents(vec![Arc::clone(extent)]));
                }
            }
        }
        groups
    }

    /// The unreadable values in one of those groups.
    pub fn lost_values_in(&self, group: &CorruptExtents) -> impl Iterator<Item = LostValue> {
        self.lost_values().filter(|value| group.0.iter().any(|it| Arc::ptr_eq(it, &value.extent)))
    }

    /// Whether a value file has been found corrupt beyond local repair.
    pub fn has_corrupt_files(&self) -> bool {
        self.shards().all().iter().any(|shard| shard.arena.extents().has_corrupt())
    }

    /// The unreadable values in those files. This visits all keys of the affected shards.
    pub fn lost_values(&self) -> impl Iterator<Item = LostValue> {
        let shards = self.shards().all().iter().filter(|it| it.arena.extents().has_corrupt());
        let nodes = shards
            .flat_map(|it| std::iter::successors(skiplist::first(&it.arena), |node| node.next()));
        nodes.flat_map(|node| self.lost_versions(node))
    }

    fn lost_versions(&self, node: Node<'_>) -> Vec<LostValue> {
        let mut lost = Vec::new();
        let mut at = self.revision().0;
        let mut next = node.version_at(at);
        while let Some(version) = next.filter(|_| at >= self.oldest().0) {
            let (value, revision) = (version.plain(), version.revision());
            if value.is_lost()
                && let Some((extent, range)) = value.file_range()
            {
                let (from, before) = (node.key().to_vec(), Some([node.key(), &[0]].concat()));
                let want = FetchKeys { from, before, oldest: at, newest: at };
                let (compression, extent) = (value.compression(), Arc::clone(extent));
                lost.push(LostValue { want, revision, compression, extent, range });
            }
            (at, next) = (revision.saturating_sub(1), version.before());
        }
        lost
    }
}

impl LostValue {
    /// The stored size of the value.
    pub fn bytes(&self) -> usize {
        self.range.len()
    }

    /// The request for the value at a peer that has an identical file.
    pub fn position(&self) -> Option<FetchValue> {
        let len = self.extent.len();
        Some(FetchValue {
            file_hash: self.extent.cached_hash(len)?,
            file_bytes: len as u32,
            offset: self.range.start as u32,
            bytes: self.range.len() as u32,
        })
    }

    pub fn is_supplied(&self) -> bool {
        self.extent.is_replaced(self.range.start)
    }

    /// Takes the value from a message of a peer's response. Returns false if it is not in there.
    pub fn supply(&self, fetched: &FetchedKeys<'_>) -> bool {
        match fetched {
            FetchedKeys::Versions(all) => all.iter().any(|it| self.take(it, None)),
            FetchedKeys::CompressedVersions(all) => all.iter().any(|(it, how)| self.take(it, *how)),
            _ => false,
        }
    }

    fn take(&self, sent: &KeyVersion<'_>, compression: Option<Compression>) -> bool {
        let is_same = sent.key == self.want.from
            && (sent.revision, compression) == (self.revision, self.compression);
        is_same && sent.value.is_some_and(|value| self.replace(value))
    }

    /// Takes the stored bytes of the value. Returns false if their length is wrong.
    pub fn replace(&self, value: &[u8]) -> bool {
        let fits = value.len() == self.range.len();
        if fits {
            self.extent.replace(self.range.start, value);
        }
        fits
    }
}
