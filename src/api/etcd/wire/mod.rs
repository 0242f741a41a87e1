//! The byte and message layer of etcd connections. `counted_stream` counts bytes, `framing` decodes
//! gRPC requests, `responses` encodes responses, `rows` encodes rows from the store, and
//! `chunked` streams them. `open_requests` accounts for open requests, and `http1_upload` for
//! HTTP/1 request bodies. `charged_socket` accounts for the buffers of a connection.

pub(super) mod charged_socket;
pub(super) mod chunked;
pub(super) mod counted_stream;
pub(super) mod framing;
pub(super) mod http1_upload;
pub(super) mod open_requests;
pub(super) mod responses;
pub(super) mod rows;

/// The size of a gRPC frame header: a compression flag and a 32-bit length.
pub(crate) const HEADER_BYTES: usize = 5;
