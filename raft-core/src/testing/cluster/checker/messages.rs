//! Checks that every message a node sends, and every match index a leader holds, is backed by data on disk.

use super::{Checker, index_of};
use crate::raft::Raft;
use crate::raft::message::{Message, RequestVote};
use crate::storage::SnapshotStore as _;
use crate::testing::cluster::node::SimNode;
use crate::testing::rules::durability::{MustPersist, Sender, describe_disk};
use crate::testing::rules::{Rule, Violation, name};
use crate::types::{EntryId, HardState, LogIndex, NodeId, Term};

impl Checker {
    pub(in crate::testing::cluster) fn check_sent(
        &mut self,
        nodes: &[SimNode],
        sender: usize,
        to: NodeId,
        message: &Message,
    ) -> Result<(), Violation> {
        let node = &nodes[sender];
        match message {
            Message::TimeoutNow(timeout_now) => {
                self.timeout_now_targets.insert((to, timeout_now.term));
            }
            Message::RequestVote(request) if !request.pre => self.check_forced_vote(node.id, request)?,
            _ => {}
        }
        let needs = MustPersist::for_message(node.id, to, message);
        if let MustPersist::Vote(candidate) = needs {
            self.check_one_vote(node.id, message.term(), candidate)?;
        }
        needs.check(node, message)?;
        if needs != MustPersist::Nothing {
            let promised = &mut self.views[sender].promised_term;
            *promised = message.term().max(*promised);
        }
        Ok(())
    }

    /// Checks that a node requests forced votes only if the leader of the previous term has sent it
    /// `TimeoutNow`. Voters grant forced votes even if they have heard from a leader recently, so any other
    /// forced request could break a lease. `[Ongaro §3.10, §6.4.1]`
    fn check_forced_vote(&self, node: NodeId, request: &RequestVote) -> Result<(), Violation> {
        let RequestVote { term, forced, .. } = *request;
        let describe = || format!("{} asks for forced votes in term {term} without a TimeoutNow", name(node));
        Rule::ForcedVote
            .require(!forced || self.timeout_now_targets.contains(&(node, Term(term.0 - 1))), describe)
    }

    fn check_one_vote(&mut self, node: NodeId, term: Term, candidate: NodeId) -> Result<(), Violation> {
        let first = *self.votes.entry((node, term)).or_insert(candidate);
        let describe =
            || format!("{} votes for {} and {} in term {term}", name(node), name(first), name(candidate));
        Rule::OneVotePerTerm.require(first == candidate, describe)
    }
}

/// Checks that a leader's match index for a peer covers only entries on the peer's disk. The check covers
/// only peers in the leader's term, because the leader of a later term can make a peer remove entries.
pub(super) fn check_match_indexes(leader: &Raft, nodes: &[SimNode]) -> Result<(), Violation> {
    for (id, index) in leader.match_indexes() {
        let Some(entry) = leader.term_at(index).map(|term| EntryId::new(term, index)) else { continue };
        let Some(peer) = nodes.get(index_of(id)) else { continue };
        let is_in_term = peer.disk_hard_state().current_term == leader.hard_state().current_term;
        let describe = || {
            let disk = peer.describe_disk();
            format!(
                "{} counts entry {entry} as replicated to {}, whose disk holds {disk}",
                name(leader.id()),
                name(id)
            )
        };
        Rule::MatchIndex.require(!is_in_term || peer.counts_for(entry), describe)?;
    }
    Ok(())
}

impl Sender for SimNode {
    fn id(&self) -> NodeId {
        self.id
    }

    fn disk_hard_state(&self) -> HardState {
        self.with_disk(|image| image.hard_state)
    }

    fn has_on_disk(&self, index: LogIndex) -> bool {
        let Some(running) = &self.running else { return false };
        // A node that has found a corrupt entry at startup must not acknowledge that entry or later ones.
        if !self.latent_corruption
            && self.first_corrupt(self.snapshot_on_disk()).is_some_and(|hole| hole <= index)
        {
            return false;
        }
        match running.driver.raft().term_at(index) {
            Some(term) => self.disk_holds(EntryId::new(term, index)),
            None => running.snapshots.latest().is_some_and(|snapshot| index <= snapshot.meta.last.index),
        }
    }

    fn disk_holds(&self, entry: EntryId) -> bool {
        self.with_disk(|image| image.term_at(entry.index) == Some(entry.term))
            || entry.index <= self.snapshot_on_disk().max(self.corrupt_snapshot_index)
    }

    fn describe_disk(&self) -> String {
        let disk = self.with_disk(|image| describe_disk(image.hard_state, image.last()));
        match self.snapshot_on_disk() {
            LogIndex::ZERO => disk,
            last => format!("{disk}, snapshot to {last}"),
        }
    }
}
