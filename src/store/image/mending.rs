//! Repairs a snapshot by fetching the keys of its corrupt shards from another node.
//!
//! Nodes shard and compact their keys independently, so a peer rarely has the same files. It does
//! have the same key versions, provided that its history reaches back to the snapshot's revision.
//!
//! [`SnapshotRepair::wanted`] returns the key range of a corrupt shard, [`Reader::export`] produces
//! the response on the peer, and [`SnapshotRepair::supply`] consumes it. [`SnapshotRepair::write`]
//! then rewrites the snapshot.
//!
//! A shard is accepted only if its key count and size match those recorded in the snapshot. If the
//! peer's history starts later than the snapshot's, the repaired store rejects reads at the earlier
//! revisions: they were compacted by a committed entry that this node has not applied yet.

use std::ops::Bound;
use std::path::Path;

use super::files::{Dir, Pace};
use super::load::{Content, Damage};
use super::snapshot::SnapshotMeta;
use crate::proto::Malformed;
use crate::proto::command::Revision;
use crate::proto::limits::{VALUE_BYTES_CEILING, key_is_valid};
use crate::proto::peer::{FETCH_BYTES_MAX, FetchKeys, FetchedKeys, KeyVersion};
use crate::store::keys::arena::Arena;
use crate::store::keys::change_log::{Entry, Moment};
use crate::store::keys::tree::Tree;
use crate::store::keys::versions::{self, Version, VersionHeader};
use crate::store::{Error, Options, Range, Reader};

/// The repair of a snapshot whose main file is intact. Holds the intact shards in memory.
pub struct Mending {
    content: Content,
    /// The partially received replacement for the first corrupt shard.
    filling: Option<Filling>,
}

struct Filling {
    want: FetchKeys,
    tree: Tree,
    /// The last received key whose version predates the oldest revision, for checking the order.
    last_key: Vec<u8>,
    last_change: Option<Moment>,
}

impl Mending {
    /// Loads the intact shards of the snapshot at `path`.
    ///
    /// # Errors
    /// As [`Store::load`](crate::store::Store::load), except for corrupt files of a shard.
    pub fn open(dir: &Dir, path: &Path, options: Options) -> Result<Mending, Error> {
        let content = Content::read(dir, path, options, Damage::LeavesOutPart)?;
        Ok(Mending { content, filling: None })
    }

    pub fn meta(&self) -> &SnapshotMeta {
        &self.content.header.meta
    }

    /// The number of shards that are still corrupt, and the total number of shards.
    pub fn parts(&self) -> (usize, usize) {
        let parts = &self.content.parts;
        (parts.iter().filter(|part| part.tree.is_none()).count(), parts.len())
    }

    /// The request for the keys of the first corrupt shard, or `None` if all shards are intact.
    pub fn wanted(&self) -> Option<FetchKeys> {
        let Content { parts, header, held_from, .. } = &self.content;
        let number = self.first_damaged()?;
        Some(FetchKeys {
            from: parts[number].from.to_vec(),
            before: parts.get(number + 1).map(|next| next.from.to_vec()),
            oldest: held_from.0,
            newest: header.revision.0,
        })
    }

    /// Processes the next message of the response to [`SnapshotRepair::wanted`].
    ///
    /// # Errors
    /// If the message does not match the request. The shard must then be fetched from the start.
    pub fn supply(&mut self, fetched: &FetchedKeys<'_>) -> Result<(), Malformed> {
        let unasked = Malformed("shard repair response");
        match (fetched, self.filling.take()) {
            (&FetchedKeys::Start { oldest }, begun) => {
                drop(begun);
                self.filling = Some(self.begin(oldest).ok_or(unasked)?);
            }
            (FetchedKeys::Versions(versions), Some(mut filling)) => {
                versions.iter().try_for_each(|version| filling.add(version)).ok_or(unasked)?;
                self.filling = Some(filling);
            }
            (FetchedKeys::End, Some(filling)) => self.end(filling).ok_or(unasked)?,
            (FetchedKeys::Versions(_) | FetchedKeys::End | FetchedKeys::Unavailable, _) => {
                return Err(unasked);
            }
        }
        Ok(())
    }

    /// Replaces the corrupt snapshot with the repaired one, reusing the files of intact shards.
    ///
    /// # Errors
    /// As [`Checkpoint::write`](crate::store::Checkpoint::write), or if a shard is still corrupt.
    pub fn write(self, dir: &Dir) -> Result<(), Error> {
        let (mut store, meta) = self.content.store()?;
        let mut checkpoint = store.checkpoint();
        // Verify reused files: a repaired shard's file may have the same name as a corrupt file.
        checkpoint.reads_all = true;
        checkpoint.write(dir, &meta, &Pace::default(), &mut || ()).map(drop)
    }

    fn first_damaged(&self) -> Option<usize> {
        self.content.parts.iter().position(|part| part.tree.is_none())
    }

    fn begin(&self, oldest: u64) -> Option<Filling> {
        let want = self.wanted().filter(|want| (want.oldest..=want.newest).contains(&oldest))?;
        let Options { arena_bytes, hash_seed, .. } = self.content.options;
        let keys = self.content.parts[self.first_damaged()?].counts.keys;
        let mut tree = Tree::with_room(Arena::reserve(arena_bytes).ok()?, hash_seed, keys, 0);
        tree.use_extents(true);
        let want = FetchKeys { oldest, ..want };
        Some(Filling { want, tree, last_key: Vec::new(), last_change: None })
    }

    fn end(&mut self, Filling { want, tree, .. }: Filling) -> Option<()> {
        let number = self.first_damaged()?;
        let part = &mut self.content.parts[number];
        let (found, expected) = (tree.counts(), part.counts);
        if (found.keys, found.live_bytes) != (expected.keys, expected.live_bytes) {
            return None;
        }
        part.tree = Some(tree);
        self.content.held_from = Revision(want.oldest);
        Some(())
    }
}

impl Filling {
    /// Adds a received version. Returns `None` if it is invalid, unrequested or out of order.
    fn add(&mut self, sent: &KeyVersion<'_>) -> Option<()> {
        let &KeyVersion { key, value, revision, count, create_revision, version, lease } = sent;
        let (tombstone, value) = (value.is_none(), value.unwrap_or_default());
        let header = VersionHeader { revision, create_revision, version, lease, tombstone };
        let room = self.tree.arena().capacity_bytes().saturating_sub(self.tree.bytes());
        let fits = value.len() <= VALUE_BYTES_CEILING && value.len() as u64 + SPARE_BYTES <= room;
        let is_wanted =
            key_is_valid(key) && self.want.contains(key) && revision <= self.want.newest;
        if !fits || !is_wanted || version > revision {
            return None;
        }
        if revision < self.want.oldest {
            if tombstone || self.last_change.is_some() || *key <= *self.last_key {
                return None;
            }
            key.clone_into(&mut self.last_key);
            let only = (header, versions::Content::Bytes([value, &[]]));
            self.tree.add_new(key, std::iter::once(only), |_, _| ());
            return Some(());
        }
        let moment = Some(Moment { revision, count });
        if moment <= self.last_change || count == u32::MAX || self.tree.revision(key) >= revision {
            return None;
        }
        self.last_change = moment;
        self.tree.add(key, count, header, value);
        Some(())
    }
}

impl Reader {
    /// Streams the response to a peer's shard repair request, stopping early if `send` returns
    /// false. Sends nothing if this store has not reached the requested revision. The transfer is
    /// slow, so only the shards that overlap the requested keys are kept alive.
    pub fn export(self, want: &FetchKeys, mut send: impl FnMut(&FetchedKeys<'_>) -> bool) {
        let reader = self.narrow(&want.from, want.before.as_deref());
        let oldest = want.oldest.max(reader.held_from().0);
        if want.newest > reader.latest().0 {
            return;
        }
        if oldest > want.newest {
            send(&FetchedKeys::Unavailable);
            return;
        }
        let mut versions = reader.versions(want, oldest).peekable();
        let mut goes_on = send(&FetchedKeys::Start { oldest });
        while goes_on && versions.peek().is_some() {
            let mut bytes = 0;
            let page = std::iter::from_fn(|| {
                let fits =
                    |next: &KeyVersion<'_>| bytes == 0 || bytes + next.bytes() <= FETCH_BYTES_MAX;
                versions.next_if(fits).inspect(|next| bytes += next.bytes())
            });
            goes_on = send(&FetchedKeys::Versions(page.collect()));
        }
        if goes_on {
            send(&FetchedKeys::End);
        }
    }

    /// The older versions that are still live at revision `oldest`, then all changes since then.
    fn versions<'a>(
        &'a self,
        want: &'a FetchKeys,
        oldest: u64,
    ) -> impl Iterator<Item = KeyVersion<'a>> {
        let to = want.before.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let range = Range { from: Bound::Included(&want.from), to, reverse: false };
        let rows = self.scan(range, Revision(oldest)).filter(move |row| row.revision.0 < oldest);
        let rows = rows.map(|row| KeyVersion {
            key: row.key,
            value: Some(row.value),
            revision: row.revision.0,
            count: 0,
            create_revision: row.create_revision.0,
            version: row.version,
            lease: row.lease,
        });
        let mut changes = self.changes_within(Revision(oldest)..=Revision(want.newest));
        let changes = std::iter::from_fn(move || changes.next_entry());
        let changes = changes.filter(|change| want.contains(change.node.key()));
        rows.chain(
            changes.map(|Entry { moment, node, version }| change(node.key(), moment, version)),
        )
    }
}

fn change<'a>(key: &'a [u8], moment: Moment, made: Version<'a>) -> KeyVersion<'a> {
    let VersionHeader { revision, create_revision, version, lease, tombstone } = made.header();
    let value = (!tombstone).then(|| made.value());
    KeyVersion { key, value, revision, count: moment.count, create_revision, version, lease }
}

/// The worst-case memory for one version, excluding its value: its key, a change-log chunk and a
/// hash-index segment.
const SPARE_BYTES: u64 = 5 << 20;
