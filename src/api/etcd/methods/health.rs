//! `grpc.health.v1.Health` and the read of `etcdctl endpoint health`, which both fail while writes
//! are stalled.

use std::future::pending;

use tokio::time::timeout_at;
use tonic::Status;

use super::{Call, Requests, Responses, Result, errors, pb};
use crate::api::etcd::messages::health::health_check_response::ServingStatus;
use crate::api::etcd::messages::health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
};

/// Reports the health of the server as a whole, which the empty service name denotes.
pub(crate) async fn check(call: Call, request: HealthCheckRequest) -> Result<HealthCheckResponse> {
    if request.service.is_empty() {
        Ok(response(*call.service().monitoring.findings.write_stall().borrow()))
    } else {
        Err(Status::not_found("unknown service"))
    }
}

/// Lists the health of all services. The server as a whole is the only one.
pub(crate) async fn list(call: Call, _request: HealthListRequest) -> Result<HealthListResponse> {
    let server = check(call, HealthCheckRequest::default()).await?;
    Ok(HealthListResponse { statuses: [(String::new(), server)].into() })
}

/// Sends the health status, and then each change.
pub(crate) async fn watch(
    call: Call,
    mut requests: Requests<HealthCheckRequest>,
    responses: Responses<HealthCheckResponse>,
) -> Result<()> {
    let request = requests.only().await?;
    if !request.service.is_empty() {
        responses.send(HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() }).await;
        return pending().await;
    }
    let mut stall = call.service().monitoring.findings.write_stall();
    stall.mark_changed();
    while stall.changed().await.is_ok() {
        let is_stalled = *stall.borrow_and_update();
        responses.send(response(is_stalled)).await;
    }
    Ok(())
}

fn response(is_stalled: bool) -> HealthCheckResponse {
    let status = if is_stalled { ServingStatus::NotServing } else { ServingStatus::Serving };
    HealthCheckResponse { status: status.into() }
}

/// Whether this is the read that `etcdctl endpoint health` reports as a committed proposal.
pub(super) fn is_probe(request: &pb::RangeRequest) -> bool {
    request.key == b"health"[..] && request.range_end.is_empty() && !request.serializable
}

/// Waits while writes are stalled, as every linearizable read does in etcd.
pub(super) async fn wait_for_writes(call: &Call) -> Result<()> {
    let mut stall = call.service().monitoring.findings.write_stall();
    let resumed = timeout_at(call.deadline, stall.wait_for(|is_stalled| !is_stalled)).await;
    resumed.map(drop).map_err(|_| errors::TIMED_OUT.into())
}
