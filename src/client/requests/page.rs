//! Fetches the files and the data of the status page over the native protocol.

use bytes::Bytes;
use futures_core::Stream;
use futures_util::stream::try_unfold;

use crate::client::connections::dial_error::Target;
use crate::client::connections::response::Response;
use crate::client::{Client, Error, unexpected};
use crate::proto::frame::FrameKind;
use crate::proto::inspect::{PageHead, PageRequest};

impl Client {
    /// Sends the request to any node, and returns the head and the body of its response.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub(crate) async fn page(
        &self,
        request: &PageRequest,
    ) -> Result<(PageHead, impl Stream<Item = Result<Bytes, Error>> + use<>), Error> {
        let response = self.send(FrameKind::Page, Target::Any, request).await?;
        let (Response::PageHead(head), Some(rest)) = (response.first, response.rest) else {
            return Err(unexpected(response.node_id, WHAT));
        };
        let body = try_unfold(rest, |mut rest| async {
            match rest.next().await {
                Ok(Some(Response::PageChunk(chunk))) => Ok(Some((chunk, rest))),
                Ok(None) => Ok(None),
                Ok(Some(_)) | Err(_) => Err(unexpected(rest.node_id(), WHAT)),
            }
        });
        Ok((head, body))
    }
}

const WHAT: &str = "a page request";
