//! Decodes reply frames into owned responses, singly or as the stream of a scan, snapshot or watch.

use std::sync::Arc;
use std::time::Duration;
use std::vec::IntoIter;

use bytes::Bytes;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::connection::{ConnectionLost, Link, TaskGuard, read};
use crate::client::Deleted;
use crate::client::data::rows::{Change, Row, Value, owned_row};
use crate::client::data::steps::{StepResult, Transacted};
use crate::proto::client::{HelloReply, Refusal, Reply, Status};
use crate::proto::command::Outcome;
use crate::proto::frame::{Frame, FrameKind};
use crate::proto::inspect::{CheckResult, Pass, RelayFailure, ReportFile};
use crate::proto::lease::LeaseReply;
use crate::proto::{Malformed, decode};
use crate::quic::FrameReader;

/// The summary of a completed scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScanEnd {
    /// The total number of rows.
    pub rows: u64,
    /// The revision at which the rows were read.
    pub revision: u64,
    /// Whether the limit ended the scan before the end of the range.
    pub more: bool,
}

/// An owned, decoded reply. Values and rows share the frame's buffer.
#[derive(Debug)]
// Only the CLI requests history and status pages.
#[cfg_attr(not(feature = "server"), allow(dead_code))]
pub(in crate::client) enum Response {
    /// The node's handshake reply, with the member list.
    Hello(Box<HelloReply>),
    /// The outcome of a write.
    Outcome(Outcome),
    /// The value found by a get.
    Value(Value),
    /// The key of a get does not exist.
    NotFound,
    /// The first reply to a scan.
    ScanStart {
        revision: u64,
    },
    /// One page of a scan.
    Rows(Vec<Row>),
    /// The last reply to a scan.
    ScanEnd(ScanEnd),
    Status(Box<Status>),
    /// The request was rejected.
    Refused(Refusal),
    /// The result is too large for the stream that requests share: resend it on its own stream.
    Large,
    /// An administrative request succeeded. Holds the ID of the affected member.
    Managed(u64),
    /// The snapshot is still being taken.
    SnapshotPending,
    /// The log index and size of the snapshot whose chunks follow.
    SnapshotStart {
        index: u64,
        bytes: u64,
    },
    SnapshotChunk(Bytes),
    /// A transaction's results as a flat list; see [`StepResult::from_wire`].
    Transacted(Transacted),
    Lease(LeaseReply),
    /// The first reply to a watch.
    WatchStart {
        from: u64,
    },
    /// A batch of watch events; see [`Reply::Changes`].
    Changes {
        until: u64,
        has_more: bool,
        changes: Vec<Change>,
    },
    /// One page of a history request.
    History(Vec<Change>),
    /// The last reply to a history request; see [`Reply::HistoryEnd`].
    HistoryEnd {
        oldest: u64,
        more: bool,
    },
    /// The results of a node's health checks.
    Health(Vec<CheckResult>),
    /// A join token, or a token for the node's HTTP port.
    Pass(Pass),
    /// The names and contents of the requested files.
    Report(Vec<(String, Bytes)>),
    /// The encoded reply of the member to which a request was relayed.
    Relayed(Result<Bytes, RelayFailure>),
    PageHead(crate::proto::inspect::PageHead),
    PageChunk(Bytes),
    /// See [`Reply::LastRestore`].
    LastRestore(Option<u64>),
}

impl Response {
    /// Extracts the revision of a write, and whether the key existed.
    pub(in crate::client) fn written(self) -> Option<Deleted> {
        match self {
            Response::Outcome(Outcome::Written { revision, existed }) => {
                Some(Deleted { revision, existed })
            }
            _ => None,
        }
    }

    /// Extracts the contents of a report that consists of exactly one file.
    pub(in crate::client) fn only_file(self) -> Option<Bytes> {
        match self {
            Response::Report(mut files) if files.len() == 1 => Some(files.remove(0).1),
            _ => None,
        }
    }

    pub(in crate::client) fn from_frame(frame: &Frame) -> Result<Response, Malformed> {
        if frame.kind != FrameKind::Reply {
            return Err(Malformed("reply frame"));
        }
        let body = &frame.body;
        Ok(match decode::<Reply<'_>>(body, "reply")? {
            Reply::Hello(hello) => Response::Hello(Box::new(hello)),
            Reply::Outcome(outcome) => Response::Outcome(outcome),
            Reply::Value { meta, value } => {
                Response::Value(Value::new(body.slice_ref(value), meta))
            }
            Reply::NotFound => Response::NotFound,
            Reply::ScanStart { revision } => Response::ScanStart { revision },
            Reply::Rows(rows) => {
                Response::Rows(rows.iter().map(|row| owned_row(body, row)).collect())
            }
            Reply::ScanEnd { rows, revision, more } => {
                Response::ScanEnd(ScanEnd { rows, revision, more })
            }
            Reply::Status(status) => Response::Status(status),
            Reply::Refused(refusal) => Response::Refused(refusal),
            Reply::Large => Response::Large,
            Reply::Managed { id } => Response::Managed(id),
            Reply::SnapshotPending => Response::SnapshotPending,
            Reply::SnapshotStart { index, bytes } => Response::SnapshotStart { index, bytes },
            Reply::SnapshotChunk(bytes) => Response::SnapshotChunk(body.slice_ref(bytes)),
            Reply::Transacted { revision, succeeded, results } => {
                let own = |results: Vec<_>| {
                    results.into_iter().map(|result| StepResult::from_wire(body, result)).collect()
                };
                let results = results.map(own);
                Response::Transacted(Transacted { revision, succeeded, results })
            }
            Reply::Lease(reply) => Response::Lease(reply),
            Reply::WatchStart { from } => Response::WatchStart { from },
            Reply::Changes { until, fragment: has_more, changes } => {
                let changes =
                    changes.iter().map(|change| Change::from_wire(body, change)).collect();
                Response::Changes { until, has_more, changes }
            }
            Reply::StampedChanges { until, fragment: has_more, changes, stamps } => {
                let changes = Change::with_stamps(body, &changes, stamps);
                Response::Changes { until, has_more, changes }
            }
            Reply::History { changes, stamps } => {
                Response::History(Change::with_stamps(body, &changes, stamps))
            }
            Reply::HistoryEnd { oldest, more } => Response::HistoryEnd { oldest, more },
            Reply::Relayed(reply) => Response::Relayed(reply.map(|reply| body.slice_ref(reply))),
            Reply::PageHead(head) => Response::PageHead(head),
            Reply::PageChunk(bytes) => Response::PageChunk(body.slice_ref(bytes)),
            Reply::LastRestore(revision) => Response::LastRestore(revision),
            Reply::Health(checks) => Response::Health(checks),
            Reply::Pass(pass) => Response::Pass(pass),
            Reply::Report(files) => {
                let own =
                    |file: ReportFile<'_>| (file.name.to_owned(), body.slice_ref(file.content));
                Response::Report(files.into_iter().map(own).collect())
            }
        })
    }
}

/// The replies that follow the first reply to a streaming request.
#[derive(Debug)]
pub(in crate::client) struct Replies {
    pub(in crate::client) reader: FrameReader,
    /// Frames that have been received but not yet decoded.
    pub(in crate::client) arrived: IntoIter<Frame>,
    /// The connection to the responding node.
    pub(in crate::client) link: Arc<Link>,
    /// For a watch, a guard that keeps the node being pinged, so that its failure is detected.
    pub(in crate::client) _guard: Option<Arc<TaskGuard>>,
}

/// Why a reply could not be read.
#[derive(thiserror::Error, Debug)]
pub(in crate::client) enum Failure {
    #[error(transparent)]
    Lost(#[from] ConnectionLost),
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

impl Replies {
    /// The ID of the responding node.
    pub(in crate::client) fn node_id(&self) -> u64 {
        self.link.node_id()
    }

    /// Like [`Replies::next`], but fails if no part of the reply arrives for `limit`.
    pub(in crate::client) async fn next_within(
        &mut self,
        limit: Duration,
    ) -> Result<Result<Option<Response>, Failure>, Elapsed> {
        loop {
            let received = self.reader.partial_bytes();
            let next = timeout(limit, self.next()).await;
            if next.is_ok() || self.reader.partial_bytes() == received {
                return next;
            }
        }
    }

    /// Returns the next reply, or `None` at the end of the stream. Cancel safe.
    pub(in crate::client) async fn next(&mut self) -> Result<Option<Response>, Failure> {
        loop {
            if let Some(frame) = self.arrived.next() {
                return Ok(Some(Response::from_frame(&frame)?));
            }
            match self.link.unless_bypassed(read(&mut self.reader)).await? {
                Ok(Some(frames)) => self.arrived = frames.into_iter(),
                Ok(None) => return Ok(None),
                Err(reason) => return Err(ConnectionLost { reason }.into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::client::Meta;

    #[test]
    fn rows_and_values_share_the_frame() {
        let mut body = Vec::new();
        let meta = Meta { revision: 3, ..Meta::default() };
        crate::proto::encode(&Reply::Value { meta, value: b"v" }, &mut body);
        let frame = Frame { kind: FrameKind::Reply, request_id: 1, body: body.into() };
        let Response::Value(value) = Response::from_frame(&frame).unwrap() else {
            panic!("unexpected response");
        };
        let (3, bytes) = (value.revision, value.bytes) else { panic!("wrong revision") };
        assert_eq!(bytes.as_ptr(), frame.body[frame.body.len() - 1..].as_ptr());
    }
}
