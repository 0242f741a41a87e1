//! Client sessions, which give retried writes exactly-once semantics (Raft thesis 6.3).
//!
//! [`Sessions::begin`] distinguishes a new write from a duplicate. [`PendingWrite::finish`] caches
//! the outcome of a new write for as long as the client may retry it. [`Sessions::clock`] expires
//! idle sessions by replicated time, and [`Sessions::open`] evicts a session when there are too
//! many. Per-principal accounting is in [`Owners`].
//!
//! # Invariants
//!
//! - The state depends only on the commands, their owners and their indexes. Restarting from a
//!   snapshot changes nothing that a client can observe.
//! - Only a session's owner can use it; requests from other principals have no effect.
//! - Outcomes below a session's floor are discarded, and the floor never decreases. Sequence
//!   numbers may arrive in any order.
//! - Sessions and outcomes are limited per principal and in total (`proto::limits`). A principal
//!   never evicts a session of a principal that has fewer sessions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::proto::command::{Outcome, Principal, SessionId};
use crate::proto::limits::{
    OUTCOMES_MAX, OUTCOMES_PER_PRINCIPAL_MAX, SESSION_IDLE_MS_MAX, SESSION_IN_FLIGHT_MAX,
    SESSIONS_MAX, SESSIONS_PER_PRINCIPAL_MAX,
};

/// All open sessions, and the replicated time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sessions {
    time_ms: u64,
    open: BTreeMap<SessionId, Session>,
    /// The sessions and their times of use in LRU order, keyed by [`Session::queued`]. The queue is
    /// updated lazily: a session that reaches the front but has been used since it was queued is
    /// moved back to match its last use, so eviction always finds the longest-idle session.
    by_use: BTreeMap<u64, (SessionId, u64)>,
    /// The per-principal LRU queues and counters.
    owners: Owners,
}

#[derive(Clone, Debug)]
struct Session {
    owner: Principal,
    /// Sequence numbers below this were acknowledged by the client, and their outcomes discarded.
    floor: u64,
    /// The log index and time of the session's last use.
    used: (u64, u64),
    /// The session's key in [`Sessions::by_use`]: the log index of its last or an earlier use.
    queued: u64,
    /// The cached outcomes of unacknowledged writes, ascending by sequence number.
    outcomes: Outcomes,
}

type Outcomes = VecDeque<(u64, Outcome)>;

/// The session and sequence number that identify a write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteId {
    pub(crate) owner: Principal,
    pub(crate) session: SessionId,
    pub(crate) seq: u64,
    pub(crate) acked_below: u64,
}

/// A new write whose outcome is yet to be cached in its session.
pub(crate) struct PendingWrite<'a> {
    outcomes: &'a mut Outcomes,
    share: OutcomeQuota<'a>,
    position: usize,
    seq: u64,
}

/// A session as it is written to a snapshot.
#[derive(Serialize)]
struct SessionRef<'a> {
    id: SessionId,
    owner: Principal,
    floor: u64,
    used: (u64, u64),
    outcomes: &'a Outcomes,
}

/// A session as it is read from a snapshot.
#[derive(Deserialize)]
struct SessionRecord {
    id: SessionId,
    owner: Principal,
    floor: u64,
    used: (u64, u64),
    outcomes: Outcomes,
}

impl Sessions {
    /// The replicated time in Unix milliseconds; 0 before the first `Clock` command.
    pub(crate) fn time_ms(&self) -> u64 {
        self.time_ms
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    /// An upper bound on the memory used by the sessions and their cached outcomes.
    pub(crate) fn bytes(&self) -> u64 {
        self.open.len() as u64 * SESSION_BYTES + self.owners.outcomes() * OUTCOME_BYTES
    }

    /// Advances the replicated time and expires the sessions that have been idle too long.
    pub(crate) fn clock(&mut self, now_ms: u64) {
        if self.time_ms == 0 {
            self.start_time(now_ms);
        }
        self.time_ms = self.time_ms.max(now_ms);
        while let Some((&queued, &(id, used_ms))) = self.by_use.first_key_value() {
            if self.time_ms - used_ms < SESSION_IDLE_MS_MAX {
                return;
            }
            if self.check_front(queued, id) {
                self.remove(id);
            }
        }
    }

    /// Opens a session whose ID is the log index `index`. If `owner` is at its limit, its least
    /// recently used session is evicted. If the global limit is reached, the least recently used
    /// session of the principal with the most sessions is evicted.
    pub(crate) fn open(&mut self, index: u64, owner: Principal) -> SessionId {
        if self.owners.sessions_of(owner) >= SESSIONS_PER_PRINCIPAL_MAX {
            self.evict_oldest_of(owner);
        } else if self.open.len() >= SESSIONS_MAX
            && let Some(most) = self.owners.largest()
        {
            self.evict_oldest_of(most);
        }
        let id = SessionId(index);
        let used = (index, self.time_ms);
        self.insert(
            id,
            Session { owner, floor: 1, used, queued: index, outcomes: VecDeque::new() },
        );
        id
    }

    /// Handles the first `Clock` command: existing sessions are treated as used now, not at time 0.
    fn start_time(&mut self, now_ms: u64) {
        self.open.values_mut().for_each(|session| session.used.1 = now_ms);
        self.by_use.values_mut().for_each(|(_, used_ms)| *used_ms = now_ms);
    }

    /// Closes a session on behalf of its owner. Closing an unknown session is a no-op.
    pub(crate) fn close(&mut self, id: SessionId, owner: Principal) -> Outcome {
        if self.open.get(&id).is_some_and(|session| session.owner != owner) {
            return Outcome::SessionUnknown;
        }
        self.remove(id);
        Outcome::Done
    }

    /// Looks up the write in the entry at `index`. Returns `Ok` if it should be applied now, or
    /// `Err` with the outcome to respond with if it is a duplicate or is rejected.
    pub(crate) fn begin(
        &mut self,
        index: u64,
        WriteId { owner, session, seq, acked_below }: WriteId,
    ) -> Result<PendingWrite<'_>, Outcome> {
        let session = self.open.get_mut(&session).filter(|session| session.owner == owner);
        let session = session.ok_or(Outcome::SessionUnknown)?;
        session.used = (index, self.time_ms);
        let mut share = self.owners.share(owner);
        share.remove(session.discard_below(acked_below));
        if seq < session.floor {
            return Err(Outcome::SequenceStale);
        }
        let outcomes = &mut session.outcomes;
        // Most writes arrive in order.
        let position = match outcomes.back() {
            Some(&(last, _)) if last >= seq => {
                match outcomes.binary_search_by_key(&seq, |&(seq, _)| seq) {
                    Ok(position) => return Err(outcomes[position].1),
                    Err(position) => position,
                }
            }
            Some(_) | None => outcomes.len(),
        };
        if outcomes.len() >= SESSION_IN_FLIGHT_MAX || share.is_full() {
            return Err(Outcome::SessionFull);
        }
        Ok(PendingWrite { outcomes, share, position, seq })
    }

    /// Encodes the sessions for a snapshot. All nodes produce the same bytes at the same index.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let encoded: Vec<SessionRef<'_>> = self
            .open
            .iter()
            .map(|(&id, session)| SessionRef {
                id,
                owner: session.owner,
                floor: session.floor,
                used: session.used,
                outcomes: &session.outcomes,
            })
            .collect();
        postcard::to_vec(&(self.time_ms, encoded)).expect("serializing to memory cannot fail")
    }

    /// Decodes the output of [`Sessions::encode`] from a snapshot at `index`. Returns `None` if the
    /// input is invalid.
    pub(crate) fn decode(bytes: &[u8], index: u64) -> Option<Sessions> {
        let ((time_ms, loaded), rest) =
            postcard::take_from_bytes::<(u64, Vec<SessionRecord>)>(bytes).ok()?;
        let mut sessions = Sessions { time_ms, ..Sessions::default() };
        for SessionRecord { id, owner, floor, used, outcomes } in loaded {
            let ascending = outcomes.iter().zip(outcomes.iter().skip(1)).all(|(a, b)| a.0 < b.0);
            let above_floor = outcomes.iter().all(|&(seq, _)| seq >= floor);
            let past = id.0 <= index && used.0 <= index && used.1 <= time_ms;
            let is_new = !sessions.by_use.contains_key(&used.0) && !sessions.open.contains_key(&id);
            if !ascending
                || !above_floor
                || !past
                || !is_new
                || outcomes.len() > SESSION_IN_FLIGHT_MAX
            {
                return None;
            }
            sessions.insert(id, Session { owner, floor, used, queued: used.0, outcomes });
        }
        rest.is_empty().then_some(sessions)
    }

    /// Adds a session to the session table, and to the LRU queues at the log index of its last use.
    fn insert(&mut self, id: SessionId, session: Session) {
        assert_eq!(
            session.queued, session.used.0,
            "the LRU queue key of session {} differs from the log index of its last use",
            id.0
        );
        self.by_use.insert(session.queued, (id, session.used.1));
        self.owners.add(session.owner, session.queued, id);
        self.owners.share(session.owner).add(session.outcomes.len());
        let known = self.open.insert(id, session);
        assert!(known.is_none(), "session {} opened twice", id.0);
    }

    fn remove(&mut self, id: SessionId) {
        if let Some(session) = self.open.remove(&id) {
            self.by_use.remove(&session.queued);
            self.owners.share(session.owner).remove(session.outcomes.len());
            self.owners.remove(session.owner, session.queued);
        }
    }

    /// Evicts the least recently used session of `owner`.
    fn evict_oldest_of(&mut self, owner: Principal) {
        while let Some((queued, id)) = self.owners.oldest(owner) {
            if self.check_front(queued, id) {
                return self.remove(id);
            }
        }
    }

    /// Returns true if the session at the front of an LRU queue has not been used since it was
    /// queued. Otherwise, moves it back to the position of its last use and returns false.
    fn check_front(&mut self, queued: u64, id: SessionId) -> bool {
        let session = self.open.get_mut(&id).expect("every session in the LRU queue is open");
        if session.used.0 == queued {
            return true;
        }
        session.queued = session.used.0;
        self.by_use.remove(&queued);
        self.by_use.insert(session.queued, (id, session.used.1));
        self.owners.requeue(session.owner, queued, session.queued);
        false
    }
}

impl Session {
    /// Discards the outcomes that the client has acknowledged, and returns how many there were.
    fn discard_below(&mut self, acked_below: u64) -> usize {
        if acked_below <= self.floor {
            return 0;
        }
        self.floor = acked_below;
        let discarded = self.outcomes.partition_point(|&(seq, _)| seq < acked_below);
        self.outcomes.drain(..discarded);
        let len = self.outcomes.len();
        let capacity = self.outcomes.capacity();
        if capacity > OUTCOME_CAPACITY_MIN && len < capacity / SHRINK_FACTOR {
            self.outcomes.shrink_to(OUTCOME_CAPACITY_MIN.max(len * 2));
        }
        discarded
    }
}

impl PendingWrite<'_> {
    /// Caches the write's outcome in its session.
    pub(crate) fn finish(mut self, outcome: Outcome) {
        self.share.add(1);
        if self.position == self.outcomes.len() {
            self.outcomes.push_back((self.seq, outcome));
        } else {
            self.outcomes.insert(self.position, (self.seq, outcome));
        }
    }
}

/// The number of sessions and cached outcomes of each principal (client identity).
///
/// These counts ensure that reaching a global limit affects only the principal that uses the most.
///
/// A principal has an entry for as long as it has a session. The counters are maintained
/// incrementally and depend only on the applied commands; ties are broken by principal ID.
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
pub(crate) struct OutcomeQuota<'a> {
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

    /// Unregisters a session. Its cached outcomes must already be deducted from the owner's count.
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
    pub(crate) fn share(&mut self, owner: Principal) -> OutcomeQuota<'_> {
        let owners = self.owners.len();
        let own =
            self.owners.get_mut(&owner).expect("the client that owns a session has a quota entry");
        OutcomeQuota { own: &mut own.outcomes, all: &mut self.outcomes, owners }
    }
}

impl OutcomeQuota<'_> {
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

/// The minimum capacity to which a session shrinks its buffer of cached write outcomes.
const OUTCOME_CAPACITY_MIN: usize = 16;
/// A session shrinks its outcome buffer when the capacity exceeds the length by this factor.
const SHRINK_FACTOR: usize = 4;
const BYTES_PER_OUTCOME: usize = size_of::<(u64, Outcome)>();
/// An upper bound on the memory per cached outcome, including spare capacity.
const OUTCOME_BYTES: u64 = (SHRINK_FACTOR * BYTES_PER_OUTCOME) as u64;
/// An upper bound on the memory per session, excluding its outcomes: the struct, its slots in four
/// half-empty B-trees, and its retained outcome capacity.
const SESSION_BYTES: u64 = (256 + OUTCOME_CAPACITY_MIN * BYTES_PER_OUTCOME) as u64;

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
