//! The wire protocol: frames, messages and their limits.
//!
//! - [`frame`]: `u32 len | u8 kind | u8 flags | u64 request_id | body`, little-endian, on every
//!   stream.
//! - [`command`]: replicated commands. A log entry is an owner followed by the exact bytes of a
//!   client's `Write` frame, and by its time and [`author`].
//! - [`txn`]: transactions; [`lease`]: leases; [`range`]: key ranges; [`select`]: range reads;
//!   [`users`]: users and roles; [`queue`]: the key layout of locks and elections.
//! - [`client`]: requests and replies between clients and nodes; [`status`]: the status reply;
//!   [`inspect`]: requests to one specific node.
//! - [`peer`]: messages between nodes; [`report`]: data for their status pages.
//! - [`usage`]: the load and the data by client and by prefix.
//! - [`backup`]: the backup schedule and its progress; [`audit`]: audit records.
//! - [`level`]: feature levels, which gate new commands until all members support them.
//! - [`address`]: `HOST:PORT` validation.
//! - [`closing`]: connection close codes.
//! - [`limits`]: every limit of the protocol.
//! - [`handshake`]: protocol version negotiation.
//! - `etcd`: etcd's protobuf messages, to which the following rules do not apply.
//!
//! Decoders never panic: any input yields a value or [`Malformed`], trailing bytes are an error,
//! and no unchecked length causes an allocation. Postcard is not self-describing, so a released
//! struct never gains a field; `internals/protocol.md` explains how to extend the protocol instead.
//! `tests/golden` contains the released encoding of every message.

#![warn(missing_docs)]

pub mod address;
pub mod audit;
pub mod author;
pub mod backup;
pub mod certificate_use;
pub mod certificates;
pub mod client;
pub mod closing;
pub mod command;
pub mod compression;
#[cfg(feature = "storage")]
pub mod etcd;
pub mod etcd_ids;
pub mod frame;
pub mod handshake;
pub mod inspect;
#[cfg(feature = "server")]
pub(crate) mod json;
pub mod lease;
pub mod level;
pub mod limits;
pub mod migration;
pub mod mode;
pub mod peer;
pub mod queue;
pub mod range;
pub mod report;
pub mod restore;
pub mod revision_clock;
pub mod select;
pub mod size;
pub mod standby;
pub mod status;
#[cfg(test)]
mod tests;
pub mod txn;
pub mod usage;
pub mod users;

use std::convert::Infallible;

use serde::de::value::{Error, U32Deserializer};
use serde::de::{DeserializeOwned, IntoDeserializer};
use serde::{Deserialize, Serialize};

/// ALPN ID of the peer port. It identifies the format of the hello message, which never changes.
pub const PEER_ALPN: &[u8] = b"quicraft-peer/1";
/// ALPN ID of the native client port. Like [`PEER_ALPN`], it never changes.
pub const CLIENT_ALPN: &[u8] = b"quicraft-client/1";
/// ALPN ID that marks the HTTPS request with which a starting member checks a peer URL for etcd.
pub const PROBE_ALPN: &[u8] = b"quicraft-probe";
/// The path on the etcd port at which HTTP/1.1 is upgraded to the native protocol.
pub const UPGRADE_PATH: &str = "/quicraft/native";
/// The `Upgrade` header of a request for [`UPGRADE_PATH`].
pub const UPGRADE_PROTOCOL: &str = "quicraft";

/// Stream error code: the client has not read its replies for too long.
pub const STREAM_REPLIES_UNREAD: u32 = 5;
/// Stream error code: a partially received frame was not completed in time.
pub const STREAM_PARTIAL_FRAME: u32 = 6;

/// Input that is not a valid message. The string says what was expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed {0}")]
pub struct Malformed(pub &'static str);

/// Appends the postcard encoding of `value` to `buffer`.
pub fn encode<T: Serialize>(value: &T, buffer: &mut Vec<u8>) {
    postcard::serialize_with_flavor(value, Appender(buffer))
        .expect("serializing these types into a Vec cannot fail");
}

/// Appends whole slices, which `postcard::to_extend` would copy byte by byte.
struct Appender<'a>(&'a mut Vec<u8>);

/// Spare capacity for the fields that follow a slice. Without it, the first byte after a large
/// value would double the buffer, and copy that value again.
const TRAILER_BYTES: usize = 64;

impl postcard::ser_flavors::Flavor for Appender<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        if bytes.len() > self.0.capacity() {
            self.0.reserve(bytes.len() + TRAILER_BYTES);
        }
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

/// Decodes one value that occupies all of `bytes`.
///
/// # Errors
/// [`Malformed`] if the bytes are not a valid `T`, or if there are trailing bytes.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8], what: &'static str) -> Result<T, Malformed> {
    postcard::from_bytes_exact(bytes).map_err(|_| Malformed(what))
}

/// The variant with this zero-based index in a fieldless enum.
#[inline]
pub fn variant<T: DeserializeOwned>(index: u32) -> Option<T> {
    let index: U32Deserializer<Error> = index.into_deserializer();
    T::deserialize(index).ok()
}
