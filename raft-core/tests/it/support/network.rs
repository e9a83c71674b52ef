//! A simulated network of several nodes.
//!
//! The basic operations work for every [`Node`]. Only a network of [`Peer`]s can deliver single messages, cut
//! a link in one direction, or keep a node down.

mod driver_nodes;
mod node;

use std::collections::BTreeSet;
use std::time::Duration;

use raft_core::{Input, Message, Options, RoleName};

use self::node::Node;
use super::{Disk, ELECTION_TIMEOUT, Peer, id, options, voters};

/// The maximum number of deliveries in one call. A test that exceeds it fails, because its nodes never stop
/// sending.
const MAX_DELIVERIES: usize = 10_000;

/// Several nodes and the links between them. A message stays in the outbox of its sender until a test
/// delivers or drops it.
#[derive(Clone)]
pub(crate) struct Network<N: Node = Peer> {
    nodes: Vec<N>,
    links: N::Links,
    cut: BTreeSet<(u64, u64)>,
    /// Nodes that have crashed and not restarted.
    down: BTreeSet<u64>,
}

impl<N: Node> Network<N> {
    /// Connects these nodes, and lets one election timeout pass.
    fn new(nodes: Vec<N>) -> Self {
        let mut links = N::Links::default();
        for node in &nodes {
            node.joins(&mut links);
        }
        let mut network = Self { nodes, links, cut: BTreeSet::new(), down: BTreeSet::new() };
        network.time_passes(ELECTION_TIMEOUT);
        network
    }

    pub(crate) fn node(&mut self, number: u64) -> &mut N {
        &mut self.nodes[node_index(number)]
    }

    pub(crate) fn numbers(&self) -> std::ops::RangeInclusive<u64> {
        1..=self.nodes.len() as u64
    }

    /// Advances all clocks. No timer fires.
    pub(crate) fn time_passes(&mut self, duration: Duration) {
        self.nodes.iter_mut().for_each(|node| node.time_passes(duration));
    }

    /// Delivers messages until no node sends any more.
    pub(crate) fn deliver(&mut self) {
        let mut deliveries = 0;
        while N::deliver_next(self) {
            deliveries += 1;
            assert!(deliveries < MAX_DELIVERIES, "the nodes never stop sending");
        }
    }

    /// Cuts all links of node `number`.
    pub(crate) fn isolate(&mut self, number: u64) {
        for other in self.numbers() {
            self.cut.extend([(number, other), (other, number)]);
            N::set_link(&mut self.links, number, other, false);
        }
    }

    /// Repairs all links. Reports that the peers were unreachable, so that leaders send lost entries again. A
    /// node with a transport gets this report only about isolated peers.
    pub(crate) fn heal(&mut self) {
        let cut = std::mem::take(&mut self.cut);
        for &(from, to) in &cut {
            N::set_link(&mut self.links, from, to, true);
            // Only `isolate` cuts the link from a node to itself.
            let was_isolated = cut.contains(&(to, to));
            if from != to && (was_isolated || !N::HAS_TRANSPORT) {
                self.node(from).cannot_reach(to);
            }
        }
    }

    /// Restarts node `number`. If the node is running, its power fails first. Other nodes without a transport
    /// learn that messages to it may be lost.
    pub(crate) fn restart(&mut self, number: u64) {
        if !self.down.remove(&number) {
            self.node(number).restarts();
        }
        self.reconnect(number);
    }

    /// Connects node `number` after its restart.
    fn reconnect(&mut self, number: u64) {
        self.nodes[node_index(number)].joins(&mut self.links);
        if !N::HAS_TRANSPORT {
            for other in self.numbers().filter(|&other| other != number) {
                self.node(other).cannot_reach(number);
            }
        }
    }

    /// Makes node `number` the leader. The node campaigns after an election timeout. If other nodes are in a
    /// later term, its first campaign fails. The node then campaigns again with the term that it has learned,
    /// if [`Node::MAX_CAMPAIGNS`] allows this.
    #[track_caller]
    pub(crate) fn elect(&mut self, number: u64) {
        for _ in 0..N::MAX_CAMPAIGNS {
            self.time_passes(ELECTION_TIMEOUT);
            self.node(number).times_out();
            self.deliver();
            if self.node(number).role() == RoleName::Leader {
                return;
            }
        }
        panic!("node {number} is not elected");
    }

    /// Lets the heartbeat timer of node `leader` fire `times` times. Delivers all messages after each
    /// heartbeat.
    #[track_caller]
    pub(crate) fn heartbeats(&mut self, leader: u64, times: usize) {
        for _ in 0..times {
            self.time_passes(super::HEARTBEAT);
            self.node(leader).heartbeats();
            self.deliver();
        }
    }
}

fn node_index(number: u64) -> usize {
    usize::try_from(number - 1).expect("a small number")
}

impl Network<Peer> {
    /// A cluster of voters `1..=count`, one election timeout after their start. Their logs contain only the
    /// configuration.
    pub(crate) fn with_voters(count: usize) -> Self {
        Self::with_logs(&vec![&[1][..]; count])
    }

    /// Creates a cluster with one voter for each log.
    pub(crate) fn with_logs(logs: &[&[u64]]) -> Self {
        Self::with_options(&options(), logs)
    }

    /// Creates a cluster with one voter for each log. All voters have these options.
    pub(crate) fn with_options(options: &Options, logs: &[&[u64]]) -> Self {
        Self::with_spares(options, logs, 0)
    }

    /// Like [`with_options`](Self::with_options), with `spares` more nodes that have empty logs. These nodes
    /// know the id of the cluster, so that a leader can add them.
    pub(crate) fn with_spares(options: &Options, logs: &[impl AsRef<[u64]>], spares: u64) -> Self {
        let configuration = voters(1..=logs.len() as u64);
        let members = logs.iter().map(|terms| Disk::with_log(&configuration, terms.as_ref()));
        let mut net = Self::with_disks(options, members.chain((0..spares).map(|_| Disk::blank())));
        for spare in &mut net.nodes[logs.len()..] {
            spare.step(Input::Greeted(configuration.cluster_id()));
        }
        net
    }

    /// Creates a network with one node for each disk.
    pub(crate) fn with_disks(options: &Options, disks: impl IntoIterator<Item = Disk>) -> Self {
        let numbered = (1..).zip(disks);
        Self::new(numbered.map(|(number, disk)| Peer::start(number, options.clone(), disk)).collect())
    }

    /// Creates a cluster of nodes `1..=voter_count`, which node 1 leads. The other nodes, up to `count`, are
    /// [spares](Self::with_spares).
    pub(crate) fn bootstrapped(voter_count: u64, count: u64) -> Self {
        let mut net = Self::with_spares(&options(), &vec![[1]; voter_count as usize], count - voter_count);
        net.elect(1);
        net
    }

    /// Delivers the oldest message in the first non-empty outbox. Returns false if no message can be
    /// delivered.
    pub(crate) fn deliver_one(&mut self) -> bool {
        let Some((from, to, message)) = self.next_message() else { return false };
        self.node(to).receives(from, message);
        true
    }

    /// Removes the next message from the outbox of its sender. Drops messages on cut links.
    fn next_message(&mut self) -> Option<(u64, u64, Message)> {
        for from in self.numbers() {
            let mut outbox = self.node(from).sent().into_iter();
            while let Some((to, message)) = outbox.next() {
                if self.numbers().contains(&to) && !self.is_cut(from, to) {
                    let rest = outbox.collect();
                    self.node(from).requeue(rest);
                    return Some((from, to, message));
                }
            }
        }
        None
    }

    /// Whether messages from node `from` cannot reach node `to`.
    pub(crate) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cut.contains(&(from, to)) || self.down.contains(&to)
    }

    /// Delivers the messages from node `from` to node `to`, but no responses.
    pub(crate) fn deliver_from(&mut self, from: u64, to: u64) {
        for message in self.node(from).sent_to(to) {
            self.node(to).receives(from, message);
        }
    }

    /// Delivers all messages between two nodes until they send no more. Returns the messages that node `one`
    /// has sent.
    pub(crate) fn deliver_between(&mut self, one: u64, other: u64) -> Vec<Message> {
        let mut sent = Vec::new();
        loop {
            let messages = self.node(one).sent_to(other);
            for message in &messages {
                self.node(other).receives(one, message.clone());
            }
            let responses = self.node(other).sent_to(one);
            if messages.is_empty() && responses.is_empty() {
                return sent;
            }
            sent.extend(messages);
            assert!(sent.len() < MAX_DELIVERIES, "the nodes never stop sending");
            for response in responses {
                self.node(one).receives(other, response);
            }
        }
    }

    /// Drops all messages that are not delivered yet.
    pub(crate) fn lose_messages(&mut self) {
        self.nodes.iter_mut().for_each(|peer| drop(peer.sent()));
    }

    /// Cuts the link from node `from` to node `to`.
    pub(crate) fn cut(&mut self, from: u64, to: u64) {
        self.cut.insert((from, to));
    }

    /// Simulates a power failure of node `number`. The node loses all state that was not durable. Until it
    /// restarts, all messages to it are lost.
    pub(crate) fn crash(&mut self, number: u64) {
        self.node(number).restarts();
        self.down.insert(number);
    }

    pub(crate) fn is_down(&self, number: u64) -> bool {
        self.down.contains(&number)
    }

    /// Lets timers fire in order and delivers all messages until a node leads. Returns that node.
    pub(crate) fn run_until_a_leader_emerges(&mut self) -> u64 {
        for _ in 0..100 {
            self.next_timer_fires();
            self.deliver();
            let leader = self.numbers().find(|&number| self.node(number).role() == RoleName::Leader);
            if let Some(leader) = leader {
                return leader;
            }
        }
        panic!("no node leads after 100 timeouts");
    }

    /// Advances all clocks to the next deadline, and lets all timers fire that are due then.
    pub(crate) fn next_timer_fires(&mut self) {
        let up: Vec<u64> = self.numbers().filter(|number| !self.is_down(*number)).collect();
        let Some(soonest) = up.iter().map(|&number| self.node(number).raft.next_deadline()).min() else {
            return;
        };
        for number in up {
            let peer = self.node(number);
            peer.now = peer.now.max(soonest);
            if peer.raft.next_deadline() <= peer.now {
                peer.ticks();
            }
        }
    }

    /// Offers the newest snapshot of node `from` to node `to`. If node `to` accepts the offer, it installs
    /// the snapshot.
    #[track_caller]
    pub(crate) fn transfer_snapshot(&mut self, from: u64, to: u64) -> bool {
        let offer = self.node(from).snapshot_offer();
        let complete = self.node(to).accepts_snapshot(from, &offer);
        if complete {
            self.node(to).transfer_ends(&offer, true);
        }
        self.node(from).step(Input::SnapshotSent { to: id(to), complete });
        complete
    }

    /// The commit index of each node.
    pub(crate) fn commits(&self) -> Vec<u64> {
        self.nodes.iter().map(Peer::commit).collect()
    }

    /// The log of each node.
    pub(crate) fn logs(&self) -> Vec<Vec<u64>> {
        self.nodes.iter().map(Peer::log).collect()
    }
}
