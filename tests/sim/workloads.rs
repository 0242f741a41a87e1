//! Client workloads. Most clients send random requests; `lockers` has the lock workload.

use harness::rng::Rng;
use quicraft::proto::command::{Op, Outcome};
use quicraft::proto::lease::LeaseId;
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{Select, Step, Txn};

use crate::clients::Client;
use crate::compose::Composer;
use crate::coverage::Coverage;
use crate::history::{Encoded, Invocation, OpResult};
use crate::joiners::JoinWorkload;
use crate::lockers::Locker;
use crate::options::Options;
use crate::state::Row;
use crate::steps::StepOutput;

/// The inputs from which a workload chooses its next request.
pub(crate) struct Context<'s> {
    pub(crate) keys: &'s [Vec<u8>],
    /// A unique value that no other request writes.
    pub(crate) token: &'s [u8],
    pub(crate) now_us: u64,
}

/// The next request that a workload wants to send.
pub(crate) enum NextOp {
    Write(Encoded),
    /// A request that needs no sequence number.
    Other(Invocation),
}

impl NextOp {
    pub(crate) fn write(op: &Op<'_>) -> NextOp {
        NextOp::Write(Encoded::of(op))
    }

    /// A linearizable read-only transaction.
    pub(crate) fn query(steps: Vec<Step<'_>>) -> NextOp {
        let txn = Encoded::of(&Op::Transact(Txn { steps }));
        NextOp::Other(Invocation::Query { txn, is_local: false })
    }
}

/// A completed request and its result, as passed to a workload.
pub(crate) struct Completion<'h> {
    pub(crate) what: &'h Invocation,
    pub(crate) observed: &'h OpResult,
    pub(crate) now_us: u64,
    /// For a lease request, the time until which the response guarantees the lease.
    pub(crate) until_us: Option<u64>,
}

pub(crate) enum Workload {
    RandomWorkload(RandomWorkload),
    Locker(Locker),
    JoinWorkload(JoinWorkload),
}

impl Workload {
    pub(crate) fn choose(&mut self, context: &Context<'_>, rng: &mut Rng) -> NextOp {
        match self {
            Workload::RandomWorkload(plain) => plain.choose(context, rng),
            Workload::Locker(locker) => locker.choose(context, rng),
            Workload::JoinWorkload(machine) => machine.choose(context, rng),
        }
    }

    pub(crate) fn on_reply(
        &mut self,
        completion: &Completion<'_>,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        match self {
            Workload::RandomWorkload(plain) => {
                plain.on_reply(completion);
                Ok(())
            }
            Workload::Locker(locker) => locker.on_reply(completion, coverage),
            Workload::JoinWorkload(machine) => {
                machine.on_reply(completion, coverage);
                Ok(())
            }
        }
    }
}

/// Creates all clients of a simulation.
pub(crate) fn clients(options: &Options, rng: &mut Rng) -> Vec<Client> {
    let workload = |number: usize| {
        let has_leases = options.has_leases;
        let padding = options.padding();
        let plain = RandomWorkload { has_leases, padding, ..RandomWorkload::default() };
        match number.checked_sub(options.clients) {
            None => Workload::RandomWorkload(plain),
            Some(number) if number < options.lockers => Workload::Locker(Locker::default()),
            Some(_) => Workload::JoinWorkload(JoinWorkload::default()),
        }
    };
    let numbers = 0..options.clients + options.lockers + options.joiners;
    numbers
        .map(|number| Client::new(rng.below(options.nodes as u64) as usize, workload(number)))
        .collect()
}

/// A workload of random reads and writes.
#[derive(Default)]
pub(crate) struct RandomWorkload {
    /// The last row that the client read. Its transactions compare against this row, as in a
    /// read-modify-write cycle.
    seen: Option<Row>,
    lease: Option<LeaseId>,
    /// The highest revision that the client has observed.
    newest: u64,
    /// Whether the client uses leases.
    has_leases: bool,
    /// The number of padding bytes appended to the values that the client puts.
    padding: usize,
}

impl RandomWorkload {
    fn choose(&mut self, context: &Context<'_>, rng: &mut Rng) -> NextOp {
        let key = &rng.pick(context.keys)[..];
        let value = context.token;
        match rng.below(40) {
            0..=9 => NextOp::Other(Invocation::Get { key: key.to_vec() }),
            10 | 11 => NextOp::query(vec![Step::Select(Select::all(KeyRange::ALL))]),
            12..=14 => {
                let txn = self.composer(context, rng).query();
                NextOp::Other(Invocation::Query { txn, is_local: rng.coin() })
            }
            15..=18 => {
                let value = crate::compression::pad(value, self.padding, rng);
                NextOp::write(&Op::Put { key, value: &value })
            }
            19 | 20 => NextOp::write(&Op::Delete { key }),
            21..=28 => NextOp::write(&Op::Append { key, value }),
            29..=35 => NextOp::Write(self.composer(context, rng).transaction()),
            36 if rng.permille(200) => {
                let revision = (self.newest + 1).saturating_sub(rng.below(20));
                NextOp::write(&Op::Compact { revision })
            }
            _ if self.has_leases => self.tend_lease(rng),
            _ => NextOp::write(&Op::Append { key, value }),
        }
    }

    fn tend_lease(&mut self, rng: &mut Rng) -> NextOp {
        // Abandon some leases after a keep-alive, so that no later request hides an early expiry.
        match self.lease.filter(|_| rng.permille(800)) {
            Some(id) if rng.permille(900) => NextOp::Other(Invocation::KeepAlive { id }),
            Some(id) => {
                self.lease = None;
                NextOp::write(&match rng.coin() {
                    true => Op::RevokeLease { id },
                    false => Op::RevokeUnused { id },
                })
            }
            None => {
                // The long TTL exercises lease checkpointing.
                let ttl_s = *rng.pick(&[1, 2, 3, 100]);
                NextOp::write(&Op::GrantLease { id: LeaseId(rng.next_u64() | 1), ttl_s })
            }
        }
    }

    fn composer<'s>(&'s self, context: &Context<'s>, rng: &'s mut Rng) -> Composer<'s> {
        Composer {
            keys: context.keys,
            token: context.token,
            seen: self.seen.as_ref(),
            lease: self.lease,
            has_leases: self.has_leases,
            newest: self.newest,
            rng,
        }
    }

    fn on_reply(&mut self, completion: &Completion<'_>) {
        let results: &[StepOutput] = match completion.observed {
            OpResult::Done { outcome, results } => {
                match (outcome, completion.what) {
                    (Outcome::LeaseUnknown, _) => self.lease = None,
                    (Outcome::LeaseGranted { .. }, Invocation::Write { op, .. }) => {
                        if let Op::GrantLease { id, .. } = op.op() {
                            self.lease = Some(id);
                        }
                    }
                    (
                        Outcome::Written { revision, .. } | Outcome::Transacted { revision, .. },
                        _,
                    ) => {
                        self.newest = self.newest.max(*revision);
                    }
                    _ => {}
                }
                results.as_deref().unwrap_or_default()
            }
            OpResult::Found { at, results } => {
                self.newest = self.newest.max(*at);
                results
            }
            OpResult::Value(_) | OpResult::Gone { .. } | OpResult::Invalid => &[],
        };
        let mut rows = results.iter().filter_map(|result| match result {
            StepOutput::Rows { rows, .. } | StepOutput::Deleted(_, rows) => rows.last(),
            StepOutput::Put(row) => row.as_ref(),
            StepOutput::If(_) => None,
        });
        if let Some(row) = rows.next_back() {
            self.seen = Some(row.clone());
        }
    }
}
