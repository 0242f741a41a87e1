//! An HTTP/2 server (RFC 9113), optimized for large numbers of small requests.
//!
//! [`serve`] takes a connection's stream and a request handler. A request body is an [`Incoming`].
//! Stream priorities, which clients have abandoned, and server push are not supported.
//!
//! `connection` reads from the socket, and `dispatch` processes each frame. `hpack` and
//! `header_block` decode the request headers. Each request runs in a task, in which `reply` appends
//! the response to the shared output buffer in `streams`. The connection sends that buffer in
//! batches.
//!
//! # Invariants
//!
//! - The server stops reading from a client that does not read, so pending output is bounded.
//! - A request's task is dropped when the client resets the stream or disconnects.

mod connection;
mod dispatch;
mod frame;
mod header_block;
mod hpack;
mod huffman;
mod limits;
mod reply;
mod streams;
#[cfg(test)]
mod tests;

pub(super) use connection::{PREFACE, serve};
pub(super) use streams::Incoming;
