//! Decodes the requests of the native protocol.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use kv_client::command::Limits;
use kv_client::protocol::{self, BadRequest, HeadError, ProtocolRange, Refusal, decode_head};
use raft_net::frame::Frame;
use tokio::time::Instant;

use super::outbox::Outbox;
use super::pending::Waiter;
use crate::server::error::ConnectionError;
use crate::service::{Caller, Reply, ReplySink, Request, RequestContext, Service, Share, Trace};

/// Decodes a request and passes it to the service. The response reaches `outbox` by the request's deadline.
///
/// # Errors
/// Fails if the frame has no request ID to respond to, or if it starts a watch on a restricted (operator-only)
/// connection.
pub(super) async fn submit(
    service: &Arc<Service>,
    caller: Caller,
    frame: Frame,
    share: Share,
    outbox: &Arc<Outbox>,
) -> Result<(), ConnectionError> {
    let refuse = |id, bad| outbox.respond_now(id, service.refused(Refusal::BadRequest(bad)));
    let protocol::Request { id, deadline_ms, body, .. } = match decode_head(&frame.head) {
        Ok(request) => request,
        Err(error) => {
            refuse(id_of(&frame.head, error)?, BadRequest::Undecodable { protocol: ProtocolRange::OURS });
            return Ok(());
        }
    };
    let (body, wants_stamps) = body.without_stamps();
    let caller = Caller { wants_stamps, ..caller };
    // Reject watches, which would tie up the few connections reserved for operators. The client fails over to another
    // node.
    if matches!(body, protocol::Body::Watch(_)) && outbox.client().memory.is_restricted() {
        return Err(ConnectionError::NoMemory);
    }
    let began = Instant::now();
    outbox.client().count_calls(caller.user, 1, began);
    let deadline = began + service.request_timeout(deadline_ms);
    let wide_limits = service.parts().request_limits.wide();
    match Request::with_limits(
        &Limits::READS,
        &wide_limits,
        body,
        frame.tail,
        RequestContext { started_at: began, deadline, caller, share },
    ) {
        Err(error) => refuse(id, BadRequest::Command(error)),
        // Reject writes that add data: a restricted connection may close at any time, leaving their outcome unknown.
        Ok(request) if outbox.client().memory.is_restricted() && request.growth().is_some() => {
            outbox.client().was_refused.store(true, Relaxed);
            outbox.respond_now(id, service.refused(Refusal::Busy));
        }
        Ok(mut request) => {
            request.allow_large_copies();
            service.count_keys(outbox.client(), &request);
            let memory = request.take_memory_of_change();
            let call = outbox.add(Waiter::new(id, deadline, request.timeout_refusal(), memory));
            let reply = Reply::new(Arc::clone(outbox) as _, call, deadline)
                .with_trace(Trace::for_request(outbox.client(), &request));
            service.perform(request, reply).await;
        }
    }
    Ok(())
}

/// Returns the id at the start of a request that cannot be decoded completely.
fn id_of(head: &Bytes, error: HeadError) -> Result<u64, HeadError> {
    postcard::take_from_bytes(head).map(|(id, _rest)| id).map_err(|_no_id| error)
}
