//! Simulated clients. Each has one request in flight, to the node that it believes is the leader.
//! It retries a write with the same sequence number until it gets a response or gives up.
//!
//! The `workloads` and `lockers` modules choose the requests.

use harness::rng::Rng;
use quicraft::node::{self, ReadView, RequestBody};
use quicraft::proto;
use quicraft::proto::client::Refusal;
use quicraft::proto::command::{Command, Op, Outcome, Principal, Revision, SessionId};
use quicraft::proto::lease::{LeaseId, LeaseRequest};
use quicraft::proto::limits::TXN_OPERATIONS_MAX_DEFAULT;
use quicraft::proto::txn::{Step, Txn};
use quicraft::store::{Reader, TxnOutcome};

use crate::coverage::Coverage;
use crate::history::{Invocation, OpResult, Record};
use crate::steps::StepOutput;
use crate::workloads::{Completion, Context, NextOp, Workload};

pub(crate) struct Client {
    pub(crate) workload: Workload,
    session: Option<u64>,
    next_seq: u64,
    /// The request in flight. It has no history record while a session is being opened.
    in_flight: Option<InFlight>,
    /// The lowest request ID that is still current. Responses to earlier IDs are ignored.
    pub(crate) first_request: u64,
    pub(crate) target: usize,
    /// Whether the client has sent its final request, after fault injection stopped.
    pub(crate) has_sent_last: bool,
    /// A commit index that the client has observed, sent with sessionless writes. It does not
    /// change while a request is in flight.
    pub(crate) born: u64,
    /// A lease, and the time until which the last response guarantees that it will not expire.
    pub(crate) promise: Option<(LeaseId, u64)>,
}

struct InFlight {
    record: Option<usize>,
    /// Whether the request is a write without a session.
    is_once: bool,
    tries: u32,
    /// The times of the first and the latest attempt.
    started_us: u64,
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
    Pause,
    /// Retry the same request after a delay.
    Retry,
}

impl Client {
    pub(crate) fn new(target: usize, workload: Workload) -> Client {
        Client {
            workload,
            session: None,
            next_seq: 1,
            in_flight: None,
            first_request: 0,
            target,
            has_sent_last: false,
            born: 0,
            promise: None,
        }
    }

    /// The client's session ID, and the sequence number of its next write.
    pub(crate) fn session(&self) -> (Option<u64>, u64) {
        (self.session, self.next_seq)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    /// The request in flight, if any.
    fn what<'r>(&self, records: &'r [Record]) -> Option<&'r Invocation> {
        let record = self.in_flight.as_ref().and_then(|in_flight| in_flight.record)?;
        Some(&records[record].what)
    }

    /// Whether the request in flight is a local read, which may be stale.
    pub(crate) fn is_local(&self, records: &[Record]) -> bool {
        matches!(self.what(records), Some(Invocation::Query { is_local: true, .. }))
    }

    /// Starts a new request unless one is in flight, and returns the message to send.
    pub(crate) fn next_request(
        &mut self,
        now: Now,
        number: usize,
        keys: &[Vec<u8>],
        records: &mut Vec<Record>,
        rng: &mut Rng,
    ) -> RequestBody {
        if self.in_flight.is_none() {
            let record = self.session.map(|session| {
                let token = format!("{}.{};", (b'a' + number as u8) as char, self.next_seq);
                let context = Context { keys, token: token.as_bytes(), now_us: now.us };
                let what = match self.workload.choose(&context, rng) {
                    NextOp::Write(op) => {
                        self.next_seq += 1;
                        // Some writes are sessionless, with an ID that no session can have.
                        let is_once = rng.permille(300);
                        let once = (rng.next_u64() | 1 << 63, 0);
                        let (session, seq) =
                            if is_once { once } else { (session, self.next_seq - 1) };
                        Invocation::Write { session, seq, op }
                    }
                    NextOp::Other(what) => what,
                };
                records.push(Record { start: now.moment, end: None, what });
                records.len() - 1
            });
            let what = record.map(|record| &records[record].what);
            let is_once = matches!(what, Some(Invocation::Write { seq: 0, .. }));
            let started_us = now.us;
            let sent_us = now.us;
            self.in_flight = Some(InFlight { record, is_once, tries: 0, started_us, sent_us });
        }
        let in_flight = self.in_flight.as_mut().expect("a request is in flight");
        in_flight.tries += 1;
        in_flight.sent_us = now.us;
        match self.what(records) {
            None => encoded(number, &Command::OpenSession),
            Some(Invocation::Get { .. } | Invocation::Query { .. }) => RequestBody::Read,
            Some(Invocation::KeepAlive { id }) => {
                RequestBody::Lease { request: LeaseRequest::KeepAlive { id: *id }, client: None }
            }
            Some(Invocation::Write { session, seq: 0, op }) => {
                let id = *session;
                let born = self.born;
                let op = op.op();
                encoded(number, &Command::WriteOnce { id, since_index: born, op })
            }
            Some(Invocation::Write { session, seq, op }) => {
                let session = SessionId(*session);
                let seq = *seq;
                let op = op.op();
                encoded(number, &Command::Write { session, seq, acked_below: seq, op })
            }
        }
    }

    /// Handles a request timeout: retries at a random node, or gives up.
    pub(crate) fn time_out(&mut self, nodes: usize, never_gives_up: bool, rng: &mut Rng) -> Next {
        self.target = rng.below(nodes as u64) as usize;
        let Some(in_flight) = &self.in_flight else { return Next::Pause };
        if !never_gives_up && in_flight.tries >= TRIES_MAX && rng.coin() {
            // The sequence number is never reused. The checker determines if the write applied.
            self.in_flight = None;
            return Next::Pause;
        }
        Next::Retry
    }

    /// Builds the client's reply as a frontend would, by reading from the read view or, after a
    /// transaction, from the store. The reply to an outdated request is ignored later anyway.
    pub(crate) fn read(
        &self,
        response: node::Response,
        records: &[Record],
        reader: Option<&Reader>,
    ) -> Reply {
        match (response, self.what(records)) {
            (node::Response::Refused(refusal), _) => Reply::Refused(refusal),
            (node::Response::Applied(Outcome::SessionFull), _) => Reply::Refused(Refusal::BUSY),
            (node::Response::Applied(outcome), Some(Invocation::Write { op, .. })) => {
                let txn = op.txn();
                let results = txn.zip(reader).and_then(|(txn, it)| results(&txn, outcome, it));
                Reply::Outcome(outcome, results)
            }
            (node::Response::Applied(outcome), _) => Reply::Outcome(outcome, None),
            (node::Response::ReadView(view), Some(Invocation::Query { txn, .. })) => {
                run_query(&txn.txn().expect("a query is a transaction"), &view)
            }
            (node::Response::ReadView(view), Some(Invocation::Get { key })) => {
                let found = view.reader.get(key, view.at);
                Reply::Value(found.map(|found| found.value.to_vec()))
            }
            (node::Response::ReadView(_), _) => Reply::Value(None),
            (other, _) => panic!("unexpected response to a client: {other:?}"),
        }
    }

    /// Handles a reply from a node.
    pub(crate) fn on_reply(
        &mut self,
        now: Now,
        reply: Reply,
        records: &mut [Record],
        nodes: usize,
        rng: &mut Rng,
        coverage: &mut Coverage,
    ) -> Result<Next, String> {
        let Some(in_flight) = &self.in_flight else { return Ok(Next::Pause) };
        let observed = match reply {
            Reply::Found { at, results } => {
                coverage.count("response: query");
                OpResult::Found { at, results }
            }
            Reply::Gone { at, oldest } => {
                coverage.count("response: revision compacted");
                OpResult::Gone { at, oldest }
            }
            Reply::Outcome(Outcome::SessionOpened(session), _) => {
                self.session = Some(session.0);
                self.in_flight = None;
                return Ok(Next::Pause);
            }
            Reply::Outcome(Outcome::SessionUnknown, _) if in_flight.is_once => {
                // The checker determines whether the write was applied.
                coverage.count("response: sessionless write too old");
                self.in_flight = None;
                return Ok(Next::Pause);
            }
            Reply::Outcome(outcome, results) => {
                coverage.count(name_of(outcome)?);
                OpResult::Done { outcome, results }
            }
            Reply::Value(value) => {
                if value.is_some() {
                    coverage.count("response: value");
                }
                OpResult::Value(value)
            }
            Reply::Refused(Refusal::LevelTooLow { .. }) => {
                return self.fall_back(records, coverage);
            }
            Reply::Refused(Refusal::Invalid { .. }) if self.is_invalid(records) => {
                coverage.count("transaction: rejected as invalid");
                OpResult::Invalid
            }
            Reply::Refused(refusal) => return self.refused(&refusal, nodes, rng, coverage),
        };
        self.finish(now, observed, records, coverage)
    }

    /// Completes the request in flight and records its result in the history.
    fn finish(
        &mut self,
        now: Now,
        observed: OpResult,
        records: &mut [Record],
        coverage: &mut Coverage,
    ) -> Result<Next, String> {
        let in_flight = self.in_flight.take().expect("a request is in flight");
        let Some(record) = in_flight.record else { return Ok(Next::Pause) };
        let record = &mut records[record];
        if let OpResult::Done { outcome: Outcome::LeaseGranted { ttl_s }, .. } = observed {
            let (id, from_us) = match &record.what {
                Invocation::KeepAlive { id } => (*id, in_flight.sent_us),
                // The response may be to any attempt, so count from the first.
                Invocation::Write { op, .. } => match op.op() {
                    Op::GrantLease { id, .. } => (id, in_flight.started_us),
                    other => return Err(format!("{other:?} got a lease as its response")),
                },
                other => return Err(format!("{other:?} got a lease as its response")),
            };
            self.promise = Some((id, from_us + ttl_s * 1_000_000));
        }
        let until_us = self.promise.map(|(_, until_us)| until_us);
        let completion =
            Completion { what: &record.what, observed: &observed, now_us: now.us, until_us };
        self.workload.on_reply(&completion, coverage)?;
        record.end = Some((now.moment, observed));
        Ok(Next::Pause)
    }

    /// Whether the request in flight is a transaction that fails validation.
    fn is_invalid(&self, records: &[Record]) -> bool {
        let Some(Invocation::Write { op, .. }) = self.what(records) else { return false };
        op.txn().is_some_and(|txn| txn.check(TXN_OPERATIONS_MAX_DEFAULT).is_err())
    }

    /// Handles a rejection because the feature level is too low. A sessionless write is resent in
    /// the session, unless it was already retried and could therefore be applied twice.
    fn fall_back(
        &mut self,
        records: &mut [Record],
        coverage: &mut Coverage,
    ) -> Result<Next, String> {
        let in_flight = self.in_flight.take().ok_or("no request is in flight")?;
        if !in_flight.is_once {
            return Err("a session write was rejected for its feature level".to_owned());
        }
        if in_flight.tries > 1 {
            coverage.count("level: retried write abandoned");
            return Ok(Next::Pause);
        }
        coverage.count("level: write resent in a session");
        let record = in_flight.record.expect("a write has a record");
        if let Invocation::Write { session, seq, .. } = &mut records[record].what {
            // Use the sequence number that was allocated for this write.
            let own = self.session.expect("a writing client has a session");
            (*session, *seq) = (own, self.next_seq - 1);
        }
        self.in_flight = Some(InFlight { is_once: false, ..in_flight });
        Ok(Next::Retry)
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
        Ok(Next::Retry)
    }
}

/// A reply on its way from a node to a client.
#[derive(Clone, Debug)]
pub(crate) enum Reply {
    Outcome(Outcome, Option<Vec<StepOutput>>),
    Value(Option<Vec<u8>>),
    Refused(Refusal),
    Found { at: u64, results: Vec<StepOutput> },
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
fn results(txn: &Txn<'_>, outcome: Outcome, reader: &Reader) -> Option<Vec<StepOutput>> {
    let Outcome::Transacted { revision, has_changed, .. } = outcome else { return None };
    let done = TxnOutcome { revision: Revision(revision), has_changed };
    let results = (reader.revision() >= done.revision).then(|| reader.results(txn, done));
    Some(results??.iter().map(StepOutput::of).collect())
}

/// Runs a read-only transaction against a read view.
fn run_query(txn: &Txn<'_>, view: &ReadView) -> Reply {
    let is_there = |step: &Step<'_>| match step {
        Step::Select(select) => view.at(select.revision).is_ok(),
        _ => true,
    };
    let done = TxnOutcome { revision: view.at, has_changed: false };
    let all_are_there = txn.steps.iter().all(is_there);
    match all_are_there.then(|| view.reader.results(txn, done)).flatten() {
        Some(found) => {
            Reply::Found { at: view.at.0, results: found.iter().map(StepOutput::of).collect() }
        }
        None => Reply::Gone { at: view.at.0, oldest: view.reader.oldest().0 },
    }
}

/// Encodes a write request from client `number`. Each client is a separate principal.
pub(crate) fn encoded(number: usize, command: &Command<'_>) -> RequestBody {
    let mut bytes = Vec::new();
    proto::encode(command, &mut bytes);
    RequestBody::Write { client: identity(number), command: bytes.into() }
}

pub(crate) fn identity(number: usize) -> std::sync::Arc<quicraft::node::ClientIdentity> {
    crate::authors::identity(Principal(number as u64 + 1))
}

/// The number of attempts after which a client may give up.
const TRIES_MAX: u32 = 4;
