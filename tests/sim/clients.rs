//! Simulated clients. Each has one request in flight, to the node that it believes is the leader.
//! It retries a write with the same sequence number until it gets a response or gives up.
//!
//! The `workloads` and `lockers` modules choose the requests.

use quicraft::node::{self, ReadView, RequestBody};
use quicraft::proto;
use quicraft::proto::client::Refusal;
use quicraft::proto::command::{Command, Op, Outcome, Principal, Revision, SessionId};
use quicraft::proto::lease::{LeaseId, LeaseRequest};
use quicraft::proto::limits::TXN_OPERATIONS_MAX_DEFAULT;
use quicraft::proto::txn::{Step, Txn};
use quicraft::store::{Reader, TxnOutcome};

use crate::coverage::Coverage;
use crate::history::{Record, Told, What};
use crate::minds::{Heard, Mind, Scene, Wish};
use crate::rng::Rng;
use crate::steps::Shown;

pub(crate) struct Client {
    pub(crate) mind: Mind,
    session: Option<u64>,
    next_seq: u64,
    /// The request in flight. It has no history record while a session is being opened.
    asking: Option<Asking>,
    /// The lowest request ID that is still current. Responses to earlier IDs are ignored.
    pub(crate) first_request: u64,
    pub(crate) target: usize,
    /// Whether the client has sent its final request, after fault injection stopped.
    pub(crate) has_asked_last: bool,
    /// A commit index that the client has observed, sent with sessionless writes. It does not
    /// change while a request is in flight.
    pub(crate) born: u64,
    /// A lease, and the time until which the last response guarantees that it will not expire.
    pub(crate) promise: Option<(LeaseId, u64)>,
}

struct Asking {
    record: Option<usize>,
    /// Whether the request is a write without a session.
    is_once: bool,
    tries: u32,
    /// The times of the first and the latest attempt.
    begun_us: u64,
    sent_us: u64,
}

/// The current simulated time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    /// A logical clock that orders requests and responses.
    pub(crate) moment: u64,
    /// The true time in microseconds, unaffected by any node's clock drift.
    pub(crate) us: u64,
}

/// The next step of a client.
pub(crate) enum Next {
    /// Pause, then send a new request.
    Rest,
    /// Retry the same request after a delay.
    Again,
}

impl Client {
    pub(crate) fn new(target: usize, mind: Mind) -> Client {
        Client {
            mind,
            session: None,
            next_seq: 1,
            asking: None,
            first_request: 0,
            target,
            has_asked_last: false,
            born: 0,
            promise: None,
        }
    }

    /// The client's session ID, and the sequence number of its next write.
    pub(crate) fn session(&self) -> (Option<u64>, u64) {
        (self.session, self.next_seq)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.asking.is_none()
    }

    /// The request in flight, if any.
    fn what<'r>(&self, records: &'r [Record]) -> Option<&'r What> {
        let record = self.asking.as_ref().and_then(|asking| asking.record)?;
        Some(&records[record].what)
    }

    /// Whether the request in flight is a local read, which may be stale.
    pub(crate) fn is_local(&self, records: &[Record]) -> bool {
        matches!(self.what(records), Some(What::Query { is_local: true, .. }))
    }

    /// Starts a new request unless one is in flight, and returns the message to send.
    pub(crate) fn ask(
        &mut self,
        now: Now,
        number: usize,
        keys: &[Vec<u8>],
        records: &mut Vec<Record>,
        rng: &mut Rng,
    ) -> RequestBody {
        if self.asking.is_none() {
            let record = self.session.map(|session| {
                let token = format!("{}.{};", (b'a' + number as u8) as char, self.next_seq);
                let scene = Scene { keys, token: token.as_bytes(), now_us: now.us };
                let what = match self.mind.choose(&scene, rng) {
                    Wish::Write(op) => {
                        self.next_seq += 1;
                        // Some writes are sessionless, with an ID that no session can have.
                        let is_once = rng.permille(300);
                        let once = (rng.next() | 1 << 63, 0);
                        let (session, seq) =
                            if is_once { once } else { (session, self.next_seq - 1) };
                        What::Write { session, seq, op }
                    }
                    Wish::Other(what) => what,
                };
                records.push(Record { begin: now.moment, end: None, what });
                records.len() - 1
            });
            let what = record.map(|record| &records[record].what);
            let is_once = matches!(what, Some(What::Write { seq: 0, .. }));
            let (begun_us, sent_us) = (now.us, now.us);
            self.asking = Some(Asking { record, is_once, tries: 0, begun_us, sent_us });
        }
        let asking = self.asking.as_mut().expect("a request is in flight");
        asking.tries += 1;
        asking.sent_us = now.us;
        match self.what(records) {
            None => encoded(number, &Command::OpenSession),
            Some(What::Get { .. } | What::Query { .. }) => RequestBody::Read,
            Some(What::KeepAlive { id }) => {
                RequestBody::Lease { request: LeaseRequest::KeepAlive { id: *id }, client: None }
            }
            Some(What::Write { session, seq: 0, op }) => {
                let (id, born, op) = (*session, self.born, op.op());
                encoded(number, &Command::WriteOnce { id, since_index: born, op })
            }
            Some(What::Write { session, seq, op }) => {
                let (session, seq, op) = (SessionId(*session), *seq, op.op());
                encoded(number, &Command::Write { session, seq, acked_below: seq, op })
            }
        }
    }

    /// Handles a request timeout: retries at a random node, or gives up.
    pub(crate) fn time_out(&mut self, nodes: usize, patient: bool, rng: &mut Rng) -> Next {
        self.target = rng.below(nodes as u64) as usize;
        let Some(asking) = &self.asking else { return Next::Rest };
        if !patient && asking.tries >= TRIES_MAX && rng.coin() {
            // The sequence number is never reused. The checker determines if the write applied.
            self.asking = None;
            return Next::Rest;
        }
        Next::Again
    }

    /// Builds the client's reply as a frontend would, by reading from the read view or, after a
    /// transaction, from the store. The reply to an outdated request is ignored later anyway.
    pub(crate) fn read(
        &self,
        answer: node::Response,
        records: &[Record],
        reader: Option<&Reader>,
    ) -> Answer {
        match (answer, self.what(records)) {
            (node::Response::Refused(refusal), _) => Answer::Refused(refusal),
            (node::Response::Applied(outcome), Some(What::Write { op, .. })) => {
                let txn = op.txn();
                let results = txn.zip(reader).and_then(|(txn, it)| results(&txn, outcome, it));
                Answer::Outcome(outcome, results)
            }
            (node::Response::Applied(outcome), _) => Answer::Outcome(outcome, None),
            (node::Response::ReadView(ticket), Some(What::Query { txn, .. })) => {
                look(&txn.txn().expect("a query is a transaction"), &ticket)
            }
            (node::Response::ReadView(ticket), Some(What::Get { key })) => {
                let found = ticket.reader.get(key, ticket.at);
                Answer::Value(found.map(|found| found.value.to_vec()))
            }
            (node::Response::ReadView(_), _) => Answer::Value(None),
            (other, _) => panic!("unexpected response to a client: {other:?}"),
        }
    }

    /// Handles a reply from a node.
    pub(crate) fn hear(
        &mut self,
        now: Now,
        reply: Answer,
        records: &mut [Record],
        nodes: usize,
        rng: &mut Rng,
        coverage: &mut Coverage,
    ) -> Result<Next, String> {
        let Some(asking) = &self.asking else { return Ok(Next::Rest) };
        let told = match reply {
            Answer::Found { at, results } => {
                coverage.count("response: query");
                Told::Found { at, results }
            }
            Answer::Gone { at, oldest } => {
                coverage.count("response: revision compacted");
                Told::Gone { at, oldest }
            }
            Answer::Outcome(Outcome::SessionOpened(session), _) => {
                self.session = Some(session.0);
                self.asking = None;
                return Ok(Next::Rest);
            }
            Answer::Outcome(Outcome::SessionUnknown, _) if asking.is_once => {
                // The checker determines whether the write was applied.
                coverage.count("response: sessionless write too old");
                self.asking = None;
                return Ok(Next::Rest);
            }
            Answer::Outcome(outcome, results) => {
                coverage.count(name_of(outcome)?);
                Told::Done { outcome, results }
            }
            Answer::Value(value) => {
                if value.is_some() {
                    coverage.count("response: value");
                }
                Told::Value(value)
            }
            Answer::Refused(Refusal::LevelTooLow { .. }) => {
                return self.fall_back(records, coverage);
            }
            Answer::Refused(Refusal::Invalid { .. }) if self.is_invalid(records) => {
                coverage.count("transaction: rejected as invalid");
                Told::Invalid
            }
            Answer::Refused(refusal) => return self.refused(&refusal, nodes, rng, coverage),
        };
        self.finish(now, told, records, coverage)
    }

    /// Completes the request in flight and records its result in the history.
    fn finish(
        &mut self,
        now: Now,
        told: Told,
        records: &mut [Record],
        coverage: &mut Coverage,
    ) -> Result<Next, String> {
        let asking = self.asking.take().expect("a request is in flight");
        let Some(record) = asking.record else { return Ok(Next::Rest) };
        let record = &mut records[record];
        if let Told::Done { outcome: Outcome::LeaseGranted { ttl_s }, .. } = told {
            let (id, from_us) = match &record.what {
                What::KeepAlive { id } => (*id, asking.sent_us),
                // The response may be to any attempt, so count from the first.
                What::Write { op, .. } => match op.op() {
                    Op::GrantLease { id, .. } => (id, asking.begun_us),
                    other => return Err(format!("{other:?} got a lease as its response")),
                },
                other => return Err(format!("{other:?} got a lease as its response")),
            };
            self.promise = Some((id, from_us + ttl_s * 1_000_000));
        }
        let until_us = self.promise.map(|(_, until_us)| until_us);
        let heard = Heard { what: &record.what, told: &told, now_us: now.us, until_us };
        self.mind.hear(&heard, coverage)?;
        record.end = Some((now.moment, told));
        Ok(Next::Rest)
    }

    /// Whether the request in flight is a transaction that fails validation.
    fn is_invalid(&self, records: &[Record]) -> bool {
        let Some(What::Write { op, .. }) = self.what(records) else { return false };
        op.txn().is_some_and(|txn| txn.check(TXN_OPERATIONS_MAX_DEFAULT).is_err())
    }

    /// Handles a rejection because the feature level is too low. A sessionless write is resent in
    /// the session, unless it was already retried and could therefore be applied twice.
    fn fall_back(
        &mut self,
        records: &mut [Record],
        coverage: &mut Coverage,
    ) -> Result<Next, String> {
        let needs_level = matches!(self.what(records), Some(What::Write { op, .. }) if op.is_new());
        let asking = self.asking.take().ok_or("no request is in flight")?;
        if !asking.is_once && needs_level {
            coverage.count("level: write not supported yet");
            return Ok(Next::Rest);
        }
        if !asking.is_once {
            return Err("a session write was rejected for its feature level".to_owned());
        }
        if asking.tries > 1 {
            coverage.count("level: retried write abandoned");
            return Ok(Next::Rest);
        }
        coverage.count("level: write resent in a session");
        let record = asking.record.expect("a write has a record");
        if let What::Write { session, seq, .. } = &mut records[record].what {
            // Use the sequence number that was allocated for this write.
            let own = self.session.expect("a writing client has a session");
            (*session, *seq) = (own, self.next_seq - 1);
        }
        self.asking = Some(Asking { is_once: false, ..asking });
        Ok(Next::Again)
    }

    fn refused(
        &mut self,
        refusal: &Refusal,
        nodes: usize,
        rng: &mut Rng,
        coverage: &mut Coverage,
    ) -> Result<Next, String> {
        self.target = rng.below(nodes as u64) as usize;
        match refusal {
            Refusal::NotLeader { leader } => {
                coverage.count("response: not the leader");
                if let Some(leader) = leader {
                    self.target = *leader as usize - 1;
                }
            }
            Refusal::Busy { .. } => coverage.count("response: busy"),
            Refusal::Unknown => coverage.count("response: unknown outcome"),
            Refusal::NoSpace => coverage.count("response: no space"),
            other => return Err(format!("unexpected rejection: {other:?}")),
        }
        Ok(Next::Again)
    }
}

/// A reply on its way from a node to a client.
#[derive(Clone, Debug)]
pub(crate) enum Answer {
    Outcome(Outcome, Option<Vec<Shown>>),
    Value(Option<Vec<u8>>),
    Refused(Refusal),
    Found { at: u64, results: Vec<Shown> },
    Gone { at: u64, oldest: u64 },
}

/// The coverage counter for an outcome, or an error if the outcome must never occur.
fn name_of(outcome: Outcome) -> Result<&'static str, String> {
    Ok(match outcome {
        Outcome::Written { .. } | Outcome::Done => "response: done",
        Outcome::Transacted { succeeded: true, .. } => "transaction: succeeded",
        Outcome::Transacted { .. } => "transaction: did not succeed",
        Outcome::KeyMissing => "transaction: a key was missing",
        Outcome::LeaseGranted { .. } => "lease: granted or kept alive",
        Outcome::LeaseUnknown => "lease: unknown",
        Outcome::Compacted { .. } => "response: revision compacted",
        Outcome::UsersRefused(_) => "joiner: rejected on apply",
        Outcome::FutureRevision { .. } => "response: future revision",
        other => return Err(format!("unexpected outcome: {other:?}")),
    })
}

/// The results of a transaction, if the responding node has applied its revision.
fn results(txn: &Txn<'_>, outcome: Outcome, reader: &Reader) -> Option<Vec<Shown>> {
    let Outcome::Transacted { revision, has_changed, .. } = outcome else { return None };
    let done = TxnOutcome { revision: Revision(revision), has_changed };
    let results = (reader.latest() >= done.revision).then(|| reader.results(txn, done));
    Some(results??.iter().map(Shown::of).collect())
}

/// Runs a read-only transaction against a read view.
fn look(txn: &Txn<'_>, ticket: &ReadView) -> Answer {
    let is_there = |step: &Step<'_>| match step {
        Step::Select(select) => ticket.at(select.revision).is_ok(),
        _ => true,
    };
    let done = TxnOutcome { revision: ticket.at, has_changed: false };
    let all_are_there = txn.steps.iter().all(is_there);
    match all_are_there.then(|| ticket.reader.results(txn, done)).flatten() {
        Some(found) => {
            Answer::Found { at: ticket.at.0, results: found.iter().map(Shown::of).collect() }
        }
        None => Answer::Gone { at: ticket.at.0, oldest: ticket.reader.oldest().0 },
    }
}

/// Encodes a write request from client `number`. Each client is a separate principal.
pub(crate) fn encoded(number: usize, command: &Command<'_>) -> RequestBody {
    let mut bytes = Vec::new();
    proto::encode(command, &mut bytes);
    RequestBody::Write { owner: Principal(number as u64 + 1), command: bytes.into() }
}

/// The number of attempts after which a client may give up.
const TRIES_MAX: u32 = 4;
