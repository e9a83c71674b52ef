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
use crate::connection::Failed;
use crate::connection::deadline::Deadline;
use crate::connection::timeouts::Timeouts;
use crate::error::{Error, Problem};
use crate::protocol::{Answer, Body, Refusal};
use crate::response::Response;
use crate::routing::node::Node;

impl Client {
    /// Sends a read to the first endpoint. With
    /// [`Options::serializable_anywhere`](crate::Options::serializable_anywhere), the client also
    /// sends it to the next endpoint after an error, or if a connection or a response is [`HEDGE_DELAY`] late.
    /// Returns the first answer.
    pub(super) async fn ask_endpoints<T>(
        &self,
        body: &Body,
        view: impl Fn(Answer, Bytes) -> Result<T, Problem>,
    ) -> Result<Response<T>, Error> {
        let mut attempts = self.attempts();
        let limit = attempts.limit;
        let turn = Mutex::new(());
        let ask = async |node: Arc<Node>| (self.ask_in_turn(&node, body, limit, &turn).await, node);
        while !limit.is_over() {
            let count = if self.cluster.options().serializable_anywhere { usize::MAX } else { 1 };
            let mut unasked = self.cluster.endpoints().into_iter().take(count);
            let mut asked = Vec::new();
            loop {
                let patience = match unasked.next() {
                    Some(node) => {
                        asked.push(Box::pin(ask(node)));
                        HEDGE_DELAY
                    }
                    None if asked.is_empty() => break,
                    None => limit.length,
                };
                let Ok((answered, node)) = timeout(patience, first(&mut asked)).await else { continue };
                let problem = match answered {
                    Ok(response) => {
                        let viewed = response.try_map(|(answer, tail)| view(answer, tail));
                        return viewed.map_err(|problem| attempts.refused(node.failure(problem)));
                    }
                    Err(failed) => failed.problem,
                };
                // `RevisionNotReached` is not final here, because another node may already have the revision.
                let is_behind = matches!(problem, Problem::Refused(Refusal::RevisionNotReached { .. }));
                let logs_in = self.cluster.logs_in_again(&problem, &mut attempts.has_logged_in);
                if is_final(&problem) && !is_behind && !logs_in {
                    return Err(attempts.refused(node.failure(problem)));
                }
                attempts.failed(&node.failure(problem), limit);
            }
            attempts.pause().await;
        }
        Err(attempts.overdue(None))
    }

    /// Connects immediately, but sends the read only after locking `turn`. The lock is held while the response may be in
    /// transit, so that a hedged read does not compete with it for bandwidth.
    async fn ask_in_turn(
        &self,
        node: &Arc<Node>,
        body: &Body,
        limit: Deadline,
        turn: &Mutex<()>,
    ) -> Result<Response<(Answer, Bytes)>, Failed> {
        let connection = self.connect(node, limit).await?;
        let turn = turn.lock().await;
        if self.is_bulk {
            // Bulk transfers favor throughput over latency, so hold the lock until the read completes or fails.
            return connection.query(body, Timeouts::extensible(Deadline::of(limit.length))).await;
        }
        let mut response = pin!(connection.query(body, Timeouts::fixed(limit)));
        loop {
            if let Ok(result) = timeout(HEDGE_DELAY + connection.round_trip(), &mut response).await {
                return result;
            }
            if !connection.is_receiving() {
                drop(turn);
                return response.await;
            }
        }
    }
}

/// Waits for the first future that completes. Removes this future from the list and returns its
/// output.
async fn first<F: Future + Unpin>(futures: &mut Vec<F>) -> F::Output {
    poll_fn(|context| {
        let ended =
            futures.iter_mut().enumerate().find_map(|(at, future)| match Pin::new(future).poll(context) {
                Poll::Ready(output) => Some((at, output)),
                Poll::Pending => None,
            });
        ended.map_or(Poll::Pending, |(at, output)| {
            drop(futures.swap_remove(at));
            Poll::Ready(output)
        })
    })
    .await
}
