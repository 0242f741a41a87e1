//! The messages with which a node checks that it can join before it redeems its token.
//!
//! They have their own ALPN name.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::message::{EnrollResponse, Request};

/// The ALPN name of this protocol.
pub const NODE_ALPN: &[u8] = b"quicraft-join/2";

/// The request of a machine that wants to join as a node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRequest {
    pub request: Request,
    /// Whether the node may replace the member with its name.
    pub rejoins: bool,
    /// The node's `host:port` for other nodes.
    pub peer_address: String,
    /// The node's `host:port` for clients.
    pub client_address: String,
    pub step: Step,
}

/// What a [`NodeRequest`] does once its token, name and addresses have been validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Nothing. A node that already has a certificate asks whether its token is a new one.
    Query,
    /// Sends a nonce to the node's peer address.
    Check { nonce: u64 },
    /// Uses up the token and issues the certificate. Only this step changes anything.
    Redeem,
}

/// The response to a [`NodeRequest`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeResponse {
    /// The response to [`Step::Query`] and [`Step::Check`].
    Plan(JoinPlan),
    /// The response to [`Step::Redeem`].
    Enrolled(EnrollResponse),
    /// The request was rejected, with a message for the operator.
    Refused(String),
    /// Like `Refused`, for a valid token and the name of a removed member.
    Removed(String),
}

/// What a node needs to know before it redeems its token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinPlan {
    /// The name that the node gets, unless another node claims it first.
    pub name: String,
    /// The name and peer address of each running member.
    pub peers: Vec<(String, String)>,
    /// Why the nonce could not be sent, if that failed.
    pub send_error: Option<String>,
    pub listeners: Listeners,
}

/// The optional listeners of the responding node, which the joining node adopts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listeners {
    pub etcd: Option<SocketAddr>,
    /// The value of `etcd_tls`.
    pub etcd_tls: String,
    pub etcd_insecure: bool,
    pub http: Option<SocketAddr>,
    pub http_tls: bool,
}
