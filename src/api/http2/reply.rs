//! Sends the response to a request.

use std::error::Error;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use http::Response;
use http::header::CONTENT_LENGTH;
use hyper::body::Body;

use super::header_block;
use super::streams::{StreamClosed, Streams};

/// An extension for a response that may never end. A graceful shutdown does not wait for it.
#[derive(Clone, Copy)]
pub(in crate::api) struct LongLived;

/// The sending side of a stream, owned by the request's task. If the task ends without a complete
/// response, dropping the responder resets the stream and releases the task's memory charge.
pub(super) struct Responder {
    streams: Arc<Streams>,
    id: u64,
    is_finished: bool,
}

impl Responder {
    pub(super) fn new(streams: Arc<Streams>, id: u64) -> Responder {
        Responder { streams, id, is_finished: false }
    }

    /// Sends a response as flow control allows. The response to a `HEAD` request has no body.
    ///
    /// # Errors
    /// If the client has reset the stream or disconnected.
    pub(super) async fn send<B>(
        &mut self,
        response: Response<B>,
        is_head: bool,
    ) -> Result<(), StreamClosed>
    where
        B: Body<Error: Into<Box<dyn Error + Send + Sync>>>,
    {
        let mut is_finished = is_head || response.body().is_end_stream();
        let mut body = pin!(self.send_headers(response, is_finished)?);
        while !is_finished {
            let data = match poll_fn(|context| body.as_mut().poll_frame(context)).await {
                None => {
                    self.send_data(Bytes::new(), true).await?;
                    break;
                }
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => data,
                    Err(frame) => {
                        let trailers = frame.into_trailers().unwrap_or_default();
                        let write = |out: &mut _| header_block::fields(out, &trailers);
                        self.streams.lock().send_headers(self.id, true, write)?;
                        break;
                    }
                },
                Some(Err(error)) => {
                    tracing::debug!("a response body failed: {}", error.into());
                    return Ok(());
                }
            };
            is_finished = body.is_end_stream();
            self.send_data(data, is_finished).await?;
        }
        self.is_finished = true;
        Ok(())
    }

    /// Sends the headers of a response, and returns its body.
    fn send_headers<B: Body>(
        &self,
        response: Response<B>,
        is_last: bool,
    ) -> Result<B, StreamClosed> {
        let (mut parts, body) = response.into_parts();
        if let Some(bytes) = body.size_hint().exact().filter(|bytes| *bytes > 0) {
            parts.headers.insert(CONTENT_LENGTH, bytes.into());
        }
        let write = |out: &mut _| header_block::write(out, parts.status, &parts.headers);
        let mut streams = self.streams.lock();
        streams.send_headers(self.id, is_last, write)?;
        if parts.extensions.get::<LongLived>().is_some() {
            streams.mark_long_lived(self.id);
        }
        Ok(body)
    }

    async fn send_data(&self, mut data: impl Buf, is_last: bool) -> Result<(), StreamClosed> {
        let mut is_sent = !data.has_remaining() && !is_last;
        while !is_sent {
            poll_fn(|context| self.streams.lock().poll_send(self.id, &mut data, is_last, context))
                .await?;
            is_sent = !data.has_remaining();
        }
        Ok(())
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if !self.is_finished {
            self.streams.lock().on_task_failed(self.id);
        }
    }
}
