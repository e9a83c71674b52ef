//! Clients of the service, which send each request to random replicas until one replies. `Sessions` must apply it once.

use std::time::Duration;

use futures_util::future::try_join_all;
use kv_service_replica::{ProposeError, SessionError, SessionId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep, timeout};

use crate::Violation;
use crate::applications::{Command, MAX_SESSIONS, Reply};
use crate::callers::Callers;
use crate::cluster::Cluster;
use crate::schedule::REPLICAS;

struct Client<'a> {
    cluster: &'a Cluster,
    callers: &'a Callers<'a>,
    dice: StdRng,
}

/// Returns once the callers stop.
pub(crate) async fn run(cluster: &Cluster, callers: &Callers<'_>, seed: u64) -> Result<(), Violation> {
    let mut dice = StdRng::seed_from_u64(!seed);
    let clients = (0..MAX_SESSIONS).map(|_| Client { cluster, callers, dice: StdRng::from_rng(&mut dice) });
    try_join_all(clients.map(Client::run)).await.map(drop)
}

impl Client<'_> {
    async fn run(mut self) -> Result<(), Violation> {
        loop {
            let nonce = self.dice.random();
            match self.send(Command::Open(nonce)).await {
                Some((_, Reply::Opened(session))) => self.use_session(session).await?,
                Some(other) => return Err(Violation { rule: "TrueReplies", detail: format!("{other:?}") }),
                None => return Ok(()),
            }
        }
    }

    /// Abandons the session after some requests. The next one then evicts the session of the slowest client.
    async fn use_session(&mut self, session: SessionId) -> Result<(), Violation> {
        for request in 0..self.dice.random_range(1..20) {
            let write = self.callers.begin_write();
            let command = Command::InSession { session, request, id: write.id };
            let Some((replica, reply)) = self.send(command).await else { break };
            let Reply::Appended(tail) = reply else { return self.check_expired(command, reply) };
            self.callers.end_write(&write, replica, Some(Ok(tail)));
            // The reply was lost on its way to the client.
            if self.dice.random_range(0..5) == 0 {
                match self.send(command).await {
                    Some((_, again)) if again == reply => self.cluster.tally.count("replies repeated"),
                    Some((_, other)) => return self.check_expired(command, other),
                    None => break,
                }
            }
        }
        Ok(())
    }

    fn check_expired(&self, command: Command, reply: Reply) -> Result<(), Violation> {
        if reply != Reply::Refused(SessionError::Expired) {
            return Err(Violation { rule: "ExactlyOnce", detail: format!("{command:?} returns {reply:?}") });
        }
        self.cluster.tally.count("sessions expired");
        Ok(())
    }

    /// Returns the replica that has replied, and its reply, or `None` if the callers stop first.
    async fn send(&mut self, command: Command) -> Option<(usize, Reply)> {
        while !self.callers.is_stopping() {
            sleep(Duration::from_millis(self.dice.random_range(0..40))).await;
            let replica = self.dice.random_range(0..REPLICAS);
            let patience = Duration::from_millis([1, 100, 1000][self.dice.random_range(0..3)]);
            let attempt = self.cluster.slots[replica].call(async |node| node.request(command).await);
            match timeout(patience, attempt).await {
                Ok(Some(Ok(reply))) => return Some((replica, reply)),
                Ok(Some(Err(ProposeError::Unknown))) | Err(_) => {
                    self.cluster.tally.count("requests retried after an unknown outcome");
                }
                Ok(_) => {}
            }
        }
        None
    }
}
