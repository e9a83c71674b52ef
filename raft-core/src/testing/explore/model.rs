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
use crate::testing::cluster::{disk, founder, member, node_id, place_of};
use crate::testing::rules::{Violation, guarded};
use crate::types::{HardState, Term};

type Sent = SmallVec<[u32; 4]>;

#[derive(Clone, Debug)]
struct Reaction {
    node: u32,
    sent: Sent,
    /// Whether the node has changed in a way that [`PathHistory`] must check.
    is_relevant: bool,
}

/// Computes successor states, caching the result for each pair of node state and event.
pub(super) struct Model {
    bounds: Bounds,
    pub(super) nodes: Interned<Node>,
    pub(super) messages: Interned<Envelope>,
    histories: Interned<PathHistory>,
    reactions: foldhash::HashMap<(u32, Event), Reaction>,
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
            reactions: foldhash::HashMap::default(),
            renamings,
            changes: if spare > 0 { changes(usize::from(bounds.nodes)) } else { Vec::new() },
            bounds,
        }
    }

    /// The initial state, in which there is no leader. Each voter's log comes from [`Bounds::logs`], and by default holds
    /// only the initial configuration. The spare node, which can join later, has an empty log.
    pub(super) fn initial(&mut self) -> Result<State, Violation> {
        let voters = usize::from(self.bounds.nodes);
        let configuration = founder(voters, 0);
        let logs = if self.bounds.logs.is_empty() { &vec![vec![1]; voters] } else { &self.bounds.logs };
        let current_term = Term(logs.iter().flatten().max().copied().unwrap_or_default());
        // The first node with an entry of the highest term is treated as the former leader of that term. All
        // voters have voted for this node.
        let leader = logs.iter().position(|log| current_term > Term(1) && log.contains(&current_term.0));
        let cluster_id = Some(configuration.cluster_id());
        let hard_state = HardState { cluster_id, current_term, voted_for: leader.map(node_id) };
        let mut disks: Vec<_> = logs.iter().map(|terms| disk(hard_state, &configuration, terms)).collect();
        if self.bounds.changes > 0 {
            disks.push(disk(HardState { cluster_id, ..HardState::default() }, &configuration, &[]));
        }
        let mut nodes = Vec::new();
        for (place, disk) in disks.into_iter().enumerate() {
            let node = Node::start(node_id(place), disk, !self.bounds.slow_disks)?;
            nodes.push(self.nodes.number(node, &self.renamings));
        }
        let history = self.histories.number(PathHistory::default(), &self.renamings);
        Ok(State::new(&nodes, history))
    }

    /// Lists all possible actions except message loss. Never delivering a message has the same effect as
    /// losing it, so the search drops messages only to stay within the limit of messages in flight.
    pub(super) fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.clear();
        let history = self.histories.get(state.history);
        for (place, message) in (0u8..).zip(state.messages()) {
            if !self.is_up(state, place_of(self.messages.get(*message).to)) {
                continue;
            }
            actions.push(Action::Deliver { place, again: false });
            if history.repeats < self.bounds.repeats {
                actions.push(Action::Deliver { place, again: true });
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
        if node.leads() || (may_campaign && (node.pending() == 0 || bounds.late_timers)) {
            add(Event::Timeout);
        }
        if bounds.late_timers && may_campaign && !node.leads() && !node.is_overdue() {
            add(Event::Overdue);
        }
        if node.pending() > 0 {
            add(Event::Sync);
        }
        if history.crashes < bounds.crashes {
            for keeps in 0..=node.pending() {
                let parts = [false, true].into_iter().filter(|part| !part || node.can_tear(keeps));
                let keeps = u8::try_from(keeps).expect("the number of pending writes is small");
                parts.for_each(|part| add(Event::Crash { keeps, part }));
            }
        }
        if history.reads < bounds.reads && node.raft().is_some_and(|raft| raft.leader_id().is_some()) {
            add(Event::Read(history.permanent.commit_index()));
        }
        let of_kind = |kind| node.log.iter().filter(|tag| tag.kind == kind).count();
        if node.leads() && bounds.heartbeats {
            add(Event::Heartbeat);
        }
        if node.leads() && of_kind(EntryKind::Normal) < usize::from(bounds.entries) {
            add(Event::Propose);
        }
        if node.leads() && of_kind(EntryKind::Configuration) <= usize::from(bounds.changes) {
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
            Action::Lose { place } => {
                next.remove_message(usize::from(place));
                return Ok(Some(next));
            }
            Action::Deliver { place, again } => {
                let message = next.messages()[usize::from(place)];
                if again {
                    self.count(&mut next, |history| history.repeats += 1);
                } else {
                    next.remove_message(usize::from(place));
                }
                (place_of(self.messages.get(message).to), Event::Deliver(message))
            }
            Action::Node { slot, event } => {
                match event {
                    Event::Crash { .. } => self.count(&mut next, |history| history.crashes += 1),
                    Event::Read(_) => self.count(&mut next, |history| history.reads += 1),
                    _ => {}
                }
                (usize::from(slot), event)
            }
        };
        let sent = self.apply_event(&mut next, slot, event)?;
        let all_fit = self.post(&mut next, slot, sent)?;
        Ok(all_fit.then_some(next))
    }

    /// Puts the messages sent by node `slot` in flight. Pre-vote requests are instead answered immediately, unless
    /// `Bounds::questions` is set. Returns `false` if the in-flight limit is exceeded.
    fn post(&mut self, state: &mut State, slot: usize, sent: Sent) -> Result<bool, Violation> {
        let (mut all_fit, mut answers) = (true, Sent::new());
        for message in sent {
            let envelope = self.messages.get(message);
            // `Committed` only announces the commit index ahead of the next heartbeat, so a search without
            // heartbeats drops `Committed` too.
            if !self.bounds.heartbeats && matches!(&envelope.message, Message::Committed(_)) {
                continue;
            }
            let is_pre_vote = matches!(&envelope.message, Message::RequestVote(request) if request.pre);
            if is_pre_vote && !self.bounds.questions {
                let to = place_of(envelope.to);
                if self.is_up(state, to) {
                    answers.extend(self.apply_event(state, to, Event::Deliver(message))?);
                }
            } else {
                all_fit &= state.add_message(message, usize::from(self.bounds.messages));
            }
        }
        Ok(all_fit & self.answer(state, slot, answers)?)
    }

    /// Delivers pre-vote responses while the node remains a pre-candidate. Granted pre-votes arrive first, so the result
    /// does not depend on node order.
    fn answer(&mut self, state: &mut State, slot: usize, mut answers: Sent) -> Result<bool, Violation> {
        let refuses = |answer: &u32| !matches!(&self.messages.get(*answer).message, Message::RequestVoteResponse(answer) if answer.granted);
        answers.sort_by_key(refuses);
        let mut all_fit = true;
        for answer in answers {
            let raft = self.nodes.get(state.nodes()[slot]).raft();
            if raft.is_some_and(|raft| raft.role() == RoleName::PreCandidate) {
                let sent = self.apply_event(state, slot, Event::Deliver(answer))?;
                all_fit &= self.post(state, slot, sent)?;
            }
        }
        Ok(all_fit)
    }

    /// Applies an event to a node. Returns the messages that it sends.
    fn apply_event(&mut self, state: &mut State, slot: usize, event: Event) -> Result<Sent, Violation> {
        let before = state.nodes()[slot];
        let reaction = match self.reactions.get(&(before, event)) {
            Some(reaction) => reaction.clone(),
            None => {
                let reaction = self.react(before, event)?;
                self.reactions.insert((before, event), reaction.clone());
                reaction
            }
        };
        state.set_node(slot, reaction.node);
        if reaction.is_relevant {
            let mut history = self.histories.get(state.history).clone();
            let others = state.nodes().iter().enumerate().filter(|(other, _)| *other != slot);
            let others = others.map(|(_, node)| self.nodes.get(*node));
            let [was, is] = [before, reaction.node].map(|node| self.nodes.get(node));
            // Select the configuration that governs commits in this event. On `ChangeMembers`, the leader
            // uses the new configuration at once. In any other event, the leader first commits under the old
            // configuration, and only then appends a new one.
            let members = if matches!(event, Event::ChangeMembers(_)) { is } else { was };
            history.observe([was, is], members, others)?;
            state.history = self.histories.number(history, &self.renamings);
        }
        Ok(reaction.sent)
    }

    fn react(&mut self, before: u32, event: Event) -> Result<Reaction, Violation> {
        let node = self.nodes.get(before);
        let (node, sent) = guarded(|| node.react(event, &self.messages, &self.changes))?;
        let node = self.nodes.number(node, &self.renamings);
        let sent = sent.into_iter().map(|envelope| self.messages.number(envelope, &self.renamings)).collect();
        let (was, is) = (self.nodes.get(before), self.nodes.get(node));
        let facts = |node: &Node| (node.leads(), node.term(), node.commit(), node.raft().is_some());
        let is_relevant = facts(was) != facts(is) || was.log != is.log;
        Ok(Reaction { node, sent, is_relevant })
    }

    fn count(&mut self, state: &mut State, change: impl FnOnce(&mut PathHistory)) {
        let mut history = self.histories.get(state.history).clone();
        change(&mut history);
        state.history = self.histories.number(history, &self.renamings);
    }

    /// A fingerprint of the state. States that differ only in the ids of the nodes have equal fingerprints.
    pub(super) fn fingerprint(&self, state: &State) -> u64 {
        // Sum the fingerprints of the parts. Their order does not matter, because the fingerprint of each
        // node and each message already includes its node ids.
        let mut sums = SmallVec::<[u64; 6]>::from_slice(self.histories.prints(state.history));
        let sums = &mut sums[..];
        let mut add = |prints: &[u64]| {
            sums.iter_mut().zip(prints).for_each(|(sum, print)| *sum = sum.wrapping_add(*print))
        };
        state.nodes().iter().for_each(|node| add(self.nodes.prints(*node)));
        state.messages().iter().for_each(|message| add(self.messages.prints(*message)));
        // The minimum tends to have leading zeros, but `Seen` needs random high bits, so reverse the bytes.
        sums.iter().min().map_or(0, |smallest| smallest.swap_bytes())
    }

    fn is_up(&self, state: &State, slot: usize) -> bool {
        self.nodes.get(state.nodes()[slot]).raft().is_some()
    }
}

/// The changes that an operator can request: the spare node joins, a voter leaves, or both at once.
fn changes(voters: usize) -> Vec<Vec<MemberChange>> {
    let joins = MemberChange::Put(member(voters, MemberRole::Voter));
    let leaves = (0..voters).map(|place| MemberChange::Remove(node_id(place)));
    let replaces = leaves.clone().map(|leaves| vec![leaves, joins.clone()]);
    [vec![joins.clone()]].into_iter().chain(leaves.map(|leaves| vec![leaves])).chain(replaces).collect()
}
