//! The state that fake nodes share, and the effect of writes on it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::Act;
use super::watches::History;
use crate::proto::client::{Reply, StepResult};
use crate::proto::command::{Command, Op, Outcome, SessionId};
use crate::proto::decode;
use crate::proto::lease::{LeaseId, LeaseInfo, LeaseReply, LeaseRequest};
use crate::proto::txn::{NewLease, NewValue, Step, Txn};

/// The replicated state that all nodes of a fake cluster share.
#[derive(Debug, Default)]
pub(in crate::client::tests) struct Shared {
    pub(in crate::client::tests) store: BTreeMap<Vec<u8>, (Vec<u8>, u64)>,
    pub(in crate::client::tests) outcomes: BTreeMap<(SessionId, u64), Outcome>,
    /// Each received write, as (node, session, sequence number, `acked_below`), or without a
    /// session as (node, ID, 0, `since_index`). A forwarded write is recorded at the leader.
    pub(in crate::client::tests) writes: Vec<(u64, SessionId, u64, u64)>,
    pub(in crate::client::tests) sessions: Vec<SessionId>,
    pub(in crate::client::tests) revision: u64,
    pub(in crate::client::tests) leader: u64,
    /// The scripted behavior of each fake node for its next requests, by node ID.
    pub(in crate::client::tests) acts: BTreeMap<u64, VecDeque<Act>>,
    /// Nodes that respond only to `Hello`.
    pub(in crate::client::tests) mute: Vec<u64>,
    /// Nodes that delay all requests until they are removed from this list.
    pub(in crate::client::tests) frozen: Vec<u64>,
    /// Whether a request that is not small blocks its stream.
    pub(in crate::client::tests) holds_bulk: bool,
    /// How long the reply to a keep-alive is delayed.
    pub(in crate::client::tests) keep_alive_takes: Duration,
    /// The node of each status request that has been served.
    pub(in crate::client::tests) pings: Vec<u64>,
    /// The TTL of the lease that was granted last, which every keep-alive reports.
    pub(super) ttl_s: u64,
    /// A node that has missed the latest election, and so reports an older term.
    pub(in crate::client::tests) partitioned: Option<u64>,
    /// Replies to gets are buffered until there are this many, and then sent in reverse order.
    pub(in crate::client::tests) reverse_batch: usize,
    pub(in crate::client::tests) buffered: Vec<(u64, Vec<u8>)>,
    /// How long large writes take.
    pub(in crate::client::tests) large_takes: Duration,
    /// Whether nodes leave all but a connection's first stream unread. Resets are still counted.
    pub(in crate::client::tests) unread: bool,
    /// Whether reading is paused on all streams.
    pub(in crate::client::tests) is_stopped: bool,
    /// The number of unread streams that were reset.
    pub(in crate::client::tests) resets: usize,
    /// A wrong client address that node 1 reports.
    pub(in crate::client::tests) address: Option<String>,
    /// The ID of a node whose member list lacks the last member.
    pub(in crate::client::tests) behind: Option<u64>,
    /// Members that were removed.
    pub(in crate::client::tests) gone: Vec<u64>,
    /// A node that forms a separate cluster with the same CA.
    pub(in crate::client::tests) standalone: Option<u64>,
    /// The number of pages after which a scan's stream is cut off.
    pub(in crate::client::tests) pages_max: Option<usize>,
    /// The revision requested by each scan.
    pub(in crate::client::tests) scans_at: Vec<Option<u64>>,
    /// Whether the next transaction gets `Reply::Large` instead of its results.
    pub(in crate::client::tests) is_large: bool,
    /// The number of keep-alives received for each lease.
    pub(in crate::client::tests) leases: BTreeMap<LeaseId, u32>,
    /// The leases that have been attached to a key.
    pub(in crate::client::tests) used_leases: BTreeSet<LeaseId>,
    /// The keys of every lease, in order. Each request gets a page of one key.
    pub(in crate::client::tests) lease_keys: Vec<Vec<u8>>,
    /// The number of requests for a page of a lease's keys.
    pub(in crate::client::tests) lease_pages: usize,
    /// The change history that watches read.
    pub(in crate::client::tests) history: History,
    /// The number of streams opened in addition to the first of each connection.
    pub(in crate::client::tests) own_streams: usize,
}

pub(super) fn apply(shared: &mut Shared, command: &Command<'_>) -> Outcome {
    shared.revision += 1;
    let revision = shared.revision;
    match command {
        Command::OpenSession => {
            shared.sessions.push(SessionId(revision));
            Outcome::SessionOpened(SessionId(revision))
        }
        Command::CloseSession(session) => {
            shared.sessions.retain(|open| open != session);
            Outcome::Done
        }
        Command::Write { session, seq, op, .. } => {
            if !shared.sessions.contains(session) {
                return Outcome::SessionUnknown;
            }
            write(shared, (*session, *seq), op)
        }
        Command::WriteOnce { id, op, .. } => write(shared, (SessionId(*id), 0), op),
        other => panic!("a client sent an internal command: {other:?}"),
    }
}

fn write(shared: &mut Shared, number: (SessionId, u64), op: &Op<'_>) -> Outcome {
    if let Some(outcome) = shared.outcomes.get(&number) {
        return *outcome;
    }
    let revision = shared.revision;
    let existed = op.key().is_some_and(|key| shared.store.contains_key(key));
    match op {
        Op::Put { key, value } => {
            drop(shared.store.insert(key.to_vec(), (value.to_vec(), revision)))
        }
        Op::Delete { key } => drop(shared.store.remove(*key)),
        Op::Append { key, value } => {
            let entry = shared.store.entry(key.to_vec()).or_default();
            entry.0.extend_from_slice(value);
            entry.1 = revision;
        }
        Op::GrantLease { id, ttl_s } => {
            shared.leases.insert(*id, 0);
            shared.ttl_s = *ttl_s;
            return Outcome::LeaseGranted { ttl_s: *ttl_s };
        }
        Op::RevokeUnused { id } | Op::RevokeLease { id } => drop(shared.leases.remove(id)),
        Op::Users(_) | Op::Migrate { .. } | Op::PutCompressed { .. } | Op::AddDictionary { .. } => {
            return Outcome::Done;
        }
        Op::Transact(Txn { steps }) => steps.iter().for_each(|step| match step {
            Step::Put { key, value: NewValue::Append(value), lease, .. } => {
                if let NewLease::Attach(id) = lease {
                    shared.used_leases.insert(*id);
                }
                shared.store.entry(key.to_vec()).or_default().0.extend_from_slice(value);
            }
            other => panic!("the fake node does not support {other:?}"),
        }),
        Op::Compact { .. } => panic!("the fake node does not support compaction"),
    }
    *shared.outcomes.entry(number).or_insert(Outcome::Written { revision, existed })
}

/// Applies a transaction of appends, and returns one put result per step.
pub(super) fn transact(shared: &mut Shared, body: &[u8]) -> Reply<'static> {
    let command: Command<'_> = decode(body, "command").unwrap();
    let Outcome::Written { revision, .. } = apply(shared, &command) else {
        panic!("a client sent a transaction without a session")
    };
    let (Command::Write { op: Op::Transact(txn), .. }
    | Command::WriteOnce { op: Op::Transact(txn), .. }) = command
    else {
        panic!("expected a transaction: {command:?}")
    };
    if std::mem::take(&mut shared.is_large) {
        return Reply::Large;
    }
    let results = txn.steps.iter().map(|_| StepResult::Put { previous: None }).collect();
    Reply::Transacted { revision, succeeded: true, results: Some(results) }
}

/// Responds to a keep-alive or a lease query.
pub(super) fn lease_request(shared: &mut Shared, body: &[u8]) -> Reply<'static> {
    let id = match decode(body, "request").unwrap() {
        LeaseRequest::KeepAlive { id } => id,
        LeaseRequest::Show { id } => {
            let keys = shared.used_leases.contains(&id).into();
            return Reply::Lease(LeaseReply::Lease(LeaseInfo {
                id,
                ttl_s: 2,
                left_ms: 2000,
                keys,
            }));
        }
        LeaseRequest::Keys { after, .. } => {
            shared.lease_pages += 1;
            let mut rest = shared.lease_keys.iter().filter(|key| **key > after);
            let keys = Vec::from_iter(rest.next().map(|key| key.clone().into()));
            return Reply::Lease(LeaseReply::Keys { keys, more: rest.next().is_some() });
        }
        other => panic!("unexpected lease request {other:?}"),
    };
    Reply::Outcome(match shared.leases.get_mut(&id) {
        Some(renewals) => {
            *renewals += 1;
            Outcome::LeaseGranted { ttl_s: shared.ttl_s }
        }
        None => Outcome::LeaseUnknown,
    })
}
