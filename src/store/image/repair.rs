//! Repairs a snapshot by fetching the keys of its corrupt shards from another node.
//!
//! Nodes shard and compact their keys independently, so a peer rarely has the same files. It does
//! have the same key versions, provided that its history reaches back to the snapshot's revision.
//!
//! [`SnapshotRepair::wanted`] returns the key range of a corrupt shard, [`Reader::export`] produces
//! the response on the peer, and [`SnapshotRepair::supply`] consumes it. [`SnapshotRepair::write`]
//! then rewrites the snapshot. Meanwhile, the [`IntactShards`] are available to other nodes.
//!
//! A shard is accepted only if its key count and size match those recorded in the snapshot. If the
//! peer's history starts later than the snapshot's, the repaired store rejects reads at the earlier
//! revisions: they were compacted by a committed entry that this node has not applied yet.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use super::compaction::shard_address_bytes;
use super::files::{Dir, Pace};
use super::load::{LoadedSnapshot, OnCorruption};
use super::snapshot::SnapshotMeta;
use crate::proto::Malformed;
use crate::proto::command::Revision;
use crate::proto::limits::{VALUE_BYTES_CEILING, key_is_valid};
use crate::proto::peer::{FETCH_BYTES_MAX, FetchKeys, FetchedKeys, KeyVersion};
use crate::proto::range::{End, KeyRange};
use crate::raft::Index;
use crate::store::keys::arena::Arena;
use crate::store::keys::change_log::{ChangeId, Entry};
use crate::store::keys::shards::{Shard, Shards};
use crate::store::keys::tree::Tree;
use crate::store::keys::versions::{self, Version, VersionHeader};
use crate::store::{Error, Options, Range, Reader, Store};

/// The repair of a snapshot whose main file is intact. Holds the intact shards in memory.
pub struct SnapshotRepair {
    content: LoadedSnapshot,
    /// The partially received replacement for the first corrupt shard.
    partial: Option<PartialShard>,
}

struct PartialShard {
    want: FetchKeys,
    tree: Tree,
    /// The last key received with a version older than `want.oldest`. Such keys must ascend.
    last_key: Vec<u8>,
    last_change: Option<ChangeId>,
}

/// The key ranges from which a node can serve a peer's repair.
#[derive(Clone, Default)]
pub struct IntactShards {
    /// Each run of adjacent intact shards.
    runs: Vec<(KeySpan, Reader)>,
}

/// The keys of one or more adjacent shards.
#[derive(Clone, Default)]
struct KeySpan {
    from: Vec<u8>,
    before: Option<Vec<u8>>,
}

impl KeySpan {
    fn covers(&self, keys: &KeyRange<'_>) -> bool {
        let ends_inside = self.before.as_deref().is_none_or(|before| match keys.to {
            End::One => keys.from < before,
            End::Before(end) => end <= before,
            End::Open => false,
        });
        *self.from <= *keys.from && ends_inside
    }
}

impl IntactShards {
    /// All shards of an intact store.
    pub fn of(reader: Reader) -> IntactShards {
        IntactShards { runs: vec![(KeySpan::default(), reader)] }
    }

    /// The reader to [export](Reader::export) from, if one has all requested keys and revisions.
    pub fn reader(&self, want: &FetchKeys) -> Option<Reader> {
        let keys = KeyRange::between(&want.from, want.before.as_deref());
        let (_, reader) = self.runs.iter().find(|(span, _)| span.covers(&keys))?;
        let revisions = reader.retained_from().0..=reader.latest().0;
        revisions.contains(&want.newest).then(|| reader.clone())
    }

    /// Whether all of these keys are in intact shards.
    pub fn covers(&self, keys: &KeyRange<'_>) -> bool {
        self.runs.iter().any(|(span, _)| span.covers(keys))
    }
}

impl SnapshotRepair {
    /// Loads the intact shards of the snapshot at `path`.
    ///
    /// # Errors
    /// As [`Store::load`], except for corrupt files of a shard.
    pub fn open(dir: &Dir, path: &Path, options: Options) -> Result<SnapshotRepair, Error> {
        let content = LoadedSnapshot::read(dir, path, options, OnCorruption::SkipShard)?;
        Ok(SnapshotRepair { content, partial: None })
    }

    /// Loads the intact shards of the newest snapshot whose main file is intact, and which covers
    /// the log at least up to `from`.
    ///
    /// # Errors
    /// As [`SnapshotRepair::open`], except for corrupt files.
    pub fn open_newest(
        dir: &Dir,
        from: Index,
        options: Options,
    ) -> Result<Option<SnapshotRepair>, Error> {
        let all = match dir.list() {
            Err(Error::Disk(error)) if error.is_not_found() => Vec::new(),
            listed => listed?,
        };
        for (_, path) in all.iter().filter(|(index, _)| *index >= from) {
            match SnapshotRepair::open(dir, path, options) {
                Err(error) if error.is_lost() => {}
                opened => return opened.map(Some),
            }
        }
        Ok(None)
    }

    pub fn meta(&self) -> &SnapshotMeta {
        &self.content.header.meta
    }

    /// The number of shards that are still corrupt, and the total number of shards.
    pub fn shards(&self) -> (usize, usize) {
        let shards = &self.content.shards;
        (shards.iter().filter(|shard| shard.tree.is_none()).count(), shards.len())
    }

    /// The shards that are intact or already repaired.
    pub fn intact(&self) -> IntactShards {
        let LoadedSnapshot { shards, header, retained_from, .. } = &self.content;
        let mut runs = Vec::new();
        let mut end = 0;
        for run in shards.chunk_by(|a, b| a.tree.is_some() == b.tree.is_some()) {
            end += run.len();
            let intact = run.iter().map(|shard| {
                let arena = Arc::clone(shard.tree.as_ref()?.arena());
                Some(Shard { from: shard.from.clone(), arena })
            });
            let Some(intact) = intact.collect() else { continue };
            let intact = Shards::new(intact, *retained_from);
            intact.publish(header.revision);
            let before = shards.get(end).map(|next| next.from.to_vec());
            let span = KeySpan { from: run[0].from.to_vec(), before };
            runs.push((span, Reader::new(Arc::new(intact))));
        }
        IntactShards { runs }
    }

    /// Gives up the repair, and builds a store in which the corrupt shards are empty.
    ///
    /// # Errors
    /// As [`Store::load`], except for corrupt files of a shard.
    pub fn salvage(mut self) -> Result<(Store, SnapshotMeta), Error> {
        let Options { arena_bytes, hash_seed, .. } = self.content.options;
        let bytes = shard_address_bytes(arena_bytes, 0, self.content.shards.len() == 1);
        for shard in self.content.shards.iter_mut().filter(|shard| shard.tree.is_none()) {
            shard.tree = Some(Tree::new(bytes, hash_seed)?);
        }
        self.content.store()
    }

    /// The request for the keys of the first corrupt shard, or `None` if all shards are intact.
    pub fn wanted(&self) -> Option<FetchKeys> {
        let LoadedSnapshot { shards, header, retained_from, .. } = &self.content;
        let number = self.first_corrupt()?;
        Some(FetchKeys {
            from: shards[number].from.to_vec(),
            before: shards.get(number + 1).map(|next| next.from.to_vec()),
            oldest: retained_from.0,
            newest: header.revision.0,
        })
    }

    /// Processes the next message of the response to [`SnapshotRepair::wanted`].
    ///
    /// # Errors
    /// If the message does not match the request. The shard must then be fetched from the start.
    pub fn supply(&mut self, fetched: &FetchedKeys<'_>) -> Result<(), Malformed> {
        let unexpected = Malformed("shard repair response");
        match (fetched, self.partial.take()) {
            (&FetchedKeys::Start { oldest }, previous) => {
                drop(previous);
                self.partial = Some(self.start_shard(oldest).ok_or(unexpected)?);
            }
            (FetchedKeys::Versions(versions), Some(mut partial)) => {
                versions.iter().try_for_each(|version| partial.add(version)).ok_or(unexpected)?;
                self.partial = Some(partial);
            }
            (FetchedKeys::End, Some(partial)) => self.finish_shard(partial).ok_or(unexpected)?,
            (FetchedKeys::Versions(_) | FetchedKeys::End | FetchedKeys::Unavailable, _) => {
                return Err(unexpected);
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
        checkpoint.verify_all = true;
        checkpoint.write(dir, &meta, &Pace::default(), &mut || ()).map(drop)
    }

    fn first_corrupt(&self) -> Option<usize> {
        self.content.shards.iter().position(|shard| shard.tree.is_none())
    }

    fn start_shard(&self, oldest: u64) -> Option<PartialShard> {
        let want = self.wanted().filter(|want| (want.oldest..=want.newest).contains(&oldest))?;
        let Options { arena_bytes, hash_seed, .. } = self.content.options;
        let keys = self.content.shards[self.first_corrupt()?].counts.keys;
        let mut tree = Tree::with_capacity(Arena::reserve(arena_bytes).ok()?, hash_seed, keys, 0);
        tree.use_extents(true);
        let want = FetchKeys { oldest, ..want };
        Some(PartialShard { want, tree, last_key: Vec::new(), last_change: None })
    }

    fn finish_shard(&mut self, PartialShard { want, tree, .. }: PartialShard) -> Option<()> {
        let number = self.first_corrupt()?;
        let shard = &mut self.content.shards[number];
        let found = tree.counts();
        let expected = shard.counts;
        if (found.keys, found.live_bytes) != (expected.keys, expected.live_bytes) {
            return None;
        }
        shard.tree = Some(tree);
        self.content.retained_from = Revision(want.oldest);
        Some(())
    }
}

impl PartialShard {
    /// Adds a received version. Returns `None` if it is invalid, unrequested or out of order.
    fn add(&mut self, sent: &KeyVersion<'_>) -> Option<()> {
        let &KeyVersion { key, value, revision, count, create_revision, version, lease } = sent;
        let tombstone = value.is_none();
        let value = value.unwrap_or_default();
        let header = VersionHeader { revision, create_revision, version, lease, tombstone };
        let free_bytes = self.tree.arena().capacity_bytes().saturating_sub(self.tree.bytes());
        let fits =
            value.len() <= VALUE_BYTES_CEILING && value.len() as u64 + SPARE_BYTES <= free_bytes;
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
        let id = Some(ChangeId { revision, sub: count });
        if id <= self.last_change || count == u32::MAX || self.tree.revision(key) >= revision {
            return None;
        }
        self.last_change = id;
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
        let oldest = want.oldest.max(reader.retained_from().0);
        if want.newest > reader.latest().0 {
            return;
        }
        if oldest > want.newest {
            send(&FetchedKeys::Unavailable);
            return;
        }
        let mut versions = reader.versions(want, oldest).peekable();
        let mut is_open = send(&FetchedKeys::Start { oldest });
        while is_open && versions.peek().is_some() {
            let mut bytes = 0;
            let page = std::iter::from_fn(|| {
                let fits =
                    |next: &KeyVersion<'_>| bytes == 0 || bytes + next.bytes() <= FETCH_BYTES_MAX;
                versions.next_if(fits).inspect(|next| bytes += next.bytes())
            });
            is_open = send(&FetchedKeys::Versions(page.collect()));
        }
        if is_open {
            send(&FetchedKeys::End);
        }
    }

    /// The key versions to send: earlier ones still current at `oldest`, then all changes from it.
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
        rows.chain(changes.map(|Entry { id, node, version }| change(node.key(), id, version)))
    }
}

fn change<'a>(key: &'a [u8], id: ChangeId, stored: Version<'a>) -> KeyVersion<'a> {
    let VersionHeader { revision, create_revision, version, lease, tombstone } = stored.header();
    let value = (!tombstone).then(|| stored.value());
    KeyVersion { key, value, revision, count: id.sub, create_revision, version, lease }
}

/// The worst-case memory needed to add one key version, excluding its value: the key itself, plus
/// one new allocation each for the change log and the hash index.
const SPARE_BYTES: u64 = 5 << 20;
