//! What an unfinished command keeps between two of its slices.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use serde_bytes::ByteBuf;

use super::txn::TxnPath;
use crate::proto::command::Revision;
use crate::proto::migration::Phase;

/// How far a command has been executed.
#[derive(Default)]
pub(crate) struct Progress {
    /// The newest revision that the command has completed. It is published with the last slice.
    pub(crate) revision: Revision,
    /// Whether a key has been changed at the next revision.
    pub(super) has_changed: bool,
    /// The number of completed transaction steps, or of expired leases.
    pub(crate) position: usize,
    /// The steps of a transaction, once they have been selected and checked.
    pub(super) path: Option<TxnPath>,
    /// The last key that the current range delete has visited.
    pub(super) after: Option<Box<[u8]>>,
    pub(super) batch: Option<Box<MigrationBatch>>,
}

impl Progress {
    /// The state before the first slice of a command that is applied to `revision`.
    #[inline]
    pub(crate) fn new(revision: Revision) -> Progress {
        Progress { revision, ..Progress::default() }
    }
}

/// A batch of a live migration, and how far each pass has processed it.
#[derive(Default)]
pub(super) struct MigrationBatch {
    /// The parts that have not been appended to `joined` yet.
    pub(super) parts: VecDeque<Arc<ByteBuf>>,
    pub(super) joined: Vec<u8>,
    /// The encoded records that have not been validated yet.
    pub(super) unchecked: Bytes,
    pub(super) validation: Validation,
    /// The encoded records that have not been applied yet.
    pub(super) unapplied: Bytes,
    pub(super) deferred: Vec<DeferredChange>,
}

/// What the validated records will do.
#[derive(Default)]
pub(super) struct Validation {
    /// The number of records that the batch must still have.
    pub(super) records_left: u32,
    /// The last revision that a record starts.
    pub(super) revision: Option<u64>,
    /// Whether the last record belongs to that revision, so that another key may follow.
    pub(super) is_in_revision: bool,
    /// The keys that the revision changes.
    pub(super) changed: BTreeSet<Bytes>,
    pub(super) new_leases: usize,
}

/// The effect of a record that readers would see.
pub(super) enum DeferredChange {
    Compact(Revision),
    Users(Bytes),
    Phase(Phase),
}
