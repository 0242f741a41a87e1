//! Membership changes and leadership transfers, for the clients of every port.

use crate::auth::{Access, Verb};
use crate::node::{RequestBody, Response};
use crate::proto::address::are_peer_urls;
use crate::proto::audit::AuditResult;
use crate::proto::client::{Manage, Refusal};
use crate::raft::NodeId;
use crate::server::service::caller::invalid;
use crate::server::{Action, Caller, Service, check_joining};

/// Authorizes and performs a change. A follower forwards a client's request to the leader, and
/// redirects a joining node.
///
/// # Errors
/// The refusal, if the request is rejected.
pub(crate) async fn manage_members(
    service: &Service,
    caller: &Caller,
    manage: Manage,
) -> Result<NodeId, Refusal> {
    let is_join = matches!(manage, Manage::Add { .. }) && !service.has_peer_urls();
    caller.authorize(&[Access::all(if is_join { Verb::Join } else { Verb::Manage })])?;
    check_change(service, caller, &manage).map_err(invalid)?;
    submit_change(service, caller, manage).await
}

/// Performs a change that has already been authorized and validated.
pub(crate) async fn submit_change(
    service: &Service,
    caller: &Caller,
    manage: Manage,
) -> Result<NodeId, Refusal> {
    if manage == (Manage::Remove { id: service.node_id() }) && service.auditor.is_new_removal() {
        // This node cannot replicate the result of its own removal.
        let action = Action::of_manage(&manage, &service.members());
        caller.attempt(action).finish(AuditResult::Started, "");
        service.flush_audit().await;
    }
    let client = caller.client();
    let body = if caller.identity.is_node() {
        RequestBody::Manage { manage, client: Some(client) }
    } else {
        RequestBody::ManageAnywhere { manage, client }
    };
    match service.request(caller, &[], body).await {
        Response::Managed(id) => Ok(id),
        Response::Refused(refusal) => Err(refusal),
        _ => Err(Refusal::Unknown),
    }
}

/// Checks that the names and addresses in a change have the form that this cluster uses.
fn check_change(service: &Service, caller: &Caller, manage: &Manage) -> Result<(), String> {
    let is_valid = match manage {
        Manage::Add { name, peer_address, client_address, .. } if !service.has_peer_urls() => {
            return check_joining(name, [peer_address, client_address], &caller.identity.who);
        }
        Manage::Add { peer_address: urls, stays, .. } => {
            *manage == Manage::reserve(urls, *stays) && are_peer_urls(urls)
        }
        Manage::SetPeerUrls { urls, .. } => are_peer_urls(urls),
        Manage::Promote { .. } | Manage::Remove { .. } | Manage::Transfer { .. } => true,
    };
    let expected = "the members of this cluster have peer URLs, such as https://10.0.0.4:2380";
    is_valid.then_some(()).ok_or_else(|| expected.to_owned())
}
