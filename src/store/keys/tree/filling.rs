//! Makes the tree of an image: from the copied versions of a compaction, or from a file.

use std::sync::Arc;

use super::{Before, ChangeAt, Live, Moment, Tree};
use crate::store::keys::arena::ArenaWriter;
use crate::store::keys::extents::{Extent, Extents};
use crate::store::keys::index::{self, Found};
use crate::store::keys::saved::Saved;
use crate::store::keys::versions::{Content, Version, VersionHeader};

impl Tree {
    /// A tree in an empty arena, for `keys` keys and at most `bytes`; see [`Tree::complete`].
    pub(crate) fn with_room(writer: ArenaWriter, hash_seed: u64, keys: u64, bytes: u64) -> Tree {
        let mut tree = Tree::in_arena(writer, hash_seed);
        tree.writer.expect_image(bytes);
        index::reserve(&mut tree.writer, keys);
        tree
    }

    /// From now on the writer's thread uses the tree.
    pub(crate) fn complete(&mut self) {
        self.writer.expect_image(self.arena().used_bytes());
    }

    /// Gives it the extents of an image, before anybody reads it. So many bytes in them are dead,
    /// and too spread for a compaction. `None` if there are too many extents.
    pub(crate) fn restore_values(&mut self, all: &[Arc<Extent>], spread_bytes: u64) -> Option<()> {
        let extents = Extents::default();
        for extent in all {
            self.values.share(&extents, Arc::clone(extent), 0, true)?;
        }
        self.values.has_spread(spread_bytes);
        self.writer.set_extents(extents);
        Some(())
    }

    /// Its arena was filled from these files.
    pub(crate) fn is_saved(&mut self, saved: Saved) {
        *self.saved.lock() = saved;
    }

    /// Adds an extent of another arena, in which so many bytes are dead. Returns its number in this
    /// arena, or `None` if there are too many.
    pub(crate) fn share(&mut self, extent: &Arc<Extent>, dead: u64, is_full: bool) -> Option<u32> {
        let (extents, extent) = (self.writer.arena().extents(), Arc::clone(extent));
        let number = self.values.share(extents, extent, dead, is_full)?;
        self.reclaimable_bytes += if is_full { 0 } else { dead };
        Some(number)
    }

    /// Takes over what a compaction has found out about dead bytes, though the store does not move.
    pub(crate) fn learn_dead(&mut self, image: &Tree) {
        self.reclaimable_bytes = image.reclaimable_bytes;
        self.undivided_bytes = self.undivided_bytes.max(image.undivided_bytes);
        self.values.learn_dead(&image.values);
    }

    /// So many bytes of the image are dead.
    pub(crate) fn has_dead(&mut self, bytes: u64) {
        self.reclaimable_bytes += bytes;
    }

    /// The revision of the key's newest version; 0 if it has none.
    pub(crate) fn revision(&self, key: &[u8]) -> u64 {
        let Found::Node(node) = index::find(self.arena(), self.key(key)) else { return 0 };
        node.newest().map_or(0, Version::revision)
    }

    /// Adds a copied version. Of the changes of its revision it is the one with this count.
    pub(crate) fn add(&mut self, key: &[u8], count: u32, header: VersionHeader, value: &[u8]) {
        let key = self.key(key);
        let before = self.before(key);
        self.change(before, key, (count, header), [value, &[]]);
    }

    /// Adds the versions of a key that has none yet, from the oldest to the newest. They do not
    /// count as changes: `added` gets each of them, for [`Tree::add_changes`].
    pub(crate) fn add_new<'a>(
        &mut self,
        key: &[u8],
        versions: impl Iterator<Item = (VersionHeader, Content<'a>)>,
        mut added: impl FnMut(u64, ChangeAt),
    ) {
        let key = self.key(key);
        let belongs_last = self.tail.is_below(self.arena(), key.bytes);
        let node = self.insert(key, belongs_last);
        let mut live = None;
        for (header, content) in versions {
            let place = self.push(Before::Node { node, live }, key, header, content);
            added(header.revision, place);
            let value_bytes = content.len();
            live = (!header.tombstone).then_some(Live { value_bytes, ..Live::default() });
        }
    }

    /// Adds changes whose versions are here, in the order in which they were made.
    pub(crate) fn add_changes(
        &mut self,
        changes: impl ExactSizeIterator<Item = (Moment, ChangeAt)>,
    ) {
        if self.changes.add_all(&mut self.writer, changes).is_none() {
            self.exhausted();
        }
    }

    /// Loads the data that [`Tree::add_new`] needs for this key into the processor's caches.
    pub(crate) fn expect(&self, key: &[u8]) {
        index::prefetch(self.arena(), self.key(key));
    }
}
