//! Streams server-sent events to a browser until it disconnects.
//!
//! At most one event is queued, so a slow browser applies backpressure to the sender.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::poll_fn;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use tokio::sync::mpsc::{Sender, channel};

use crate::api::http::response::{Body, full};

/// The sending half of an event stream.
pub(super) struct EventSender(Sender<Bytes>);

/// The browser has disconnected.
pub(super) struct Disconnected;

/// Creates a streaming response and the sender for its events.
pub(super) fn open() -> (EventSender, Response<Body>) {
    let (sender, mut receiver) = channel(1);
    let frames = poll_fn(move |context| receiver.poll_recv(context)).map(Frame::data).map(Ok);
    let response = full(StatusCode::OK, "text/event-stream", "");
    let mut response = response.map(|_| StreamBody::new(frames).boxed_unsync());
    // Disable buffering in reverse proxies.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    (EventSender(sender), response)
}

impl EventSender {
    /// Sends a JSON event. After reconnecting, the browser resumes after the last `id`.
    pub(super) async fn send(
        &self,
        name: &str,
        id: Option<u64>,
        json: &[u8],
    ) -> Result<(), Disconnected> {
        let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
        let head = format!("event: {name}\n{id}data: ");
        let event = [head.as_bytes(), json, b"\n\n"].concat();
        self.0.send(event.into()).await.map_err(|_| Disconnected)
    }

    /// Sends a keep-alive on an idle stream, optionally advancing the event `id`.
    pub(super) async fn keep_alive(&self, id: Option<u64>) -> Result<(), Disconnected> {
        let id = id.map_or_else(|| ":".to_owned(), |id| format!("id: {id}"));
        self.0.send((id + "\n\n").into()).await.map_err(|_| Disconnected)
    }

    /// Completes when the browser has disconnected.
    pub(super) async fn disconnected(&self) {
        self.0.closed().await;
    }
}
