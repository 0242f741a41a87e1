//! Encodes the batches that a live migration sends to its target.

use std::collections::{BTreeMap, BTreeSet};

use crate::proto::limits::{
    KEY_BYTES_MAX, MIGRATION_BATCH_BYTES_MAX, VALUE_BYTES_CEILING, key_is_valid,
};
use crate::proto::migration::Record;
use crate::store::ClusterMetadata;
use crate::{proto, text};

/// Encoded records that take the target from one revision to the same or a later one.
#[derive(Debug)]
pub struct Batch {
    /// The target's revision before the batch.
    pub after: u64,
    /// The target's revision after the batch.
    pub revision: u64,
    pub records: u32,
    pub bytes: Vec<u8>,
}

/// A change that exceeds a limit of the store.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot migrate key {key} of revision {revision}: {reason}. Delete the key with `etcdctl del` \
     if it still exists, run `etcdctl compaction`, and add --reload"
)]
pub struct Oversized {
    key: String,
    revision: u64,
    reason: String,
}

impl Batch {
    pub fn new(after: u64) -> Batch {
        Batch { after, revision: after, records: 0, bytes: Vec::new() }
    }

    /// Adds a record. Any record other than a put or a delete ends the current revision.
    pub fn push(&mut self, record: &Record<'_>) {
        proto::encode(record, &mut self.bytes);
        self.records += 1;
    }

    /// Starts `revision`, unless the batch has already reached it.
    pub fn advance(&mut self, revision: u64) {
        if revision > self.revision {
            self.push(&Record::Revision(revision));
            self.revision = revision;
        }
    }

    /// Adds a put or a delete to the current revision.
    ///
    /// # Errors
    /// If the target cannot store the change.
    pub fn change(&mut self, change: &Record<'_>) -> Result<(), Oversized> {
        let (key, value_bytes) = match *change {
            Record::Put { key, value, .. } => (key, value.len()),
            Record::Delete { key } => (key, 0),
            _ => unreachable!("the record must change a key"),
        };
        self.push(change);
        let reason = if !key_is_valid(key) {
            format!("it is longer than {KEY_BYTES_MAX} bytes")
        } else if value_bytes > VALUE_BYTES_CEILING {
            format!("its value is larger than {} MiB", VALUE_BYTES_CEILING >> 20)
        } else if (self.bytes.len() + BATCH_BYTES) as u64 > MIGRATION_BATCH_BYTES_MAX {
            format!("the revision is larger than {} MiB", MIGRATION_BATCH_BYTES_MAX >> 20)
        } else {
            return Ok(());
        };
        let key = text::sanitize_fragment(&String::from_utf8_lossy(key));
        Err(Oversized { key, revision: self.revision, reason })
    }

    /// Adds a record that replaces the target's users and roles.
    pub fn replace_users(&mut self, metadata: &ClusterMetadata) {
        let mut encoded = Vec::new();
        proto::encode(metadata, &mut encoded);
        self.push(&Record::Users(&encoded));
    }

    /// Keeps only the last change of each key in each revision, as the target requires.
    #[must_use]
    pub fn deduplicated(self) -> Batch {
        fn key<'a>(record: &Record<'a>) -> Option<&'a [u8]> {
            match *record {
                Record::Put { key, .. } | Record::Delete { key } => Some(key),
                _ => None,
            }
        }
        let mut batch = Batch { revision: self.revision, ..Batch::new(self.after) };
        let records: Vec<_> = Record::all(&self.bytes).flatten().collect();
        for changes in records.chunk_by(|a, b| key(a).and(key(b)).is_some()) {
            let mut changes = Vec::from_iter(changes);
            keep_last(&mut changes, |change| key(change).unwrap_or_default());
            changes.into_iter().for_each(|change| batch.push(change));
        }
        batch
    }

    /// Whether the batch should be sent before another revision is added.
    pub fn is_full(&self) -> bool {
        self.bytes.len() >= BATCH_BYTES || self.records >= BATCH_RECORDS
    }

    /// Returns the batch, and leaves an empty one that follows it.
    pub fn take(&mut self) -> Batch {
        std::mem::replace(self, Batch::new(self.revision))
    }
}

/// Removes each change of a revision whose key is changed again.
pub(super) fn keep_last<T>(changes: &mut Vec<T>, key: impl Fn(&T) -> &[u8]) {
    if !changes.is_sorted_by(|a, b| key(a) < key(b)) {
        let last: BTreeMap<_, _> = changes.iter().map(key).zip(0_usize..).collect();
        let (kept, mut positions) = (BTreeSet::from_iter(last.into_values()), 0..);
        changes.retain(|_| positions.next().is_some_and(|position| kept.contains(&position)));
    }
}

/// The size at which a batch is sent. It bounds how long applying one delays the event loop.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_RECORDS: u32 = 4096;
