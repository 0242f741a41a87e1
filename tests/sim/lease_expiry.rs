//! Checks that no lease expires before the time that was guaranteed to its client.
//!
//! As in the client library, the TTL counts from when the last acknowledged keep-alive was sent. A
//! lease counts as expired from the moment a leader proposed its expiry.

use std::collections::BTreeMap;

use quicraft::proto::lease::LeaseId;

use crate::oracle::Violation;

#[derive(Default)]
pub(crate) struct Lifetimes {
    /// The latest time until which each lease was guaranteed to a client.
    promised_us: BTreeMap<LeaseId, u64>,
    /// When the expiry of each lease was proposed.
    ended_us: BTreeMap<LeaseId, u64>,
}

impl Lifetimes {
    /// Records that a client was guaranteed that its lease lasts until `until_us`.
    pub(crate) fn promise(&mut self, id: LeaseId, until_us: u64) -> Result<(), Violation> {
        let promised_us = self.promised_us.entry(id).or_default();
        *promised_us = until_us.max(*promised_us);
        self.check(id)
    }

    /// Records that the expiry of a lease was committed.
    pub(crate) fn end(&mut self, id: LeaseId, proposed_us: u64) -> Result<(), Violation> {
        self.ended_us.insert(id, proposed_us);
        self.check(id)
    }

    fn check(&self, id: LeaseId) -> Result<(), Violation> {
        match (self.promised_us.get(&id), self.ended_us.get(&id)) {
            (Some(promised), Some(ended)) if ended + SLACK_US < *promised => {
                Err(format!("lease {id} expired at {ended} us, but was valid until {promised}"))
            }
            _ => Ok(()),
        }
    }
}

/// The tolerance for clocks that have millisecond resolution.
const SLACK_US: u64 = 1000;
