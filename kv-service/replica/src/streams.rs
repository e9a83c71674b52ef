//! Subscriptions to a replica's applied commands ([`Events`]) and to leader changes ([`Leaders`]).

use std::fmt;
use std::panic::resume_unwind;
use std::sync::Arc;

use raft_core::block::{Block, EntryKind};
use raft_core::configuration::Member;
use raft_core::error::ReadError;
use raft_core::node::{NodeHandle, Observation};
use raft_core::types::{EntryId, LogIndex, NodeId, Term};
use tokio::sync::{broadcast, watch};
use tokio::task::{JoinError, JoinHandle};

use super::application::{Application, Simple, codec};
use super::feed::Slot;
use super::standing::{Facts, Standing};

/// An item in an [`Events`] stream.
#[non_exhaustive]
pub enum Event<A: Application> {
    /// The full state as of this log index, superseding all earlier events. Sent first, and again whenever the replica
    /// installs a snapshot from the leader or the consumer falls too far behind.
    State(LogIndex, A),
    /// The next command, and the index of its entry.
    Command(LogIndex, A::Command),
}

impl<A: Application<Command: fmt::Debug> + fmt::Debug> fmt::Debug for Event<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::State(index, state) => f.debug_tuple("State").field(index).field(state).finish(),
            Self::Command(index, command) => f.debug_tuple("Command").field(index).field(command).finish(),
        }
    }
}

/// A stream of applied commands, in log order. The replica never waits for the consumer. All of a replica's streams share
/// a backlog of at most 64 MiB and 1024 batches, and each also holds the batch that it is reading.
pub struct Events<A: Application> {
    node: NodeHandle<Simple<A>>,
    standing: Standing,
    blocks: broadcast::Receiver<Arc<Slot>>,
    /// The newest block that the stream has received.
    block: Option<Block>,
    /// The last index delivered to the consumer. `None` if the full state must be sent next.
    delivered: Option<LogIndex>,
    /// The task cloning the state. Stored here so that the next call can resume after a cancellation.
    clone_task: Option<JoinHandle<Result<(LogIndex, A), ReadError>>>,
}

impl<A: Application> Events<A> {
    pub(super) const fn new(
        node: NodeHandle<Simple<A>>,
        standing: Standing,
        blocks: broadcast::Receiver<Arc<Slot>>,
    ) -> Self {
        Self { node, standing, blocks, block: None, delivered: None, clone_task: None }
    }

    /// Waits for the next event. Returns `None` once the replica has stopped. Cancel-safe.
    pub async fn next(&mut self) -> Option<Event<A>> {
        loop {
            if !self.standing.current().serves() {
                self.delivered = None;
                let mut observed = self.node.observe();
                tokio::select! {
                    () = self.standing.wait_for(Facts::serves) => {}
                    _ = observed.wait_for(|_| false) => return None,
                }
            }
            let Some(delivered) = self.delivered else {
                let (index, state) = self.clone_state().await?;
                if !self.standing.current().may_share(index) {
                    continue;
                }
                self.delivered = Some(index);
                return Some(Event::State(index, state));
            };
            match &self.block {
                Some(block) if block.first_index() > delivered.next() => self.delivered = None,
                Some(block) if block.last_index() > delivered => {
                    let entry = block.slice(delivered.next(), delivered.next());
                    self.delivered = Some(delivered.next());
                    if let Some(entry) = entry.entries().find(|entry| entry.kind == EntryKind::Normal) {
                        let (_, command) = codec::<A>()
                            .decode(entry.payload)
                            .expect("the command decoded when it was applied");
                        return Some(Event::Command(entry.id.index, command));
                    }
                }
                _ => {
                    // Blocks are sent before the applied index advances, so an empty channel after this wait means that a
                    // snapshot was installed.
                    let is_stopped = self.node.wait_applied(delivered.next()).await.is_err();
                    match self.blocks.try_recv() {
                        Ok(slot) => self.block = slot.lock().clone(),
                        Err(_) if is_stopped => return None,
                        Err(broadcast::error::TryRecvError::Lagged(_)) => {}
                        Err(_empty) => self.delivered = None,
                    }
                }
            }
        }
    }

    async fn clone_state(&mut self) -> Option<(LogIndex, A)> {
        loop {
            let copy = |state: &Simple<A>, applied: EntryId| (applied.index, state.0.clone());
            let node = self.node.clone();
            let read = async move { node.read_in_background(LogIndex::ZERO, copy).await };
            let copied = self.clone_task.get_or_insert_with(|| tokio::spawn(read)).await;
            self.clone_task = None;
            let copied = copied.map_err(JoinError::try_into_panic);
            match copied
                .unwrap_or_else(|panic| panic.map_or(Err(ReadError::Stopped), |panic| resume_unwind(panic)))
            {
                Ok(copied) => return Some(copied),
                Err(ReadError::Stopped) => return None,
                Err(_lost) => tokio::time::sleep(std::time::Duration::from_millis(100)).await,
            }
        }
    }
}

/// A replica's view of the current leader. On a partitioned replica it can be stale for an election timeout, so use a
/// replicated command rather than this value for mutual exclusion.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leadership {
    /// The term. Each leader has a higher term than all earlier ones.
    pub term: Term,
    /// The leader, or `None` if unknown.
    pub leader: Option<Member>,
    /// Whether this replica is the leader.
    pub is_leader: bool,
}

/// A stream of leader changes. A slow consumer gets only the latest.
#[derive(Debug)]
pub struct Leaders {
    id: NodeId,
    observed: watch::Receiver<Observation>,
    /// The term, the leader and its client address last returned by `next`. `None` before the first call.
    reported: Option<Option<(Term, NodeId, String)>>,
}

impl Leaders {
    pub(super) const fn new(id: NodeId, observed: watch::Receiver<Observation>) -> Self {
        Self { id, observed, reported: None }
    }

    /// The first call returns the current leader, and later calls wait for a change, also of its client address.
    /// Returns `None` once the replica has stopped.
    pub async fn next(&mut self) -> Option<Leadership> {
        // Check for shutdown first, because a stopped replica's last observation may still show it as leader.
        self.observed.has_changed().ok()?;
        let key = |observation: &Observation| {
            leader(observation).map(|leader| (observation.term, leader.id, leader.client_address.clone()))
        };
        let observation =
            self.observed.wait_for(|observation| self.reported != Some(key(observation))).await.ok()?;
        self.reported = Some(key(&observation));
        let leader = leader(&observation).cloned();
        Some(Leadership {
            term: observation.term,
            is_leader: leader.as_ref().is_some_and(|leader| leader.id == self.id),
            leader,
        })
    }
}

fn leader(observation: &Observation) -> Option<&Member> {
    observation.configuration.as_ref()?.member(observation.leader?)
}
