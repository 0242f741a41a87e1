//! Client workloads. Most clients send random requests; `lockers` has the lock workload.

use quicraft::proto::command::{Op, Outcome};
use quicraft::proto::lease::LeaseId;
use quicraft::proto::range::KeyRange;
use quicraft::proto::txn::{Select, Step, Txn};

use crate::clients::Client;
use crate::compose::Composer;
use crate::coverage::Coverage;
use crate::history::{Encoded, Told, What};
use crate::lockers::Locker;
use crate::newcomers::Machine;
use crate::options::Options;
use crate::rng::Rng;
use crate::state::Row;
use crate::steps::Shown;

/// The inputs from which a workload chooses its next request.
pub(crate) struct Scene<'s> {
    pub(crate) keys: &'s [Vec<u8>],
    /// A unique value that no other request writes.
    pub(crate) token: &'s [u8],
    pub(crate) now_us: u64,
}

/// The next request that a workload wants to send.
pub(crate) enum Wish {
    Write(Encoded),
    /// A request that needs no sequence number.
    Other(What),
}

impl Wish {
    pub(crate) fn write(op: &Op<'_>) -> Wish {
        Wish::Write(Encoded::of(op))
    }

    /// A linearizable read-only transaction.
    pub(crate) fn query(steps: Vec<Step<'_>>) -> Wish {
        let txn = Encoded::of(&Op::Transact(Txn { steps }));
        Wish::Other(What::Query { txn, is_local: false })
    }
}

/// A completed request and its result, as passed to a workload.
pub(crate) struct Heard<'h> {
    pub(crate) what: &'h What,
    pub(crate) told: &'h Told,
    pub(crate) now_us: u64,
    /// For a lease request, the time until which the response guarantees the lease.
    pub(crate) until_us: Option<u64>,
}

pub(crate) enum Mind {
    Plain(Plain),
    Locker(Locker),
    Machine(Machine),
}

impl Mind {
    pub(crate) fn choose(&mut self, scene: &Scene<'_>, rng: &mut Rng) -> Wish {
        match self {
            Mind::Plain(plain) => plain.choose(scene, rng),
            Mind::Locker(locker) => locker.choose(scene, rng),
            Mind::Machine(machine) => machine.choose(scene, rng),
        }
    }

    pub(crate) fn hear(
        &mut self,
        heard: &Heard<'_>,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        match self {
            Mind::Plain(plain) => {
                plain.hear(heard);
                Ok(())
            }
            Mind::Locker(locker) => locker.hear(heard, coverage),
            Mind::Machine(machine) => {
                machine.hear(heard, coverage);
                Ok(())
            }
        }
    }
}

/// Creates all clients of a simulation.
pub(crate) fn clients(options: &Options, rng: &mut Rng) -> Vec<Client> {
    let mind = |number: usize| {
        let (has_leases, padding) = (options.has_leases, options.protocol.padding);
        let plain = Plain { has_leases, padding, ..Plain::default() };
        match number.checked_sub(options.clients) {
            None => Mind::Plain(plain),
            Some(number) if number < options.lockers => Mind::Locker(Locker::default()),
            Some(_) => Mind::Machine(Machine::default()),
        }
    };
    let numbers = 0..options.clients + options.lockers + options.newcomers;
    numbers
        .map(|number| Client::new(rng.below(options.nodes as u64) as usize, mind(number)))
        .collect()
}

/// A workload of random reads and writes.
#[derive(Default)]
pub(crate) struct Plain {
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

impl Plain {
    fn choose(&mut self, scene: &Scene<'_>, rng: &mut Rng) -> Wish {
        let key = &rng.pick(scene.keys)[..];
        let value = scene.token;
        match rng.below(40) {
            0..=9 => Wish::Other(What::Get { key: key.to_vec() }),
            10 | 11 => Wish::query(vec![Step::Select(Select::all(KeyRange::ALL))]),
            12..=14 => {
                let txn = self.composer(scene, rng).query();
                Wish::Other(What::Query { txn, is_local: rng.coin() })
            }
            15..=18 => {
                let value = [value, &vec![b'.'; self.padding]].concat();
                Wish::write(&Op::Put { key, value: &value })
            }
            19 | 20 => Wish::write(&Op::Delete { key }),
            21..=28 => Wish::write(&Op::Append { key, value }),
            29..=35 => Wish::Write(self.composer(scene, rng).transaction()),
            36 if rng.permille(200) => {
                let revision = (self.newest + 1).saturating_sub(rng.below(20));
                Wish::write(&Op::Compact { revision })
            }
            _ if self.has_leases => self.tend_lease(rng),
            _ => Wish::write(&Op::Append { key, value }),
        }
    }

    fn tend_lease(&mut self, rng: &mut Rng) -> Wish {
        // Abandon some leases after a keep-alive, so that no later request hides an early expiry.
        match self.lease.filter(|_| rng.permille(800)) {
            Some(id) if rng.permille(900) => Wish::Other(What::KeepAlive { id }),
            Some(id) => {
                self.lease = None;
                Wish::write(&match rng.coin() {
                    true => Op::RevokeLease { id },
                    false => Op::RevokeUnused { id },
                })
            }
            None => {
                // The long TTL exercises lease checkpointing.
                let ttl_s = *rng.pick(&[1, 2, 3, 100]);
                Wish::write(&Op::GrantLease { id: LeaseId(rng.next() | 1), ttl_s })
            }
        }
    }

    fn composer<'s>(&'s self, scene: &Scene<'s>, rng: &'s mut Rng) -> Composer<'s> {
        Composer {
            keys: scene.keys,
            token: scene.token,
            seen: self.seen.as_ref(),
            lease: self.lease,
            has_leases: self.has_leases,
            newest: self.newest,
            rng,
        }
    }

    fn hear(&mut self, heard: &Heard<'_>) {
        let results: &[Shown] = match heard.told {
            Told::Done { outcome, results } => {
                match (outcome, heard.what) {
                    (Outcome::LeaseUnknown, _) => self.lease = None,
                    (Outcome::LeaseGranted { .. }, What::Write { op, .. }) => {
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
            Told::Found { at, results } => {
                self.newest = self.newest.max(*at);
                results
            }
            Told::Value(_) | Told::Gone { .. } | Told::Invalid => &[],
        };
        let mut rows = results.iter().filter_map(|result| match result {
            Shown::Rows { rows, .. } | Shown::Deleted(_, rows) => rows.last(),
            Shown::Put(row) => row.as_ref(),
            Shown::If(_) => None,
        });
        if let Some(row) = rows.next_back() {
            self.seen = Some(row.clone());
        }
    }
}
