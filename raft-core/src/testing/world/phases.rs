//! The three phases of a run: inject faults, repair a quorum, then repair all nodes.

use std::time::Duration;

use super::queue::Event;
use super::{Report, World};
use crate::marks;
use crate::testing::cluster::{Action, Loss, Rule, Violation};
use crate::testing::sim_log::LogImage;
use crate::time::Time;

/// The deadline, in election timeouts, for a repaired quorum to serve requests and for all nodes to converge.
const RECOVERY_TIMEOUTS: u32 = 20;

/// The maximum length of the fault injection phase, in election timeouts.
const MAX_FAULT_PHASE_TIMEOUTS: u32 = 5_000;

impl World {
    pub(in crate::testing) fn run(&mut self) -> Result<Report, Violation> {
        self.run_faults()?;
        let quorum = self.heal_quorum()?;
        let mut recovered_in = None;
        if self.is_working_quorum(&quorum) {
            recovered_in = Some(self.await_service(&quorum)?);
            // Sometimes delay repairing the other nodes, so that they fall far behind.
            let repair_delay = self.plan.election_timeout() * self.dice.pick(&[0, 0, 0, 2, 10]);
            self.run_until(self.now + repair_delay, |_| false)?;
            self.heal_all()?;
            self.await_convergence()?;
            self.check_stable_leadership()?;
            self.check_transfer()?;
            self.check_congestion()?;
        }
        Ok(self.report(recovered_in))
    }

    pub(super) fn report(&self, recovered_in: Option<u64>) -> Report {
        Report { tally: self.cluster.tally(), simulated: self.now.saturating_since(Time::ZERO), recovered_in }
    }

    pub(super) fn run_faults(&mut self) -> Result<(), Violation> {
        let end = Time::ZERO + self.plan.election_timeout() * MAX_FAULT_PHASE_TIMEOUTS;
        while self.cluster.tally().events < self.plan.events && self.now < end {
            self.run_next(Time::MAX)?;
        }
        let Some(mark) = self.plan.final_mark else { return Ok(()) };
        let before = marks::count(mark);
        // Bound the wait, because some runs never reach `final_mark`.
        while marks::count(mark) == before
            && self.cluster.tally().events < 2 * self.plan.events
            && self.now < end
        {
            self.run_next(Time::MAX)?;
        }
        Ok(())
    }

    /// Processes the next event. Returns `false` if no event is due at or before `end`.
    fn run_next(&mut self, end: Time) -> Result<bool, Violation> {
        let Some((at, event)) = self.queue.pop_through(end) else { return Ok(false) };
        self.now = at;
        self.process_event(event).map(|()| true)
    }

    /// Runs until `is_done` returns `true`, or until the time `end`. Returns the last result of `is_done`.
    pub(super) fn run_until(
        &mut self,
        end: Time,
        mut is_done: impl FnMut(&Self) -> bool,
    ) -> Result<bool, Violation> {
        while self.now < end {
            if is_done(self) {
                return Ok(true);
            }
            self.run_for(self.plan.election_timeout() / 20)?;
        }
        Ok(is_done(self))
    }

    /// Runs for exactly the given time. Fails if that takes more than a million events, which indicates an endless
    /// loop.
    pub(super) fn run_for(&mut self, time: Duration) -> Result<(), Violation> {
        let (end, mut events) = (self.now + time, 0..1_000_000);
        while self.run_next(end)? {
            let message = || format!("simulated time is not advancing; {}", self.describe_nodes());
            Rule::Recovery.require(events.next().is_some(), message)?;
        }
        self.now = end;
        Ok(())
    }

    /// Repairs a random quorum, and returns its nodes. Each remaining node gets a lasting fault.
    fn heal_quorum(&mut self) -> Result<Vec<usize>, Violation> {
        // Trigger pending crashes now, so that they cannot interrupt the fault-free phases.
        for node in 0..self.cluster.node_count() {
            if self.cluster.node(node).will_crash() {
                self.crash(node)?;
            }
        }
        let quorum = self.draw_quorum();
        self.endpoints.clone_from(&quorum);
        self.plan.end_faults();
        self.network.heal();
        self.network.flush(&self.plan.network, self.now, &mut self.queue);
        let is_fault = |event: &Event| {
            matches!(
                event,
                Event::Fault { .. }
                    | Event::Reconnect { .. }
                    | Event::Restart { .. }
                    | Event::EndFault { .. }
                    | Event::Join
                    | Event::ChangeMembers
            )
        };
        self.queue.extract(is_fault);
        for node in 0..self.cluster.node_count() {
            if quorum.contains(&node) {
                self.heal_node(node)?;
            } else {
                self.break_node(node, &quorum)?;
            }
        }
        Ok(quorum)
    }

    /// Chooses a random quorum, and sometimes a few more nodes.
    fn draw_quorum(&mut self) -> Vec<usize> {
        let mut nodes: Vec<usize> = (0..self.cluster.node_count()).collect();
        for at in (1..nodes.len()).rev() {
            let other = self.dice.place(at + 1);
            nodes.swap(at, other);
        }
        nodes.retain(|&node| self.can_serve(node));
        let promotable = self.cluster.promotable();
        // Move the nodes that the quorum must include to the front, namely the learners that are about to become
        // voters. If the cluster began uninitialized, also move node 0, which may still be the only initialized node.
        nodes.sort_by_key(|node| !promotable.contains(node) && (self.plan.setup.founded || *node != 0));
        let min_size =
            (1..=nodes.len()).find(|&count| self.is_working_quorum(&nodes[..count])).unwrap_or(nodes.len());
        let extra = if self.dice.chance(250) { self.dice.place(nodes.len() - min_size + 1) } else { 0 };
        nodes.truncate(min_size + extra);
        nodes
    }

    /// Whether `nodes` can serve requests without the other nodes.
    ///
    /// In rare cases, even all intact nodes together cannot serve requests. Suppose a voter loses an entry to disk
    /// corruption, and only a learner has another copy. An uncommitted change promotes the learner, so candidates need
    /// its vote, but it refuses because their logs are shorter than its own. No node can win an election, and an operator
    /// must recover the cluster.
    fn is_working_quorum(&self, nodes: &[usize]) -> bool {
        let is_in = |node| nodes.contains(&node);
        let promotable = self.cluster.promotable();
        promotable.into_iter().all(|node| is_in(node) || !self.is_intact(node))
            && self.cluster.is_quorum(is_in)
            && self.cluster.could_elect(is_in)
    }

    fn heal_node(&mut self, node: usize) -> Result<(), Violation> {
        let schedule = &mut self.schedules[node];
        (schedule.stalled_until, schedule.is_stuck, schedule.is_abandoned) = (self.now, false, false);
        // Some jobs are still scheduled with slow-disk latency. Mark all jobs as not started, so that the next action
        // reschedules them with normal latency.
        schedule.busy.fill(false);
        if self.cluster.node(node).is_gone {
            return Ok(());
        }
        self.act(node, Action::ClockRate(1000))?;
        if self.cluster.node(node).is_up() {
            self.act(node, Action::DiskFull(false))?;
            return self.act(node, Action::Resume);
        }
        self.restart(node)
    }

    /// Gives a node a lasting fault: a crash, a pause, cut links to the nodes in `quorum`, a disk that hangs,
    /// or a full disk.
    fn break_node(&mut self, node: usize, quorum: &[usize]) -> Result<(), Violation> {
        self.schedules[node].is_abandoned = true;
        let (cuts_outbound, cuts_inbound) = match self.dice.below(7) {
            0 => return self.act(node, Action::Crash(Loss::default())),
            1 => return self.act(node, Action::Pause),
            2 => (true, true),
            3 => (true, false),
            4 => (false, true),
            5 => {
                // The disk hangs: no fsync starts, and the log reports no error.
                self.schedules[node].is_stuck = true;
                return Ok(());
            }
            _ => return self.act(node, Action::DiskFull(true)),
        };
        for &peer in quorum {
            self.network.set_cut(node, peer, cuts_outbound);
            self.network.set_cut(peer, node, cuts_inbound);
        }
        Ok(())
    }

    /// Waits for the repaired quorum to commit a new entry and serve a read, failing on timeout. Returns the elapsed
    /// time, in thousandths of an election timeout.
    fn await_service(&mut self, quorum: &[usize]) -> Result<u64, Violation> {
        let (start, before) = (self.now, self.cluster.tally());
        let has_reads = self.plan.clients.read_permille > 0;
        let serves = self.run_until(start + self.recovery_timeout(), |world| {
            // Require a new entry: acknowledging one committed before the repair does not prove that the quorum works.
            let has_written = world.cluster.checker.acknowledged_through.0 > before.committed;
            has_written && (!has_reads || world.cluster.tally().reads > before.reads)
        })?;
        if !serves {
            let nodes: Vec<usize> = quorum.iter().map(|node| node + 1).collect();
            return Err(self.recovery_violation(
                start,
                &format!("the quorum of nodes {nodes:?} is not serving requests"),
            ));
        }
        let timeout = self.plan.election_timeout().as_nanos().max(1);
        let thousandths = self.now.saturating_since(start).as_nanos() * 1000 / timeout;
        Ok(u64::try_from(thousandths).unwrap_or(u64::MAX))
    }

    /// The recovery timeout, including time to send each missing entry in its own message.
    pub(super) fn recovery_timeout(&self) -> Duration {
        let nodes = (0..self.cluster.node_count()).map(|index| self.cluster.node(index));
        let last = nodes.clone().map(|node| node.with_disk(LogImage::last).index).max().unwrap_or_default();
        let missing: u64 = nodes.map(|node| last.since(node.applied().unwrap_or_default())).sum();
        let timeout = self.plan.election_timeout();
        timeout * RECOVERY_TIMEOUTS + timeout / 20 * u32::try_from(missing).unwrap_or(u32::MAX)
    }

    fn heal_all(&mut self) -> Result<(), Violation> {
        self.network.heal();
        self.endpoints = (0..self.cluster.node_count()).filter(|node| self.is_intact(*node)).collect();
        self.is_closing = true;
        (0..self.cluster.node_count()).try_for_each(|node| self.heal_node(node))
    }

    fn await_convergence(&mut self) -> Result<(), Violation> {
        let start = self.now;
        if self.run_until(start + self.recovery_timeout(), |world| world.convergence_blocker().is_none())? {
            return self.cluster.check_states();
        }
        Err(self.recovery_violation(start, self.convergence_blocker().unwrap_or_default()))
    }

    /// Describes why the cluster has not converged yet. `None` if no request and no membership change is in
    /// progress, and every member has applied all entries whose results a client may have seen.
    fn convergence_blocker(&self) -> Option<&'static str> {
        let checker = &self.cluster.checker;
        let (index, acknowledged) = (checker.apply_history().last_applied(), checker.acknowledged_through);
        let has_applied_all = |node_index: usize| {
            let node = self.cluster.node(node_index);
            node.is_gone || node.applied() == Some(index)
        };
        let is_promoted = self.cluster.awaiting_promotion().into_iter().all(|node| !self.is_intact(node));
        let blockers = [
            (self.clients.iter().any(|client| client.request.is_some()), "a client is awaiting a response"),
            (index < acknowledged, "no member has applied all acknowledged entries"),
            (self.cluster.unanswered() > 0, "a node has not answered a request"),
            (self.cluster.has_busy_service(), "an application is still sending requests"),
            (self.cluster.is_joint(), "the configuration is still joint"),
            (!is_promoted, "a learner has not been promoted"),
            (self.cluster.has_non_voter_leader(), "the leader is not a voter"),
            (
                !self.cluster.members().into_iter().all(has_applied_all),
                "the members have not applied the same entries",
            ),
        ];
        blockers.into_iter().find_map(|(is_blocked, message)| is_blocked.then_some(message))
    }

    pub(super) fn describe_nodes(&self) -> String {
        let describe = |index: usize| {
            let node = self.cluster.node(index);
            let status =
                node.raft().map(|raft| (raft.status(), raft.configuration().map(|members| members.quorum())));
            let (state, queue, unanswered) = (node.describe(), node.disk_queue(), node.unanswered());
            format!(
                "node {}: {state}, queue {queue:?}, {unanswered} unanswered requests, {status:?}",
                index + 1
            )
        };
        (0..self.cluster.node_count()).map(describe).collect::<Vec<_>>().join("; ")
    }
}
