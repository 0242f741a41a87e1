//! Fetches the rows of a scan, and resumes on another node after a failure.

use std::collections::VecDeque;

use bytes::Bytes;
use tokio::time::timeout;

use super::{ScanEnd, ScanRequest, broken, key_after};
use crate::client::connections::answer::Answer;
use crate::client::connections::replies::Replies;
use crate::client::requests::reading::Reading;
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
    in_vain: u32,
    pub(super) end: Option<ScanEnd>,
}

/// Why a reply stream stopped yielding rows.
enum Halt {
    /// The scan can be resumed on a new stream.
    Broken(String),
    /// The scan has failed permanently.
    Final(Error),
}

impl Source {
    /// Starts the scan and waits for its first reply.
    pub(super) async fn begin(client: Client, request: ScanRequest) -> Result<Source, Error> {
        let mut source = Source {
            client,
            limit: request.limit,
            request,
            replies: None,
            revision: None,
            rows: VecDeque::new(),
            last: None,
            received: 0,
            in_vain: 0,
            end: None,
        };
        let heard = source.ask().await?;
        source.go_on(heard).await?;
        Ok(source)
    }

    /// Wraps the next [`Source::read`] in a cancel-safe future.
    pub(super) fn reading(mut source: Source) -> Reading<Source, ()> {
        Reading::new(async move {
            let read = source.read().await;
            (source, read)
        })
    }

    /// Waits for more rows or for the end of the scan.
    async fn read(&mut self) -> Result<(), Error> {
        let heard = self.listen().await;
        self.go_on(heard).await
    }

    /// Sends the scan request and handles the first reply.
    async fn ask(&mut self) -> Result<Result<(), Halt>, Error> {
        let asked = &self.request;
        let answered = self.client.ask(FrameKind::Scan, asked.destination(), &asked.wire()).await?;
        self.replies = answered.rest;
        Ok(self.take_in(answered.first))
    }

    /// Waits for the next reply.
    async fn listen(&mut self) -> Result<(), Halt> {
        let Some(replies) = &mut self.replies else { return Err(halt("an earlier read failed")) };
        match timeout(self.client.timeout, replies.next()).await {
            Ok(Ok(Some(answer))) => self.take_in(answer),
            Ok(Ok(None)) => Err(halt("the response was truncated")),
            Ok(Err(failure)) => Err(halt(&failure.to_string())),
            Err(_) => Err(halt("timed out waiting for more rows")),
        }
    }

    fn take_in(&mut self, answer: Answer) -> Result<(), Halt> {
        match answer {
            Answer::ScanBegins { revision } => self.revision = Some(revision),
            Answer::Rows(rows) => {
                self.received += rows.len() as u64;
                self.in_vain = 0;
                self.last = rows.last().map(|row| row.key.clone()).or(self.last.take());
                self.rows.extend(rows);
            }
            Answer::ScanEnd(end) => {
                // The node's count covers only the rows sent on this stream.
                let counted = self.request.mode == ScanMode::Count;
                let rows = if counted { end.rows } else { self.received };
                self.end = Some(ScanEnd { rows, ..end });
            }
            Answer::Refused(refusal) => {
                return Err(Error::from_refusal(&refusal)
                    .map_or_else(|| halt("the node aborted the scan under load"), Halt::Final));
            }
            _ => {
                let node_id = self.replies.take().map_or(0, |replies| replies.node_id);
                let what = "expected the rows of a scan".into();
                return Err(Halt::Final(Error::Protocol { node_id, what }));
            }
        }
        Ok(())
    }

    /// Resumes the scan after its last row if the stream ended prematurely.
    async fn go_on(&mut self, mut heard: Result<(), Halt>) -> Result<(), Error> {
        loop {
            let reason = match heard {
                Ok(()) => return Ok(()),
                Err(Halt::Final(error)) => return Err(error),
                Err(Halt::Broken(reason)) => reason,
            };
            self.replies = None;
            // Without a known revision, a resumed scan would read a different state of the store.
            let Some(revision) = self.revision.filter(|_| self.in_vain < IN_VAIN_MAX) else {
                return Err(broken(&reason));
            };
            self.in_vain += 1;
            if !self.narrow(revision) {
                self.end = Some(ScanEnd { rows: self.received, revision, more: false });
                return Ok(());
            }
            heard = self.ask().await?;
        }
    }

    /// Narrows the request to the remaining rows. Returns false if none can remain.
    fn narrow(&mut self, revision: u64) -> bool {
        let asked = &mut self.request;
        asked.revision = Some(revision);
        let Some(last) = self.last.take() else { return true };
        asked.limit = self.limit.saturating_sub(self.received);
        if asked.reverse {
            asked.to = Some(last.to_vec());
            return true;
        }
        let next = key_after(&last);
        asked.from = next.clone().unwrap_or_default();
        next.is_some()
    }
}

fn halt(reason: &str) -> Halt {
    Halt::Broken(reason.into())
}

/// The maximum number of consecutive resumes that yield no row before the scan fails.
const IN_VAIN_MAX: u32 = 3;
