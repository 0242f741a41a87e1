//! A checkpoint: the store frozen at one entry, to be written as a snapshot file.
//!
//! **In and out:** [`Store::checkpoint`] runs on the writer's thread, [`Checkpoint::write`] on any.
//!
//! **Always:** it takes no memory. The keys are read from the store's own arenas, which go on to be
//! written to (`frozen`).
//!
//! **Left out:** what nobody can read any more is in the file, too. A compaction before it leaves
//! that behind.

use std::sync::Arc;

use super::content::{self, Image};
use super::files::Pace;
use super::header::Header;
use super::sections::Tag;
use super::snapshot::{Dir, SnapshotInfo, SnapshotMeta};
use crate::proto::command::{Level, Revision};
use crate::raft::Index;
use crate::store::keys::count::Counts;
use crate::store::keys::frozen::Frozen;
use crate::store::state::history::History;
use crate::store::state::leases::Leases;
use crate::store::state::once::Once;
use crate::store::state::session::Sessions;
use crate::store::{Error, Store, Users};

/// The store after one entry.
pub struct Checkpoint {
    frozen: Frozen,
    sessions: Sessions,
    once: Once,
    leases: Leases,
    users: Arc<Users>,
    history: History,
    level: Level,
    applied: Index,
    revision: Revision,
    state_hash: u64,
    counts: Counts,
    /// The oldest revision of which all is in the store.
    held_from: Revision,
    piece_bytes: u32,
    /// A snapshot was found damaged, so all files that the new one uses again are read.
    pub reads_all: bool,
}

impl Store {
    /// Freezes the store. Costs a copy of the sessions and of the table of leases; keys are shared.
    ///
    /// # Panics
    /// If an earlier checkpoint is not written yet.
    pub fn checkpoint(&mut self) -> Checkpoint {
        Checkpoint {
            frozen: self.space.freeze(),
            sessions: self.sessions.clone(),
            once: self.once.clone(),
            leases: self.leases.clone(),
            users: Arc::clone(&self.users),
            history: self.history.clone(),
            level: self.level,
            applied: self.applied,
            revision: self.revision,
            state_hash: self.state_hash,
            counts: self.space.counts(),
            held_from: Revision(self.space.parts().held_from()),
            piece_bytes: self.options.piece_bytes,
            reads_all: false,
        }
    }
}

impl Checkpoint {
    /// The last entry that is included.
    pub fn index(&self) -> Index {
        self.applied
    }

    /// The least size of its snapshot.
    pub fn live_bytes(&self) -> u64 {
        self.counts.live_bytes
    }

    /// Writes the snapshot file `{index:016x}.snap` in `dir` with this meta data, durably, and
    /// reads it back. This takes long, so it calls `meanwhile` now and then.
    ///
    /// # Errors
    /// [`Error::Disk`], or [`Error::Cancelled`] by `pace`; nothing is left behind.
    ///
    /// # Panics
    /// If `meta.index` is not [`Checkpoint::index`], or the membership is longer than
    /// [`MEMBERSHIP_BYTES_MAX`](super::snapshot::MEMBERSHIP_BYTES_MAX).
    pub fn write(
        self,
        dir: &Dir,
        meta: &SnapshotMeta,
        pace: &Pace,
        meanwhile: &mut dyn FnMut(),
    ) -> Result<SnapshotInfo, Error> {
        assert_eq!(meta.index, self.applied, "a snapshot is named by what it holds");
        let Checkpoint { sessions, once, leases, users, history, level, .. } = &self;
        let mut small = content::state(*level, sessions, once, leases, users, history);
        if self.held_from > history.oldest() {
            small.push((Tag::HELD, content::encode(&self.held_from.0)));
        }
        let header = Header {
            meta: meta.clone(),
            state_hash: self.state_hash,
            counts: self.counts,
            revision: self.revision,
            oldest: self.history.oldest(),
            sections: Vec::new(),
            has_files: false,
        };
        let Checkpoint { frozen, level, piece_bytes, reads_all, .. } = self;
        Image { header, small, frozen, level, piece_bytes, reads_all }.write(dir, pace, meanwhile)
    }
}
