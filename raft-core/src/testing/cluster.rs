//! Runs a simulated cluster: the real [`Driver`] of each node with a simulated network, disks and clocks.
//!
//! The cluster performs one [`Action`] at a time, and then checks all [rules](super::rules). The cluster
//! makes no random choices. A random [run](super::world) or a recording determines the actions and their
//! times.

mod action;
mod application;
mod apply_history;
mod checker;
mod clock;
mod machine;
mod messages;
mod node;
mod observe;
mod perform;
mod real;
mod service;
mod settle;
mod transfers;
mod transport;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use action::{Action, Command, Delivery, Loss, TransferStep};
pub use application::{Application, REFUSED, Request, Service, Started, View};
pub use messages::{kind, summary};
pub use real::{Disks, OpenStores, OpenedStores, Stepped};
pub(super) use transfers::TransferState;

use super::rules::quorum;
pub use super::rules::{Rule, Violation};
use super::single_entry_block;
use crate::block::EntryKind;
use crate::driver::{Driver, SnapshotPolicy};
use crate::membership::configuration::{Configuration, Member, MemberRole};
use crate::options::Options;
use crate::raft::input::Ticket;
use crate::raft::message::Message;
use crate::state_machine::StateMachine as _;
use crate::storage::Write;
use crate::testing::hash::TraceHash;
use crate::testing::sim_log::{LogImage, SimLog};
use crate::time::Time;
use crate::types::{EntryId, HardState, LogIndex, NodeId, Term};
use checker::Checker;
use machine::SimMachine;
use node::SimNode;
use real::NodeSnapshots;
use transfers::Transfer;
use transport::NodeTransport;

type SimDriver = Driver<SimLog, NodeTransport, NodeSnapshots, SimMachine>;

/// The bit of a request id (`Ticket`) that is set for operator requests and clear for client requests.
const OPERATOR_BIT: Ticket = Ticket(1 << 63);

/// The parameters of a cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The number of voters.
    pub voters: usize,
    /// The number of learners.
    pub learners: usize,
    /// Whether every log already contains the first configuration. Otherwise an operator must create the
    /// cluster with [`Action::Initialize`].
    pub founded: bool,
    /// The options of all nodes.
    pub options: Options,
    /// The conditions under which nodes take snapshots.
    pub policy: SnapshotPolicy,
    /// The random seed for each node's election timeouts until its first restart. If `stores` is set, the
    /// simulated disks also use this seed.
    pub seed: u64,
    /// Opens real stores for each node. If this is `None`, the nodes use [`SimLog`] and
    /// [`SimSnapshots`](super::sim_snapshots::SimSnapshots).
    pub stores: Option<OpenStores>,
    /// An application that each node runs in addition to the state machine of the simulator.
    pub application: Option<Arc<dyn Application>>,
}

#[derive(Clone)]
pub(super) struct Sent {
    /// The index of the sending node.
    pub(super) from: usize,
    /// The index of the receiving node.
    pub(super) to: usize,
    /// The hash of the whole message.
    pub(super) digest: u64,
    pub(super) message: Message,
}

/// The result of a client's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Response {
    Done,
    /// The client must ask another node. Contains the leader, if the answering node knows it.
    NotLeader(Option<NodeId>),
    /// The client can retry later.
    Refused,
}

/// Statistics of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The total number of inputs that the nodes have processed.
    pub events: u64,
    /// The number of terms that had a leader.
    pub elections: u64,
    /// The number of crashes.
    pub crashes: u64,
    /// The number of committed entries.
    pub committed: u64,
    /// The number of successful client proposals.
    pub acknowledged: u64,
    /// The number of successful linearizable reads.
    pub reads: u64,
    /// The number of operator requests that have successfully set a configuration.
    pub configurations: u64,
    /// The number of snapshots that a follower has received completely.
    pub installs: u64,
    /// The number of nodes, including those that joined later.
    pub nodes: u64,
    /// A hash of all actions and their results. The same actions give the same hash in every process.
    pub trace_hash: u64,
}

/// Messages, snapshot offers and responses produced by actions, for the caller to deliver.
#[derive(Default)]
pub(super) struct Output {
    pub(super) sent: Vec<Sent>,
    /// The (sender, receiver) node indexes of each newly started snapshot transfer.
    pub(super) offered: Vec<(usize, usize)>,
    pub(super) responses: Vec<(Ticket, Response)>,
}

pub(super) struct Cluster {
    setup: Setup,
    initial_configuration: Configuration,
    /// The true time: the global time of the simulation. The clocks of the nodes can deviate from it.
    now: Time,
    nodes: Vec<SimNode>,
    /// The snapshot transfers in progress, keyed by the node indexes of sender and receiver.
    transfers: BTreeMap<(usize, usize), Transfer>,
    last_transfer: u64,
    pub(super) checker: Checker,
    pub(super) output: Output,
    pub(super) last_ticket: u64,
    tally: Tally,
    trace: TraceHash,
}

impl Cluster {
    pub(super) fn new(setup: Setup) -> Result<Self, Violation> {
        let initial_configuration = initial_configuration(setup.voters, setup.learners);
        let cluster_id = Some(initial_configuration.cluster_id());
        let hard_state = HardState { cluster_id, current_term: Term(1), voted_for: None };
        let image = if setup.founded {
            log_image(hard_state, &initial_configuration, &[1])
        } else {
            LogImage::default()
        };
        let members = initial_configuration.members().iter();
        let nodes = members.map(|member| SimNode::new(member.id, image.clone(), &setup)).collect();
        let mut cluster = Self {
            initial_configuration,
            now: Time::ZERO,
            nodes,
            transfers: BTreeMap::new(),
            last_transfer: 0,
            checker: Checker::default(),
            output: Output::default(),
            last_ticket: 0,
            tally: Tally::default(),
            trace: TraceHash::default(),
            setup,
        };
        for node in 0..cluster.nodes.len() {
            let seed = cluster.setup.seed;
            cluster.perform(Time::ZERO, node, &Action::Restart(seed))?;
        }
        Ok(cluster)
    }

    pub(super) const fn node_count(&self) -> usize {
        self.nodes.len()
    }

    pub(super) fn tally(&self) -> Tally {
        Tally {
            elections: self.checker.history.leaders.len() as u64,
            committed: self.checker.history.commit_index().0,
            nodes: self.nodes.len() as u64,
            trace_hash: self.trace.value(),
            ..self.tally
        }
    }

    pub(super) fn node(&self, node_index: usize) -> &SimNode {
        &self.nodes[node_index]
    }

    /// The node indexes of the members of the newest committed configuration.
    pub(super) fn members(&self) -> Vec<usize> {
        let members =
            self.checker.committed_configuration().map_or(&self.initial_configuration, |agreed| agreed);
        members.members().iter().map(|member| index_of(member.id)).collect()
    }

    /// Whether the newest committed configuration is joint.
    pub(super) fn is_joint(&self) -> bool {
        self.checker.committed_configuration().is_some_and(|members| members.is_joint())
    }

    pub(super) fn has_non_voter_leader(&self) -> bool {
        let mut leaders = self.nodes.iter().filter(|node| node.leads()).filter_map(SimNode::raft);
        leaders.any(|raft| raft.configuration().is_none_or(|members| !members.quorum().contains(raft.id())))
    }

    /// The `Promotable` learners in the latest committed configuration, or in any later one that could still commit.
    pub(super) fn promotable(&self) -> Vec<usize> {
        promotable(self.checker.possible_configurations().flat_map(|members| members.members()))
    }

    /// The `Promotable` learners in the latest committed configuration.
    pub(super) fn awaiting_promotion(&self) -> Vec<usize> {
        promotable(self.checker.committed_configuration().into_iter().flat_map(|members| members.members()))
    }

    /// Whether the nodes that `is_in` selects form a quorum in the newest committed configuration, and in
    /// every later one that can still be committed.
    pub(super) fn is_quorum(&self, is_in: impl Fn(usize) -> bool) -> bool {
        let wins = |members: &Configuration| quorum::is_quorum(members.quorum(), |id| is_in(index_of(id)));
        let mut possible = self.checker.possible_configurations().peekable();
        if possible.peek().is_none() {
            wins(&self.initial_configuration)
        } else {
            possible.all(|members| wins(members))
        }
    }

    /// Whether the nodes that `is_in` selects can elect a leader among themselves. The candidate must be a voter in one
    /// of the two newest configurations in its log, and needs votes from a quorum of the newest. A node grants its vote
    /// unless its own log is more up-to-date.
    ///
    /// If no configuration is committed yet, the function returns `true`.
    pub(super) fn could_elect(&self, is_in: impl Fn(usize) -> bool) -> bool {
        let last = |node_index: usize| self.nodes[node_index].last_entry();
        let grants =
            |id: NodeId, candidate_last: EntryId| is_in(index_of(id)) && last(index_of(id)) <= candidate_last;
        let is_electable = |node_index: usize| {
            let (id, candidate_last) = (node_id(node_index), last(node_index));
            let mut in_log = self.checker.configurations_of(node_index).rev();
            let latest = in_log.next();
            let mut recent = latest.into_iter().chain(in_log.next());
            recent.any(|members| members.quorum().contains(id))
                && latest.is_some_and(|members| {
                    quorum::is_quorum(members.quorum(), |id| grants(id, candidate_last))
                })
        };
        self.checker.committed_configuration().is_none()
            || (0..self.nodes.len()).filter(|node_index| is_in(*node_index)).any(is_electable)
    }

    pub(super) fn transfer(&self, from: usize, to: usize) -> Option<&TransferState> {
        self.transfers.get(&(from, to)).map(|transfer| &transfer.state)
    }

    /// The number of unanswered requests on running members. Nodes that were removed from the cluster are
    /// excluded, because they may never learn the outcome of their last proposals.
    pub(super) fn unanswered(&self) -> usize {
        self.members().into_iter().map(|member| self.node(member).unanswered()).sum()
    }

    /// Checks that members with the same last applied entry have the same state.
    pub(super) fn check_states(&self) -> Result<(), Violation> {
        let mut states = BTreeMap::new();
        for node_index in self.members() {
            let machine = self.nodes[node_index].running.as_ref().and_then(|running| running.driver.state());
            let Some(machine) = machine else { continue };
            let mut state = Vec::new();
            machine.freeze().write_to(&mut state).expect("writing to memory cannot fail");
            let message = || {
                format!(
                    "the state of node {} differs from that of another node at the same applied index",
                    node_index + 1
                )
            };
            let expected = states.entry(machine.applied).or_insert_with(|| state.clone());
            Rule::StateMachineSafety.require(*expected == state, message)?;
        }
        Ok(())
    }
}

pub(super) fn node_id(node_index: usize) -> NodeId {
    NodeId::new(node_index as u64 + 1).expect("ids start at 1")
}

pub(super) fn index_of(id: NodeId) -> usize {
    usize::try_from(id.get() - 1).expect("simulated ids are small")
}

fn promotable<'a>(members: impl Iterator<Item = &'a Member>) -> Vec<usize> {
    let promotable = members.filter(|member| member.role == MemberRole::Promotable);
    promotable.map(|member| index_of(member.id)).collect()
}

/// The first configuration of a cluster. The voters come before the learners.
pub(super) fn initial_configuration(voters: usize, learners: usize) -> Configuration {
    let role = |node_index| if node_index < voters { MemberRole::Voter } else { MemberRole::Learner };
    let members = (0..voters + learners).map(|node_index| member(node_index, role(node_index)));
    Configuration::new(1, members.collect()).expect("distinct ids and names, and at least one voter")
}

pub(super) fn member(node_index: usize, role: MemberRole) -> Member {
    Member {
        id: node_id(node_index),
        role,
        newest_version: 1,
        name: format!("n{}", node_index + 1),
        peer_address: String::new(),
        client_address: String::new(),
    }
}

/// Creates the log of a node. `terms` contains the term of each log entry. The first entry sets
/// `configuration`, and all other entries are no-ops.
pub(super) fn log_image(hard_state: HardState, configuration: &Configuration, terms: &[u64]) -> LogImage {
    let (mut append, mut members) = (Vec::new(), Vec::new());
    configuration.encode(&mut members);
    for (index, &term) in (1..).zip(terms) {
        let (kind, payload) =
            if index == 1 { (EntryKind::Configuration, &members[..]) } else { (EntryKind::NoOp, &[][..]) };
        append.push(single_entry_block(EntryId::new(Term(term), LogIndex(index)), kind, payload));
    }
    let mut image = LogImage::default();
    image.apply(&Write { hard_state: Some(hard_state), append: append.into(), ..Write::default() });
    image
}
