//! Plain HTTP on the etcd port. Serves the paths of [`crate::api::http`], except for these:
//!
//! | path | response |
//! |---|---|
//! | `/debug/vars` | the Raft status, in etcd's format |
//! | `/version` | the etcd version that this API implements |
//! | `/metrics` | Prometheus metrics under etcd's names |
//! | `/quicraft/native` | an upgrade to the native protocol |
//!
//! `/version` and `/health` accept any `Host` header, because clients and load balancers use them.
//! All other paths accept only the node's own host names, as on the HTTP port.

use http::{Method, Request, Response, StatusCode};
use tonic::body::Body;

use crate::api::etcd::call::Call;
use crate::api::etcd::login::AWAITS_ROOT;
use crate::api::etcd_ids::{CLUSTER_VERSION, VERSION};
use crate::api::http::{self as plain, Requester, full};
use crate::api::metrics;
use crate::proto::UPGRADE_PATH;
use crate::proto::client::RoleName;
use crate::server::Action;

/// Handles a request that is neither gRPC nor for the JSON gateway.
pub(crate) async fn respond(call: Call, request: Request<Body>) -> Response<Body> {
    // These paths take no body.
    let mut request = request.map(drop);
    if let Some(remote) = call.caller.remote() {
        request.extensions_mut().insert(remote);
    }
    let is_read = [Method::GET, Method::HEAD].contains(request.method());
    match request.uri().path() {
        path if path != "/version" && !plain::is_probe(path) && call.service().awaits_root() => {
            let activity = &call.service().activity;
            let reason = if activity.phase().is_started() {
                format!("{AWAITS_ROOT}\n")
            } else {
                format!("the node {activity}\n")
            };
            full(StatusCode::SERVICE_UNAVAILABLE, "text/plain", reason).map(Body::new)
        }
        UPGRADE_PATH => super::upgrade::respond(&call, request).await,
        // The metrics count all keys.
        path if path.starts_with("/metrics") && call.caller.is_confined() => {
            call.caller.record_denial(Action::denial("request", "/metrics"), "");
            full(StatusCode::FORBIDDEN, "text/plain", "permission denied\n").map(Body::new)
        }
        "/metrics" if is_read && plain::may_scrape(&call.shared.site, &request) => {
            let page = metrics::of_etcd(call.service()).render(None);
            full(StatusCode::OK, page.content_type, page.text).map(Body::new)
        }
        "/debug/vars" if is_read && plain::may_scrape(&call.shared.site, &request) => {
            full(StatusCode::OK, "application/json", variables(&call).to_string()).map(Body::new)
        }
        "/version" if is_read => {
            let versions = format!(
                "{{\"etcdserver\":\"{VERSION}\",\"etcdcluster\":\"{CLUSTER_VERSION}\",\
                 \"storage\":\"{CLUSTER_VERSION}\"}}"
            );
            full(StatusCode::OK, "application/json", versions).map(Body::new)
        }
        _ => {
            let response = plain::respond(&call.shared.site, &Requester::EtcdPort, &request).await;
            response.map(Body::new)
        }
    }
}

fn variables(call: &Call) -> serde_json::Value {
    let status = call.service().status();
    let id = |node: Option<u64>| format!("{:x}", node.map_or(0, |it| call.shared.member_id(it)));
    let state = match status.role {
        RoleName::Leader => "StateLeader",
        RoleName::Candidate => "StateCandidate",
        RoleName::PreCandidate => "StatePreCandidate",
        _ => "StateFollower",
    };
    serde_json::json!({"raft.status": {
        "id": id(Some(status.node_id)),
        "lead": id(status.leader),
        "raftState": state,
        "term": status.term,
        "commit": status.commit_index,
        "applied": status.applied_index,
    }})
}
