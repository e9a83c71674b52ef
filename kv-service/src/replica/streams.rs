//! Subscriptions to a replica's applied commands ([`Events`]) and to leader changes ([`Leaders`]).

use std::fmt;
use std::panic::resume_unwind;

use raft_core::block::{Block, EntryKind};
use raft_core::configuration::Member;
use raft_core::error::ReadError;
use raft_core::node::{NodeHandle, Observation};
use raft_core::types::{EntryId, LogIndex, NodeId, Term};
use tokio::sync::{broadcast, watch};
use tokio::task::{JoinError, JoinHandle};

use super::application::{Application, Simple, codec};

/// The number of applied blocks that a replica keeps for a slow stream.
pub(super) const KEPT_BLOCKS: usize = 1024;

/// What a replica has applied.
#[non_exhaustive]
pub enum Event<A: Application> {
    /// The whole state after the entry with this index. It replaces all earlier events. A stream starts with this
    /// event, and repeats it after a snapshot from the leader, or if the consumer is too slow.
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

/// The commands that a replica applies, in the order of the log. The replica never waits for the consumer.
/// An unread stream keeps up to 1024 batches of commands in memory, so drop a stream that you do not read.
pub struct Events<A: Application> {
    node: NodeHandle<Simple<A>>,
    blocks: broadcast::Receiver<Block>,
    /// The newest block that the stream has received.
    block: Option<Block>,
    /// The last entry that the consumer knows. `None` if the consumer needs the whole state.
    known: Option<LogIndex>,
    /// Copies the state. A cancelled call leaves it to the next one.
    copying: Option<JoinHandle<Result<(LogIndex, A), ReadError>>>,
}

impl<A: Application> Events<A> {
    pub(super) const fn new(node: NodeHandle<Simple<A>>, blocks: broadcast::Receiver<Block>) -> Self {
        Self { node, blocks, block: None, known: None, copying: None }
    }

    /// Waits for the next event. Returns `None` when the replica has stopped. A cancelled call loses no event.
    pub async fn next(&mut self) -> Option<Event<A>> {
        loop {
            let Some(known) = self.known else { return self.state().await };
            match &self.block {
                Some(block) if block.first_index() > known.next() => self.known = None,
                Some(block) if block.last_index() > known => {
                    let entry = block.slice(known.next(), known.next());
                    self.known = Some(known.next());
                    if let Some(entry) = entry.entries().find(|entry| entry.kind == EntryKind::Normal) {
                        let (_, command) = codec::<A>()
                            .decode(entry.payload)
                            .expect("the command decoded when it was applied");
                        return Some(Event::Command(entry.id.index, command));
                    }
                }
                _ => {
                    // The replica sends each block before it reports the index. So only a snapshot leaves the
                    // channel empty.
                    let is_stopped = self.node.wait_applied(known.next()).await.is_err();
                    match self.blocks.try_recv() {
                        Ok(block) => self.block = Some(block),
                        Err(_) if is_stopped => return None,
                        Err(broadcast::error::TryRecvError::Lagged(_)) => {}
                        Err(_empty) => self.known = None,
                    }
                }
            }
        }
    }

    async fn state(&mut self) -> Option<Event<A>> {
        loop {
            let copy = |state: &Simple<A>, applied: EntryId| (applied.index, state.0.clone());
            let node = self.node.clone();
            let read = async move { node.read_in_background(LogIndex::ZERO, copy).await };
            let copied = self.copying.get_or_insert_with(|| tokio::spawn(read)).await;
            self.copying = None;
            let copied = copied.map_err(JoinError::try_into_panic);
            match copied
                .unwrap_or_else(|panic| panic.map_or(Err(ReadError::Stopped), |panic| resume_unwind(panic)))
            {
                Ok((index, state)) => {
                    self.known = Some(index);
                    return Some(Event::State(index, state));
                }
                Err(ReadError::Stopped) => return None,
                Err(_lost) => tokio::time::sleep(std::time::Duration::from_millis(100)).await,
            }
        }
    }
}

/// The leader that a replica knows. A replica that is cut off can name a leader for one more election timeout,
/// so use a command, and not this value, to decide which process may act.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leadership {
    /// The term. Each leader has a higher term than all earlier ones.
    pub term: Term,
    /// The leader, or `None` while the replica knows no leader.
    pub leader: Option<Member>,
    /// Whether this replica is the leader.
    pub is_leader: bool,
}

/// A stream of leader changes. A slow consumer gets only the latest.
#[derive(Debug)]
pub struct Leaders {
    id: NodeId,
    observed: watch::Receiver<Observation>,
    /// The leader of the last result, with its term. `None` before the first result.
    reported: Option<Option<(Term, NodeId)>>,
}

impl Leaders {
    pub(super) const fn new(id: NodeId, observed: watch::Receiver<Observation>) -> Self {
        Self { id, observed, reported: None }
    }

    /// Returns the current leader at the first call, and then waits for each change. Returns `None` when the
    /// replica has stopped.
    pub async fn next(&mut self) -> Option<Leadership> {
        // The last observation of a stopped replica can still name it as the leader.
        self.observed.has_changed().ok()?;
        let key = |seen: &Observation| leader(seen).map(|leader| (seen.term, leader.id));
        let seen = self.observed.wait_for(|seen| self.reported != Some(key(seen))).await.ok()?;
        self.reported = Some(key(&seen));
        let leader = leader(&seen).cloned();
        Some(Leadership {
            term: seen.term,
            is_leader: leader.as_ref().is_some_and(|leader| leader.id == self.id),
            leader,
        })
    }
}

fn leader(seen: &Observation) -> Option<&Member> {
    seen.configuration.as_ref()?.member(seen.leader?)
}
