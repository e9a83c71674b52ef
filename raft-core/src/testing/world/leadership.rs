//! Leadership checks for the final, fault-free phase of a run. The leader must keep its term during harmless events, and
//! an operator must be able to transfer leadership.

use std::time::Duration;

use super::World;
use super::queue::Job;
use crate::raft::Raft;
use crate::raft::message::ReadProof;
use crate::testing::cluster::{Action, Command, Rule, Violation, node_id};
use crate::time::Time;
use crate::types::Term;

/// How long to watch for an unwanted election, in election timeouts.
const WATCH_TIMEOUTS: u32 = 4;

/// How many election timeouts the target of a leadership transfer may take to start campaigning.
const TRANSFER_TIMEOUTS: u32 = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Leadership {
    pub(super) leader: usize,
    term: Term,
}

impl World {
    /// Checks that the leader keeps its term through several harmless events. Before each event, waits until all members
    /// with intact disks follow the same leader.
    pub(super) fn check_stable_leadership(&mut self) -> Result<(), Violation> {
        // Wait for all late messages from the fault injection phase, since they can delay heartbeats or grant a pre-vote.
        // Wait at least one election timeout, because a leader that was cut off from its quorum may still be about to
        // step down.
        self.run_until(self.network.last_arrival.max(self.now + self.plan.election_timeout()), |_| false)?;
        self.isolate_follower()?;
        self.pause_all()?;
        self.delay_transfer()?;
        self.hang_all_disks()
    }

    /// Isolates a follower for a while, so that it receives no messages. The follower must not depose the
    /// leader, during or after the isolation. The follower's pre-votes fail, because the other members still
    /// hear from the leader. `[Ongaro §4.2.3, §9.6]`
    fn isolate_follower(&mut self) -> Result<(), Violation> {
        let Some(before) = self.await_leader()? else { return Ok(()) };
        let others = self.dispensable_members(before.leader);
        if others.is_empty() {
            return Ok(());
        }
        let isolated = self.dice.pick(&others);
        let (cuts_outbound, timeout) = (self.dice.chance(500), self.plan.election_timeout());
        for peer in (0..self.cluster.node_count()).filter(|peer| *peer != isolated) {
            self.network.set_cut(peer, isolated, true);
            self.network.set_cut(isolated, peer, cuts_outbound);
        }
        let duration = self.dice.between(timeout * 2, timeout * WATCH_TIMEOUTS);
        let cause = format!("node {} was temporarily cut off from the leader", isolated + 1);
        self.expect_stable_leader(before, duration, &cause)?;
        self.network.heal();
        self.expect_stable_leader(before, timeout * WATCH_TIMEOUTS, &cause)
    }

    /// Pauses all processes, as on a suspended machine. The healthy leader must keep its term when they resume, even
    /// though no node has heard from it for a long time.
    fn pause_all(&mut self) -> Result<(), Violation> {
        let Some(before) = self.await_leader()? else { return Ok(()) };
        let nodes = 0..self.cluster.node_count();
        nodes.clone().try_for_each(|node| self.act(node, Action::Pause))?;
        let timeout = self.plan.election_timeout();
        let duration = self.dice.between(timeout / 2, timeout * WATCH_TIMEOUTS);
        self.run_until(self.now + duration, |_| false)?;
        nodes.into_iter().try_for_each(|node| self.act(node, Action::Resume))?;
        self.expect_stable_leader(before, timeout * WATCH_TIMEOUTS, "all processes paused for a while")
    }

    /// The target of a leadership transfer pauses, and resumes after the leader has aborted the transfer. The
    /// outdated `TimeoutNow` must not make the target depose the leader.
    fn delay_transfer(&mut self) -> Result<(), Violation> {
        let Some(before) = self.await_leader()? else { return Ok(()) };
        let leader = before.leader;
        let mut others = self.dispensable_members(leader);
        others.retain(|node| self.is_voter_at(leader, *node));
        if others.is_empty() {
            return Ok(());
        }
        let to = self.dice.pick(&others);
        self.act(leader, Action::TransferLeadership(Some(to)))?;
        let (timeout, delay) = (self.plan.election_timeout(), self.plan.network.delay.max);
        let wait = self.dice.between(Duration::ZERO, delay * 3);
        self.run_for(wait)?;
        let term = self.cluster.node(to).raft().map(|raft| raft.hard_state().current_term);
        if !self.still_leads(before) || term != Some(before.term) {
            // The target has already started its election, so it is too late to delay the transfer.
            return Ok(());
        }
        self.act(to, Action::Pause)?;
        self.expect_stable_leader(before, timeout * 3, "the transfer target was paused")?;
        self.act(leader, Action::Propose(Command::default()))?;
        self.run_until(self.now + timeout, |_| false)?;
        self.act(to, Action::Resume)?;
        self.expect_stable_leader(
            before,
            timeout * WATCH_TIMEOUTS,
            "the transfer target received a stale TimeoutNow",
        )
    }

    /// All disks hang while a write is pending. No election can succeed, because no vote can become durable.
    /// The leader must therefore keep its term, and must continue to serve reads.
    fn hang_all_disks(&mut self) -> Result<(), Violation> {
        let Some(before) = self.await_leader()? else { return Ok(()) };
        self.schedules.iter_mut().for_each(|schedule| schedule.is_stuck = true);
        self.check_leader_with_hung_disks(before)?;
        for node in 0..self.schedules.len() {
            self.schedules[node].is_stuck = false;
            self.schedule_node(node);
        }
        Ok(())
    }

    fn check_leader_with_hung_disks(&mut self, before: Leadership) -> Result<(), Violation> {
        let timeout = self.plan.election_timeout();
        // Wait for the fsyncs that were in flight before the disks hung.
        self.run_until(self.now + timeout, |world| {
            !world.schedules.iter().any(|schedule| schedule.busy[Job::Sync as usize])
        })?;
        self.act(before.leader, Action::Propose(Command::default()))?;
        let duration = self.dice.between(timeout, timeout * WATCH_TIMEOUTS);
        self.expect_stable_leader(before, duration, "all disks hang")?;
        let (start, reads) = (self.now, self.cluster.tally().reads);
        self.act(before.leader, Action::Read(ReadProof::Quorum))?;
        if !self.run_until(start + timeout, |world| world.cluster.tally().reads > reads)? {
            return Err(self.recovery_violation(start, "the leader serves no read while all disks hang"));
        }
        Ok(())
    }

    fn expect_stable_leader(
        &mut self,
        before: Leadership,
        duration: Duration,
        cause: &str,
    ) -> Result<(), Violation> {
        let is_lost = self.run_until(self.now + duration, |world| !world.still_leads(before))?;
        if !is_lost {
            return Ok(());
        }
        let (leader, term, nodes) = (before.leader + 1, before.term, self.describe_nodes());
        let message = format!("node {leader} lost leadership of term {term} merely because {cause}; {nodes}");
        Err(Violation::new(Rule::StableLeadership, message))
    }

    fn still_leads(&self, before: Leadership) -> bool {
        self.cluster.node(before.leader).leader_term() == Some(before.term)
    }

    /// Whether `node` is a voter in `leader`'s configuration.
    fn is_voter_at(&self, leader: usize, node: usize) -> bool {
        let members = self.cluster.node(leader).raft().and_then(Raft::configuration);
        members.is_some_and(|members| members.quorum().contains(node_id(node)))
    }

    /// Checks that leadership moves to the node that an operator chooses. `[Ongaro §3.10]`
    pub(super) fn check_transfer(&mut self) -> Result<(), Violation> {
        let Some(Leadership { leader, term }) = self.await_leader()? else { return Ok(()) };
        let is_eligible =
            |node: &usize| *node != leader && self.is_voter_at(leader, *node) && self.is_intact(*node);
        let targets: Vec<usize> = (0..self.cluster.node_count()).filter(is_eligible).collect();
        if targets.is_empty() {
            return Ok(());
        }
        let to = self.dice.pick(&targets);
        self.act(leader, Action::TransferLeadership(Some(to)))?;
        let start = self.now;
        let timeout = self.plan.election_timeout();
        let campaigns = |world: &Self| {
            world.cluster.node(to).raft().is_some_and(|raft| raft.hard_state().current_term > term)
        };
        // The voters do not wait for their election timeout, so the campaign is short.
        if self.run_until(start + timeout * TRANSFER_TIMEOUTS, campaigns)?
            && self.run_until(self.now + timeout / 4, |world| world.cluster.node(to).leads())?
        {
            return Ok(());
        }
        Err(self.recovery_violation(start, &format!("node {} does not take over leadership", to + 1)))
    }

    /// Waits until all members with intact disks follow one leader. Returns `None` if the leader's log is corrupt,
    /// because it may then legitimately step down.
    pub(super) fn await_leader(&mut self) -> Result<Option<Leadership>, Violation> {
        let (start, bound) = (self.now, self.recovery_timeout());
        if !self.run_until(start + bound, |world| world.leadership().is_some())? {
            return Err(self.recovery_violation(start, "not all members follow one leader"));
        }
        Ok(self.leadership().filter(|current| self.is_intact(current.leader)))
    }

    /// The leader, if all members with intact disks follow it and no leadership transfer is in progress.
    fn leadership(&self) -> Option<Leadership> {
        let leader = self.leader_from(0)?;
        let raft = self.cluster.node(leader).raft().filter(|raft| raft.transferring_to().is_none())?;
        let term = raft.hard_state().current_term;
        let leader_and_term = |raft: &Raft| (raft.leader_id(), raft.hard_state().current_term);
        let follows =
            |node| self.cluster.node(node).raft().map(leader_and_term) == Some((Some(node_id(leader)), term));
        let mut members = self.cluster.members().into_iter().filter(|node| self.is_intact(*node));
        members.all(follows).then_some(Leadership { leader, term })
    }

    /// The followers that are not needed for a quorum: if any one of them fails, the other nodes still form a quorum.
    /// Only nodes with intact disks are considered.
    fn dispensable_members(&self, leader: usize) -> Vec<usize> {
        let mut members = self.cluster.members();
        members.retain(|&node| {
            let remains = |other: usize| other != node && self.is_intact(other);
            node != leader && self.is_intact(node) && self.cluster.is_quorum(remains)
        });
        members
    }

    /// Creates the `Violation` for a cluster that failed to recover despite being fault-free since `start`.
    pub(super) fn recovery_violation(&self, start: Time, message: &str) -> Violation {
        let healthy_for = self.now.saturating_since(start);
        let message = format!("after {healthy_for:?} without faults, {message}; {}", self.describe_nodes());
        Violation::new(Rule::Recovery, message)
    }
}
