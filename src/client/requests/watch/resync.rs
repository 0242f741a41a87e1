//! Resynchronizes a watch after missed changes, by reading the keys instead of the history.
//!
//! The net effect of a [`Gap`] is each value that was written during it and still exists, and each
//! key that was deleted, in revision order. The cluster no longer knows which keys were deleted, so
//! [`KnownKeys`] tracks the keys that have been reported to the caller.
//!
//! A restore returns keys to values that were written before the gap. If the gap contains one, all
//! other keys are therefore reported too.

use std::collections::BTreeSet;

use super::Watch;
use crate::client::connections::dial_error::Target;
use crate::client::connections::response::Response;
use crate::client::data::rows::Change;
use crate::client::requests::scan::key_after;
use crate::client::{Consistency, Error, Filter, Keys, Revision, ScanMode, ScanRequest, Sort};
use crate::proto::frame::FrameKind;
use crate::proto::inspect::AdminRequest;
use crate::proto::range::End;
use crate::proto::revision_clock::may_span_restore;

/// The log target, which differs from the module path so that existing log filters still match.
const LOG_TARGET: &str = "quicraft::client::requests::watch::state";

/// A range of revisions whose changes the watch has missed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gap {
    /// The first missed revision; 0 if the caller has seen nothing yet.
    pub(super) from: Revision,
    /// The last missed revision; `None` for the current revision.
    pub(super) to: Option<Revision>,
}

impl Gap {
    /// Returns the last missed revision, and the net effect of the missed changes on the keys.
    pub(super) async fn read(
        &self,
        watch: &Watch,
        known_keys: &KnownKeys,
    ) -> Result<(Revision, Vec<Change>), Error> {
        let (at, mut changes) = read_values(watch, self.to, (self.from, u64::MAX)).await?;
        if self.from > 1 && spans_restore(watch, self.from, at).await? {
            let (_, older) = read_values(watch, Some(at), (0, self.from - 1)).await?;
            changes.extend(older.into_iter().map(|change| Change { revision: at, ..change }));
        }
        let left = ScanRequest { revision: Some(at), mode: ScanMode::Keys, ..range_of(watch) };
        changes.extend(known_keys.missing(watch, left).await?.into_iter().map(|key| Change {
            stamp: None,
            key: key.into(),
            revision: at,
            now: None,
            before: None,
        }));
        changes.retain(|change| watch.kinds.has(change.now.is_some()));
        Ok((at, changes))
    }
}

/// Whether the cluster was restored between two revisions.
async fn spans_restore(watch: &Watch, from: Revision, to: Revision) -> Result<bool, Error> {
    let request = AdminRequest::LastRestore { seen: to };
    let take = |response| match response {
        Response::LastRestore(revision) => Some(revision),
        _ => None,
    };
    match watch.client.request(FrameKind::Inspect, watch.to, &request, "a watch", take).await {
        Ok(Some(revision)) => Ok(revision >= from),
        // Version 0.1.1 neither records its restores nor knows the request.
        Ok(None) | Err(Error::Invalid { .. }) => Ok(may_span_restore(from, to)),
        Err(error) => Err(error),
    }
}

/// Reads the watched keys at a revision, and returns that revision with a change for each value
/// that was written in the inclusive range `written`, in revision order.
async fn read_values(
    watch: &Watch,
    at: Option<Revision>,
    written: (Revision, Revision),
) -> Result<(Revision, Vec<Change>), Error> {
    let filter = Filter { revision: written, ..Filter::ANY };
    let request = ScanRequest { revision: at, sort: Sort::Revision, filter, ..range_of(watch) };
    let mut rows = watch.client.scan(request).await?;
    let mut changes = Vec::new();
    while let Some(row) = rows.next().await? {
        let key = row.key.clone();
        let revision = row.revision;
        changes.push(Change { key, revision, now: Some(row), before: None, stamp: None });
    }
    Ok((rows.finish().await?.revision, changes))
}

/// A scan of the watched keys, addressed to the same node as the watch.
fn range_of(watch: &Watch) -> ScanRequest {
    let keys = watch.keys.wire();
    let to = match keys.to {
        End::One => key_after(keys.from),
        End::Before(end) => Some(end.to_vec()),
        End::Open => None,
    };
    let (consistency, node) = match watch.to {
        Target::Leader => (Consistency::Linearizable, None),
        Target::Any => (Consistency::Local, None),
        Target::Node(node) => (Consistency::Local, Some(node)),
    };
    ScanRequest { from: keys.from.to_vec(), to, consistency, node, ..ScanRequest::default() }
}

/// The keys that the watch has reported as existing, kept to detect deletes that it missed. A watch
/// on a single key includes that key from the start, until its deletion is reported.
#[derive(Debug)]
pub(super) struct KnownKeys {
    keys: BTreeSet<Box<[u8]>>,
    bytes: usize,
    /// Whether the memory limit for tracked keys was exceeded, so missed deletes go unreported.
    is_full: bool,
}

impl KnownKeys {
    pub(super) fn new(keys: &Keys) -> KnownKeys {
        let keys = keys.wire();
        let one = (keys.to == End::One).then(|| Box::from(keys.from));
        KnownKeys { keys: one.into_iter().collect(), bytes: 0, is_full: false }
    }

    /// Records changes that are reported to the caller.
    pub(super) fn record(&mut self, changes: &[Change]) {
        for Change { key, now, .. } in changes.iter().filter(|_| !self.is_full) {
            let cost = key.len() + KEY_BYTES;
            match now {
                Some(_) if self.keys.contains(&key[..]) => {}
                Some(_) => {
                    self.bytes += cost;
                    self.keys.insert(Box::from(&key[..]));
                }
                None if self.keys.remove(&key[..]) => self.bytes = self.bytes.saturating_sub(cost),
                None => {}
            }
            if self.bytes > BYTES_MAX {
                tracing::warn!(
                    target: LOG_TARGET,
                    "the watch has too many keys to track: if it falls behind a compaction, it \
                     will not report the deletes that it missed"
                );
                (self.keys, self.is_full) = (BTreeSet::new(), true);
                return;
            }
        }
    }

    /// Returns the keys that the watch has reported as existing but that the scan does not find.
    async fn missing(&self, watch: &Watch, left: ScanRequest) -> Result<Vec<Vec<u8>>, Error> {
        let mut missing = Vec::new();
        if self.keys.is_empty() {
            return Ok(missing);
        }
        let mut left = watch.client.scan(left).await?;
        let mut next = left.next().await?;
        for key in &self.keys {
            while next.as_ref().is_some_and(|row| row.key[..] < **key) {
                next = left.next().await?;
            }
            if next.as_ref().is_none_or(|row| row.key[..] != **key) {
                missing.push(key.to_vec());
            }
        }
        Ok(missing)
    }
}

/// The memory overhead of one tracked key, in addition to its bytes.
const KEY_BYTES: usize = 48;
/// The memory limit for all tracked keys.
const BYTES_MAX: usize = 128 << 20;
