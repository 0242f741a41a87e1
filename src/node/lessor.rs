//! Tracks lease expiry on the leader.
//!
//! The store reports which leases were granted, renewed or revoked. [`Lessor::due`] returns the
//! commands that expire leases, and that checkpoint the remaining TTL of leases without a recent
//! keep-alive. A renewal needs a heartbeat round, like a read, but normally no log entry.
//!
//! A lease never expires early by any leader's monotonic clock. A new leader does not know of the
//! latest renewals, so it gives each lease its full TTL, or the checkpointed remainder if there is
//! one. A renewal must therefore clear the checkpoint through the log first. Time without a leader
//! does not count toward any TTL.

use std::collections::{BTreeMap, BTreeSet};

use serde_bytes::ByteBuf;

use super::{Answer, Asker, Node};
use crate::proto::client::Refusal;
use crate::proto::command::{Command, Outcome};
use crate::proto::lease::{LeaseId, LeaseInfo, LeaseReply, LeaseRequest};
use crate::proto::limits::{LEASE_PAGE_MAX, SCAN_PAGE_BYTES};
use crate::raft::NodeId;
use crate::store::{Lease, Store};

/// The expiry timers of all leases.
#[derive(Debug, Default)]
pub(super) struct Lessor {
    /// Whether this node is the leader and has applied all entries of earlier terms.
    pub(super) leads: bool,
    /// The monotonic time, in milliseconds.
    now_ms: u64,
    leases: BTreeMap<LeaseId, Time>,
    /// The leases ordered by the time of their next check. Each appears once, unless its expiry has
    /// been proposed. A renewal does not update this set: the lease is rescheduled when it is
    /// checked.
    looks: BTreeSet<(u64, LeaseId)>,
}

/// The expiry timer of one lease.
#[derive(Clone, Copy, Debug)]
struct Time {
    ends_ms: u64,
    /// The time of the last keep-alive or TTL checkpoint.
    known_ms: u64,
    /// The time under which the lease is scheduled in `checks`.
    look_ms: u64,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// A new leader would give the lease its full TTL.
    Fresh,
    /// The remaining TTL is checkpointed in the log, or has been proposed.
    Aged,
    /// The lease's expiry has been proposed.
    Ending,
}

/// The result of a keep-alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Renewal {
    /// The lease was reset to its full TTL.
    Done { ttl_s: u64 },
    /// The renewal must go through the log, to clear a TTL checkpoint.
    Logged,
    /// The lease does not exist or has expired.
    Unknown,
}

impl Lessor {
    /// Sets the monotonic time at the start of a turn.
    pub(super) fn count(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
    }

    /// Updates the timers from newly applied entries. Timers exist only while `is_leader`.
    pub(super) fn follow(&mut self, leads: bool, store: &mut Store) {
        let changed = store.take_changed_leases();
        if !leads {
            if std::mem::take(&mut self.leads) {
                (self.leases, self.looks) = Default::default();
            }
            return;
        }
        if !std::mem::replace(&mut self.leads, true) {
            // Build in bulk, which is faster: a new leader must not stall its heartbeats.
            let all = store.leases_after(LeaseId::NONE);
            self.leases = all.map(|(id, lease)| (id, Time::new(lease, self.now_ms))).collect();
            self.looks = self.leases.iter().map(|(&id, time)| (time.look_ms, id)).collect();
            return;
        }
        for id in changed {
            match store.lease(id) {
                Some(lease) => self.begin(id, lease),
                None => self.forget(id),
            }
        }
    }

    /// Starts or restarts a lease's timer.
    fn begin(&mut self, id: LeaseId, lease: &Lease) {
        self.forget(id);
        let time = Time::new(lease, self.now_ms);
        self.leases.insert(id, time);
        self.looks.insert((time.look_ms, id));
    }

    fn forget(&mut self, id: LeaseId) {
        if let Some(time) = self.leases.remove(&id) {
            self.looks.remove(&(time.look_ms, id));
        }
    }

    /// Schedules the next check of a lease that is not currently in `checks`.
    fn place(&mut self, id: LeaseId, look_ms: u64) {
        if let Some(time) = self.leases.get_mut(&id) {
            time.look_ms = look_ms;
            self.looks.insert((look_ms, id));
        }
    }

    /// Handles a keep-alive after leadership has been confirmed.
    pub(super) fn renew(&mut self, id: LeaseId, store: &Store) -> Renewal {
        let found = self.leases.get_mut(&id).zip(store.lease(id));
        let Some((time, Lease { ttl_s, .. })) = found else { return Renewal::Unknown };
        let ttl_s = *ttl_s;
        match time.state {
            State::Fresh if !time.is_up(self.now_ms) => {
                time.ends_ms = self.now_ms.saturating_add(ttl_s * 1000);
                time.known_ms = self.now_ms;
                Renewal::Done { ttl_s }
            }
            State::Aged if !time.is_up(self.now_ms) => {
                // The lease must not expire while the renewal is being replicated.
                time.ends_ms = self.now_ms.saturating_add(ttl_s * 1000);
                time.known_ms = self.now_ms;
                Renewal::Logged
            }
            State::Fresh | State::Aged | State::Ending => Renewal::Unknown,
        }
    }

    /// The remaining TTL of a lease in milliseconds.
    pub(super) fn left_ms(&self, id: LeaseId) -> Option<u64> {
        let time = self.leases.get(&id).filter(|time| time.state != State::Ending)?;
        Some(time.ends_ms.saturating_sub(self.now_ms))
    }

    /// Whether [`Lessor::due`] may return a command.
    pub(super) fn is_due(&self) -> bool {
        self.looks.first().is_some_and(|&(at_ms, _)| at_ms <= self.now_ms)
    }

    /// The commands that are due, each of which must be passed to [`Lessor::proposed`]. IDs in
    /// `granted` have a pending grant and are deferred, because a command would hit the new lease.
    pub(super) fn due(
        &mut self,
        store: &Store,
        granted: &BTreeSet<LeaseId>,
    ) -> Vec<Command<'static>> {
        let (mut ids, mut left_ms, mut keys) = (Vec::new(), Vec::new(), 0);
        for _ in 0..LOT_LOOKS {
            let is_full = ids.len() + left_ms.len() >= LOT_LEASES || keys >= LOT_KEYS;
            if is_full || !self.is_due() {
                break;
            }
            let Some((_, id)) = self.looks.pop_first() else { break };
            let time = self.leases[&id];
            if time.next_look() > self.now_ms {
                self.place(id, time.next_look());
            } else if granted.contains(&id) {
                self.place(id, self.now_ms + 1);
            } else if time.is_up(self.now_ms) {
                keys += store.lease(id).map_or(0, |lease| lease.keys.len());
                ids.push(id);
            } else {
                left_ms.push((id, time.ends_ms - self.now_ms));
            }
        }
        let expire = (!ids.is_empty()).then_some(Command::ExpireLeases { ids });
        let age = (!left_ms.is_empty()).then_some(Command::CheckpointLeases { left_ms });
        expire.into_iter().chain(age).collect()
    }

    /// Records whether a command from [`Lessor::due`] was appended to the log or rejected.
    pub(super) fn proposed(&mut self, command: &Command<'_>, is_logged: bool) {
        let (ids, state): (Vec<LeaseId>, _) = match command {
            Command::ExpireLeases { ids } => (ids.clone(), State::Ending),
            Command::CheckpointLeases { left_ms } => {
                (left_ms.iter().map(|&(id, _)| id).collect(), State::Aged)
            }
            _ => return,
        };
        for id in ids {
            let Some(time) = self.leases.get_mut(&id) else { continue };
            if is_logged {
                (time.state, time.known_ms) = (state, self.now_ms);
            }
            if time.state != State::Ending {
                let look_ms = time.next_look();
                self.place(id, look_ms);
            }
        }
    }
}

impl Time {
    /// Starts a timer at `now_ms`.
    fn new(lease: &Lease, now_ms: u64) -> Time {
        let state = if lease.left_ms.is_some() { State::Aged } else { State::Fresh };
        let ends_ms = now_ms.saturating_add(lease.left_ms());
        let time = Time { ends_ms, known_ms: now_ms, look_ms: 0, state };
        Time { look_ms: time.next_look(), ..time }
    }

    /// Whether the lease has expired. Strictly later, because clocks round down to milliseconds.
    fn is_up(&self, now_ms: u64) -> bool {
        now_ms > self.ends_ms
    }

    /// When the lease expires or its next TTL checkpoint is due, whichever comes first.
    fn next_look(&self) -> u64 {
        self.ends_ms.saturating_add(1).min(self.known_ms.saturating_add(AGE_EVERY_MS))
    }
}

impl Node {
    /// Handles a lease request, after leadership was confirmed following its arrival.
    pub(super) fn answer_lease(&mut self, asker: Asker, request: LeaseRequest) {
        if !self.lessor.leads {
            let leader = self.raft.leader().map(|NodeId(id)| id);
            return asker.refuse(Refusal::NotLeader { leader });
        }
        let reply = match request {
            LeaseRequest::KeepAlive { id } => {
                return match self.lessor.renew(id, &self.store) {
                    Renewal::Done { ttl_s } => {
                        asker.answer(Answer::Applied(Outcome::LeaseGranted { ttl_s }));
                    }
                    Renewal::Unknown => asker.answer(Answer::Applied(Outcome::LeaseUnknown)),
                    Renewal::Logged => self.renewals.push((asker, id)),
                };
            }
            LeaseRequest::Show { id } => {
                let lease = self.store.lease(id);
                let shown = lease.and_then(|lease| self.lease_info(id, lease));
                shown.map_or(LeaseReply::Unknown, LeaseReply::Lease)
            }
            LeaseRequest::Keys { id, after } => match self.store.lease(id) {
                Some(lease) => page_of_keys(lease, &after),
                None => LeaseReply::Unknown,
            },
            LeaseRequest::List { after } => {
                let leases = self.store.leases_after(after);
                let mut leases = leases.filter_map(|(id, lease)| self.lease_info(id, lease));
                let page = leases.by_ref().take(LEASE_PAGE_MAX).collect();
                LeaseReply::Leases { leases: page, more: leases.next().is_some() }
            }
            LeaseRequest::RevisionAt { time_ms } => {
                let found = self.store.revision_at(time_ms).max(self.store.oldest());
                LeaseReply::Revision(found.0)
            }
            LeaseRequest::Ago { ms } => {
                let now_ms = self.log_time.now();
                let begins_ms = self.store.history_start_ms();
                let then_ms = now_ms.saturating_sub(ms);
                let is_readable = begins_ms.is_some_and(|begins_ms| then_ms >= begins_ms);
                LeaseReply::Then {
                    revision: is_readable.then(|| self.store.revision_at(then_ms).0),
                    oldest: self.store.oldest().0,
                    oldest_ago_ms: now_ms.saturating_sub(begins_ms.unwrap_or(now_ms)),
                    now_ms,
                }
            }
        };
        asker.answer(Answer::Lease(reply));
    }

    /// The state of a lease; `None` if its expiry has been proposed.
    fn lease_info(&self, id: LeaseId, lease: &Lease) -> Option<LeaseInfo> {
        let left_ms = self.lessor.left_ms(id)?;
        Some(LeaseInfo { id, ttl_s: lease.ttl_s, left_ms, keys: lease.keys.len() as u64 })
    }
}

/// One page of a lease's keys, also limited in bytes because the reply shares a stream.
fn page_of_keys(lease: &Lease, after: &[u8]) -> LeaseReply {
    let (mut keys, mut bytes) = (lease.keys.after(after).peekable(), 0);
    let mut page = Vec::new();
    while page.len() < LEASE_PAGE_MAX
        && bytes < SCAN_PAGE_BYTES
        && let Some(key) = keys.next()
    {
        bytes += key.len();
        page.push(ByteBuf::from(key));
    }
    LeaseReply::Keys { keys: page, more: keys.peek().is_some() }
}

/// How often the remaining TTL of a lease without keep-alives is checkpointed. A leader change
/// extends a lease by at most this much.
const AGE_EVERY_MS: u64 = 60_000;
/// Maximum number of leases checked per turn.
const LOT_LOOKS: usize = 10_000;
/// Maximum number of leases in one log entry.
const LOT_LEASES: usize = 1000;
/// Maximum number of keys that one expiry entry deletes. A single lease may exceed it.
const LOT_KEYS: usize = 10_000;

#[cfg(test)]
mod tests;
