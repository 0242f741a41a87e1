//! Builds a tree from the versions copied by a memory compaction, or from a snapshot.

use std::sync::Arc;

use super::{Before, ChangeId, ChangeRef, Live, Tree};
use crate::store::keys::arena::ArenaWriter;
use crate::store::keys::baseline::Baseline;
use crate::store::keys::extents::{Extent, Extents};
use crate::store::keys::index::{self, Lookup};
use crate::store::keys::versions::{Content, Version, VersionHeader};

impl Tree {
    /// Creates an empty tree sized for `keys` keys and up to `bytes` bytes; see [`Tree::complete`].
    pub(crate) fn with_capacity(
        writer: ArenaWriter,
        hash_seed: u64,
        keys: u64,
        bytes: u64,
    ) -> Tree {
        let mut tree = Tree::in_arena(writer, hash_seed);
        tree.writer.expect_image(bytes);
        index::reserve(&mut tree.writer, keys);
        tree
    }

    /// Disables huge pages for the unused space, before the writer thread takes over the tree.
    pub(crate) fn complete(&mut self) {
        self.writer.expect_image(self.arena().used_bytes());
    }

    /// Attaches the extents loaded from a snapshot, before the tree has any readers. Returns `None`
    /// if there are too many extents.
    pub(crate) fn restore_values(
        &mut self,
        all: &[Arc<Extent>],
        fragmented_bytes: u64,
    ) -> Option<()> {
        let extents = Extents::default();
        for extent in all {
            self.values.share(&extents, Arc::clone(extent), 0, true)?;
        }
        self.values.add_fragmented(fragmented_bytes);
        self.writer.set_extents(extents);
        Some(())
    }

    /// Records the snapshot files from which the arena was loaded, so later snapshots reuse them.
    pub(crate) fn set_baseline(&mut self, baseline: Baseline) {
        *self.baseline.lock() = baseline;
    }

    /// Shares another arena's extent, which contains `dead` dead bytes. Returns the extent's number
    /// in this arena, or `None` if there are too many extents.
    pub(crate) fn share(&mut self, extent: &Arc<Extent>, dead: u64, is_full: bool) -> Option<u32> {
        let extents = self.writer.arena().extents();
        let extent = Arc::clone(extent);
        let number = self.values.share(extents, extent, dead, is_full)?;
        self.reclaimable_bytes += if is_full { 0 } else { dead };
        Some(number)
    }

    /// Adopts the dead-byte statistics of a compacted copy that the store has declined.
    pub(crate) fn adopt_dead_stats(&mut self, image: &Tree) {
        self.reclaimable_bytes = image.reclaimable_bytes;
        self.unsplit_bytes = self.unsplit_bytes.max(image.unsplit_bytes);
        self.values.adopt_dead_stats(&image.values);
    }

    /// Adds the dead bytes recorded in a snapshot to the reclaimable bytes.
    pub(crate) fn add_dead(&mut self, bytes: u64) {
        self.reclaimable_bytes += bytes;
    }

    /// The revision of the key's newest version; 0 if it has none.
    pub(crate) fn revision(&self, key: &[u8]) -> u64 {
        let Lookup::Node(node) = index::find(self.arena(), self.key(key)) else { return 0 };
        node.newest().map_or(0, Version::revision)
    }

    /// Adds a copied version, and appends it to the change log with the sub-revision `sub`.
    pub(crate) fn add(&mut self, key: &[u8], sub: u32, header: VersionHeader, value: &[u8]) {
        let key = self.key(key);
        let before = self.before(key);
        self.change(before, key, (sub, header), [value, &[]]);
    }

    /// Adds a new key with all its versions, oldest first. They are not appended to the change log;
    /// instead each is passed to `added`, for a later [`Tree::add_changes`].
    pub(crate) fn add_new<'a>(
        &mut self,
        key: &[u8],
        versions: impl Iterator<Item = (VersionHeader, Content<'a>)>,
        mut added: impl FnMut(u64, ChangeRef),
    ) {
        let key = self.key(key);
        let belongs_last = self.tail.is_below(self.arena(), key.bytes);
        let node = self.insert(key, belongs_last);
        let mut live = None;
        for (header, content) in versions {
            let change = self.push(Before::Node { node, live }, key, header, content);
            added(header.revision, change);
            let value_bytes = content.len();
            live = (!header.tombstone).then_some(Live { value_bytes, ..Live::default() });
        }
    }

    /// Appends changes to the change log in their original order. Their versions must exist.
    pub(crate) fn add_changes(
        &mut self,
        changes: impl ExactSizeIterator<Item = (ChangeId, ChangeRef)>,
    ) {
        if self.changes.add_all(&mut self.writer, changes).is_none() {
            self.exhausted();
        }
    }

    /// Prefetches the hash bucket that [`Tree::add_new`] will need for this key.
    pub(crate) fn prefetch(&self, key: &[u8]) {
        index::prefetch(self.arena(), self.key(key));
    }
}
