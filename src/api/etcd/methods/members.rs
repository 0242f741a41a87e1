//! The `Cluster` service: lists the members and changes the membership.

use std::time::Duration;

use tonic::Status;

use super::{Call, Result, errors, pb};
use crate::auth::{Access, Verb};
use crate::proto::address::{are_peer_urls, url_address};
use crate::proto::client::{Manage, MemberInfo, MemberKind};
use crate::raft::NodeId;
use crate::server::{manage_members, retry_until};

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

/// Reserves a member for the node that starts with these peer URLs. A voter is listed as such, but
/// is a learner until it has caught up, so that it cannot cost the cluster its quorum.
pub(crate) async fn add(
    call: Call,
    request: pb::MemberAddRequest,
) -> Result<pb::MemberAddResponse> {
    let advice = "to add a member, start the new node with `quicraft node --join HOST:PORT`";
    require_urls(&call, advice).await?;
    let urls = free_urls(&call, &request.peer_ur_ls, None)?;
    check_stable_quorum(&call, None)?;
    let add = Manage::reserve(&urls, request.is_learner);
    let id = call.shared.member_id(manage(&call, add).await?);
    let (header, members) = current_members(&call);
    let member = members.iter().find(|member| member.id == id).cloned();
    Ok(pb::MemberAddResponse {
        header,
        member: Some(member.ok_or(errors::MEMBER_UNKNOWN)?),
        members,
    })
}

/// Replaces a member's peer URLs.
pub(crate) async fn update(
    call: Call,
    request: pb::MemberUpdateRequest,
) -> Result<pb::MemberUpdateResponse> {
    require_urls(&call, "to change a member's addresses, edit that node's configuration").await?;
    let id = find(&call, request.id).await?.id;
    let urls = free_urls(&call, &request.peer_ur_ls, Some(id))?;
    manage(&call, Manage::SetPeerUrls { id, urls }).await?;
    let (header, members) = current_members(&call);
    Ok(pb::MemberUpdateResponse { header, members })
}

/// Fails with `advice` unless `quicraft etcd` started the cluster, and otherwise catches up. Other
/// nodes join with their own certificates and advertise their own addresses.
async fn require_urls(call: &Call, advice: &str) -> Result<()> {
    call.authorize(Verb::Manage)?;
    if !call.service().has_peer_urls() {
        return Err(Status::unimplemented(format!("etcdserver: {advice}")));
    }
    call.catch_up_all().await
}

fn has_urls(member: &MemberInfo) -> bool {
    url_address(&member.peer_address).is_some()
}

/// Joins valid peer URLs with commas, if no member other than `owner` has one of them. The
/// leader cannot reject a repeated addition, because it may be a retry.
fn free_urls(call: &Call, urls: &[String], owner: Option<u64>) -> Result<String> {
    if urls.iter().any(|url| url.contains(',')) || !are_peer_urls(&urls.join(",")) {
        return Err(errors::PEER_URLS_INVALID.into());
    }
    let members = call.service().members();
    let others = members.iter().filter(|member| Some(member.id) != owner);
    let mut taken = others.flat_map(|member| member.peer_address.split(','));
    if taken.any(|taken| urls.iter().any(|url| url == taken)) {
        return Err(errors::PEER_URLS_EXIST.into());
    }
    Ok(urls.join(","))
}

/// Removes a member permanently.
pub(crate) async fn remove(
    call: Call,
    request: pb::MemberRemoveRequest,
) -> Result<pb::MemberRemoveResponse> {
    let id = find(&call, request.id).await?.id;
    check_stable_quorum(&call, Some(id))?;
    manage(&call, Manage::Remove { id }).await?;
    let (header, mut members) = current_members(&call);
    // A node that has removed itself may not have applied the change yet.
    members.retain(|member| member.id != request.id);
    Ok(pb::MemberRemoveResponse { header, members })
}

/// Implements `--strict-reconfig-check` for adding a member, or for removing the given one: this
/// member must have stable connections to a quorum of the resulting voters. The leader always
/// checks that such a quorum responds, but cannot tell whether its members keep restarting.
fn check_stable_quorum(call: &Call, removed: Option<u64>) -> Result<()> {
    let service = call.service();
    let members = service.members().into_iter();
    let voters: Vec<u64> =
        members.filter(|it| it.kind == MemberKind::Voter).map(|it| it.id).collect();
    let connected_for = |id: u64| {
        let own = (id == service.node_id()).then_some(Duration::MAX);
        own.or_else(|| service.monitoring.traffic.connected_for(NodeId(id)))
    };
    let is_harmless =
        removed.is_some_and(|id| !voters.contains(&id) || connected_for(id).is_none());
    if !call.shared.settings.has_strict_reconfig || voters.len() <= 1 || is_harmless {
        return Ok(());
    }
    let resulting = if removed.is_some() { voters.len() - 1 } else { voters.len() + 1 };
    let remaining = voters.into_iter().filter(|id| Some(*id) != removed);
    let stable = remaining.filter(|id| connected_for(*id) >= Some(STABLE_AFTER)).count();
    if stable > resulting / 2 {
        return Ok(());
    }
    tracing::warn!(
        "--strict-reconfig-check rejected a membership change: only {stable} of the resulting \
         {resulting} voters have been connected for {} s",
        STABLE_AFTER.as_secs()
    );
    Err(errors::unhealthy())
}

/// Promotes a learner to voter.
pub(crate) async fn promote(
    call: Call,
    request: pb::MemberPromoteRequest,
) -> Result<pb::MemberPromoteResponse> {
    let member = find(&call, request.id).await?;
    if !is_learner(&call, &member) {
        return Err(errors::NOT_A_LEARNER.into());
    }
    manage(&call, Manage::Promote { id: member.id }).await?;
    let (header, members) = current_members(&call);
    Ok(pb::MemberPromoteResponse { header, members })
}

/// Looks up a member. A lagging node catches up before it reports an unknown ID, because kubeadm
/// takes that error to mean that the member has been removed.
async fn find(call: &Call, id: u64) -> Result<MemberInfo> {
    call.authorize(Verb::Manage)?;
    let local = || {
        let mut members = call.service().members().into_iter();
        members.find(|it| call.shared.member_id(it.id) == id)
    };
    if let Some(member) = local() {
        return Ok(member);
    }
    call.catch_up_all().await?;
    local().ok_or_else(|| errors::MEMBER_UNKNOWN.into())
}

/// Changes the membership, and returns the member's ID once this node has applied the change.
async fn manage(call: &Call, manage: Manage) -> Result<u64> {
    call.confirm_auth().await?;
    let service = call.service();
    let managed =
        retry_until(call.deadline, || manage_members(service, &call.caller, manage.clone())).await;
    let managed = managed.map_err(errors::of_write)?;
    match manage {
        // This node was removed, so it cannot catch up: its peers no longer respond to it.
        Manage::Remove { id } if id == service.node_id() => Ok(id),
        _ => call.catch_up_all().await.map(|()| managed.0),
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
        // A member that has not started yet is named after its URLs.
        name: if member.name == member.peer_address { String::new() } else { member.name.clone() },
        peer_ur_ls: if has_urls(member) {
            member.peer_address.split(',').map(str::to_owned).collect()
        } else {
            vec![format!("https://{}", member.peer_address)]
        },
        client_ur_ls: call.service().etcd_urls(member.id),
        is_learner: is_learner(call, member),
    }
}

/// Whether the member is a learner that was not added as a voter.
pub(super) fn is_learner(call: &Call, member: &MemberInfo) -> bool {
    let is_voter = has_urls(member) && call.service().membership.is_future_voter(member.id);
    member.kind == MemberKind::Learner && !is_voter
}

/// etcd's 5 s, for which scripts wait, less the interval at which connections are sampled.
const STABLE_AFTER: Duration = Duration::from_secs(4);
