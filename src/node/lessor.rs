//! Tracks lease expiry on the leader.
//!
//! The store reports which leases were granted, renewed or revoked. [`Lessor::due`] returns the
//! commands that expire leases, and that checkpoint the remaining TTL of leases without a recent
//! keep-alive. A renewal needs a heartbeat round, like a read, but normally no log entry.
//!
//! A lease never expires early by any leader's monotonic clock. A new leader does not know of the
//! latest renewals, so it gives each lease its full TTL, or the checkpointed remainder if there is
//! one. A renewal must therefore clear the checkpoint through the log first. Time without a leader
//! does not count toward any TTL, nor does the time of a migration, when only the source expires
//! leases.
//!
//! Expiries are postponed by the time for which a keep-alive may have been held up (`apply_delay`).

mod apply_delay;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use self::apply_delay::ApplyDelay;
use super::authorization::leases::LeaseAccess;
use super::{Node, Responder, Response, Responses};
use crate::auth::Verb;
use crate::batch_size::LEASE_PAGE_ITEMS;
use crate::proto::client::Refusal;
use crate::proto::command::{Command, Outcome};
use crate::proto::lease::{
    FATES_MAX, LeaseFate, LeaseId, LeaseInfo, LeaseReply, LeaseRequest, next_page,
};
use crate::proto::limits::LEASE_CHECKPOINT_MS;
use crate::raft::{Index, RoleKind};
use crate::store::{Lease, Store};

/// The expiry timers of all leases.
#[derive(Debug, Default)]
pub(super) struct Lessor {
    /// Whether this node is the leader and has applied all entries of earlier terms.
    pub(super) is_leader: bool,
    /// The monotonic time, in milliseconds.
    clock_ms: u64,
    /// The time of the timers, which never advances faster than `clock_ms`.
    now_ms: u64,
    delay: ApplyDelay,
    is_migrating: bool,
    /// After a takeover, an old etcd leader may accept keep-alives until this time, so a renewed
    /// TTL starts no earlier. The takeover records it as a remaining time that exceeds the TTL.
    grace_end_ms: u64,
    leases: BTreeMap<LeaseId, Timer>,
    /// Leases with greater IDs may have no timer yet, because a new leader starts them in slices.
    untimed_after: Option<LeaseId>,
    /// The leases ordered by when they are next checked for expiry or a TTL checkpoint. Each
    /// appears once, unless its expiry has been proposed. A renewal does not update this set: the
    /// lease is rescheduled when it is checked.
    checks: BTreeSet<(u64, LeaseId)>,
}

#[derive(Clone, Copy, Debug)]
struct Timer {
    expires_ms: u64,
    /// The time of the last keep-alive or TTL checkpoint.
    known_ms: u64,
    /// The time under which the lease is scheduled in `checks`.
    check_ms: u64,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// No remaining TTL is recorded in the log, so a new leader would restart the full TTL.
    Fresh,
    /// The remaining TTL is checkpointed in the log, or has been proposed.
    Checkpointed,
    /// The lease's expiry has been proposed.
    Expiring,
}

/// The result of a keep-alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Renewal {
    /// The lease was reset to its full TTL.
    Done { ttl_s: u64 },
    /// The renewal needs a log entry, to clear the remaining TTL recorded in the log.
    Logged,
    /// The lease does not exist or has expired.
    Unknown,
}

impl Lessor {
    /// Sets the monotonic time at the start of an event-loop iteration. `unapplied` has the entries
    /// of the log that the previous iteration has not applied.
    pub(super) fn set_now(&mut self, clock_ms: u64, unapplied: RangeInclusive<Index>) {
        let elapsed_ms = clock_ms.saturating_sub(self.clock_ms);
        self.clock_ms += elapsed_ms;
        if self.is_migrating {
            return;
        }

        let since_ms = self.now_ms;
        self.now_ms += elapsed_ms;
        if self.is_leader {
            self.delay.update(since_ms..=self.now_ms, unapplied);
        }
    }

    /// The time up to which all keep-alives have arrived. Only this time expires a lease.
    fn settled_ms(&self) -> u64 {
        self.now_ms.saturating_sub(self.delay.ms())
    }

    /// Updates the timers from newly applied entries. Timers exist only while `is_leader`.
    pub(super) fn follow(&mut self, is_leader: bool, store: &mut Store) {
        let changed = store.take_changed_leases();
        let is_migrating = store.metadata().is_migrating();
        if self.is_migrating != is_migrating {
            *self = Lessor { clock_ms: self.clock_ms, is_migrating, ..Lessor::default() };
        }
        if !is_leader {
            if std::mem::take(&mut self.is_leader) {
                (self.leases, self.checks) = Default::default();
                self.untimed_after = None;
                self.delay = ApplyDelay::default();
            }
            return;
        }
        if !std::mem::replace(&mut self.is_leader, true) {
            self.untimed_after = Some(LeaseId::NONE);
            return;
        }
        for id in changed {
            match store.lease(id) {
                Some(lease) => self.start(id, lease),
                None => self.forget(id),
            }
        }
    }

    /// Starts the timers of up to `leases_max` further leases from earlier terms.
    pub(super) fn inherit_slice(&mut self, store: &Store, leases_max: usize) {
        let Some(after) = self.untimed_after else { return };
        let mut leases = store.leases_after(after);
        for (id, lease) in leases.by_ref().take(leases_max) {
            self.maybe_inherit(id, lease);
            self.untimed_after = Some(id);
        }
        if leases.next().is_none() {
            self.untimed_after = None;
        }
    }

    /// Whether [`Lessor::inherit_slice`] has further work.
    pub(super) fn is_inheriting(&self) -> bool {
        self.untimed_after.is_some()
    }

    /// Starts the timer of a lease from an earlier term, unless the lease has one.
    fn maybe_inherit(&mut self, id: LeaseId, lease: &Lease) {
        if !self.is_inheriting() || self.leases.contains_key(&id) {
            return;
        }
        let grace_ms = lease.left_ms().saturating_sub(lease.ttl_s * 1000);
        self.grace_end_ms = self.grace_end_ms.max(self.now_ms.saturating_add(grace_ms));
        self.start(id, lease);
    }

    /// Starts or restarts a lease's timer.
    fn start(&mut self, id: LeaseId, lease: &Lease) {
        let is_renewal = self.leases.contains_key(&id) && lease.left_ms.is_none();
        let start_ms = if is_renewal { self.now_ms.max(self.grace_end_ms) } else { self.now_ms };
        self.forget(id);
        let timer = Timer::new(lease, start_ms);
        self.leases.insert(id, timer);
        self.checks.insert((timer.check_ms, id));
    }

    fn forget(&mut self, id: LeaseId) {
        if let Some(timer) = self.leases.remove(&id) {
            self.checks.remove(&(timer.check_ms, id));
        }
    }

    /// Schedules the next check of a lease that is not currently in `checks`.
    fn schedule(&mut self, id: LeaseId, check_ms: u64) {
        if let Some(timer) = self.leases.get_mut(&id) {
            timer.check_ms = check_ms;
            self.checks.insert((check_ms, id));
        }
    }

    /// Handles a keep-alive after leadership has been confirmed.
    pub(super) fn renew(&mut self, id: LeaseId, store: &Store) -> Renewal {
        let Some(lease) = store.lease(id) else { return Renewal::Unknown };
        self.maybe_inherit(id, lease);
        let settled_ms = self.settled_ms();
        let Some(timer) = self.leases.get_mut(&id) else { return Renewal::Unknown };

        let ttl_s = lease.ttl_s;
        let expires_ms = self.now_ms.saturating_add(ttl_s * 1000).max(timer.expires_ms);
        match timer.state {
            State::Fresh if !timer.is_expired(settled_ms) => {
                timer.expires_ms = expires_ms;
                timer.known_ms = self.now_ms;
                Renewal::Done { ttl_s }
            }
            State::Checkpointed if !timer.is_expired(settled_ms) => {
                // The lease must not expire while the renewal is being replicated.
                timer.expires_ms = expires_ms;
                timer.known_ms = self.now_ms;
                Renewal::Logged
            }
            State::Fresh | State::Checkpointed | State::Expiring => Renewal::Unknown,
        }
    }

    /// The remaining TTL of a lease in milliseconds; `None` if its expiry has been proposed.
    fn left_ms(&self, id: LeaseId, lease: &Lease) -> Option<u64> {
        match self.leases.get(&id) {
            Some(timer) if timer.state == State::Expiring => None,
            Some(timer) => Some(timer.expires_ms.saturating_sub(self.now_ms)),
            None => Some(lease.left_ms()),
        }
    }

    /// Whether [`Lessor::due`] may return a command.
    pub(super) fn is_due(&self) -> bool {
        self.checks.first().is_some_and(|&(at_ms, _)| at_ms <= self.settled_ms())
    }

    /// Ticks until [`Lessor::is_due`], at the earliest; `None` if no lease is tracked.
    pub(super) fn ticks_until_due(&self) -> Option<u32> {
        let &(at_ms, _) = self.checks.first()?;
        // The delay falls in the meantime, but at most half as fast as the time passes.
        let delayed_ms = at_ms.saturating_sub(self.settled_ms()) / 3 * 2;
        let ticks =
            at_ms.saturating_sub(self.now_ms).max(delayed_ms).div_ceil(crate::raft::TICK_MS);
        Some(u32::try_from(ticks).unwrap_or(u32::MAX))
    }

    /// The due expiry and TTL checkpoint commands; pass each to [`Lessor::proposed`]. IDs in
    /// `changing` are deferred, because a pending write may grant a new lease with the same ID.
    pub(super) fn due(
        &mut self,
        store: &Store,
        changing: &BTreeSet<LeaseId>,
    ) -> Vec<Command<'static>> {
        let mut ids = Vec::new();
        let mut left_ms = Vec::new();
        let mut keys = 0;
        let settled_ms = self.settled_ms();
        for _ in 0..CHECKS_PER_TURN_MAX {
            let is_full = ids.len() + left_ms.len() >= BATCH_LEASES_MAX || keys >= BATCH_KEYS_MAX;
            if is_full || !self.is_due() {
                break;
            }
            let Some((_, id)) = self.checks.pop_first() else { break };
            let timer = self.leases[&id];
            if timer.next_check() > settled_ms {
                self.schedule(id, timer.next_check());
            } else if changing.contains(&id) {
                self.schedule(id, settled_ms + 1);
            } else if timer.is_expired(settled_ms) {
                keys += store.lease(id).map_or(0, |lease| lease.keys.len());
                ids.push(id);
            } else {
                left_ms.push((id, timer.expires_ms - settled_ms));
            }
        }
        let expire = (!ids.is_empty()).then_some(Command::ExpireLeases { ids });
        let age = (!left_ms.is_empty()).then_some(Command::CheckpointLeases { left_ms });
        expire.into_iter().chain(age).collect()
    }

    /// Records whether a command from [`Lessor::due`] was appended to the log or rejected.
    pub(super) fn proposed(&mut self, command: &Command<'_>, is_logged: bool) {
        let (ids, state): (Vec<LeaseId>, _) = match command {
            Command::ExpireLeases { ids } => (ids.clone(), State::Expiring),
            Command::CheckpointLeases { left_ms } => {
                (left_ms.iter().map(|&(id, _)| id).collect(), State::Checkpointed)
            }
            _ => return,
        };
        for id in ids {
            let Some(timer) = self.leases.get_mut(&id) else { continue };
            if is_logged {
                (timer.state, timer.known_ms) = (state, self.now_ms);
            }
            if timer.state != State::Expiring {
                let check_ms = timer.next_check();
                self.schedule(id, check_ms);
            }
        }
    }
}

impl Timer {
    /// Starts a timer at `now_ms`.
    fn new(lease: &Lease, now_ms: u64) -> Timer {
        let state = if lease.left_ms.is_some() { State::Checkpointed } else { State::Fresh };
        let expires_ms = now_ms.saturating_add(lease.left_ms());
        let timer = Timer { expires_ms, known_ms: now_ms, check_ms: 0, state };
        Timer { check_ms: timer.next_check(), ..timer }
    }

    /// Whether the lease has expired. Strictly later, because clocks round down to milliseconds.
    fn is_expired(&self, now_ms: u64) -> bool {
        now_ms > self.expires_ms
    }

    /// When the lease expires or its next TTL checkpoint is due, whichever comes first.
    fn next_check(&self) -> u64 {
        self.expires_ms.saturating_add(1).min(self.known_ms.saturating_add(LEASE_CHECKPOINT_MS))
    }
}

impl Node {
    /// The time by which this node currently postpones lease expiries, for inspection.
    pub fn lease_delay_ms(&self) -> u64 {
        self.lessor.delay.ms()
    }

    /// Handles a lease request, after leadership was confirmed following its arrival. `access`
    /// has the client's key ranges, if it is restricted to any.
    pub(super) fn handle_lease_request(
        &mut self,
        responder: Responder,
        request: LeaseRequest,
        access: Option<&LeaseAccess>,
        responses: &mut Responses,
    ) {
        if !self.lessor.is_leader || self.raft.role() != RoleKind::Leader {
            return responder.refuse(self.not_leader());
        }
        if let Some(access) = access
            && let Err(refusal) = self.authorize_lease_request(access, &request)
        {
            return responder.refuse(refusal);
        }

        let reply = match request {
            LeaseRequest::KeepAlive { id } => return self.keep_alive(responder, id, responses),
            LeaseRequest::Show { id } => self.show_lease(id, access),
            LeaseRequest::Keys { id, after } => match self.store.lease(id) {
                Some(lease) => page_of_keys(lease, &after),
                None => LeaseReply::Unknown,
            },
            LeaseRequest::List { after } => {
                let leases = self.store.leases_after(after);
                let leases = leases.filter(|(_, it)| access.is_none_or(|access| access.lists(it)));
                let mut leases = leases.filter_map(|(id, lease)| self.lease_info(id, lease));
                let page = leases.by_ref().take(LEASE_PAGE_ITEMS.get()).collect();
                LeaseReply::Leases { leases: page, more: leases.next().is_some() }
            }
            LeaseRequest::RevisionAt { time_ms } => match self.revision_at(time_ms) {
                Ok(reply) => reply,
                Err(refusal) => return responder.refuse(refusal),
            },
            LeaseRequest::Ago { ms } => self.revision_ago(ms),
            LeaseRequest::Fates { ids } => {
                let ids = ids.into_iter().take(FATES_MAX);
                LeaseReply::Fates(ids.map(|id| self.lease_fate(id, access)).collect())
            }
        };
        responses.push(responder, Response::Lease(reply));
    }

    /// Checks a client's access to the lease that it requests. An unknown lease needs no access.
    fn authorize_lease_request(
        &self,
        access: &LeaseAccess,
        request: &LeaseRequest,
    ) -> Result<(), Refusal> {
        match *request {
            LeaseRequest::KeepAlive { id } if let Some(lease) = self.store.lease(id) => {
                access.authorize(Verb::Write, lease)
            }
            LeaseRequest::Keys { id, .. } if let Some(lease) = self.store.lease(id) => {
                access.authorize(Verb::Read, lease)
            }
            LeaseRequest::Show { id } if let Some(lease) = self.store.lease(id) => {
                access.authorize_ttl(lease)
            }
            _ => Ok(()),
        }
    }

    /// Renews a lease. A renewal that needs a log entry gets its response when that is applied.
    fn keep_alive(&mut self, responder: Responder, id: LeaseId, responses: &mut Responses) {
        let outcome = match self.lessor.renew(id, &self.store) {
            Renewal::Done { ttl_s } => Outcome::LeaseGranted { ttl_s },
            Renewal::Unknown => Outcome::LeaseUnknown,
            Renewal::Logged => return self.renewals.push((responder, id)),
        };
        responses.push(responder, Response::Applied(outcome));
    }

    fn show_lease(&self, id: LeaseId, access: Option<&LeaseAccess>) -> LeaseReply {
        let Some(lease) = self.store.lease(id) else { return LeaseReply::Unknown };
        let Some(mut info) = self.lease_info(id, lease) else { return LeaseReply::Unknown };

        // A client that may not list the keys does not learn their number either.
        if access.is_some_and(|access| access.authorize(Verb::Read, lease).is_err()) {
            info.keys = 0;
        }
        LeaseReply::Lease(info)
    }

    fn lease_fate(&self, id: LeaseId, access: Option<&LeaseAccess>) -> LeaseFate {
        if let Some(lease) = self.store.lease(id) {
            let is_allowed = access.is_none_or(|it| it.authorize(Verb::Write, lease).is_ok());
            let is_usable = is_allowed && self.lessor.left_ms(id, lease).is_some();
            return if is_usable { LeaseFate::Alive } else { LeaseFate::Ended };
        }
        let expires_ms = self.store.deleted_lease_expires_ms(id).unwrap_or(0);
        match expires_ms.saturating_sub(self.log_time.now()) {
            0 => LeaseFate::Ended,
            left_ms => LeaseFate::Deleted { left_ms },
        }
    }

    /// One page of the leases, each with the remaining time that was replicated last.
    pub(super) fn local_leases(&self, after: LeaseId) -> Response {
        let mut all = self.store.leases_after(after).map(|(id, lease)| {
            let left_ms = lease.left_ms.unwrap_or(lease.ttl_s * 1000);
            LeaseInfo { id, ttl_s: lease.ttl_s, left_ms, keys: lease.keys.len() as u64 }
        });
        let leases = all.by_ref().take(LEASE_PAGE_ITEMS.get()).collect();
        Response::Lease(LeaseReply::Leases { leases, more: all.next().is_some() })
    }

    /// The state of a lease; `None` if its expiry has been proposed.
    fn lease_info(&self, id: LeaseId, lease: &Lease) -> Option<LeaseInfo> {
        let left_ms = self.lessor.left_ms(id, lease)?;
        Some(LeaseInfo { id, ttl_s: lease.ttl_s, left_ms, keys: lease.keys.len() as u64 })
    }
}

fn page_of_keys(lease: &Lease, after: &[u8]) -> LeaseReply {
    let mut rest = lease.keys.after(after).peekable();
    LeaseReply::Keys { keys: next_page(&mut rest), more: rest.peek().is_some() }
}

const CHECKS_PER_TURN_MAX: usize = 10_000;
/// Maximum number of leases in one log entry.
const BATCH_LEASES_MAX: usize = 1000;
/// Maximum number of keys that one expiry entry deletes. A single lease may exceed it.
const BATCH_KEYS_MAX: usize = 10_000;

#[cfg(test)]
mod tests;
