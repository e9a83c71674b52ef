//! The traits through which an application plugs its own state machine and commands into a simulated cluster.

use std::fmt::Debug;

use super::Command;
use super::machine::Numbered;
use crate::state_machine::StateMachine;
use crate::time::Time;
use crate::types::{LogIndex, Term};

/// The reply to a command that had no effect, such as an old command that arrives late.
pub const REFUSED: u64 = 0;

/// An application under test. [`Setup::application`](super::Setup::application) adds it to each
/// node.
///
/// All nodes of a cluster share one instance, so the application can compare observations across nodes.
pub trait Application: Debug + Send + Sync {
    /// Starts the application on one node.
    fn start(&self) -> Started;

    /// Whether the simulator keeps the state of each node across crashes, like a state [on
    /// disk](StateMachine::durably_applied). If so, the nodes also call `StateMachine::freeze` in a background job when
    /// they take a snapshot.
    fn is_on_disk(&self) -> bool {
        false
    }
}

/// An application's state machine and service on one node.
pub struct Started {
    pub(super) machine: Box<dyn StateMachine<Reply = u64>>,
    pub(super) service: Box<dyn Service>,
}

impl Started {
    /// Combines a state machine that has not applied any entries with the service that sends requests to the
    /// node. The snapshots of the node include the state of `machine`. Nodes that have applied the same
    /// entries must write the same snapshot.
    ///
    /// `number` maps each reply to an integer, which the checker uses to detect double execution. A command that takes
    /// effect twice must yield two different numbers. A deduplicated retry must yield the original number or [`REFUSED`].
    #[must_use]
    pub fn new<M: StateMachine>(machine: M, number: fn(&M::Reply) -> u64, service: Box<dyn Service>) -> Self {
        Self { machine: Box::new(Numbered { machine, number }), service }
    }
}

/// The part of an application that passes the requests of its clients to its Raft node.
pub trait Service: Send {
    /// Encodes a command that a client sends to this node. `first` is the log index at which the client's
    /// first command took effect, or `None` if it has not yet. An application can use a client's first
    /// command to open a session.
    fn encode(&mut self, view: View, command: Command, first: Option<LogIndex>) -> Vec<u8>;

    /// Runs after each node step. `ended` lists the service's completed requests as (id, succeeded). Anything pushed to
    /// `requests` reaches the node at its next step.
    ///
    /// # Errors
    /// A description of the application invariant that was violated. The error ends the simulation.
    fn step(
        &mut self,
        view: View,
        ended: Vec<(u64, bool)>,
        requests: &mut Vec<Request>,
    ) -> Result<(), String>;

    /// Whether the service has nothing more to send until the next client request arrives.
    fn is_idle(&self) -> bool;
}

/// What a service knows about its node.
#[derive(Clone, Copy, Debug)]
pub struct View {
    /// The global time of the simulation. Only checks may use it, because a real node cannot know it.
    pub true_time: Time,
    /// The node's local clock time.
    pub now: Time,
    /// The term of the node.
    pub term: Term,
    /// Whether the node leads, and an entry of its own term is committed.
    pub leads: bool,
}

/// A request from a service to its node. The `u64` is an id chosen by the service, and is passed back to
/// [`Service::step`] with the result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Proposes a command.
    Propose(u64, Vec<u8>),
    /// Waits until the node has applied all entries that were committed before this request.
    Read(u64),
}
