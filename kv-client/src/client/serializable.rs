//! Serializable reads, which are served from one endpoint's local state.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::Client;
use super::perform::{HEDGE_DELAY, is_final};
use crate::connection::RequestError;
use crate::connection::deadline::Deadline;
use crate::connection::timeouts::Timeouts;
use crate::error::{Error, Problem};
use crate::protocol::{Answer, Body, Refusal};
use crate::response::Response;
use crate::routing::node::Node;

impl Client {
    /// Sends a read to the first endpoint. With
    /// [`Options::serializable_anywhere`](crate::Options::serializable_anywhere), the client also
    /// sends it to the next endpoint after an error, or after waiting [`HEDGE_DELAY`] for a connection or a response.
    /// Returns the first response.
    pub(super) async fn hedged_read<T>(
        &self,
        body: &Body,
        decode_response: impl Fn(Answer, Bytes) -> Result<T, Problem>,
    ) -> Result<Response<T>, Error> {
        let mut attempts = self.attempts();
        let deadline = attempts.deadline;
        let transfer_lock = Mutex::new(());
        let read_from =
            async |node: Arc<Node>| (self.read_from_node(&node, body, deadline, &transfer_lock).await, node);
        while !deadline.is_expired() {
            let count = if self.cluster.options().serializable_anywhere { usize::MAX } else { 1 };
            let mut untried = self.cluster.endpoints().into_iter().take(count);
            let mut in_flight = Vec::new();
            loop {
                let max_wait = match untried.next() {
                    Some(node) => {
                        in_flight.push(Box::pin(read_from(node)));
                        HEDGE_DELAY
                    }
                    None if in_flight.is_empty() => break,
                    None => deadline.timeout,
                };
                let Ok((result, node)) = timeout(max_wait, next_completed(&mut in_flight)).await else {
                    continue;
                };
                let problem = match result {
                    Ok(response) => {
                        let decoded = response.try_map(|(answer, tail)| decode_response(answer, tail));
                        return decoded.map_err(|problem| attempts.refusal_error(node.failure(problem)));
                    }
                    Err(failed) => failed.problem,
                };
                // `RevisionNotReached` is not final here, because another node may already have the revision.
                let is_behind = matches!(problem, Problem::Refused(Refusal::RevisionNotReached { .. }));
                let retries_login =
                    self.cluster.should_reauthenticate(&problem, &mut attempts.has_reauthenticated);
                if is_final(&problem) && !is_behind && !retries_login {
                    return Err(attempts.refusal_error(node.failure(problem)));
                }
                attempts.record_failure(&node.failure(problem), deadline);
            }
            attempts.back_off().await;
        }
        Err(attempts.deadline_error(None))
    }

    /// Connects immediately, but sends the read only after taking `transfer_lock`. The lock is held while the response
    /// may be in transit, so that responses from several nodes do not compete for bandwidth.
    async fn read_from_node(
        &self,
        node: &Arc<Node>,
        body: &Body,
        deadline: Deadline,
        transfer_lock: &Mutex<()>,
    ) -> Result<Response<(Answer, Bytes)>, RequestError> {
        let connection = self.connect(node, deadline).await?;
        let guard = transfer_lock.lock().await;
        if self.is_bulk {
            // Bulk transfers favor throughput over latency, so hold the lock until the read completes or fails.
            return connection.query(body, Timeouts::extensible(Deadline::after(deadline.timeout))).await;
        }
        let mut response = pin!(connection.query(body, Timeouts::fixed(deadline)));
        loop {
            if let Ok(result) = timeout(HEDGE_DELAY + connection.round_trip(), &mut response).await {
                return result;
            }
            if !connection.is_receiving() {
                drop(guard);
                return response.await;
            }
        }
    }
}

/// Removes the first future to complete from the list, and returns its output.
async fn next_completed<F: Future + Unpin>(futures: &mut Vec<F>) -> F::Output {
    poll_fn(|context| {
        let completed =
            futures.iter_mut().enumerate().find_map(|(at, future)| match Pin::new(future).poll(context) {
                Poll::Ready(output) => Some((at, output)),
                Poll::Pending => None,
            });
        completed.map_or(Poll::Pending, |(at, output)| {
            drop(futures.swap_remove(at));
            Poll::Ready(output)
        })
    })
    .await
}
