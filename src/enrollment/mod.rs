//! Enrollment: a machine without a certificate obtains one in exchange for a join token.
//!
//! [`Issuer`] is the server side, which generates tokens and issues certificates through `pki`.
//! [`enroll`] is the client side. The joining machine uses the token to authenticate the node
//! before it sends anything, and its private key never leaves the machine. A node uses
//! [`enroll_node`], which lets it check that it can join before it redeems the token.
//!
//! The TCP listener is in `api`, the tracking of used tokens in `server::clients`, and the
//! membership change in `server::members`.

mod dial;
mod issuer;
mod message;
mod node_join;

pub use dial::{NodeReply, cluster_name, enroll, enroll_node};
pub use issuer::{Issuer, check_clock, check_node_name, name_for};
pub use message::{ALPN, EnrollResponse, Request, Response, channel_binding, receive, send};
pub use node_join::{JoinPlan, Listeners, NODE_ALPN, NodeRequest, NodeResponse, Step};
