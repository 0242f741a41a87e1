//! Sends keep-alives in QUIC datagrams (RFC 9221), so that they wait behind no other traffic.
//!
//! A stream would not be enough: all streams share the connection's flow-control window, which the
//! application's own requests can fill. Datagrams are not retransmitted, so a keep-alive is
//! repeated under the same request ID, and the reply to any copy completes it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use super::{ConnectionLost, Encode, Link, Purpose};
use crate::proto::frame::{Frame, FrameKind, encode_frame};

/// The delay before the first repetition, in addition to two round trips. It then doubles.
const REPEAT_DELAY_MIN: Duration = Duration::from_millis(100);
const REPEAT_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long a keep-alive waits for others before it is sent like any other request. Many leases on
/// a long path need more pending requests than the datagram buffers hold.
const PERMIT_TIMEOUT: Duration = Duration::from_millis(250);

impl Link {
    /// Sends a keep-alive and waits for its reply.
    pub(in crate::client) async fn keep_alive(
        &self,
        encode: Encode<'_>,
    ) -> Result<Frame, ConnectionLost> {
        let (kind, purpose) = (FrameKind::Lease, Purpose::Retried);
        let Ok(permit) = timeout(PERMIT_TIMEOUT, self.keep_alive_permits.acquire()).await else {
            return self.call(kind, encode, 0, purpose, &mut false).await;
        };
        let _permit = permit.map_err(|_| self.lost())?;
        if self.is_previous_release() {
            return self.exchange(&self.first_queue, kind, encode, purpose, &mut false).await;
        }

        let mut request = self.register(purpose)?;
        let mut datagram = Vec::new();
        encode_frame(&mut datagram, kind, request.id, encode);
        let datagram = Bytes::from(datagram);
        let mut delay = REPEAT_DELAY_MIN;
        loop {
            self.connection.send_datagram(datagram.clone()).map_err(|_| self.lost())?;
            let round_trips = REPEAT_DELAY_MAX.min(2 * self.rtt());
            if let Ok(reply) = timeout(delay + round_trips, request.reply()).await {
                return reply;
            }
            delay = REPEAT_DELAY_MAX.min(2 * delay);
        }
    }
}

/// Dispatches the replies to keep-alives until the connection closes.
pub(super) async fn receive(link: Arc<Link>) {
    while let Ok(datagram) = link.connection.read_datagram().await {
        match Frame::from_datagram(&datagram) {
            Ok(frame) => link.dispatch([frame]),
            Err(malformed) => link.close(&malformed.to_string()),
        }
    }
}
