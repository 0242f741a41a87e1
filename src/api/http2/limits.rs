//! Fixed limits and timeouts of an HTTP/2 connection. `account` derives the limits that depend on
//! the node's memory.

use std::time::Duration;

/// The maximum size of a request's header list. A longer list gets status 431.
pub(super) const HEADER_BYTES_MAX: usize = 64 << 10;
/// The maximum size of an encoded header block. A longer block closes the connection, because HPACK
/// cannot skip it.
pub(super) const BLOCK_BYTES_MAX: usize = 4 * HEADER_BYTES_MAX;
/// The protocol's initial window, which applies until the client has read the server's settings.
pub(super) const DEFAULT_WINDOW_BYTES: usize = (64 << 10) - 1;
/// The size of the output buffer. When it is full, responses wait in their tasks.
pub(super) const OUT_BYTES_MAX: usize = 64 << 10;
/// The capacity that each output buffer keeps while there is nothing to send.
pub(super) const IDLE_BYTES_MAX: usize = 1 << 10;
/// Writes below this size (one TLS record) are deferred until the other ready tasks have run.
pub(super) const BURST_BYTES_MAX: usize = 16 << 10;
/// The maximum number of bytes per read from the socket.
pub(super) const READ_BYTES: usize = 16 << 10;
/// How long a closing connection waits for its remaining data to be sent.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a drained connection waits for the client to close its side.
pub(super) const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
