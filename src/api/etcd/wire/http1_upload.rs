//! Accounts for the request bodies of HTTP/1 connections, which have no flow control.
//!
//! A body counts against its principal's limit on partial requests until the handler has responded.
//! While that limit is reached, a long body is not read, so TCP holds the client back. One upload
//! at a time continues with the meter's overdraft permit.

use std::fmt::Display;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::OwnedSemaphorePermit;

use super::open_requests::RequestBody;
use crate::api::http2::OVERDRAFT_PERCENT;
use crate::lock::Mutex;
use crate::quic::Meter;
use crate::task::Boxed;

/// The memory of one request body, which is released on drop.
pub(crate) struct UploadCharge {
    meter: Arc<Meter>,
    /// The bytes received, and the overdraft permit if the upload holds it.
    state: Mutex<(usize, Option<OwnedSemaphorePermit>)>,
}

/// A request body whose data is added to an [`UploadCharge`].
pub(crate) struct Http1Upload<B> {
    body: B,
    charge: Arc<UploadCharge>,
    capacity: Option<Boxed<'static, Option<OwnedSemaphorePermit>>>,
}

impl UploadCharge {
    pub(crate) fn new(meter: Arc<Meter>) -> Arc<UploadCharge> {
        Arc::new(UploadCharge { meter, state: Mutex::default() })
    }
}

impl Drop for UploadCharge {
    fn drop(&mut self) {
        self.meter.remove(self.state.lock().0);
    }
}

impl<B> Http1Upload<B> {
    pub(crate) fn new(body: B, charge: &Arc<UploadCharge>) -> Http1Upload<B> {
        Http1Upload { body, charge: Arc::clone(charge), capacity: None }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Http1Upload<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Http1Upload { body, charge, capacity } = self.get_mut();
        let (bytes, overdraft) = &mut *charge.state.lock();
        let may_wait = *bytes >= SHORT_BYTES && overdraft.is_none() && !body.is_end_stream();
        if capacity.is_none() && may_wait && charge.meter.is_full() {
            let meter = Arc::clone(&charge.meter);
            *capacity = Some(Box::pin(async move { meter.capacity_or_overdraft().await }));
        }
        if let Some(waiting) = capacity {
            *overdraft = ready!(waiting.as_mut().poll(context));
            *capacity = None;
        }
        let frame = ready!(Pin::new(body).poll_frame(context));
        if let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            charge.meter.add(data.len());
            *bytes += data.len();
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<B: Body<Data = Bytes, Error: Display> + Unpin> RequestBody for Http1Upload<B> {
    fn is_awaited(&self) -> bool {
        self.capacity.is_none()
    }
}

impl<B> Drop for Http1Upload<B> {
    fn drop(&mut self) {
        if !self.charge.meter.has_reached(OVERDRAFT_PERCENT) {
            self.charge.state.lock().1 = None;
        }
    }
}

/// A shorter body never waits: the limit on connections bounds the total.
const SHORT_BYTES: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use http_body_util::BodyExt;
    use tokio::time::timeout;

    use super::*;

    /// A body that consists of this many chunks of [`SHORT_BYTES`].
    struct Chunks(usize);

    impl Body for Chunks {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            let Some(rest) = self.0.checked_sub(1) else { return Poll::Ready(None) };
            self.0 = rest;
            Poll::Ready(Some(Ok(Frame::data(vec![0; SHORT_BYTES].into()))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_one_upload_continues_while_the_meter_is_full() {
        let meter = Meter::new(4 * SHORT_BYTES);
        let [first, second] = [(); 2].map(|()| UploadCharge::new(Arc::clone(&meter)));
        Http1Upload::new(Chunks(10), &first).collect().await.unwrap();
        let mut waiting = std::pin::pin!(Http1Upload::new(Chunks(10), &second).collect());
        assert!(timeout(Duration::from_secs(1), &mut waiting).await.is_err());
        assert_eq!(meter.bytes(), 11 * SHORT_BYTES);
        drop(first);
        assert_eq!(waiting.await.unwrap().to_bytes().len(), 10 * SHORT_BYTES);
        drop(second);
    }
}
