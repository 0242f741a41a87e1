//! Lists the retained changes of a key range with their authors, for `quicraft history`.

use crate::client::connections::dial_error::Target;
use crate::client::connections::response::{Failure, Replies, Response};
use crate::client::{Change, Client, Error, Keys, Revision, unexpected};
use crate::proto::client::History;
use crate::proto::frame::FrameKind;

/// The replies to a history request. It does not resume on another node.
pub(crate) struct HistoryStream {
    first: Option<Response>,
    rest: Option<Replies>,
    node_id: u64,
}

/// One reply to a history request.
pub(crate) enum HistoryPage {
    /// The next changes, newest revision first. There may be none.
    Changes(Vec<Change>),
    /// The last reply; see [`HistoryEnd`](crate::proto::client::Reply::HistoryEnd).
    End { oldest: Revision, more: bool },
}

impl Client {
    /// Requests the newest `limit` changes to `keys`.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub(crate) async fn history(&self, keys: &Keys, limit: u64) -> Result<HistoryStream, Error> {
        let request = History { keys: keys.wire(), limit };
        let response = self.send(FrameKind::History, Target::Any, &request).await?;
        let node_id = response.node_id;
        Ok(HistoryStream { first: Some(response.first), rest: response.rest, node_id })
    }
}

impl HistoryStream {
    /// Returns the next reply. Must not be called after [`HistoryPage::End`].
    ///
    /// # Errors
    /// [`Error::ScanBroken`] if the node stops serving the request, or why it was rejected.
    pub(crate) async fn next(&mut self) -> Result<HistoryPage, Error> {
        let node_id = self.node_id;
        let lost = |reason: String| Error::ScanBroken { reason };
        let response = match (self.first.take(), &mut self.rest) {
            (None, Some(rest)) => rest.next().await,
            (first, _) => Ok(first),
        };
        match response {
            Ok(Some(Response::History(changes))) => Ok(HistoryPage::Changes(changes)),
            Ok(Some(Response::HistoryEnd { oldest, more })) => {
                Ok(HistoryPage::End { oldest, more })
            }
            Ok(Some(Response::Refused(refusal))) => Err(Error::from_refusal(&refusal)
                .unwrap_or_else(|| lost("the node cannot serve reads right now".to_owned()))),
            Ok(_) => Err(unexpected(node_id, "a history request")),
            Err(Failure::Lost(connection)) => Err(lost(connection.reason)),
            Err(Failure::Malformed(what)) => {
                Err(Error::Protocol { node_id, what: what.to_string() })
            }
        }
    }
}
