//! Describes each unary etcd request as an audited action. The method table accepts only requests
//! that implement [`Audited`], so a new method does not compile until it is classified here.

use tonic::{Code, Status};

use crate::api::etcd::call::Call;
use crate::api::etcd::errors::{self, Result};
use crate::api::etcd::messages::etcdserverpb::alarm_request::AlarmAction;
use crate::api::etcd::messages::{etcdserverpb as pb, health, v3electionpb, v3lockpb};
use crate::proto::audit::AuditQuota;
use crate::proto::range::KeyRange;
use crate::server::{Action, Attempt, describe_range};
use crate::task::Boxed;

/// The request of a unary method.
pub(crate) trait Audited {
    /// `None` if the request only accesses data, whose denial the caller's authorization records.
    fn action(&self, call: &Call) -> Option<Action>;
}

/// Returns a response future that records its result.
pub(super) fn observe<T: Send + 'static>(
    mut attempt: Attempt,
    response: Boxed<'static, Result<T>>,
) -> Boxed<'static, Result<T>> {
    Box::pin(async move {
        let response = response.await;
        errors::audit(&mut attempt, response.as_ref().err());
        response
    })
}

/// Records a request that has no valid etcd user, unless this node is merely unavailable.
pub(super) fn record_unauthenticated(call: &Call, method: &str, status: &Status) {
    if !call.user.as_ref().is_err_and(|error| error.code() == Code::Unavailable) {
        call.caller.record_denial(Action::denial("request", method), status.message());
    }
}

macro_rules! not_audited {
    ($($request:ty),* $(,)?) => {$(
        impl Audited for $request {
            #[inline]
            fn action(&self, _: &Call) -> Option<Action> {
                None
            }
        }
    )*};
}

macro_rules! audited {
    ($($request:ty: |$it:pat_param, $call:pat_param| $action:expr;)*) => {$(
        impl Audited for $request {
            fn action(&self, $call: &Call) -> Option<Action> {
                let $it = self;
                Some($action)
            }
        }
    )*};
}

not_audited! {
    pb::RangeRequest, pb::PutRequest, pb::TxnRequest, pb::DeleteRangeRequest,
    pb::LeaseGrantRequest, pb::LeaseRevokeRequest, pb::LeaseTimeToLiveRequest,
    pb::LeaseLeasesRequest,
    v3lockpb::LockRequest, v3lockpb::UnlockRequest,
    v3electionpb::CampaignRequest, v3electionpb::ProclaimRequest, v3electionpb::LeaderRequest,
    v3electionpb::ResignRequest,
    health::HealthCheckRequest, health::HealthListRequest,
}

audited! {
    pb::CompactionRequest: |it, _| Action::compaction(it.revision);
    pb::DefragmentRequest: |_, _| Action::new(AuditQuota::Compaction, "defragment", "");
    pb::AlarmRequest: |it, call| alarm(it, call);
    pb::StatusRequest: |_, _| Action::query("status");
    pb::HashRequest: |_, _| Action::query("hash");
    pb::HashKvRequest: |_, _| Action::query("hash");
    pb::DowngradeRequest: |_, _| Action::query("downgrade");
    pb::MoveLeaderRequest: |it, call| Action::change("leader.transfer", member(call, it.target_id));

    pb::MemberListRequest: |_, _| Action::query("member.list");
    pb::MemberAddRequest: |it, _| Action::change("member.add", it.peer_ur_ls.join(","));
    pb::MemberRemoveRequest: |it, call| Action::change("member.remove", member(call, it.id));
    pb::MemberPromoteRequest: |it, call| Action::change("member.promote", member(call, it.id));
    pb::MemberUpdateRequest: |it, call| {
        let target = format!("{} at {}", member(call, it.id), it.peer_ur_ls.join(","));
        Action::change("member.update", target)
    };

    pb::AuthEnableRequest: |_, _| Action::change("auth.enable", "");
    pb::AuthDisableRequest: |_, _| Action::change("auth.disable", "");
    pb::AuthStatusRequest: |_, _| Action::query("status");
    pb::AuthenticateRequest: |it, call| login(&it.name, call);

    pb::AuthUserAddRequest: |it, _| Action::change("user.add", &it.name);
    pb::AuthUserDeleteRequest: |it, _| Action::change("user.delete", &it.name);
    pb::AuthUserChangePasswordRequest: |it, _| Action::change("user.change-password", &it.name);
    pb::AuthUserGetRequest: |it, _| Action::denial("user.get", &it.name);
    pb::AuthUserListRequest: |_, _| Action::query("user.list");
    pb::AuthUserGrantRoleRequest: |it, _| {
        Action::change("user.grant-role", format!("{}: role {}", it.user, it.role))
    };
    pb::AuthUserRevokeRoleRequest: |it, _| {
        Action::change("user.revoke-role", format!("{}: role {}", it.name, it.role))
    };

    pb::AuthRoleAddRequest: |it, _| Action::change("role.add", &it.name);
    pb::AuthRoleDeleteRequest: |it, _| Action::change("role.delete", &it.role);
    pb::AuthRoleGetRequest: |it, _| Action::denial("role.get", &it.role);
    pb::AuthRoleListRequest: |_, _| Action::query("role.list");
    pb::AuthRoleGrantPermissionRequest: |it, _| {
        let given = it.perm.clone().unwrap_or_default();
        let kind = format!("{:?}", given.perm_type()).to_lowercase();
        let keys = range(&given.key, &given.range_end);
        Action::change("role.grant-permission", format!("{}: {kind} {keys}", it.name))
    };
    pb::AuthRoleRevokePermissionRequest: |it, _| {
        let keys = range(&it.key, &it.range_end);
        Action::change("role.revoke-permission", format!("{}: {keys}", it.role))
    };
}

fn range(key: &[u8], range_end: &[u8]) -> String {
    describe_range(&KeyRange::from_etcd(key, range_end))
}

/// The name of the member with this etcd ID.
fn member(call: &Call, id: u64) -> String {
    let mut members = call.service().members().into_iter();
    let found = members.find(|member| call.shared.member_id(member.id) == id);
    found.map_or_else(|| format!("member {id:x}"), |member| member.name)
}

fn alarm(request: &pb::AlarmRequest, call: &Call) -> Action {
    let kind = match request.alarm() {
        pb::AlarmType::Nospace => "NOSPACE",
        pb::AlarmType::Corrupt => "CORRUPT",
        pb::AlarmType::None => return Action::query("status"),
    };
    let target = format!("{kind} on {}", member(call, request.member_id));
    match request.action() {
        AlarmAction::Get => Action::query("status"),
        AlarmAction::Activate => Action::change("alarm.activate", target),
        AlarmAction::Deactivate => Action::change("alarm.deactivate", target),
    }
}

fn login(name: &str, call: &Call) -> Action {
    // An unknown name is omitted, because it may be a password that was typed in the wrong place.
    let exists =
        call.service().metadata().is_some_and(|metadata| metadata.users.contains_key(name));
    Action::denial("login", if exists { name } else { "an unknown user" })
}
