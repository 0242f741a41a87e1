//! `grpc.health.v1.Health`: reports whether the server accepts requests.

use std::future::pending;

use tonic::Status;

use super::{Call, Requests, Responses, Result};
use crate::api::etcd::messages::health::health_check_response::ServingStatus;
use crate::api::etcd::messages::health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
};

/// Reports the health of the server as a whole, which the empty service name denotes.
pub(crate) async fn check(_call: Call, request: HealthCheckRequest) -> Result<HealthCheckResponse> {
    if request.service.is_empty() {
        Ok(HealthCheckResponse { status: ServingStatus::Serving.into() })
    } else {
        Err(Status::not_found("unknown service"))
    }
}

/// Lists the health of all services. The server as a whole is the only one.
pub(crate) async fn list(call: Call, _request: HealthListRequest) -> Result<HealthListResponse> {
    let server = check(call, HealthCheckRequest::default()).await?;
    Ok(HealthListResponse { statuses: [(String::new(), server)].into() })
}

/// Sends the health status once. It never changes, because the stream closes with the server.
pub(crate) async fn watch(
    _call: Call,
    mut requests: Requests<HealthCheckRequest>,
    responses: Responses<HealthCheckResponse>,
) -> Result<()> {
    let request = requests.only().await?;
    let status = if request.service.is_empty() {
        ServingStatus::Serving
    } else {
        ServingStatus::ServiceUnknown
    };
    responses.send(HealthCheckResponse { status: status.into() }).await;
    pending().await
}
