//! Membership queries between nodes, both client and server side.
//!
//! A node without a leader may have missed members that were added after its log ends. It queries
//! the nodes that the operator specified, verifying each by the name in its certificate. It uses
//! their committed membership until its own log has caught up.

use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, SendStream};
use tokio::time::timeout;

use super::dialler::LinkContext;
use super::streams::{self, framed};
use crate::node::Admission;
use crate::proto;
use crate::proto::closing::Closing;
use crate::proto::frame::FrameKind;
use crate::proto::peer::MEMBERS_BYTES_MAX;
use crate::raft::{MembershipAt, NodeId};
use crate::server::{Error, Service};

/// Queries a node for the membership, and passes the result to the event loop. Failures are logged
/// only at debug level.
pub(crate) async fn query(common: Arc<LinkContext>, name: String, addresses: Vec<String>) {
    match timeout(TIMEOUT, query_at(&common, &name, &addresses)).await {
        Ok(Some(members)) => apply(&common.service, &name, members),
        Ok(None) | Err(_) => tracing::debug!("membership query to {name} failed"),
    }
}

async fn query_at(common: &LinkContext, name: &str, addresses: &[String]) -> Option<MembershipAt> {
    let connection = common.dial(name, addresses).await.ok()?;
    let members = query_on(&connection, common).await;
    connection.close(Closing::Done.into(), b"asked");
    members
}

async fn query_on(connection: &Connection, common: &LinkContext) -> Option<MembershipAt> {
    let hello = framed(FrameKind::PeerHello, &common.hello(NodeId(0), None));
    let mut greeting = connection.open_uni().await.ok()?;
    greeting.write_all(&hello).await.ok()?;
    let request = framed(FrameKind::GetMembers, &());
    let response = streams::request(connection, &request, MEMBERS_BYTES_MAX).await.ok()?;
    if response.kind != FrameKind::Members {
        return None;
    }
    let members: MembershipAt = proto::decode(&response.body, "members").ok()?;
    members.membership.is_sane().then_some(members)
}

/// Queues a peer's membership response, or stops this node if it was removed or replaced.
fn apply(service: &Service, name: &str, members: MembershipAt) {
    let admission = service.membership.admission.borrow().clone();
    let own = admission.own();
    let data = admission.data();
    let membership = &members.membership;
    // A member of a former cluster may listen at the address of an unstarted member.
    let is_stray = admission.id_of(name).is_some_and(|id| admission.is_unstarted(id))
        && !admission.bindings().iter().any(|(id, it)| membership.data.get(id) == Some(it));
    if admission.is_bound() && (is_stray || admission.is_foreign(&membership.data)) {
        tracing::debug!("ignoring the members of {name}, which belongs to another cluster");
    } else if membership.is_removed(own) {
        service.membership.shut_down(Error::Removed { by: name.to_owned() });
    } else if membership.data.get(&own).is_some_and(|bound| *bound != data) {
        service.membership.shut_down(Error::Superseded { by: name.to_owned() });
    } else {
        service.inbox.update(|input| input.reported.push(members));
    }
}

/// Responds with the committed membership.
pub(crate) async fn receive(send: SendStream, admission: &Admission) {
    streams::respond(send, &framed(FrameKind::Members, admission.committed())).await;
}

/// Timeout for a membership query to one node.
const TIMEOUT: Duration = Duration::from_secs(2);
