//! The peer port of a standby, and the response of a running node to a standby's query.
//!
//! A query changes nothing at its receiver. A standby acts only on responses, which come from a
//! connection that it has dialed and verified.

use std::sync::Arc;
use std::time::Duration;

use quinn::{Endpoint, Incoming};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::streams::{self, Frames, framed};
use crate::pki::Credentials;
use crate::proto;
use crate::proto::closing::Closing;
use crate::proto::frame::FrameKind;
use crate::proto::peer::{StartRequest, StartResponse};
use crate::proto::standby::{StandbyQuery, Successor, TakeoverOrigin};
use crate::quic::{EtcdPeers, Purpose};
use crate::raft::NodeId;
use crate::server::settings::setup::etcd_peers;
use crate::server::{Error, Service, Settings};

/// The peer port of a standby.
pub(crate) struct StandbyPort {
    peers: EtcdPeers,
    endpoint: Endpoint,
}

impl StandbyPort {
    pub(crate) fn bind(settings: &Settings, credentials: &Credentials) -> Result<Self, Error> {
        let peers = etcd_peers(settings, credentials)?.expect("the node has peer URLs");
        let secret = credentials.derive_secret(b"quicraft standby port");
        let endpoint = peers.listen(settings.peer_listen, secret, &Arc::default())?;
        Ok(StandbyPort { peers, endpoint })
    }

    /// Responds to queries until the future is dropped.
    pub(crate) async fn serve(
        self,
        handler: impl Fn(StandbyQuery) -> StartResponse + Clone + Send + 'static,
    ) {
        let endpoint =
            scopeguard::guard(self.endpoint, |it| it.close(Closing::Done.into(), REASON));
        let mut connections = JoinSet::new();
        while let Some(incoming) = endpoint.accept().await {
            while connections.try_join_next().is_some() {}
            // Dropping a connection refuses it, and its sender repeats the query.
            if connections.len() < CONNECTIONS_MAX {
                let responded = respond(incoming, self.peers.clone(), handler.clone());
                connections.spawn(timeout(TIMEOUT, responded));
            }
        }
    }
}

async fn respond(
    incoming: Incoming,
    peers: EtcdPeers,
    handler: impl Fn(StandbyQuery) -> StartResponse,
) -> Option<()> {
    let connection = incoming.await.ok()?;
    if peers.purpose_of(&connection) == Some(Purpose::Start) {
        let (send, receive) = connection.accept_bi().await.ok()?;
        let frame = Frames::of(receive, REQUEST_BYTES_MAX).next().await.ok()?;
        let response = match proto::decode(&frame.body, "start request").ok()? {
            StartRequest::Standby(query) => handler(query),
            StartRequest::Bootstrap { .. } | StartRequest::Restore => {
                StartResponse::Rejected("is in standby with etcd's data".to_owned())
            }
            StartRequest::Identify | StartRequest::Join { .. } => {
                StartResponse::Unavailable("the member is in standby".to_owned())
            }
        };
        streams::respond(send, &framed(FrameKind::StartResponse, &response)).await;
    }
    connection.close(Closing::Done.into(), REASON);
    Some(())
}

/// Whether standbys have created this node's cluster.
pub(super) fn is_successor(service: &Service) -> bool {
    let origin = service.membership.admission.borrow().committed().membership.bootstrap.origin;
    let name = TakeoverOrigin::from_bytes(origin).cluster_name(service.etcd_ids().cluster);
    service.credentials().identity().cluster == name
}

/// Reports this node's cluster to a standby, if it has taken over the standby's etcd cluster.
pub(super) fn successor(service: &Service, query: StandbyQuery) -> StartResponse {
    let admission = service.membership.admission.borrow().clone();
    let membership = &admission.committed().membership;
    let origin = TakeoverOrigin::from_bytes(membership.bootstrap.origin);
    let cluster = service.credentials().identity().cluster.clone();
    // A later commit proves that the cluster has returned to etcd without this node.
    if cluster != origin.cluster_name(query.cluster) || query.commit_index > origin.last_index {
        return StartResponse::Unavailable("it has not taken over this etcd cluster".to_owned());
    }
    let Some(ids) = service.replicated_ids() else {
        return StartResponse::Unavailable("it is loading its data".to_owned());
    };
    let id = ids.members.iter().find(|(_, it)| **it == query.member).map(|(&id, _)| NodeId(id));
    let Some((&id, own)) = id.and_then(|id| membership.contacts.get_key_value(&id)) else {
        return StartResponse::Rejected("this member has been removed".to_owned());
    };
    if !admission.is_unstarted(id) {
        return StartResponse::Rejected(
            "this member has already joined with other data".to_owned(),
        );
    }
    let members = membership.contacts.values().cloned().collect();
    StartResponse::Successor(Successor { cluster, id: id.0, own: own.clone(), members })
}

const REASON: &[u8] = b"in standby";
const CONNECTIONS_MAX: usize = 256;
const REQUEST_BYTES_MAX: usize = 16 << 10;
const TIMEOUT: Duration = Duration::from_secs(5);
