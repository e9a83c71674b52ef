//! The simulated network: decides which messages arrive, and when.

use std::time::Duration;

use super::bandwidth::{SendQueue, Traffic};
use super::plan::NetworkPlan;
use super::queue::{Event, Queue};
use crate::raft::message::Message;
use crate::testing::cluster::Sent;
use crate::testing::dice::Dice;
use crate::time::Time;

pub(super) const MAX_NODES: usize = 16;

const STREAM: u64 = 1 << 32;

/// The link from one node to another, in one direction.
struct Link {
    dice: Dice,
    cut: bool,
    clogged_until: Time,
    /// The arrival time of the last message, if the link keeps messages in order.
    last_arrival: Time,
    send_queue: SendQueue,
}

pub(super) struct Network {
    links: Vec<Link>,
    /// The time by which all messages sent so far have arrived.
    pub(super) last_arrival: Time,
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        let links = (0..MAX_NODES * MAX_NODES).map(|link| Link {
            dice: Dice::new(seed, STREAM + link as u64),
            cut: false,
            clogged_until: Time::ZERO,
            last_arrival: Time::ZERO,
            send_queue: SendQueue::default(),
        });
        Self { links: links.collect(), last_arrival: Time::ZERO }
    }

    fn link(&mut self, from: usize, to: usize) -> &mut Link {
        &mut self.links[from * MAX_NODES + to]
    }

    /// Sends a message. The bandwidth limit applies only to AppendEntries, because transports queue other messages
    /// separately.
    pub(super) fn send(&mut self, plan: &NetworkPlan, now: Time, sent: Sent, queue: &mut Queue) {
        let (Some(bandwidth), Message::AppendEntries(request)) = (plan.bandwidth, &sent.message) else {
            return self.propagate(plan, now, sent, queue);
        };
        match self.link(sent.from, sent.to).send_queue.push(bandwidth, now, request) {
            Some(at) => queue.push(at, Event::Transmitted(Box::new(sent))),
            None => queue.push(now, Event::Unreachable { node: sent.from, peer: sent.to }),
        }
    }

    /// Immediately transmits all messages queued on bandwidth-limited links, and resets the traffic counters.
    pub(super) fn flush(&mut self, plan: &NetworkPlan, now: Time, queue: &mut Queue) {
        for event in queue.extract(|event| matches!(event, Event::Transmitted(_))) {
            if let Event::Transmitted(sent) = event {
                self.propagate(plan, now, *sent, queue);
            }
        }
        self.links.iter_mut().for_each(|link| link.send_queue = SendQueue::default());
    }

    pub(super) fn traffic(&self, from: usize, to: usize) -> Traffic {
        self.links[from * MAX_NODES + to].send_queue.traffic
    }

    /// Handles a message transmitted at `now`: either drops it or schedules its arrival, possibly with a duplicate.
    pub(super) fn propagate(&mut self, plan: &NetworkPlan, now: Time, sent: Sent, queue: &mut Queue) {
        let Sent { from, to, .. } = sent;
        let link = self.link(from, to);
        if link.cut || (plan.loss_permille > 0 && link.dice.chance(plan.loss_permille)) {
            if plan.reported_permille > 0 && link.dice.chance(plan.reported_permille) {
                queue.push(now + plan.delay.max, Event::Unreachable { node: from, peer: to });
            }
            return;
        }
        let mut at = now.max(link.clogged_until) + link.delay(plan);
        if plan.ordered {
            at = at.max(link.last_arrival);
            link.last_arrival = at;
        }
        if plan.duplicate_permille > 0 && link.dice.chance(plan.duplicate_permille) {
            let duplicate_at = now.max(link.clogged_until) + link.duplicate_delay(plan);
            queue.push(duplicate_at, Event::Deliver(Box::new(sent.clone())));
            self.last_arrival = self.last_arrival.max(duplicate_at);
        }
        self.last_arrival = self.last_arrival.max(at);
        queue.push(at, Event::Deliver(Box::new(sent)));
    }

    pub(super) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.links[from * MAX_NODES + to].cut
    }

    pub(super) fn set_cut(&mut self, from: usize, to: usize, cut: bool) {
        self.link(from, to).cut = cut;
    }

    /// Holds back messages sent on this link from now on, and releases them at time `until`.
    pub(super) fn clog(&mut self, from: usize, to: usize, until: Time) {
        let link = self.link(from, to);
        link.clogged_until = link.clogged_until.max(until);
    }

    pub(super) fn heal(&mut self) {
        for link in &mut self.links {
            (link.cut, link.clogged_until) = (false, Time::ZERO);
        }
    }

    /// Isolates `node` from all nodes except `reachable_peer`, and repairs all other links. `count` is the number of
    /// nodes.
    pub(super) fn cut_off(&mut self, node: usize, count: usize, reachable_peer: Option<usize>) {
        self.heal();
        for peer in (0..count).filter(|peer| Some(*peer) != reachable_peer) {
            self.set_cut(node, peer, true);
            self.set_cut(peer, node, true);
        }
    }

    /// Cuts links among the first `count` nodes, in one of nine patterns. Some patterns treat the node
    /// `victim` differently from the others.
    pub(super) fn partition(&mut self, dice: &mut Dice, count: usize, victim: usize) {
        self.heal();
        let pattern = dice.below(9);
        let group_mask = dice.next_u64() | 1 << victim;
        let other = dice.place(count);
        let adjacent = |from: usize, to: usize| from.abs_diff(to) == 1;
        for from in 0..count {
            for to in (0..count).filter(|to| *to != from) {
                let apart = (group_mask >> from) & 1 != (group_mask >> to) & 1;
                let cut = match pattern {
                    // The node `victim` is isolated.
                    0 => from == victim || to == victim,
                    // The nodes form two groups.
                    1 => apart,
                    // The node `victim` cannot send.
                    2 => from == victim,
                    // The node `victim` cannot receive.
                    3 => to == victim,
                    // The nodes form two groups, and `victim` reaches both.
                    4 => apart && from != victim && to != victim,
                    // Each node reaches only its two neighbours in a ring.
                    5 => !adjacent(from, to) && from.abs_diff(to) != count - 1,
                    // Each node reaches only its neighbours in a line.
                    6 => !adjacent(from, to),
                    // Two nodes cannot reach each other.
                    7 => [(victim, other), (other, victim)].contains(&(from, to)),
                    // Each link is cut at random.
                    _ => dice.chance(400),
                };
                self.set_cut(from, to, cut);
            }
        }
    }
}

impl Link {
    fn delay(&mut self, plan: &NetworkPlan) -> Duration {
        if plan.late_permille > 0 && self.dice.chance(plan.late_permille) {
            return self.dice.span(plan.late.min, plan.late.max);
        }
        plan.delay.draw(&mut self.dice)
    }

    /// The delay of a duplicate. If the plan has late messages, at least half of the duplicates are late.
    fn duplicate_delay(&mut self, plan: &NetworkPlan) -> Duration {
        if plan.late_permille > 0 && self.dice.chance(500) {
            return self.dice.span(plan.late.min, plan.late.max);
        }
        self.delay(plan) * 2
    }
}
