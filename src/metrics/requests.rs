//! Counts native API requests by operation and result, and slow requests by cause.

use std::fmt;

use super::Counter;

/// The operation type of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Reads a key.
    Get,
    /// Reads a range.
    Scan,
    /// Writes a key, or anything else that the leader decides, such as lease and member changes.
    Write,
    /// A transaction, including a read-only one.
    Transaction,
    /// A watch, counted when it ends.
    Watch,
    /// A snapshot download.
    Snapshot,
    /// A status request.
    Status,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestResult {
    /// The request succeeded.
    Ok,
    /// This node is not the leader, or knows no leader.
    NotLeader,
    /// Too many requests were pending.
    Busy,
    /// A part of the request exceeded a size limit.
    TooLarge,
    /// There was no space for more data.
    NoSpace,
    /// Leadership was lost: a write may or may not have been applied.
    Unknown,
    /// The requested revision has been compacted.
    Compacted,
    /// The client lacks permission.
    Denied,
    /// The request was invalid.
    Invalid,
    /// A member runs a version that does not support the request.
    LevelTooLow,
}

/// Request counters by operation and result.
#[derive(Debug, Default)]
pub struct RequestCounters([[Counter; RESULTS.len()]; OPS.len()]);

impl RequestCounters {
    /// Counts completed requests.
    pub fn count(&self, op: Op, result: RequestResult, requests: usize) {
        self.0[op as usize][result as usize].add_shared(requests as u64);
    }

    /// The counts, as operation name, result name and number. Errors with a zero count are omitted.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        self.0.iter().zip(OPS).flat_map(|(results, op)| {
            let counted =
                results.iter().zip(RESULTS).map(move |(count, result)| (op, result, count.get()));
            counted.filter(|&(_, result, count)| {
                count > 0 || result == RESULTS[RequestResult::Ok as usize]
            })
        })
    }
}

/// The cause of a slow request, as classified by `server/monitoring/slow.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The request was slow because of a WAL fsync.
    Disk,
    /// The request was slow because of the round trip to another node.
    Network,
    /// The request was slow because it waited behind earlier requests.
    Queue,
    /// The request was slow because of processing on this node.
    Cpu,
    /// The request was slow because of the client, or the network path to it.
    Client,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(CAUSES[*self as usize])
    }
}

/// The number of slow requests for each cause.
/// Both the node's thread and the API threads write these counters.
#[derive(Debug, Default)]
pub struct SlowRequests([Counter; CAUSES.len()]);

impl SlowRequests {
    pub fn count(&self, cause: Cause, requests: u64) {
        self.0[cause as usize].add_shared(requests);
    }

    /// The name and count of each cause.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CAUSES.into_iter().zip(self.0.iter().map(Counter::get))
    }
}

/// Label values, in the order of [`Op`].
const OPS: [&str; 7] = ["get", "scan", "write", "transaction", "watch", "snapshot", "status"];
/// Label values, in the order of [`RequestResult`].
const RESULTS: [&str; 10] = [
    "ok",
    "not_leader",
    "busy",
    "too_large",
    "no_space",
    "unknown",
    "compacted",
    "denied",
    "invalid",
    "level_too_low",
];
const _: () = assert!(Op::Status as usize + 1 == OPS.len());
const _: () = assert!(RequestResult::LevelTooLow as usize + 1 == RESULTS.len());
/// Label values, in the order of [`Cause`].
const CAUSES: [&str; 5] = ["disk", "network", "queue", "cpu", "client"];

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn requests_are_counted_by_operation_and_result() {
        let requests = RequestCounters::default();
        requests.count(Op::Get, RequestResult::Ok, 16);
        requests.count(Op::Write, RequestResult::Busy, 2);
        let found: Vec<_> = requests.counts().filter(|&(_, _, count)| count > 0).collect();
        assert_eq!(found, [("get", "ok", 16), ("write", "busy", 2)]);
        assert_eq!(requests.counts().count(), OPS.len() + 1, "ok is reported for every operation");
    }

    #[test]
    fn slow_requests_are_counted_by_their_cause() {
        let slow = SlowRequests::default();
        for (cause, requests) in [(Cause::Disk, 2), (Cause::Client, 1), (Cause::Disk, 3)] {
            slow.count(cause, requests);
        }
        let counts: Vec<_> = slow.counts().filter(|&(_, count)| count > 0).collect();
        assert_eq!(counts, [("disk", 5), ("client", 1)]);
        assert_eq!(Cause::Client.to_string(), "client");
    }
}
