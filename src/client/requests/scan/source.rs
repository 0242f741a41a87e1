//! Fetches the rows of a scan, and resumes on another node after a failure.

use std::collections::VecDeque;

use bytes::Bytes;
use tokio::time::timeout;

use super::{ScanEnd, ScanRequest, broken, key_after};
use crate::client::connections::replies::Replies;
use crate::client::connections::response::Response;
use crate::client::requests::pending_read::PendingRead;
use crate::client::{Client, Error, Row, ScanMode};
use crate::proto::frame::FrameKind;

/// The state of a resumable scan.
#[derive(Debug)]
pub(super) struct Source {
    client: Client,
    /// The most recent request, whose range is narrowed each time the scan resumes.
    request: ScanRequest,
    /// The row limit of the whole scan.
    limit: u64,
    /// The reply stream from the current node.
    replies: Option<Replies>,
    /// The revision of the scan, once a node has reported it.
    revision: Option<u64>,
    /// Rows that have been received but not yet passed to the `ScanStream`.
    pub(super) rows: VecDeque<Row>,
    /// The key of the last row received.
    last: Option<Bytes>,
    /// The number of rows received.
    received: u64,
    /// The number of times the scan has resumed since the last row was received.
    empty_resumes: u32,
    pub(super) end: Option<ScanEnd>,
}

/// Why a reply stream stopped yielding rows.
enum Interruption {
    /// The scan can be resumed on a new stream.
    Broken(String),
    /// The scan has failed permanently.
    Final(Error),
}

impl Source {
    /// Starts the scan and waits for its first reply.
    pub(super) async fn start(client: Client, request: ScanRequest) -> Result<Source, Error> {
        let mut source = Source {
            client,
            limit: request.limit,
            request,
            replies: None,
            revision: None,
            rows: VecDeque::new(),
            last: None,
            received: 0,
            empty_resumes: 0,
            end: None,
        };
        let outcome = source.send().await?;
        source.resume(outcome).await?;
        Ok(source)
    }

    /// Wraps the next [`Source::read`] in a cancel-safe future.
    pub(super) fn reading(mut source: Source) -> PendingRead<Source, ()> {
        PendingRead::new(async move {
            let read = source.read().await;
            (source, read)
        })
    }

    /// Waits for more rows or for the end of the scan.
    async fn read(&mut self) -> Result<(), Error> {
        let outcome = self.receive().await;
        self.resume(outcome).await
    }

    /// Sends the scan request and handles the first reply.
    async fn send(&mut self) -> Result<Result<(), Interruption>, Error> {
        let request = &self.request;
        let response =
            self.client.send(FrameKind::Scan, request.destination(), &request.wire()).await?;
        self.replies = response.rest;
        Ok(self.on_response(response.first))
    }

    /// Waits for the next reply.
    async fn receive(&mut self) -> Result<(), Interruption> {
        let Some(replies) = &mut self.replies else {
            return Err(interrupted("an earlier read failed"));
        };
        match timeout(self.client.timeout, replies.next()).await {
            Ok(Ok(Some(response))) => self.on_response(response),
            Ok(Ok(None)) => Err(interrupted("the response was truncated")),
            Ok(Err(failure)) => Err(interrupted(&failure.to_string())),
            Err(_) => Err(interrupted("timed out waiting for more rows")),
        }
    }

    fn on_response(&mut self, response: Response) -> Result<(), Interruption> {
        match response {
            Response::ScanBegins { revision } => self.revision = Some(revision),
            Response::Rows(rows) => {
                self.received += rows.len() as u64;
                self.empty_resumes = 0;
                self.last = rows.last().map(|row| row.key.clone()).or(self.last.take());
                self.rows.extend(rows);
            }
            Response::ScanEnd(end) => {
                // The node's count covers only the rows sent on this stream.
                let counted = self.request.mode == ScanMode::Count;
                let rows = if counted { end.rows } else { self.received };
                self.end = Some(ScanEnd { rows, ..end });
            }
            Response::Refused(refusal) => {
                return Err(Error::from_refusal(&refusal).map_or_else(
                    || interrupted("the node aborted the scan under load"),
                    Interruption::Final,
                ));
            }
            _ => {
                let node_id = self.replies.take().map_or(0, |replies| replies.node_id);
                let what = "expected the rows of a scan".into();
                return Err(Interruption::Final(Error::Protocol { node_id, what }));
            }
        }
        Ok(())
    }

    /// Resumes the scan after its last row if the stream ended prematurely.
    async fn resume(&mut self, mut outcome: Result<(), Interruption>) -> Result<(), Error> {
        loop {
            let reason = match outcome {
                Ok(()) => return Ok(()),
                Err(Interruption::Final(error)) => return Err(error),
                Err(Interruption::Broken(reason)) => reason,
            };
            self.replies = None;
            // Without a known revision, a resumed scan would read a different state of the store.
            let Some(revision) = self.revision.filter(|_| self.empty_resumes < EMPTY_RESUMES_MAX)
            else {
                return Err(broken(&reason));
            };
            self.empty_resumes += 1;
            if !self.narrow(revision) {
                self.end = Some(ScanEnd { rows: self.received, revision, more: false });
                return Ok(());
            }
            outcome = self.send().await?;
        }
    }

    /// Narrows the request to the remaining rows. Returns false if none can remain.
    fn narrow(&mut self, revision: u64) -> bool {
        let request = &mut self.request;
        request.revision = Some(revision);
        let Some(last) = self.last.take() else { return true };
        request.limit = self.limit.saturating_sub(self.received);
        if request.reverse {
            request.to = Some(last.to_vec());
            return true;
        }
        let next = key_after(&last);
        request.from = next.clone().unwrap_or_default();
        next.is_some()
    }
}

fn interrupted(reason: &str) -> Interruption {
    Interruption::Broken(reason.into())
}

/// The maximum number of consecutive resumes that yield no row before the scan fails.
const EMPTY_RESUMES_MAX: u32 = 3;
