//! Decides whether a replica answers its callers, and whether it should lead. Local reads wait until it has caught up.
//!
//! Invariant (a wrong state is silent): a replica that has failed its replay check, or that a majority of sound replicas has
//! outvoted, takes no command, and gives its state to no reader, backup or member. It still votes, replicates and compares,
//! so that it can be repaired.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_service_node::calls::forward::Forwarder;
use kv_service_node::catch_up::catch_up;
use kv_service_node::watched;
use raft_core::RoleName;
use raft_core::driver::Applied;
use raft_core::error::{ProposeError, ReadError};
use raft_core::node::{Hooks, NodeHandle};
use raft_core::state_machine::StateMachine;
use raft_core::types::{EntryId, LogIndex, NodeId};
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
    /// The state was wrong before the restart, which may have repaired it.
    Doubted,
    Sound,
    Wrong,
}

impl Soundness {
    const fn is_decided(self) -> bool {
        matches!(self, Self::Sound | Self::Wrong)
    }

    const fn is_suspect(self) -> bool {
        matches!(self, Self::Doubted | Self::Wrong)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Facts {
    pub(super) soundness: Soundness,
    /// The applied index when a wrong state last turned out right again. Earlier replies and snapshots may be wrong.
    right_from: LogIndex,
    pub(super) has_caught_up: bool,
    pub(super) is_removed: bool,
    /// Whether a leader task has panicked, and was not started again.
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
        self.has_caught_up && !self.is_removed && self.soundness == Soundness::Sound
    }

    /// Whether the state after entry `index` may leave this replica. An unchecked state may, because the check itself can
    /// depend on a peer that needs the snapshot to complete a quorum.
    pub(super) fn may_share(&self, index: LogIndex) -> bool {
        !self.soundness.is_suspect() && index >= self.right_from
    }

    pub(super) const fn set_soundness(&mut self, soundness: Soundness, applied: LogIndex) {
        if self.soundness.is_suspect() && !soundness.is_suspect() {
            self.right_from = applied;
        }
        self.soundness = soundness;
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
#[derive(Clone)]
pub(super) struct Standing(Arc<watch::Sender<Facts>>);

impl Standing {
    /// Also guards the snapshots of the node that `hooks` will start.
    pub(super) fn new<M: StateMachine>(soundness: Soundness, hooks: &mut Hooks<M>) -> Self {
        let standing = Self(Arc::new(watch::Sender::new(Facts { soundness, ..Facts::default() })));
        let guard = standing.clone();
        hooks.snapshot_guard = Some(Arc::new(move |last| guard.current().may_share(last)));
        standing
    }

    pub(super) fn current(&self) -> Facts {
        *self.0.borrow()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Facts)) {
        watched::update(&self.0, change);
    }

    pub(super) async fn wait_for(&self, condition: impl FnMut(&Facts) -> bool) {
        drop(self.0.subscribe().wait_for(condition).await);
    }

    /// Wraps a read, because the verdict may arrive while the read waits for its turn.
    pub(super) fn guard<M, R, F: FnOnce(&M) -> R>(
        &self,
        query: F,
    ) -> impl FnOnce(&M, EntryId) -> Result<R, ReadError> + use<M, R, F> {
        let standing = self.clone();
        move |state, applied| match standing.current().may_share(applied.index) {
            true => Ok(query(state)),
            false => Err(ReadError::Diverged),
        }
    }

    /// Notes the first catch-up. From then on, hands leadership to a fitter voter whenever there is one.
    pub(super) async fn run<M: StateMachine>(self, node: NodeHandle<M>, forwarder: Forwarder) {
        let note_catch_up = async {
            if catch_up(&node).await.is_some() {
                self.update(|facts| facts.has_caught_up = true);
            }
        };
        tokio::join!(note_catch_up, self.give_way(&node, &forwarder), self.replace_wrong_snapshots(&node));
    }

    /// A state can become right again while the snapshot still holds the wrong one, which peers must not receive.
    async fn replace_wrong_snapshots<M: StateMachine>(&self, node: &NodeHandle<M>) {
        let mut replaced = LogIndex::ZERO;
        loop {
            self.wait_for(|facts| facts.right_from > replaced).await;
            replaced = self.current().right_from;
            let Some(status) = node.status().await else { return };
            if status.snapshot_bytes > 0 || status.is_creating_snapshot {
                node.trigger_snapshot().await;
            }
        }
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
        if !self.standing.current().soundness.is_decided() {
            let checked = self.standing.wait_for(|facts| facts.soundness.is_decided());
            timeout_at(deadline, self.exit.unless_stopped(checked)).await.unwrap_or(Ok(()))?;
        }
        match self.standing.current().soundness {
            Soundness::Sound => Ok(()),
            Soundness::Wrong => Err(ReadError::Diverged),
            Soundness::Unchecked | Soundness::Doubted => Err(self.proposer.timeout_error()),
        }
    }

    /// Withholds the reply of a wrong state. The command was applied, so every other error would be untrue.
    pub(super) fn vouch_for<R>(&self, applied: Applied<R>) -> Result<Applied<R>, ProposeError> {
        self.standing.current().may_share(applied.id.index).then_some(applied).ok_or(ProposeError::Unknown)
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
