//! Enrollment: a machine without a certificate obtains one in exchange for a join token.
//!
//! [`Issuer`] is the server side, which generates tokens and issues certificates through `pki`.
//! [`enroll`] is the client side. The joining machine uses the token to authenticate the node
//! before it sends anything, and its private key never leaves the machine.
//!
//! The TCP listener is in `api`, the tracking of used tokens in `server::clients`, and the
//! membership change in `server::members`.

mod dial;
mod issuer;
mod message;

pub use dial::enroll;
pub use issuer::{Issuer, check_clock, name_for};
pub use message::{ALPN, EnrollResponse, Request, Response, channel_binding, receive, send};
