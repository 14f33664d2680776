//! The grpc.health.v1.Health service. As in etcd, the only service name is "". It is SERVING while the member runs.

use std::collections::HashMap;

use trilith_net::grpc::server::Responses;
use trilith_proto::healthpb::health_check_response::ServingStatus;
use trilith_proto::healthpb::{HealthCheckRequest, HealthCheckResponse, HealthListResponse};
use trilith_rpc::response::Response;
use trilith_rpc::status::{Code, Status};

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}

pub(super) fn check(request: &HealthCheckRequest) -> Result<Response, Status> {
    if !request.service.is_empty() {
        return Err(Status::new(Code::NotFound, "unknown service"));
    }
    Ok(Response::of(&response(ServingStatus::Serving)))
}

pub(super) fn list() -> Response {
    let statuses = HashMap::from([(String::new(), response(ServingStatus::Serving))]);
    Response::of(&HealthListResponse { statuses })
}

/// Sends the status once and keeps the stream open: the status never changes.
pub(super) async fn watch(request: HealthCheckRequest, responses: &mut Responses) -> Result<(), Status> {
    let known = request.service.is_empty();
    let status = if known { ServingStatus::Serving } else { ServingStatus::ServiceUnknown };
    if responses.send(Response::of(&response(status))).await.is_err() {
        return Ok(());
    }
    std::future::pending().await
}
