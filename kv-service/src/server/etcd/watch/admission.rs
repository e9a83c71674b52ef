//! Reserves the memory of new watches. A watch waits for its memory, because etcd clients take a refusal for final.
//!
//! New watches start in order, as clients match the responses by that order. Other requests overtake them, because a
//! cancellation may be what frees the memory.

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;

use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;

use crate::limits::WATCH_COST_BYTES;
use crate::limits::watches::MAX_WATCH_REQUESTS_PER_BATCH;
use crate::server::rpc::errors;
use crate::server::rpc::status::Status;
use crate::service::{Account, Share, Use};

/// A request, with the memory that is reserved for it.
pub(super) type Reserved = (RequestUnion, Share);

pub(super) struct Admission {
    memory: Arc<Account>,
    waiting: VecDeque<Reserved>,
}

impl Admission {
    pub(super) const fn new(memory: Arc<Account>) -> Self {
        Self { memory, waiting: VecDeque::new() }
    }

    /// Returns the request if it can be handled now. The memory of a new watch then lasts as long as the watch.
    ///
    /// # Errors
    /// Too many requests are waiting. Reading no further ones would hide the cancellations, so the client must retry.
    pub(super) fn admit(&mut self, request: RequestUnion, share: Share) -> Result<Option<Reserved>, Status> {
        let admitted = match &request {
            RequestUnion::CreateRequest(_) if !self.waiting.is_empty() => None,
            RequestUnion::CancelRequest(cancel) if self.is_waiting(cancel.watch_id) => None,
            _ => self.reserve(&request),
        };
        if let Some(memory) = admitted {
            return Ok(Some((request, memory)));
        }
        if self.waiting.len() >= MAX_WATCH_REQUESTS_PER_BATCH {
            return Err(errors::busy());
        }
        self.waiting.push_back((request, share));
        Ok(None)
    }

    /// Returns the oldest waiting request once it has its memory. Cancel-safe.
    pub(super) async fn next(&mut self) -> Reserved {
        let Some((request, _)) = self.waiting.front() else { return pending().await };
        let memory = self.memory.poll_until(|| self.reserve(request)).await;
        let (request, _) = self.waiting.pop_front().expect("the request is still first");
        (request, memory)
    }

    fn reserve(&self, request: &RequestUnion) -> Option<Share> {
        let RequestUnion::CreateRequest(create) = request else { return Some(Share::none()) };
        // A watch of one key stores that key as both bounds.
        let key_bytes = create.key.len() + create.key.len().max(create.range_end.len());
        self.memory.try_take(Use::Open, WATCH_COST_BYTES + 4 * key_bytes)
    }

    /// Whether the client has chosen this id for a waiting watch. Id 0 asks the node to choose.
    fn is_waiting(&self, id: i64) -> bool {
        let has_id = |(request, _): &Reserved| matches!(request, RequestUnion::CreateRequest(create) if create.watch_id == id);
        id != 0 && self.waiting.iter().any(has_id)
    }
}
