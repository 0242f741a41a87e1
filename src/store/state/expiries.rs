//! When the keys with a TTL expire, so that a delete of such a key can be undone.
//!
//! A put with a TTL creates an implicit lease, which is removed with its key. Its expiry is kept
//! for as long as the revision before the delete is readable. Times are log time, in milliseconds.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::slice::{Slice, Unfinished};
use crate::proto::command::Revision;
use crate::proto::lease::LeaseId;

/// The implicit leases that were removed by deletes in the retained history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeletedLeases {
    expiries: BTreeMap<LeaseId, u64>,
    /// The revisions of the deletes, in ascending order.
    deletes: VecDeque<(Revision, LeaseId)>,
}

impl DeletedLeases {
    pub(crate) fn insert(&mut self, id: LeaseId, revision: Revision, expires_ms: u64) {
        self.expiries.insert(id, expires_ms);
        self.deletes.push_back((revision, id));
    }

    pub(crate) fn expires_ms(&self, id: LeaseId) -> Option<u64> {
        self.expiries.get(&id).copied()
    }

    /// Forgets the leases whose keys are not readable at `oldest` or later.
    pub(crate) fn compact(
        &mut self,
        oldest: Revision,
        slice: &mut Slice,
    ) -> Result<(), Unfinished> {
        while let Some(&(_, id)) = self.deletes.front().filter(|(at, _)| *at <= oldest) {
            slice.check()?;
            self.deletes.pop_front();
            self.expiries.remove(&id);
            slice.charge(0);
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.deletes.is_empty()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.deletes.len() as u64 * ENTRY_BYTES
    }
}

/// The memory of a lease in both tables, which may be half empty.
const ENTRY_BYTES: u64 = 64;
