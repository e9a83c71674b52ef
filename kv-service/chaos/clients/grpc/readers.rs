//! gRPC clients that each keep reading from a single node, so that `judge::revisions` sees the node's first responses
//! after each restart.

use std::sync::Arc;
use std::time::Duration;

use kv_client::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use kv_client::grpc::GrpcError;
use tokio::time::sleep;

use crate::clients::Shared;
use crate::record::{NodeRead, Record};
use crate::testkit::etcd_client::{Endpoint, Failure, calls::Attempt};

const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Shorter than most nodes need to catch up after a restart.
const SERIALIZABLE_INTERVAL: Duration = Duration::from_millis(20);
/// Also follows a refusal, because the node then closes the connection, and handshakes are expensive.
const LINEARIZABLE_INTERVAL: Duration = Duration::from_millis(200);

/// Reads until the run is stopped. `endpoint` belongs to `node`.
pub(super) async fn run(
    node: usize,
    endpoint: Endpoint,
    is_serializable: bool,
    shared: Arc<Shared>,
) -> Record {
    let request = RangeRequest { key: "r0".into(), serializable: is_serializable, ..RangeRequest::default() };
    let mut node_reads = Vec::new();
    while !shared.is_stopped() {
        let began = shared.now();
        let attempt = Attempt { endpoint: &endpoint, needs_leader: false, timeout: READ_TIMEOUT };
        let result = attempt.call::<RangeResponse>("etcdserverpb.KV/Range", &request).await;
        let is_refused = matches!(result, Err(Failure::Grpc(GrpcError::Status { .. })));
        if let Ok(response) = result {
            let revision = response.header.unwrap_or_default().revision.cast_unsigned();
            node_reads.push(NodeRead { node, is_serializable, time: began..shared.now(), revision });
        }
        sleep(if is_serializable && !is_refused { SERIALIZABLE_INTERVAL } else { LINEARIZABLE_INTERVAL })
            .await;
    }
    Record { node_reads, ..Record::default() }
}
