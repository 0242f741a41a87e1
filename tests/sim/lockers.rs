//! Clients that use the client library's lock recipe: each waiter creates a key with a lease, and
//! the key with the lowest create revision holds the lock.
//!
//! A holder writes its fencing revision to [`GUARDED`], on condition that it still holds the lock.
//! Some holders keep writing after their lease must have expired, as a paused process would.

use harness::rng::Rng;
use quicraft::proto::command::{Op, Outcome};
use quicraft::proto::lease::LeaseId;
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{
    Compare, Filter, NewLease, NewValue, Operand, Relation, Select, Sort, Step, Txn,
};

use crate::coverage::Coverage;
use crate::history::{Invocation, OpResult};
use crate::model::Model;
use crate::oracle::Violation;
use crate::steps::StepOutput;
use crate::workloads::{Completion, Context, NextOp};

#[derive(Default)]
pub(crate) struct Locker {
    state: LockState,
    request: LockRequest,
    lease: LeaseId,
    key: Vec<u8>,
    /// The fencing revision: the create revision of the client's queue key.
    fence: u64,
    /// The time until which the client's lease is guaranteed.
    safe_until_us: u64,
    /// Whether the client, once it holds the lock, sends no keep-alives and ignores lease expiry.
    is_careless: bool,
    holdings: Vec<Holding>,
}

/// A client's progress toward holding the lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LockState {
    #[default]
    None,
    /// The client has a lease but has not joined the queue yet.
    Leased,
    Waiting,
    Holding,
}

/// The kind of request that a lock client has in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LockRequest {
    #[default]
    Grant,
    Queue,
    Poll,
    KeepAlive,
    Write,
    Release,
}

/// An interval during which a client relied on holding the lock.
#[derive(Clone, Copy, Debug)]
struct Holding {
    fence: u64,
    from_us: u64,
    until_us: u64,
}

impl Locker {
    pub(crate) fn choose(&mut self, context: &Context<'_>, rng: &mut Rng) -> NextOp {
        let is_over = context.now_us >= self.safe_until_us;
        // A careless holder keeps writing until a write is rejected.
        if is_over && !(self.state == LockState::Holding && self.is_careless) {
            self.state = LockState::None;
        }
        self.request = match self.state {
            LockState::None => LockRequest::Grant,
            LockState::Leased => LockRequest::Queue,
            LockState::Holding if self.is_careless => LockRequest::Write,
            _ if rng.permille(300) => LockRequest::KeepAlive,
            LockState::Waiting => LockRequest::Poll,
            LockState::Holding if rng.permille(300) => LockRequest::Release,
            LockState::Holding => LockRequest::Write,
        };
        match self.request {
            LockRequest::Grant => {
                self.lease = LeaseId(rng.next_u64() | 1);
                self.key = format!("{LOCK}{}", self.lease).into_bytes();
                self.is_careless = rng.permille(100);
                NextOp::write(&Op::GrantLease { id: self.lease, ttl_s: rng.between(2, 3) })
            }
            LockRequest::Queue => {
                // If no response arrives, start over with a new key.
                self.state = LockState::None;
                let value = NewValue::Set(b"");
                let lease = NewLease::Attach(self.lease);
                let put = Step::Put { key: &self.key, value, lease, previous: false };
                let first = Select { limit: 1, sort: Sort::CreateRevision, ..all() };
                let steps = vec![put, Step::Select(first)];
                NextOp::write(&Op::Transact(Txn { steps }))
            }
            LockRequest::Poll => {
                let filter = Filter { create_revision: (0, self.fence - 1), ..Filter::ANY };
                let sort = Sort::CreateRevision;
                let before = Select { limit: 1, sort, reverse: true, filter, ..all() };
                NextOp::query(vec![self.if_mine(), Step::Select(before)])
            }
            LockRequest::KeepAlive => NextOp::Other(Invocation::KeepAlive { id: self.lease }),
            LockRequest::Write => {
                let fence = self.fence.to_be_bytes();
                let value = NewValue::Set(&fence);
                let lease = NewLease::None;
                let put = Step::Put { key: GUARDED, value, lease, previous: false };
                NextOp::write(&Op::Transact(Txn { steps: vec![self.if_mine(), put] }))
            }
            LockRequest::Release => {
                self.state = LockState::None;
                let holding = self.holdings.last_mut().expect("it holds the lock");
                holding.until_us = holding.until_us.min(context.now_us);
                NextOp::write(&Op::RevokeLease { id: self.lease })
            }
        }
    }

    /// A guard that runs the next step only if this client's queue key still exists.
    fn if_mine(&self) -> Step<'_> {
        let mine = Compare {
            keys: KeyRange::key(&self.key),
            relation: Relation::Equal,
            operand: Operand::CreateRevision(self.fence),
        };
        Step::If { compares: vec![mine], then: 1, otherwise: 0 }
    }

    pub(crate) fn on_reply(
        &mut self,
        completion: &Completion<'_>,
        coverage: &mut Coverage,
    ) -> Result<(), Violation> {
        let now_us = completion.now_us;
        match (self.request, completion.observed) {
            (LockRequest::Grant, OpResult::Done { outcome: Outcome::LeaseGranted { .. }, .. }) => {
                self.safe_until_us = completion.until_us.expect("a granted lease has a deadline");
                self.state = LockState::Leased;
            }
            (
                LockRequest::KeepAlive,
                OpResult::Done { outcome: Outcome::LeaseGranted { .. }, .. },
            ) => {
                self.safe_until_us = completion.until_us.expect("a lease has a deadline");
                if self.state == LockState::Holding {
                    let holding = self.holdings.last_mut().expect("it holds the lock");
                    holding.until_us = self.safe_until_us;
                }
            }
            (
                LockRequest::Queue,
                OpResult::Done { outcome: Outcome::Transacted { revision, .. }, results },
            ) => {
                self.fence = *revision;
                self.state = LockState::Waiting;
                if let Some([_, StepOutput::Rows { rows, .. }]) = results.as_deref()
                    && rows[0].create_revision == self.fence
                {
                    self.hold(now_us, coverage);
                }
            }
            (LockRequest::Poll, OpResult::Found { results, .. }) => match &results[..] {
                [StepOutput::If(true), StepOutput::Rows { rows, .. }] if rows.is_empty() => {
                    coverage.count("lock: acquired after waiting");
                    self.hold(now_us, coverage);
                }
                [StepOutput::If(true), _] => coverage.count("lock: waited for"),
                _ => return self.lose(now_us),
            },
            (
                LockRequest::Write,
                OpResult::Done { outcome: Outcome::Transacted { succeeded, .. }, .. },
            ) => {
                if *succeeded {
                    coverage.count("lock: guarded write done");
                    return Ok(());
                }
                coverage.count("lock: former holder's write rejected");
                return self.lose(now_us);
            }
            (LockRequest::Release, _) => coverage.count("lock: released"),
            (_, OpResult::Done { outcome: Outcome::LeaseUnknown, .. }) => return self.lose(now_us),
            (request, observed) => {
                return Err(format!("lock request {request:?} got response {observed:?}"));
            }
        }
        Ok(())
    }

    /// Records that the client acquired the lock, unless its lease may have expired already.
    fn hold(&mut self, now_us: u64, coverage: &mut Coverage) {
        if now_us >= self.safe_until_us {
            self.state = LockState::None;
            return;
        }
        coverage.count("lock: acquired");
        self.state = LockState::Holding;
        let fence = self.fence;
        let until_us = self.safe_until_us;
        self.holdings.push(Holding { fence, from_us: now_us, until_us });
    }

    /// Handles the loss of the client's key or lease, which must not happen before the deadline.
    fn lose(&mut self, now_us: u64) -> Result<(), Violation> {
        self.state = LockState::None;
        if now_us + SLACK_US < self.safe_until_us {
            let lease = self.lease;
            let until_us = self.safe_until_us;
            return Err(format!("lease {lease} expired before its deadline {until_us}"));
        }
        Ok(())
    }
}

/// Checks that no two clients held the lock at the same time, that fencing revisions increase from
/// holder to holder, and that no guarded write followed a write by a later holder.
pub(crate) fn check<'l>(
    lockers: impl Iterator<Item = &'l Locker>,
    model: &Model,
) -> Result<(), Violation> {
    let mut holdings: Vec<_> = lockers.flat_map(|locker| &locker.holdings).collect();
    holdings.sort_by_key(|holding| holding.from_us);
    for pair in holdings.windows(2) {
        let one = pair[0];
        let next = pair[1];
        if next.from_us + SLACK_US < one.until_us || next.fence <= one.fence {
            return Err(format!("two clients held the lock: {one:?}, {next:?}"));
        }
    }
    let written = model.state.versions(GUARDED).iter().filter_map(|(_, row)| row.as_ref());
    let fences: Vec<_> = written.map(|row| &row.value).collect();
    match fences.is_sorted() {
        true => Ok(()),
        false => Err(format!("a former holder wrote after a later one: {fences:?}")),
    }
}

/// Selects all keys in the lock queue.
fn all() -> Select<'static> {
    Select::all(KeyRange::between(LOCK.as_bytes(), Some(b"lock0")))
}

/// The key prefix of the lock queue.
const LOCK: &str = "lock/";
/// The key that only the holder of the lock may write.
pub(crate) const GUARDED: &[u8] = b"guarded";
/// The tolerance for clocks that have millisecond resolution.
const SLACK_US: u64 = 1000;
