//! Membership queries between nodes, both client and server side.
//!
//! A node without a leader may have missed members that were added after its log ends. It queries
//! the nodes that the operator specified, verifying each by the name in its certificate. It uses
//! their committed membership until its own log has caught up.

use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, SendStream};
use tokio::time::timeout;

use super::dialler::Common;
use super::streams::{self, framed};
use crate::node::Admission;
use crate::proto;
use crate::proto::closing::Closing;
use crate::proto::frame::FrameKind;
use crate::proto::peer::MEMBERS_BYTES_MAX;
use crate::quic::{self, PortKind};
use crate::raft::{MembershipAt, NodeId};
use crate::server::{Error, Service};

/// Queries a node for the membership, and passes the result to the event loop. Failures are logged
/// only at debug level.
pub(crate) async fn ask(common: Arc<Common>, name: String, addresses: Vec<String>) {
    match timeout(PATIENCE, ask_at(&common, &name, &addresses)).await {
        Ok(Some(members)) => take(&common.service, &name, members),
        Ok(None) | Err(_) => tracing::debug!("membership query to {name} failed"),
    }
}

async fn ask_at(common: &Common, name: &str, addresses: &[String]) -> Option<MembershipAt> {
    let (endpoint, credentials) = (&common.endpoint, common.service.credentials());
    let kind = PortKind::Peer;
    let dialled = quic::dial_anywhere(endpoint, addresses, name, &credentials, kind).await;
    let (connection, _) = dialled.ok()?;
    let asked = ask_on(&connection, common).await;
    connection.close(Closing::Done.into(), b"asked");
    asked
}

async fn ask_on(connection: &Connection, common: &Common) -> Option<MembershipAt> {
    let hello = framed(FrameKind::PeerHello, &common.hello(NodeId(0), None));
    let mut greeting = connection.open_uni().await.ok()?;
    greeting.write_all(&hello).await.ok()?;
    let question = framed(FrameKind::GetMembers, &());
    let answer = streams::ask(connection, &question, MEMBERS_BYTES_MAX).await.ok()?;
    if answer.kind != FrameKind::Members {
        return None;
    }
    let members: MembershipAt = proto::decode(&answer.body, "members").ok()?;
    members.membership.is_sane().then_some(members)
}

/// Stops this node if the membership shows it as removed or superseded, else queues the result.
fn take(service: &Service, name: &str, members: MembershipAt) {
    let admission = service.membership.admission.borrow().clone();
    let (own, data) = (admission.own(), admission.data());
    let membership = &members.membership;
    if membership.is_removed(own) {
        service.membership.ends(Error::Removed { by: name.to_owned() });
    } else if membership.data.get(&own).is_some_and(|acting| *acting != data) {
        service.membership.ends(Error::OtherData { by: name.to_owned() });
    } else {
        service.inbox.tell(|input| input.reported.push(members));
    }
}

/// Responds with the committed membership.
pub(crate) async fn receive(send: SendStream, admission: &Admission) {
    streams::answer(send, &framed(FrameKind::Members, admission.committed())).await;
}

/// Timeout for a membership query to one node.
const PATIENCE: Duration = Duration::from_secs(2);
