//! Requests used when a node joins a cluster.

use std::time::Duration;

use tokio::time::timeout;

use crate::client::connections::dial_error::Target;
use crate::client::connections::response::Response;
use crate::client::{Client, Error};
use crate::proto::client::ClusterFingerprint;
use crate::proto::frame::FrameKind;
use crate::proto::inspect::{Finding, Inspect, Pass};

impl Client {
    /// Has the leader dial the joining node; see [`Inspect::DialBack`]. Returns a finding for each
    /// of the node's addresses.
    ///
    /// # Errors
    /// As [`Client::current_members`]; [`Error::Invalid`] if the leader runs an older version.
    pub(crate) async fn dial_back(&self, request: &Inspect) -> Result<Vec<Finding>, Error> {
        // Ensures that the leader is known and connected, through an endpoint if necessary.
        self.current_members().await?;
        let kind = FrameKind::Inspect;
        let what = "a dial-back request";
        let findings = |response| match response {
            Response::Health(findings) => Some(findings),
            _ => None,
        };
        self.request(kind, Target::Leader, request, what, findings).await
    }

    /// Requests a join token. Returns it with the address at which it can be redeemed.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the node cannot issue certificates, [`Error::Unreachable`] if no node
    /// responds.
    pub(crate) async fn invite(&self, request: &Inspect) -> Result<Pass, Error> {
        Ok(self.request_token(request).await?.0)
    }

    /// Dials a member once at its advertised client address, and returns that address if the member
    /// responds.
    pub(crate) async fn reachable_address(&self, id: u64) -> Option<String> {
        let member = self.members().into_iter().find(|member| member.id == id)?;
        let linked = timeout(MEMBER_TIMEOUT, self.inner.routes.link_to_member(&member)).await;
        matches!(linked, Ok(Ok(_))).then_some(member.client_address)
    }

    /// The cluster identity reported by the nodes.
    pub(crate) fn cluster_mark(&self) -> ClusterFingerprint {
        self.inner.routes.mark()
    }
}

/// How long to wait for a member to respond. Allows for a heavily loaded machine.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
