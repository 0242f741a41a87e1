//! Takes a snapshot: a copy of the whole cluster, as it is at a moment after the request.
//!
//! **In and out:** the bytes of a snapshot file come out, in order, at the caller's pace.
//!
//! **Always:** all bytes come from one node and have one revision. If that node is lost on the way,
//! the transfer ends with [`Error::ScanBroken`], and the caller begins a new one.
//!
//! **Left out:** checking the bytes, which `quicraft snapshot save` does once it has them all.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use super::scan::broken;
use crate::client::Error;
use crate::client::connections::answer::Answer;
use crate::client::connections::replies::Replies;
use crate::client::connections::retry::Answered;
use crate::task::Boxed;

/// The bytes of a snapshot as they arrive. Dropping it stops the transfer.
#[derive(Debug)]
pub struct SnapshotStream {
    first: Option<Answer>,
    rest: Replies,
    begun: Option<(u64, u64)>,
    got: u64,
    patience: Duration,
}

impl SnapshotStream {
    pub(in crate::client) fn new(
        answered: Answered,
        patience: Duration,
    ) -> Result<SnapshotStream, Error> {
        let rest = answered.rest.ok_or_else(|| broken("it has no stream"))?;
        Ok(SnapshotStream { first: Some(answered.first), rest, begun: None, got: 0, patience })
    }

    /// Waits until the node has made the snapshot. Returns its log index and its length in bytes.
    ///
    /// # Errors
    /// As [`SnapshotStream::next`].
    pub async fn begin(&mut self) -> Result<(u64, u64), Error> {
        loop {
            if let Some(begun) = self.begun {
                return Ok(begun);
            }
            match self.answer().await? {
                Answer::SnapshotPending => {}
                Answer::SnapshotBegins { index, bytes } => self.begun = Some((index, bytes)),
                other => return Err(self.unexpected(&other)),
            }
        }
    }

    /// The next bytes; `None` at the end.
    ///
    /// # Errors
    /// [`Error::ScanBroken`] if the node is lost on the way, or sends nothing for the client's
    /// timeout.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let (_, bytes) = self.begin().await?;
        if self.got == bytes {
            return Ok(None);
        }
        match self.answer().await? {
            Answer::SnapshotChunk(chunk) if self.got + chunk.len() as u64 <= bytes => {
                self.got += chunk.len() as u64;
                Ok(Some(chunk))
            }
            other => Err(self.unexpected(&other)),
        }
    }

    fn answer(&mut self) -> Boxed<'_, Result<Answer, Error>> {
        Box::pin(async move {
            if let Some(first) = self.first.take() {
                return Ok(first);
            }
            match timeout(self.patience, self.rest.next()).await {
                Ok(Ok(Some(answer))) => Ok(answer),
                Ok(Ok(None)) => Err(broken("the snapshot is cut off")),
                Ok(Err(failure)) => Err(broken(&failure.to_string())),
                Err(_) => Err(broken("no more of the snapshot came in time")),
            }
        })
    }

    fn unexpected(&self, answer: &Answer) -> Error {
        match answer {
            Answer::Refused(refusal) => Error::from_refusal(refusal)
                .unwrap_or_else(|| broken(&crate::client::data::error::refusal_text(refusal))),
            _ => Error::Protocol {
                node_id: self.rest.node_id,
                what: "no snapshot in answer to the request for one".into(),
            },
        }
    }
}
