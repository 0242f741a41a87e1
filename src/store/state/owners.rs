//! Per-principal session accounting: session counts, LRU order and unacknowledged outcomes.
//!
//! `session` uses it so that reaching a limit affects only the principal that uses the most.
//!
//! A principal has an entry for as long as it has a session. The counters are maintained
//! incrementally and depend only on the applied commands; ties are broken by principal ID.

use std::collections::{BTreeMap, BTreeSet};

use crate::proto::command::{Principal, SessionId};
use crate::proto::limits::{OUTCOMES_MAX, OUTCOMES_PER_PRINCIPAL_MAX};

/// The accounting for all principals that have sessions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Owners {
    owners: BTreeMap<Principal, Owner>,
    /// The principals, ordered by their number of sessions.
    by_sessions: BTreeSet<(usize, Principal)>,
    /// The number of cached outcomes across all principals.
    outcomes: usize,
}

#[derive(Clone, Debug, Default)]
struct Owner {
    /// The principal's sessions in LRU order, keyed by the log index at which each was last queued.
    by_use: BTreeMap<u64, SessionId>,
    /// The number of cached outcomes in the principal's sessions.
    outcomes: usize,
}

/// A handle for updating one principal's outcome count together with the global count.
pub(crate) struct Share<'a> {
    own: &'a mut usize,
    all: &'a mut usize,
    owners: usize,
}

impl Owners {
    /// The number of cached outcomes across all principals.
    pub(crate) fn outcomes(&self) -> u64 {
        self.outcomes as u64
    }

    pub(crate) fn sessions_of(&self, owner: Principal) -> usize {
        self.owners.get(&owner).map_or(0, |owner| owner.by_use.len())
    }

    /// The principal with the most sessions.
    pub(crate) fn largest(&self) -> Option<Principal> {
        self.by_sessions.last().map(|&(_, owner)| owner)
    }

    /// The queue key and the ID of the session at the front of a principal's LRU queue.
    pub(crate) fn oldest(&self, owner: Principal) -> Option<(u64, SessionId)> {
        let (&queued, &id) = self.owners.get(&owner)?.by_use.first_key_value()?;
        Some((queued, id))
    }

    /// Registers a newly opened session.
    pub(crate) fn add(&mut self, owner: Principal, queued: u64, id: SessionId) {
        let queue = &mut self.owners.entry(owner).or_default().by_use;
        self.by_sessions.remove(&(queue.len(), owner));
        queue.insert(queued, id);
        self.by_sessions.insert((queue.len(), owner));
    }

    /// Unregisters a session. Its outcomes must already have been subtracted.
    pub(crate) fn remove(&mut self, owner: Principal, queued: u64) {
        let Some(Owner { by_use, outcomes }) = self.owners.get_mut(&owner) else { return };
        self.by_sessions.remove(&(by_use.len(), owner));
        by_use.remove(&queued);
        if by_use.is_empty() {
            assert_eq!(*outcomes, 0, "{owner:?} has outcomes but no session");
            self.owners.remove(&owner);
        } else {
            self.by_sessions.insert((by_use.len(), owner));
        }
    }

    /// Moves a session within its principal's LRU queue, from the key `from` to the key `to`.
    pub(crate) fn requeue(&mut self, owner: Principal, from: u64, to: u64) {
        if let Some(Owner { by_use, .. }) = self.owners.get_mut(&owner)
            && let Some(id) = by_use.remove(&from)
        {
            by_use.insert(to, id);
        }
    }

    /// Returns a handle to a principal's outcome count.
    ///
    /// # Panics
    /// If the principal has no session.
    pub(crate) fn share(&mut self, owner: Principal) -> Share<'_> {
        let owners = self.owners.len();
        let own = self.owners.get_mut(&owner).expect("every session owner has an entry");
        Share { own: &mut own.outcomes, all: &mut self.outcomes, owners }
    }
}

impl Share<'_> {
    pub(crate) fn add(&mut self, count: usize) {
        *self.own += count;
        *self.all += count;
    }

    pub(crate) fn remove(&mut self, count: usize) {
        *self.own -= count;
        *self.all -= count;
    }

    /// Whether the principal has reached its limit of cached outcomes. Once the global limit is
    /// reached, only principals below their fair share may add more.
    pub(crate) fn is_full(&self) -> bool {
        let has_share = *self.own * self.owners >= OUTCOMES_MAX;
        *self.own >= OUTCOMES_PER_PRINCIPAL_MAX || (*self.all >= OUTCOMES_MAX && has_share)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_owner_is_tracked_as_sessions_open_and_close() {
        let mut owners = Owners::default();
        let mut all: Vec<(Principal, u64)> = Vec::new();
        for queued in 0..500_u64 {
            let owner = Principal(queued * queued % 7);
            owners.add(owner, queued, SessionId(queued));
            all.push((owner, queued));
            if queued % 3 > 0 {
                let (owner, queued) = all.swap_remove(queued as usize * 31 % all.len());
                owners.remove(owner, queued);
            }
            let mut counts = BTreeMap::new();
            for (owner, _) in &all {
                *counts.entry(*owner).or_insert(0) += 1;
            }
            let counted: BTreeSet<(usize, Principal)> =
                counts.iter().map(|(&owner, &sessions)| (sessions, owner)).collect();
            assert_eq!(owners.by_sessions, counted);
            assert_eq!(owners.largest(), counted.last().map(|&(_, owner)| owner));
        }
    }
}
