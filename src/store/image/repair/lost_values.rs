//! Replaces the values of a corrupt extent file while the node keeps running.
//!
//! [`Reader::lost_values`] lists the unreadable versions, and each is requested from a peer like a
//! shard with one key. The obsolete values in the file cannot be fetched, so the file is never
//! restored: a memory compaction copies the extent's values, and the next snapshot writes them.

use std::ops::Range;
use std::sync::Arc;

use crate::proto::compression::Compression;
use crate::proto::peer::{FetchKeys, FetchedKeys, KeyVersion};
use crate::store::Reader;
use crate::store::keys::extents::Extent;
use crate::store::keys::records::Node;
use crate::store::keys::skiplist;

/// A version whose value is unreadable.
pub struct LostValue {
    /// The request for the key at the last revision that has this version.
    pub want: FetchKeys,
    pub revision: u64,
    compression: Option<Compression>,
    extent: Arc<Extent>,
    range: Range<usize>,
}

impl Reader {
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
        let mut at = self.latest().0;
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
        let value = sent.value.filter(|value| is_same && value.len() == self.range.len());
        value.inspect(|value| self.extent.replace(self.range.start, value)).is_some()
    }
}
