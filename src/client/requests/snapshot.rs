//! Downloads a snapshot: a consistent copy of the cluster's data, taken after the request.

use std::time::Duration;

use bytes::Bytes;

use super::scan::broken;
use crate::client::Error;
use crate::client::connections::response::{Replies, Response};
use crate::client::connections::retry::NodeResponse;
use crate::task::Boxed;

/// A stream of the bytes of a snapshot file. Dropping it cancels the transfer.
///
/// All bytes come from one node and reflect one revision. If that node is lost mid-transfer, the
/// stream fails with [`Error::ScanBroken`] and the caller must start over.
///
/// The bytes are not verified. To verify the file, run `quicraft snapshot inspect`.
#[derive(Debug)]
pub struct SnapshotStream {
    first: Option<Response>,
    rest: Replies,
    header: Option<(u64, u64)>,
    received: u64,
    timeout: Duration,
}

impl SnapshotStream {
    pub(in crate::client) fn new(
        response: NodeResponse,
        timeout: Duration,
    ) -> Result<SnapshotStream, Error> {
        let rest = response.rest.ok_or_else(|| broken("the response has no stream"))?;
        Ok(SnapshotStream { first: Some(response.first), rest, header: None, received: 0, timeout })
    }

    /// Waits until the node has taken the snapshot. Returns its log index and its size in bytes.
    ///
    /// # Errors
    /// As [`SnapshotStream::next`].
    pub async fn header(&mut self) -> Result<(u64, u64), Error> {
        loop {
            if let Some(header) = self.header {
                return Ok(header);
            }
            match self.next_response().await? {
                Response::SnapshotPending => {}
                Response::SnapshotStart { index, bytes } => self.header = Some((index, bytes)),
                other => return Err(self.unexpected(&other)),
            }
        }
    }

    /// Returns the next chunk, or `None` at the end. See the example of
    /// [`Client::snapshot`](crate::client::Client::snapshot).
    ///
    /// # Errors
    /// [`Error::ScanBroken`] if the node is lost mid-transfer, or sends nothing within the client's
    /// timeout.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let (_, bytes) = self.header().await?;
        if self.received == bytes {
            return Ok(None);
        }
        match self.next_response().await? {
            Response::SnapshotChunk(chunk) if self.received + chunk.len() as u64 <= bytes => {
                self.received += chunk.len() as u64;
                Ok(Some(chunk))
            }
            other => Err(self.unexpected(&other)),
        }
    }

    fn next_response(&mut self) -> Boxed<'_, Result<Response, Error>> {
        Box::pin(async move {
            if let Some(first) = self.first.take() {
                return Ok(first);
            }
            match self.rest.next_within(self.timeout).await {
                Ok(Ok(Some(response))) => Ok(response),
                Ok(Ok(None)) => Err(broken("the snapshot was truncated")),
                Ok(Err(failure)) => Err(broken(&failure.to_string())),
                Err(_) => Err(broken("timed out waiting for the rest of the snapshot")),
            }
        })
    }

    fn unexpected(&self, response: &Response) -> Error {
        match response {
            Response::Refused(refusal) => Error::from_refusal(refusal)
                .unwrap_or_else(|| broken(&crate::client::data::error::refusal_text(refusal))),
            _ => {
                Error::Protocol { node_id: self.rest.node_id(), what: "expected a snapshot".into() }
            }
        }
    }
}
