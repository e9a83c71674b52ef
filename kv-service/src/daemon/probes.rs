//! Answers health probes while startup waits for other nodes or for memory, so that a supervisor does not restart the
//! node. At all other times during startup, connections stay in the listen backlog and are served once the node runs.

use std::convert::Infallible;
use std::future::pending;

use raft_net::connector::Listener;

use crate::node::bootstrap::WaitReasonSender;
use crate::server::startup;

/// Borrows the client and metrics ports until the server starts.
pub(super) struct ProbeResponder<'a> {
    pub(super) name: &'a str,
    pub(super) client: &'a mut dyn Listener,
    pub(super) metrics: &'a mut Option<Box<dyn Listener>>,
    /// Included in the responses.
    pub(super) wait_reason: &'a WaitReasonSender,
    /// Whether to keep gRPC channels from becoming ready. During a migration from etcd, this makes clients stay with
    /// the members that still run etcd.
    pub(super) refuses_channels: bool,
}

impl ProbeResponder<'_> {
    /// Answers probes until `step` completes.
    pub(super) async fn during<T>(&mut self, step: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            output = step => output,
            never = self.run() => match never {},
        }
    }

    /// Answers probes until the future is dropped.
    pub(super) async fn run(&mut self) -> Infallible {
        let client = async {
            if self.refuses_channels {
                startup::serve_without_channels(&mut *self.client, self.name, self.wait_reason.subscribe())
                    .await
            } else {
                startup::serve_not_ready(&mut *self.client, self.name, self.wait_reason.subscribe()).await
            }
        };
        let metrics = async {
            let Some(listener) = self.metrics.as_mut() else { return pending().await };
            startup::serve_not_ready(&mut **listener, self.name, self.wait_reason.subscribe()).await
        };
        tokio::select! {
            biased;
            never = client => never,
            never = metrics => never,
        }
    }
}
