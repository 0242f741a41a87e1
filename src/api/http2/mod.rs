//! An HTTP/2 server (RFC 9113), optimized for large numbers of small requests.
//!
//! [`serve`] takes a connection's stream, its [`Quota`] and a request handler. A request body is an
//! [`Incoming`]. Stream priorities, which clients have abandoned, and server push are not
//! supported.
//!
//! # Why not `h2`
//!
//! - **The cost per request.** `h2` queues each frame of a response under a lock for the whole
//!   connection, and its connection task encodes it later. Here the request's task appends its
//!   frames to the output buffer, and one write sends the responses of many requests.
//! - **The memory budget.** `h2` owns its header tables, its queues of received data and its send
//!   buffers, and limits them only per stream or per connection. Here each of them is charged to
//!   the node's budget, and the windows of all connections open only as that budget allows.
//!
//! # Structure
//!
//! `connection` reads from the socket, and `dispatch` processes each frame. `hpack` and
//! `header_block` decode the request headers, and `incoming` receives the bodies, within the limits
//! of `uploads`. Each request runs in a task, in which `reply` appends the response to the shared
//! output buffer in `streams`, or waits in `blocked`. The connection sends that buffer in batches.
//!
//! # Invariants
//!
//! - Streams, headers, request bodies and output are charged to the connection's `account`.
//! - The server stops reading from a client that does not read, so pending output is bounded.
//! - A request's task is dropped when the client resets the stream or disconnects.
//! - An error that concerns one request resets only its stream, and only once.

mod account;
mod blocked;
mod connection;
mod dispatch;
mod frame;
mod fuzz;
mod header_block;
mod hpack;
mod huffman;
mod incoming;
mod keep_alive;
mod limits;
#[cfg(test)]
mod model;
mod reply;
mod streams;
#[cfg(test)]
mod tests;
mod uploads;

pub(super) use account::Quota;
pub(super) use account::STREAM_BYTES;
pub(super) use connection::{PREFACE, serve};
pub(super) use fuzz::read_frames;
pub(super) use incoming::Incoming;
pub(super) use reply::LongLived;
pub(super) use uploads::OVERDRAFT_PERCENT;
