//! The service `grpc.health.v1.Health`, for probes and load balancers.
//!
//! As in etcd, the only known service name is the empty one. Its status depends on neither the leader nor the alarms.

use std::future::pending;
use std::sync::Arc;

use kv_client::etcd::health::health_check_response::ServingStatus;
use kv_client::etcd::health::{HealthCheckRequest, HealthCheckResponse};

use crate::server::rpc::Api;
use crate::server::rpc::call::Call;
use crate::server::rpc::requests::Requests;
use crate::server::rpc::responses::ResponseSender;
use crate::server::rpc::status::{Code, Status};

fn status(api: &Api, request: &HealthCheckRequest) -> ServingStatus {
    match () {
        () if !request.service.is_empty() => ServingStatus::ServiceUnknown,
        () if *api.stopping.borrow() => ServingStatus::NotServing,
        () => ServingStatus::Serving,
    }
}

pub(crate) async fn check(call: Call, request: HealthCheckRequest) -> Result<HealthCheckResponse, Status> {
    match status(&call.api, &request) {
        ServingStatus::ServiceUnknown => Err(Status::new(Code::NotFound, "unknown service")),
        status => Ok(HealthCheckResponse { status: status.into() }),
    }
}

/// Sends the status once. Like all streams, the call ends with `Unavailable` when the node stops serving.
pub(crate) async fn watch(
    api: Arc<Api>,
    requests: Requests,
    responses: ResponseSender,
) -> Result<(), Status> {
    let status = status(&api, &requests.read_single().await?.0);
    responses.send(&HealthCheckResponse { status: status.into() });
    pending().await
}
