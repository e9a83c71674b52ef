//! Simulates an operator who replaces lost nodes, changes the membership and transfers leadership.

use super::World;
use super::network::MAX_NODES;
use super::queue::Event;
use crate::membership::configuration::{Configuration, MemberChange, MemberRole};
use crate::testing::cluster::{Action, Violation, index_of, member, node_id};
use crate::testing::rules::quorum::is_quorum;

const MAX_VOTERS: usize = 7;

impl World {
    /// Starts a node with empty disks.
    pub(super) fn join(&mut self) -> Result<(), Violation> {
        let node = self.cluster.node_count();
        if node == MAX_NODES {
            return Ok(());
        }
        let seed = self.dice.next_u64();
        self.act(node, Action::Join(seed))
    }

    pub(super) fn transfer_leadership(&mut self) -> Result<(), Violation> {
        let count = self.cluster.node_count();
        let start = self.dice.place(count);
        let node = self.leader_from(start).unwrap_or(start);
        let to = self.dice.chance(500).then(|| self.dice.place(count));
        self.act(node, Action::TransferLeadership(to))
    }

    /// Requests a membership change from a leader. If there is none, retries shortly, so the next leader may receive the
    /// request before it has committed an entry.
    pub(super) fn change_members(&mut self) -> Result<(), Violation> {
        let start = self.dice.place(self.cluster.node_count());
        if let Some(leader) = self.leader_from(start) {
            self.is_change_retry_pending = false;
            return self.change_members_at(leader);
        }
        if !self.is_change_retry_pending {
            self.is_change_retry_pending = true;
            self.schedule_in(self.plan.election_timeout() / 50, Event::ChangeMembers);
        }
        Ok(())
    }

    /// Requests up to three membership changes at once. Does nothing unless the intact nodes form a quorum
    /// both during and after the change.
    fn change_members_at(&mut self, node: usize) -> Result<(), Violation> {
        // Skip a paused leader: by the time it resumes, new disk corruption could invalidate the quorum check.
        let leader = self.cluster.node(node);
        let raft = leader.raft().filter(|_| leader.is_awake());
        let Some(members) = raft.and_then(|raft| raft.configuration()).cloned() else { return Ok(()) };
        let mut changes: Vec<MemberChange> = Vec::new();
        for _ in 0..self.dice.pick(&[1, 1, 2, 3]) {
            if let Some(change) = self.draw_change(&members)
                && changes.iter().all(|other| other.id() != change.id())
            {
                changes.push(change);
            }
        }
        if changes.is_empty() || !self.is_survivable(&members, &changes) {
            return Ok(());
        }
        self.act(node, Action::ChangeMembers(changes))
    }

    fn draw_change(&mut self, members: &Configuration) -> Option<MemberChange> {
        let mut nodes = members.members().iter().map(|member| index_of(member.id));
        if let Some(node) = nodes.find(|&node| self.cluster.node(node).is_gone) {
            return Some(MemberChange::Remove(node_id(node)));
        }
        let voters = members.quorum().incoming.len();
        let node = self.dice.place(self.cluster.node_count());
        let current_role = members.member(node_id(node)).map(|member| member.role);
        if self.cluster.node(node).is_gone
            || (current_role != Some(MemberRole::Voter) && !self.is_intact(node))
        {
            return None;
        }
        let initial_roles = [MemberRole::Voter, MemberRole::Learner, MemberRole::Promotable];
        let role = match current_role {
            None if voters >= MAX_VOTERS => return None,
            None => Some(self.dice.pick(&initial_roles)),
            Some(MemberRole::Voter) if voters > 1 => self.dice.pick(&[None, Some(MemberRole::Learner)]),
            Some(MemberRole::Learner | MemberRole::Promotable) => {
                self.dice.pick(&[None, Some(MemberRole::Voter), Some(MemberRole::Promotable)])
            }
            Some(_) => return None,
        };
        let remove = || MemberChange::Remove(node_id(node));
        Some(role.map_or_else(remove, |role| MemberChange::Put(member(node, role))))
    }

    fn is_survivable(&self, members: &Configuration, changes: &[MemberChange]) -> bool {
        let Ok(next) = members.changed(changes) else { return true };
        [&next, &next.after_joint()]
            .into_iter()
            .all(|members| is_quorum(members.quorum(), |id| self.is_intact(index_of(id))))
    }
}
