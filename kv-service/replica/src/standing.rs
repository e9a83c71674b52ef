//! Decides whether a replica answers its callers, and whether it should lead. Local reads wait until it has caught up.
//!
//! Invariant (a wrong state is silent): a replica that has failed its replay check, or that a majority of sound replicas has
//! outvoted, serves no state and takes no command. It still votes, replicates and compares, so that it can be repaired.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_service_node::calls::forward::Forwarder;
use kv_service_node::catch_up::catch_up;
use kv_service_node::watched;
use raft_core::RoleName;
use raft_core::error::{ProposeError, ReadError};
use raft_core::node::NodeHandle;
use raft_core::state_machine::StateMachine;
use raft_core::types::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Replica;
use super::protocol::Request;

/// How much longer applying may be stuck after a replica has given way for that reason. This doubles each time, because
/// a leader task's long query looks like a database that hangs, and would otherwise be cancelled on every replica in turn.
const MIN_PATIENCE: Duration = Duration::from_secs(10);

/// The patience ends once the replica has not given way for this long.
const PATIENCE_MEMORY: Duration = Duration::from_hours(1);

/// What the replica knows about its own state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Soundness {
    /// A check that began at startup has not ended.
    #[default]
    Unchecked,
    Sound,
    Wrong,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Facts {
    pub(super) soundness: Soundness,
    pub(super) has_caught_up: bool,
    /// Whether the leader task has panicked, and `while_leading` was not called again.
    pub(super) has_lost_task: bool,
    pub(super) is_applying_stuck: bool,
}

/// How well a replica would lead, worst first. The order is part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Fitness {
    Unsound,
    Stuck,
    WithoutTask,
    Fit,
}

impl Facts {
    pub(super) fn serves(&self) -> bool {
        self.has_caught_up && self.soundness == Soundness::Sound
    }

    pub(super) fn fitness(&self) -> Fitness {
        if self.soundness != Soundness::Sound {
            Fitness::Unsound
        } else if self.is_applying_stuck {
            Fitness::Stuck
        } else if self.has_lost_task {
            Fitness::WithoutTask
        } else {
            Fitness::Fit
        }
    }
}

/// Clones share the same facts.
#[derive(Clone, Default)]
pub(super) struct Standing(Arc<watch::Sender<Facts>>);

impl Standing {
    pub(super) fn current(&self) -> Facts {
        *self.0.borrow()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Facts)) {
        watched::update(&self.0, change);
    }

    pub(super) async fn wait_for(&self, condition: impl FnMut(&Facts) -> bool) {
        drop(self.0.subscribe().wait_for(condition).await);
    }

    /// Notes the first catch-up. From then on, hands leadership to a fitter voter whenever there is one.
    pub(super) async fn run<M: StateMachine>(self, node: NodeHandle<M>, forwarder: Forwarder) {
        let note_catch_up = async {
            if catch_up(&node).await.is_some() {
                self.update(|facts| facts.has_caught_up = true);
            }
        };
        tokio::join!(note_catch_up, self.give_way(&node, &forwarder));
    }

    async fn give_way<M: StateMachine>(&self, node: &NodeHandle<M>, forwarder: &Forwarder) {
        let is_unfit =
            |facts: &Facts| facts.soundness != Soundness::Unchecked && facts.fitness() < Fitness::Fit;
        let is_stuck = |facts: &Facts| facts.fitness() == Fitness::Stuck;
        let mut observed = node.observe();
        let mut patience = Duration::ZERO;
        let mut stuck_at = Instant::now();
        loop {
            self.wait_for(is_unfit).await;
            let Ok(members) = observed
                .wait_for(|now| now.role == RoleName::Leader)
                .await
                .map(|now| now.configuration.clone())
            else {
                return;
            };
            if stuck_at.elapsed() > PATIENCE_MEMORY {
                patience = Duration::ZERO;
            }
            _ = timeout(patience, self.wait_for(|facts| !is_stuck(facts))).await;
            let voters = members.map(|members| members.quorum().voters()).unwrap_or_default();
            for voter in voters.into_iter().filter(|voter| *voter != forwarder.id) {
                // Only a strictly fitter successor counts, so that unfit replicas do not pass leadership around.
                let fitness = fitness_of(voter, forwarder).await;
                let facts = self.current();
                if is_unfit(&facts)
                    && fitness > Some(facts.fitness())
                    && node.transfer_leadership(Some(voter)).await.is_ok()
                {
                    tracing::warn!(to = %voter, cause = ?facts.fitness(), "leadership transferred, see `problem()`");
                    if is_stuck(&facts) {
                        patience = MIN_PATIENCE.max(2 * patience);
                        stuck_at = Instant::now();
                    }
                    break;
                }
            }
            sleep(forwarder.election_timeout).await;
        }
    }
}

/// Returns `None` if the member does not respond.
async fn fitness_of(id: NodeId, forwarder: &Forwarder) -> Option<Fitness> {
    let response =
        Request::Fitness.send(Bytes::new(), forwarder.clone(), id, forwarder.election_timeout).await?;
    postcard::from_bytes(&response.message.head).ok()
}

impl<M: StateMachine> Replica<M> {
    /// Waits for the checks at startup, and fails unless the state is sound.
    pub(super) async fn require_sound_state(&self, deadline: Instant) -> Result<(), ReadError> {
        if self.standing.current().soundness == Soundness::Unchecked {
            let checked = self.standing.wait_for(|facts| facts.soundness != Soundness::Unchecked);
            timeout_at(deadline, self.exit.unless_stopped(checked)).await.unwrap_or(Ok(()))?;
        }
        match self.standing.current().soundness {
            Soundness::Sound => Ok(()),
            Soundness::Wrong => Err(ReadError::Diverged),
            Soundness::Unchecked => Err(self.proposer.timeout_error()),
        }
    }

    /// The error for a command that was not sent, because a read before it has failed.
    pub(super) fn unsent(&self, cause: ReadError) -> ProposeError {
        match cause {
            ReadError::Stopped => ProposeError::Stopped,
            ReadError::Diverged => ProposeError::Diverged,
            _ => ProposeError::NotLeader { leader: self.node().observe().borrow().leader },
        }
    }
}
