//! The response of a running node to a standby's query.

use crate::proto::peer::StartResponse;
use crate::proto::standby::{
    ALREADY_BOUND, LogEnd, NOT_SUCCESSOR, StandbyQuery, Successor, TakeoverOrigin,
};
use crate::raft::NodeId;
use crate::server::Service;

/// Whether standbys have created this node's cluster.
pub(super) fn is_successor(service: &Service) -> bool {
    let origin = service.membership.admission.borrow().committed().membership.bootstrap.origin;
    let name = TakeoverOrigin::from_bytes(origin).cluster_name(service.etcd_ids().cluster);
    service.credentials().identity().cluster == name
}

/// Reports this node's cluster to a standby, if it has taken over the standby's etcd cluster.
pub(super) async fn successor(
    service: &Service,
    query: StandbyQuery,
    end: LogEnd,
) -> StartResponse {
    let admission = service.membership.admission.borrow().clone();
    let membership = &admission.committed().membership;
    if membership.bootstrap.members.is_empty() {
        return StartResponse::Unavailable("is joining its cluster".to_owned());
    }
    let origin = TakeoverOrigin::from_bytes(membership.bootstrap.origin);
    let cluster = service.credentials().identity().cluster.clone();
    // A later commit proves that the cluster has returned to etcd without this node.
    if cluster != origin.cluster_name(query.cluster) || query.commit_index > origin.last_index {
        let ids = service.etcd_ids();
        let has_joined = ids.cluster == query.cluster
            && membership.data.keys().any(|id| ids.member(id.0) == query.member);
        if has_joined && service.has_quorum().await {
            return StartResponse::Rejected("only this member was converted to etcd".to_owned());
        }
        return StartResponse::Unavailable(NOT_SUCCESSOR.to_owned());
    }
    // Until a majority has joined, the other members can return to etcd and accept writes. One
    // member of each majority then has a later log than the source.
    if membership.is_unconfirmed_takeover() && end > origin.log_end() {
        return StartResponse::Unavailable("has started to take over an older log".to_owned());
    }
    let Some(ids) = service.replicated_ids() else {
        return StartResponse::Unavailable("is loading its data".to_owned());
    };
    let id = ids.members.iter().find(|(_, it)| **it == query.member).map(|(&id, _)| NodeId(id));
    let Some((&id, own)) = id.and_then(|id| membership.contacts.get_key_value(&id)) else {
        return StartResponse::Rejected("this member has been removed".to_owned());
    };
    if !admission.is_unstarted(id) {
        return StartResponse::Rejected(ALREADY_BOUND.to_owned());
    }
    let members = membership.contacts.values().cloned().collect();
    StartResponse::Successor(Successor { cluster, id: id.0, own: own.clone(), members })
}
