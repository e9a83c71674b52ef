//! Answers health probes from the moment that the ports are bound until the server starts, so that a supervisor does not
//! restart a node that is loading a large store or waiting for its peers.
//!
//! The probes run on the consensus thread, so startup must move slow disk work to other threads.

use std::future::pending;

use raft_net::connector::Listener;

use crate::server::startup::{Settings, StartupPort};

/// Serves the client and metrics ports until the server starts.
pub(super) struct ProbeResponder {
    client: StartupPort,
    metrics: StartupPort,
}

impl ProbeResponder {
    pub(super) fn new(client: Settings) -> Self {
        let metrics = Settings { max_clients: 0, refuses_clients: false, ..client.clone() };
        Self { client: StartupPort::new(client), metrics: StartupPort::new(metrics) }
    }

    /// Answers probes until `step` completes.
    pub(super) async fn during<T>(
        &mut self,
        client: &mut dyn Listener,
        metrics: &mut Option<Box<dyn Listener>>,
        step: impl Future<Output = T>,
    ) -> T {
        let metrics = async {
            let Some(listener) = metrics else { return pending().await };
            self.metrics.serve(&mut **listener).await
        };
        tokio::select! {
            biased;
            output = step => output,
            never = self.client.serve(client) => never,
            never = metrics => never,
        }
    }

    /// Returns the server's listeners, which also yield the connections that have waited for it.
    pub(super) fn hand_over(
        self,
        client: Box<dyn Listener>,
        metrics: Option<Box<dyn Listener>>,
    ) -> (Box<dyn Listener>, Option<Box<dyn Listener>>) {
        (self.client.hand_over(client), metrics.map(|listener| self.metrics.hand_over(listener)))
    }
}
