//! Adjusts a connection's limit on concurrent streams: a fixed number for requests, plus one per
//! watch.
//!
//! quinn allocates state for every permitted stream, so the limit is raised only as needed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::quic::{CLIENT_STREAMS_MAX, Connection};

/// The concurrent stream limit of one connection.
#[derive(Default)]
pub(super) struct StreamLimits {
    /// The connection; `None` in tests without a network.
    connection: Option<Connection>,
    watches: AtomicU32,
    permitted: AtomicU32,
}

/// Counts a stream as a watch stream until dropped.
pub(super) struct StreamPermit {
    limits: Arc<StreamLimits>,
}

impl StreamLimits {
    pub(super) fn new(connection: Connection) -> Arc<StreamLimits> {
        let watches = AtomicU32::new(0);
        let permitted = AtomicU32::new(CLIENT_STREAMS_MAX);
        Arc::new(StreamLimits { connection: Some(connection), watches, permitted })
    }

    /// Counts a stream as a watch stream while the permit lives, and raises the connection's limit
    /// so that the watch does not reduce the streams available for requests.
    pub(super) fn take(self: &Arc<StreamLimits>) -> StreamPermit {
        let watches = self.watches.fetch_add(1, Ordering::Relaxed) + 1;
        let needed = watches + CLIENT_STREAMS_MAX;
        // quinn announces new stream credit only in batches of 1/8 of the limit, so always keep 25%
        // of headroom.
        if self.permitted.load(Ordering::Relaxed) < needed + needed / 4 {
            let permitted = needed + needed / 2;
            self.permitted.store(permitted, Ordering::Relaxed);
            if let Some(connection) = &self.connection {
                connection.set_max_concurrent_bi_streams(permitted.into());
            }
        }
        StreamPermit { limits: Arc::clone(self) }
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.limits.watches.fetch_sub(1, Ordering::Relaxed);
    }
}
