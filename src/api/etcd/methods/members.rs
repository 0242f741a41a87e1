//! The `Cluster` service: lists the members and changes the membership.

use tonic::Status;

use super::{Call, Result, errors, pb};
use crate::auth::{Access, Verb};
use crate::proto::client::{Manage, MemberInfo, MemberKind, Refusal};
use crate::server::retry_until;

/// Lists the members with their URLs.
pub(crate) async fn list(
    call: Call,
    request: pb::MemberListRequest,
) -> Result<pb::MemberListResponse> {
    if request.linearizable {
        call.read_view(&[Access::all(Verb::Status)], false).await?;
    }
    call.authorize(Verb::Status)?;
    let (header, members) = current_members(&call);
    Ok(pb::MemberListResponse { header, members })
}

/// Always fails: a node adds itself to the cluster, using its own certificate.
pub(crate) async fn add(call: Call, _: pb::MemberAddRequest) -> Result<pb::MemberAddResponse> {
    call.authorize(Verb::Manage)?;
    let text = "etcdserver: to add a member, start the new node with `quicraft node --join`";
    Err(Status::unimplemented(text))
}

/// Always fails: members advertise their own addresses.
pub(crate) async fn update(
    call: Call,
    _: pb::MemberUpdateRequest,
) -> Result<pb::MemberUpdateResponse> {
    call.authorize(Verb::Manage)?;
    let text = "etcdserver: to change a member's addresses, edit that node's configuration";
    Err(Status::unimplemented(text))
}

/// Removes a member permanently.
pub(crate) async fn remove(
    call: Call,
    request: pb::MemberRemoveRequest,
) -> Result<pb::MemberRemoveResponse> {
    let MemberInfo { id, kind, .. } = find(&call, request.id)?;
    let members = call.service().members();
    let voters = members.iter().filter(|member| member.kind == MemberKind::Voter).count();
    if kind == MemberKind::Voter && voters == 1 {
        return Err(errors::LAST_VOTER.into());
    }
    manage(&call, Manage::Remove { id }).await?;
    let (header, mut members) = current_members(&call);
    // A node that has removed itself may not have applied the change yet.
    members.retain(|member| member.id != request.id);
    Ok(pb::MemberRemoveResponse { header, members })
}

/// Promotes a learner to voter.
pub(crate) async fn promote(
    call: Call,
    request: pb::MemberPromoteRequest,
) -> Result<pb::MemberPromoteResponse> {
    let MemberInfo { id, kind, .. } = find(&call, request.id)?;
    if kind != MemberKind::Learner {
        return Err(errors::NOT_A_LEARNER.into());
    }
    manage(&call, Manage::Promote { id }).await?;
    let (header, members) = current_members(&call);
    Ok(pb::MemberPromoteResponse { header, members })
}

fn find(call: &Call, id: u64) -> Result<MemberInfo> {
    call.authorize(Verb::Manage)?;
    let members = call.service().members();
    let mut members = members.into_iter();
    members
        .find(|it| call.shared.member_id(it.id) == id)
        .ok_or_else(|| errors::MEMBER_UNKNOWN.into())
}

/// Changes the membership, and returns once this node has applied the change.
async fn manage(call: &Call, manage: Manage) -> Result<()> {
    call.confirm_auth().await?;
    let service = call.service();
    let managed = retry_until(call.deadline, || service.manage(&call.caller, manage.clone())).await;
    managed.map_err(|refusal| match refusal {
        Refusal::Invalid { .. } if matches!(manage, Manage::Promote { .. }) => {
            errors::LEARNER_NOT_READY.into()
        }
        refusal => errors::of_write(refusal),
    })?;
    match manage {
        // This node was removed, so it cannot catch up: its peers no longer respond to it.
        Manage::Remove { id } if id == service.node_id() => Ok(()),
        _ => call.catch_up_all().await,
    }
}

/// Returns the current members, with a header whose revision is 0, as in etcd.
fn current_members(call: &Call) -> (Option<pb::ResponseHeader>, Vec<pb::Member>) {
    let header = pb::ResponseHeader { revision: 0, ..call.shared.current_header() };
    let members = call.service().members();
    (Some(header), members.iter().map(|member| describe(call, member)).collect())
}

fn describe(call: &Call, member: &MemberInfo) -> pb::Member {
    pb::Member {
        id: call.shared.member_id(member.id),
        name: member.name.clone(),
        peer_ur_ls: vec![format!("https://{}", member.peer_address)],
        client_ur_ls: call.service().etcd_urls(member.id),
        is_learner: member.kind == MemberKind::Learner,
    }
}
