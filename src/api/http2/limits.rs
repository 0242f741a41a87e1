//! Resource limits and timeouts of an HTTP/2 connection.

use std::time::Duration;

/// The maximum number of open streams, including those with a blocked response: otherwise the error
/// responses to a client that never reads would exhaust memory. It exceeds the watch limit per
/// principal, so a client with one stream per watch hits that limit first and can still make calls.
pub(super) const STREAMS_MAX: usize = 20_480;
/// The maximum size of a request's header list.
pub(super) const HEADER_BYTES_MAX: usize = 64 << 10;
/// The receive window of a stream: request bytes that may arrive before they are read.
pub(super) const STREAM_WINDOW_BYTES: usize = 1 << 20;
/// The receive window of the connection, shared by all its streams.
pub(super) const WINDOW_BYTES: usize = 8 << 20;
/// The protocol's initial window, which applies until the client has read the server's settings.
pub(super) const DEFAULT_WINDOW_BYTES: usize = (64 << 10) - 1;
/// The size of the output buffer. When it is full, responses wait in their tasks.
pub(super) const OUT_BYTES_MAX: usize = 64 << 10;
/// Writes below this size (one TLS record) are deferred until the other ready tasks have run.
pub(super) const BURST_BYTES_MAX: usize = 16 << 10;
/// The maximum number of tasks per connection, including cancelled ones that have yet to exit.
pub(super) const TASKS_MAX: usize = 4 * STREAMS_MAX;
/// The maximum number of bytes per read from the socket.
pub(super) const READ_BYTES: usize = 16 << 10;
/// How long a client may be idle before it is sent a keep-alive PING.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(60);
/// How long a client may take to acknowledge a PING. The PING queues behind responses in flight,
/// which can be several megabytes for a client with large windows on a slow link.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a closing connection waits for its remaining data to be sent.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
