//! The method table: the name, RPC type, JSON path and handler of every etcd method.

use std::pin::{Pin, pin};
use std::sync::{Arc, LazyLock};

use http::{HeaderMap, Response};
use tonic::body::Body;
use tonic::{Code, Status};

use super::audit::record_unauthenticated;
use super::grpc::{CallRecorder, CallRequest, Method, encoded, requires_leader, stream, unary};
use crate::api::etcd::call::Call;
use crate::api::etcd::errors::{self, Result};
use crate::api::etcd::login;
use crate::api::etcd::methods::{
    auth, election, health, kv, lease, lock, maintenance, members, range_stream, txn, watch,
};
use crate::api::etcd::stream_outage;
use crate::metrics::{self, Calls};
use crate::server::Outage;
use crate::server::count_quorum_waits;

/// Creates the metrics of all methods, in the order of [`ALL`].
pub(crate) fn calls() -> Arc<Calls> {
    let methods =
        ALL.iter().map(|it| metrics::MethodMetrics::new(it.service, it.name, it.rpc_type));
    Arc::new(Calls { methods: methods.collect(), ..Calls::default() })
}

/// Returns the index in [`ALL`] of the method with a gRPC path such as `/etcdserverpb.KV/Put`.
pub(super) fn find(path: &str) -> Option<usize> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    ALL.iter().position(|method| method.name == name && method.service == service)
}

/// Returns the index in [`ALL`] of the method with a JSON path such as `/v3/kv/put`.
pub(crate) fn of_json(path: &str) -> Option<usize> {
    let path = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?;
    // Older clients call these lease methods under `kv/`.
    let path = match path {
        "kv/lease/revoke" | "kv/lease/timetolive" | "kv/lease/leases" => &path[3..],
        path => path,
    };
    ALL.iter().position(|method| !method.json.is_empty() && method.json == path)
}

/// Whether a gRPC or JSON path is needed to monitor or back up a node.
pub(crate) fn is_for_operators(path: &str) -> bool {
    find(path).or_else(|| of_json(path)).map(|index| &ALL[index]).is_some_and(|method| {
        method.service == HEALTH
            || ["Status", "Alarm", "Snapshot", "MemberList", "Authenticate"].contains(&method.name)
    })
}

/// Whether a gRPC or JSON path opens a watch stream.
pub(crate) fn is_watch(path: &str) -> bool {
    matches!(path, "/etcdserverpb.Watch/Watch" | "/v3/watch" | "/v3beta/watch")
}

/// Handles a gRPC request.
pub(crate) async fn grpc(inbound: Box<CallRequest>) -> Response<Body> {
    let path = inbound.request.uri().path();
    match find(path) {
        Some(index) => respond(inbound, index).await,
        None => {
            let text = format!("unknown method {}", errors::excerpt(path));
            Status::unimplemented(text).into_http()
        }
    }
}

/// Handles a request for the method at this index of [`ALL`].
pub(crate) async fn respond(inbound: Box<CallRequest>, index: usize) -> Response<Body> {
    let calls = Arc::clone(&inbound.call.shared.calls);
    count_quorum_waits(&calls.quorum_waits, pin!(admit_and_respond(inbound, index))).await
}

async fn admit_and_respond(mut inbound: Box<CallRequest>, index: usize) -> Response<Body> {
    let CallRequest { call, request } = &mut *inbound;
    let method = &ALL[index];
    let version = request.headers().get("client-api-version").and_then(|it| it.to_str().ok());
    call.shared.calls.versions.count(version, method.is_stream());
    let admitted = admit(call, method, request.headers()).await;

    // Count the call as started only now: a disconnect above would leave it forever in progress.
    let recorder = CallRecorder::of(call, index);
    if let Err(status) = admitted {
        recorder.finish(status.code());
        return status.into_http();
    }
    method.respond(inbound, recorder).await
}

/// Checks that this node can serve the method now, and authenticates the call.
pub(super) async fn admit(call: &mut Call, method: &Method, headers: &HeaderMap) -> Result<()> {
    let needs_leader = method.is_stream() && requires_leader(headers);
    let has_renewals = method.name == "LeaseKeepAlive";
    if needs_leader && !has_renewals {
        Box::pin(stream_outage::wait_for_election(call)).await;
    }
    if call.service().outage().is_some() && method.service != HEALTH {
        Box::pin(admit_in_outage(call, method, headers)).await?;
    }
    if call.service().awaits_root() && method.service != HEALTH {
        Box::pin(login::wait_for_root(call)).await?;
    }
    if needs_leader && has_renewals {
        stream_outage::of_new_keep_alives(call)?;
    }
    authenticate(call, method, headers).await
}

/// Rejects a call that the node cannot serve from its local data. Where that depends on the
/// request, the call fails when it first needs the leader.
async fn admit_in_outage(call: &mut Call, method: &Method, headers: &HeaderMap) -> Result<()> {
    call.service().activity.wait_for_resume().await;

    // Any other response carries a revision, which must not regress across a restart.
    let precedes_catch_up = ["MemberList", "Snapshot"].contains(&method.name);
    call.outage = if precedes_catch_up {
        call.service().outage().filter(|outage| outage.is_lasting())
    } else {
        call.service().outage_after_start().await
    };
    let Some(outage) = call.outage else { return Ok(()) };

    let has_leader = call.service().position().leader.is_some();
    if outage == Outage::Displaced && method.name == "Authenticate" {
        return Ok(());
    }
    let has_data = precedes_catch_up || call.service().has_caught_up();
    if has_data && !has_leader && requires_leader(headers) {
        return Err(errors::NO_LEADER.into());
    }
    if has_data && may_be_local(method, has_leader) {
        Ok(())
    } else if method.service == MAINTENANCE {
        // The call concerns this member, so no other member can serve it.
        Err(errors::of_outage(outage))
    } else {
        Err(call.reject(outage).await)
    }
}

/// Whether a node that cannot catch up may still be able to serve the method.
fn may_be_local(method: &Method, has_leader: bool) -> bool {
    match method.name {
        "Range" | "RangeStream" | "Txn" | "MemberList" => true,
        // As in etcd, these use the data of a member without a leader.
        "Watch" | "Snapshot" => !has_leader,
        // The leader renews leases without this node's store.
        "LeaseKeepAlive" => has_leader,
        "MoveLeader" => false,
        _ => method.service == MAINTENANCE,
    }
}

/// Identifies the call's user, and checks that the user may call the method.
async fn authenticate(call: &mut Call, method: &Method, headers: &HeaderMap) -> Result<()> {
    login::authenticate(call, headers, accesses_keys(method)).await;
    if let (Some(_), Err(status)) = (call.outage, &call.user)
        && status.code() == Code::Unavailable
    {
        // Another member has issued the token. Clients give up a watch whose token is rejected.
        return Err(status.clone());
    }
    // These streams outlast the outage, unless a keep-alive must first confirm its permissions.
    if method.name == "Watch" || method.name == "LeaseKeepAlive" && call.auth_is_current {
        call.outage = None;
    }
    check_user(call, method).inspect_err(|status| record_unauthenticated(call, method.name, status))
}

fn accesses_keys(method: &Method) -> bool {
    [KV, WATCH, LOCK, ELECTION].contains(&method.service)
}

/// Checks that the call is authenticated, if the method requires a user.
fn check_user(call: &Call, method: &Method) -> Result<()> {
    match &call.user {
        _ if is_public(method) => Ok(()),
        Err(status) if [LOCK, ELECTION].contains(&method.service) => {
            Err(errors::as_unknown(status))
        }
        Err(status) => Err(status.clone()),
        // The name in a client certificate need not belong to an existing user.
        Ok(Some(user)) if requires_root(method) => match call.service().metadata() {
            Some(users) if !users.users.contains_key(&user.name) => {
                Err(errors::USER_UNKNOWN.into())
            }
            _ => Ok(()),
        },
        Ok(_) => Ok(()),
    }
}

/// Whether a method needs no authenticated user. `Watch` checks permissions per watch instead.
fn is_public(method: &Method) -> bool {
    match method.service {
        AUTH => ["Authenticate", "AuthStatus"].contains(&method.name),
        WATCH | HEALTH => true,
        _ => false,
    }
}

/// Whether a method requires the `root` role, except when users query their own account.
fn requires_root(method: &Method) -> bool {
    match method.service {
        AUTH => true,
        CLUSTER => method.name != "MemberList",
        MAINTENANCE => !["Status", "Alarm"].contains(&method.name),
        _ => method.name == "Compact",
    }
}

/// Gives a handler's errors the gRPC code `Unknown`, as etcd's lock and election services do.
fn as_unknown<Q, A, F: Future<Output = Result<A>> + Send + 'static>(
    handler: impl Fn(Call, Q) -> F + Copy,
) -> impl Fn(Call, Q) -> Pin<Box<dyn Future<Output = Result<A>> + Send>> + Copy {
    move |call, request| {
        let response = handler(call, request);
        Box::pin(async move { response.await.map_err(|status| errors::as_unknown(&status)) })
    }
}

const KV: &str = "etcdserverpb.KV";
const WATCH: &str = "etcdserverpb.Watch";
const LEASE: &str = "etcdserverpb.Lease";
const CLUSTER: &str = "etcdserverpb.Cluster";
const MAINTENANCE: &str = "etcdserverpb.Maintenance";
const AUTH: &str = "etcdserverpb.Auth";
const LOCK: &str = "v3lockpb.Lock";
const ELECTION: &str = "v3electionpb.Election";
/// The gRPC health service, which works without a leader.
const HEALTH: &str = "grpc.health.v1.Health";

/// All methods, the most frequently called first.
pub(crate) static ALL: LazyLock<Vec<Method>> = LazyLock::new(|| {
    vec![
        encoded(KV, "Range", "kv/range", kv::range),
        encoded(KV, "Put", "kv/put", kv::put),
        encoded(KV, "Txn", "kv/txn", txn::txn),
        encoded(KV, "DeleteRange", "kv/deleterange", kv::delete_range),
        unary(KV, "Compact", "kv/compaction", kv::compact),
        stream(KV, "RangeStream", "", range_stream::range_stream),
        stream(WATCH, "Watch", "watch", watch::watch).bidirectional(),
        unary(LEASE, "LeaseGrant", "lease/grant", lease::grant),
        unary(LEASE, "LeaseRevoke", "lease/revoke", lease::revoke),
        stream(LEASE, "LeaseKeepAlive", "lease/keepalive", lease::keep_alive).bidirectional(),
        encoded(LEASE, "LeaseTimeToLive", "lease/timetolive", lease::time_to_live),
        encoded(LEASE, "LeaseLeases", "lease/leases", lease::leases),
        unary(CLUSTER, "MemberAdd", "cluster/member/add", members::add),
        unary(CLUSTER, "MemberRemove", "cluster/member/remove", members::remove),
        unary(CLUSTER, "MemberUpdate", "cluster/member/update", members::update),
        unary(CLUSTER, "MemberList", "cluster/member/list", members::list),
        unary(CLUSTER, "MemberPromote", "cluster/member/promote", members::promote),
        unary(MAINTENANCE, "Alarm", "maintenance/alarm", maintenance::alarm),
        unary(MAINTENANCE, "Status", "maintenance/status", maintenance::status),
        unary(MAINTENANCE, "Defragment", "maintenance/defragment", maintenance::defragment),
        unary(MAINTENANCE, "Hash", "maintenance/hash", maintenance::hash),
        unary(MAINTENANCE, "HashKV", "maintenance/hashkv", maintenance::hash_kv),
        stream(MAINTENANCE, "Snapshot", "maintenance/snapshot", maintenance::snapshot),
        unary(
            MAINTENANCE,
            "MoveLeader",
            "maintenance/transfer-leadership",
            maintenance::move_leader,
        ),
        unary(MAINTENANCE, "Downgrade", "maintenance/downgrade", maintenance::downgrade),
        unary(AUTH, "AuthEnable", "auth/enable", auth::enable),
        unary(AUTH, "AuthDisable", "auth/disable", auth::disable),
        unary(AUTH, "AuthStatus", "auth/status", auth::status),
        unary(AUTH, "Authenticate", "auth/authenticate", auth::authenticate),
        unary(AUTH, "UserAdd", "auth/user/add", auth::user_add),
        unary(AUTH, "UserGet", "auth/user/get", auth::user_get),
        unary(AUTH, "UserList", "auth/user/list", auth::user_list),
        unary(AUTH, "UserDelete", "auth/user/delete", auth::user_delete),
        unary(AUTH, "UserChangePassword", "auth/user/changepw", auth::change_password),
        unary(AUTH, "UserGrantRole", "auth/user/grant", auth::grant_role),
        unary(AUTH, "UserRevokeRole", "auth/user/revoke", auth::revoke_role),
        unary(AUTH, "RoleAdd", "auth/role/add", auth::role_add),
        unary(AUTH, "RoleGet", "auth/role/get", auth::role_get),
        unary(AUTH, "RoleList", "auth/role/list", auth::role_list),
        unary(AUTH, "RoleDelete", "auth/role/delete", auth::role_delete),
        unary(AUTH, "RoleGrantPermission", "auth/role/grant", auth::grant_permission),
        unary(AUTH, "RoleRevokePermission", "auth/role/revoke", auth::revoke_permission),
        unary(LOCK, "Lock", "lock/lock", as_unknown(lock::lock)),
        unary(LOCK, "Unlock", "lock/unlock", as_unknown(lock::unlock)),
        unary(ELECTION, "Campaign", "election/campaign", as_unknown(election::campaign)),
        unary(ELECTION, "Proclaim", "election/proclaim", as_unknown(election::proclaim)),
        unary(ELECTION, "Leader", "election/leader", as_unknown(election::leader)),
        unary(ELECTION, "Resign", "election/resign", as_unknown(election::resign)),
        stream(ELECTION, "Observe", "election/observe", election::observe),
        unary(HEALTH, "Check", "", health::check),
        unary(HEALTH, "List", "", health::list),
        stream(HEALTH, "Watch", "", health::watch),
    ]
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_method_is_found_by_both_of_its_paths() {
        let at = find("/etcdserverpb.Lease/LeaseRevoke").unwrap();
        for path in ["/v3/lease/revoke", "/v3/kv/lease/revoke", "/v3beta/lease/revoke"] {
            assert_eq!(of_json(path), Some(at), "{path}");
        }
        for path in ["/v3/", "/v3/kv", "/kv/range", "/v3/kv/range/", ""] {
            assert!(of_json(path).is_none() && find(path).is_none(), "{path}");
        }
    }
}
