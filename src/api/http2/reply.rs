//! Sends the response to a request.

use std::error::Error;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use http::Response;
use http::header::CONTENT_LENGTH;
use hyper::body::Body;

use super::frame::{self, ErrorCode};
use super::header_block;
use super::streams::{StreamClosed, Streams};

/// Sends a response as flow control allows. The response to a `HEAD` request has no body.
///
/// # Errors
/// If the client has reset the stream or disconnected.
pub(super) async fn send<B>(
    streams: Arc<Streams>,
    id: u64,
    response: Response<B>,
    is_head: bool,
) -> Result<(), StreamClosed>
where
    B: Body<Error: Into<Box<dyn Error + Send + Sync>>>,
{
    let (mut parts, body) = response.into_parts();
    let mut body = pin!(body);
    if let Some(bytes) = body.size_hint().exact().filter(|bytes| *bytes > 0) {
        parts.headers.insert(CONTENT_LENGTH, bytes.into());
    }
    let mut is_finished = is_head || body.is_end_stream();
    let write = |out: &mut _| header_block::write(out, parts.status, &parts.headers);
    streams.lock().send_headers(id, is_finished, write)?;
    while !is_finished {
        match poll_fn(|context| body.as_mut().poll_frame(context)).await {
            None => return send_data(&streams, id, Bytes::new(), true).await,
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => {
                    is_finished = body.is_end_stream();
                    send_data(&streams, id, data, is_finished).await?;
                }
                Err(frame) => {
                    let trailers = frame.into_trailers().unwrap_or_default();
                    let write = |out: &mut _| header_block::fields(out, &trailers);
                    return streams.lock().send_headers(id, true, write);
                }
            },
            Some(Err(error)) => {
                tracing::debug!("a response body failed: {}", error.into());
                let mut streams = streams.lock();
                frame::reset(&mut streams.out, id as u32, ErrorCode::Internal);
                streams.cancel(id);
                return Ok(());
            }
        }
    }
    Ok(())
}

async fn send_data(
    streams: &Streams,
    id: u64,
    mut data: impl Buf,
    is_last: bool,
) -> Result<(), StreamClosed> {
    let mut is_sent = !data.has_remaining() && !is_last;
    while !is_sent {
        poll_fn(|context| streams.lock().poll_send(id, &mut data, is_last, context)).await?;
        is_sent = !data.has_remaining();
    }
    Ok(())
}
