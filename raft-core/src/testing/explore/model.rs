//! The model checker's transition function: the actions enabled in each state, and the state that each leads to.

#[cfg(test)]
mod tests;

use smallvec::SmallVec;

use super::action::{Action, Event};
use super::bounds::Bounds;
use super::history::PathHistory;
use super::node::{Envelope, Node};
use super::state::State;
use super::symmetry::{Renaming, renamings};
use super::tables::Interned;
use crate::block::EntryKind;
use crate::membership::configuration::{MemberChange, MemberRole};
use crate::raft::RoleName;
use crate::raft::message::Message;
use crate::testing::cluster::{index_of, initial_configuration, log_image, member, node_id};
use crate::testing::rules::{Violation, catch_panic};
use crate::types::{HardState, Term};

type Sent = SmallVec<u32, 4>;

/// The result of an event on a node: the ids of its next state and of the messages that it sends.
#[derive(Clone, Debug)]
struct Transition {
    node: u32,
    sent: Sent,
    /// Whether the node has changed in a way that [`PathHistory`] must check.
    needs_check: bool,
}

/// Computes successor states, caching the result for each pair of node state and event.
pub(super) struct Model {
    bounds: Bounds,
    pub(super) nodes: Interned<Node>,
    pub(super) messages: Interned<Envelope>,
    histories: Interned<PathHistory>,
    transitions: foldhash::HashMap<(u32, Event), Transition>,
    renamings: Vec<Renaming>,
    /// The membership changes that an operator can request.
    pub(super) changes: Vec<Vec<MemberChange>>,
}

impl Model {
    pub(super) fn new(bounds: Bounds) -> Self {
        let voters = u64::from(bounds.nodes);
        let spare = u64::from(bounds.changes > 0);
        let renamings = renamings(voters, voters + spare, u64::from(bounds.crashes) + 1);
        let count = renamings.len();
        Self {
            nodes: Interned::new(count, Node::fingerprint_as),
            messages: Interned::new(count, Envelope::fingerprint_as),
            histories: Interned::new(count, PathHistory::fingerprint_as),
            transitions: foldhash::HashMap::default(),
            renamings,
            changes: if spare > 0 { changes(usize::from(bounds.nodes)) } else { Vec::new() },
            bounds,
        }
    }

    /// The initial state, in which there is no leader. Each voter's log comes from [`Bounds::logs`], and by default holds
    /// only the initial configuration. The spare node, which can join later, has an empty log.
    pub(super) fn initial(&mut self) -> Result<State, Violation> {
        let voters = usize::from(self.bounds.nodes);
        let configuration = initial_configuration(voters, 0);
        let logs = if self.bounds.logs.is_empty() { &vec![vec![1]; voters] } else { &self.bounds.logs };
        let current_term = Term(logs.iter().flatten().max().copied().unwrap_or_default());
        // The first node with an entry of the highest term is treated as the former leader of that term. All
        // voters have voted for this node.
        let leader = logs.iter().position(|log| current_term > Term(1) && log.contains(&current_term.0));
        let cluster_id = Some(configuration.cluster_id());
        let hard_state = HardState { cluster_id, current_term, voted_for: leader.map(node_id) };
        let mut disks: Vec<_> =
            logs.iter().map(|terms| log_image(hard_state, &configuration, terms)).collect();
        if self.bounds.changes > 0 {
            disks.push(log_image(HardState { cluster_id, ..HardState::default() }, &configuration, &[]));
        }
        let mut nodes = Vec::new();
        for (position, disk) in disks.into_iter().enumerate() {
            let node = Node::start(node_id(position), disk, !self.bounds.slow_disks)?;
            nodes.push(self.nodes.intern(node, &self.renamings));
        }
        let history = self.histories.intern(PathHistory::default(), &self.renamings);
        Ok(State::new(&nodes, history))
    }

    /// Lists all possible actions except message loss. Never delivering a message has the same effect as
    /// losing it, so the search drops messages only to stay within the limit of messages in flight.
    pub(super) fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.clear();
        let history = self.histories.get(state.history);
        for (position, message) in (0u8..).zip(state.messages()) {
            if !self.is_up(state, index_of(self.messages.get(*message).to)) {
                continue;
            }
            actions.push(Action::Deliver { position, duplicate: false });
            if history.duplicates < self.bounds.repeats {
                actions.push(Action::Deliver { position, duplicate: true });
            }
        }
        for (slot, &node) in (0u8..).zip(state.nodes()) {
            self.events_at(node, history, |event| actions.push(Action::Node { slot, event }));
        }
    }

    /// Calls `add` with each possible event on a node, other than the arrival of a message.
    fn events_at(&self, node: u32, history: &PathHistory, mut add: impl FnMut(Event)) {
        let (bounds, node) = (&self.bounds, self.nodes.get(node));
        if node.raft().is_none() {
            return add(Event::Restart);
        }
        // Skip `Timeout` while a write is pending: after waiting a whole election timeout for the write, the node would
        // consider its disk stalled and would not campaign. With `late_timers`, keep `Timeout`, because the write may
        // have started just before the timer fires.
        let may_campaign = node.term() <= Term(u64::from(bounds.terms));
        if node.leads() || (may_campaign && (node.pending_writes() == 0 || bounds.late_timers)) {
            add(Event::Timeout);
        }
        if bounds.late_timers && may_campaign && !node.leads() && !node.is_overdue() {
            add(Event::Overdue);
        }
        if node.pending_writes() > 0 {
            add(Event::Sync);
        }
        if history.crashes < bounds.crashes {
            for kept_writes in 0..=node.pending_writes() {
                let tear_options =
                    [false, true].into_iter().filter(|torn| !torn || node.can_tear(kept_writes));
                let kept_writes = u8::try_from(kept_writes).expect("the number of pending writes is small");
                tear_options.for_each(|torn| add(Event::Crash { kept_writes, torn }));
            }
        }
        if history.reads < bounds.reads && node.raft().is_some_and(|raft| raft.leader_id().is_some()) {
            add(Event::Read(history.safety.commit_index()));
        }
        let count_entries = |kind| node.log.iter().filter(|tag| tag.kind == kind).count();
        if node.leads() && bounds.heartbeats {
            add(Event::Heartbeat);
        }
        if node.leads() && count_entries(EntryKind::Normal) < usize::from(bounds.entries) {
            add(Event::Propose);
        }
        if node.leads() && count_entries(EntryKind::Configuration) <= usize::from(bounds.changes) {
            (0..).take(self.changes.len()).map(Event::ChangeMembers).for_each(add);
        }
    }

    /// The state after `action`. `None` if it would have too many messages in flight.
    ///
    /// # Errors
    /// The rule that the action breaks.
    pub(super) fn apply(&mut self, state: &State, action: Action) -> Result<Option<State>, Violation> {
        let mut next = *state;
        let (slot, event) = match action {
            Action::Lose { position } => {
                next.remove_message(usize::from(position));
                return Ok(Some(next));
            }
            Action::Deliver { position, duplicate } => {
                let message = next.messages()[usize::from(position)];
                if duplicate {
                    self.update_history(&mut next, |history| history.duplicates += 1);
                } else {
                    next.remove_message(usize::from(position));
                }
                (index_of(self.messages.get(message).to), Event::Deliver(message))
            }
            Action::Node { slot, event } => {
                match event {
                    Event::Crash { .. } => self.update_history(&mut next, |history| history.crashes += 1),
                    Event::Read(_) => self.update_history(&mut next, |history| history.reads += 1),
                    _ => {}
                }
                (usize::from(slot), event)
            }
        };
        let sent = self.apply_event(&mut next, slot, event)?;
        let all_fit = self.send_messages(&mut next, slot, sent)?;
        Ok(all_fit.then_some(next))
    }

    /// Puts the messages sent by node `slot` in flight. Pre-vote requests are instead answered immediately, unless
    /// `Bounds::questions` allows them to be delayed. Returns `false` if the in-flight limit is exceeded.
    fn send_messages(&mut self, state: &mut State, slot: usize, sent: Sent) -> Result<bool, Violation> {
        let (mut all_fit, mut responses) = (true, Sent::new());
        for message in sent {
            let envelope = self.messages.get(message);
            // `Committed` only announces the commit index ahead of the next heartbeat, so a search without
            // heartbeats drops `Committed` too.
            if !self.bounds.heartbeats && matches!(&envelope.message, Message::Committed(_)) {
                continue;
            }
            let is_pre_vote = matches!(&envelope.message, Message::RequestVote(request) if request.pre);
            if is_pre_vote && !self.bounds.questions {
                let to = index_of(envelope.to);
                if self.is_up(state, to) {
                    responses.extend(self.apply_event(state, to, Event::Deliver(message))?);
                }
            } else {
                all_fit &= state.add_message(message, usize::from(self.bounds.messages));
            }
        }
        Ok(all_fit & self.deliver_pre_vote_responses(state, slot, responses)?)
    }

    /// Delivers pre-vote responses while the node remains a pre-candidate. Granted pre-votes arrive first, so the result
    /// does not depend on node order.
    fn deliver_pre_vote_responses(
        &mut self,
        state: &mut State,
        slot: usize,
        mut responses: Sent,
    ) -> Result<bool, Violation> {
        let is_rejection = |response: &u32| !matches!(&self.messages.get(*response).message, Message::RequestVoteResponse(response) if response.granted);
        responses.sort_by_key(is_rejection);
        let mut all_fit = true;
        for response in responses {
            let raft = self.nodes.get(state.nodes()[slot]).raft();
            if raft.is_some_and(|raft| raft.role() == RoleName::PreCandidate) {
                let sent = self.apply_event(state, slot, Event::Deliver(response))?;
                all_fit &= self.send_messages(state, slot, sent)?;
            }
        }
        Ok(all_fit)
    }

    /// Applies an event to a node. Returns the messages that it sends.
    fn apply_event(&mut self, state: &mut State, slot: usize, event: Event) -> Result<Sent, Violation> {
        let before = state.nodes()[slot];
        let transition = match self.transitions.get(&(before, event)) {
            Some(transition) => transition.clone(),
            None => {
                let transition = self.compute_transition(before, event)?;
                self.transitions.insert((before, event), transition.clone());
                transition
            }
        };
        state.set_node(slot, transition.node);
        if transition.needs_check {
            let mut history = self.histories.get(state.history).clone();
            let others = state.nodes().iter().enumerate().filter(|(other, _)| *other != slot);
            let others = others.map(|(_, node)| self.nodes.get(*node));
            let [old, new] = [before, transition.node].map(|node| self.nodes.get(node));
            // Select the configuration that governs commits in this event. On `ChangeMembers`, the leader
            // uses the new configuration at once. In any other event, the leader first commits under the old
            // configuration, and only then appends a new one.
            let config_source = if matches!(event, Event::ChangeMembers(_)) { new } else { old };
            history.observe([old, new], config_source, others)?;
            state.history = self.histories.intern(history, &self.renamings);
        }
        Ok(transition.sent)
    }

    fn compute_transition(&mut self, before: u32, event: Event) -> Result<Transition, Violation> {
        let node = self.nodes.get(before);
        let (node, sent) = catch_panic(|| node.after_event(event, &self.messages, &self.changes))?;
        let node = self.nodes.intern(node, &self.renamings);
        let sent = sent.into_iter().map(|envelope| self.messages.intern(envelope, &self.renamings)).collect();
        let (old, new) = (self.nodes.get(before), self.nodes.get(node));
        let facts = |node: &Node| (node.leads(), node.term(), node.commit(), node.raft().is_some());
        let needs_check = facts(old) != facts(new) || old.log != new.log;
        Ok(Transition { node, sent, needs_check })
    }

    fn update_history(&mut self, state: &mut State, change: impl FnOnce(&mut PathHistory)) {
        let mut history = self.histories.get(state.history).clone();
        change(&mut history);
        state.history = self.histories.intern(history, &self.renamings);
    }

    /// A fingerprint of the state. States that differ only in the ids of the nodes have equal fingerprints.
    pub(super) fn fingerprint(&self, state: &State) -> u64 {
        // For each permutation of the node ids, sum the fingerprints of the state's parts, then take the smallest sum.
        // The order of the parts does not matter, because each part's fingerprint already includes its node ids.
        let mut sums = SmallVec::<u64, 6>::from(self.histories.fingerprints(state.history));
        let sums = &mut sums[..];
        let mut add = |fingerprints: &[u64]| {
            sums.iter_mut()
                .zip(fingerprints)
                .for_each(|(sum, fingerprint)| *sum = sum.wrapping_add(*fingerprint))
        };
        state.nodes().iter().for_each(|node| add(self.nodes.fingerprints(*node)));
        state.messages().iter().for_each(|message| add(self.messages.fingerprints(*message)));
        // The smallest sum tends to have leading zeros, but `Seen` needs random high bits, so reverse the bytes.
        sums.iter().min().map_or(0, |smallest| smallest.swap_bytes())
    }

    fn is_up(&self, state: &State, slot: usize) -> bool {
        self.nodes.get(state.nodes()[slot]).raft().is_some()
    }
}

/// The changes that an operator can request: the spare node joins, a voter leaves, or both at once.
fn changes(voters: usize) -> Vec<Vec<MemberChange>> {
    let joins = MemberChange::Put(member(voters, MemberRole::Voter));
    let leaves = (0..voters).map(|position| MemberChange::Remove(node_id(position)));
    let replaces = leaves.clone().map(|leaves| vec![leaves, joins.clone()]);
    [vec![joins.clone()]].into_iter().chain(leaves.map(|leaves| vec![leaves])).chain(replaces).collect()
}
