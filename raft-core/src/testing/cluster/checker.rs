//! Checks the safety rules after every step of a simulated cluster.
//!
//! The checker observes the entries that the nodes write, commit and apply, and the messages that they send.
//! [`rules`](crate::testing::rules) lists the rules. The time to check a step grows only with the number of
//! entries written in that step.

mod clients;
mod members;
mod messages;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::apply_history::ApplyHistory;
use super::index_of;
use super::node::{Running, SimNode};
use crate::block::{Block, EntryKind};
use crate::membership::configuration::Configuration;
use crate::raft::input::Ticket;
use crate::raft::log::terms::LogTerms;
use crate::raft::{Raft, RoleName};
use crate::snapshot::SnapshotInfo;
use crate::storage::{Recovered, SnapshotStore as _, VoteFloor, Write};
use crate::testing::rules::durability::{Sender as _, check_applied, not_durable};
use crate::testing::rules::history::SafetyHistory;
use crate::testing::rules::quorum::{check_commit, is_quorum};
use crate::testing::rules::{Content, Rule, Violation, check_matching, name};
use crate::testing::sim_log::LogImage;
use crate::types::{ClusterId, EntryId, HardState, LogIndex, NodeId, Term, WriteId};

/// The facts that the checker has observed on all nodes.
#[derive(Default)]
pub(in crate::testing) struct Checker {
    /// The leaders and the committed entries.
    pub(super) history: SafetyHistory,
    /// Every entry that any node has written to its log.
    entries: BTreeMap<EntryId, Content>,
    views: Vec<CheckerView>,
    /// The candidate for which each node voted in each term.
    votes: BTreeMap<(NodeId, Term), NodeId>,
    /// The nodes to which a leader has sent `TimeoutNow`, each with the term of that leader.
    timeout_now_targets: BTreeSet<(NodeId, Term)>,
    /// The snapshots of all nodes, by the index of their last entry.
    snapshots: BTreeMap<LogIndex, SnapshotInfo>,
    /// The applied entries. The state machines of all nodes share this history.
    pub(super) apply_history: Arc<Mutex<ApplyHistory>>,
    /// Every configuration that any node has written.
    configurations: BTreeMap<EntryId, Arc<Configuration>>,
    /// The newest committed configuration, and its index.
    committed_configuration: Option<(LogIndex, Arc<Configuration>)>,
    /// For each pending read, the highest commit index on any node when the read began.
    reads: BTreeMap<Ticket, LogIndex>,
    pub(super) cluster_id: Option<ClusterId>,
    /// The highest log index of a proposal that was acknowledged to a client.
    pub(in crate::testing) acknowledged_through: LogIndex,
}

/// The state of a node at its last check.
struct CheckerView {
    /// The checker's copy of the node's log, built from the node's writes. The checker never compacts it.
    log: LogTerms,
    last_write: WriteId,
    commit: LogIndex,
    applied: EntryId,
    term: Term,
    vote: Option<NodeId>,
    is_leader: bool,
    /// The configurations in the log of the node, ascending by index.
    configurations: Vec<(LogIndex, Arc<Configuration>)>,
    /// The previous configuration, if the node has appended a new one in this step.
    replaced: Option<Arc<Configuration>>,
    /// The number of times that the node has started within its current term.
    starts: u32,
    /// The highest term in which the node has sent a message that requires a durable term. The node must not
    /// restart in an earlier term.
    promised_term: Term,
}

impl Checker {
    pub(in crate::testing) fn apply_history(&self) -> MutexGuard<'_, ApplyHistory> {
        self.apply_history.lock()
    }

    /// Checks the disk of a node that has just started, and rebuilds its [`CheckerView`] from the disk.
    pub(super) fn on_start(&mut self, node_index: usize, node: &SimNode) -> Result<(), Violation> {
        let Some(running) = &node.running else { return Ok(()) };
        let Recovered { mut hard_state, base, last, runs, configurations, floor, .. } =
            node.with_disk(LogImage::recovered);
        // A power failure during the write that creates a cluster can leave term 1 on disk with an empty log.
        // The node then starts in term 0, so the checker expects term 0. Losing term 1 is a violation only if
        // the node has sent messages in term 1. The check of `promised_term` below detects that case.
        let is_empty = last == EntryId::ZERO && floor == VoteFloor::LastEntry;
        // A sole voter campaigns at once, so the interrupted write can instead leave term 2 and the node's vote for
        // itself. Such a node also starts in term 0.
        let (raft, vote) = (running.driver.raft(), (hard_state.current_term, hard_state.voted_for));
        let has_campaigned = vote == (Term(2), Some(raft.id())) && raft.configuration().is_none();
        if is_empty && (vote == (Term(1), None) || has_campaigned) {
            hard_state = HardState::default();
        }
        let before = self.views.get(node_index);
        let promised_term = before.map_or(Term(0), |view| view.promised_term);
        let same_term = before.filter(|view| view.term == hard_state.current_term);
        let starts = same_term.map_or(0, |view| view.starts) + 1;
        if starts == 5 {
            mark!(RestartsWithinTerm);
        }
        let log = LogTerms::new(base, &runs, last.index);
        for (index, members) in configurations {
            let id = EntryId::new(log.term_at(index).unwrap_or_default(), index);
            self.configurations.entry(id).or_insert_with(|| Arc::new(members));
        }
        // Recovery omits configurations in corrupt entries, so use those that the checker saw written. Also
        // include committed ones before the start of the log, because their snapshot may be lost.
        let is_covered =
            |id: EntryId| id.index < base.index && self.history.committed_at(id.index) == Some(id);
        let written = self.configurations.iter().filter(|(id, _)| log.contains(**id) || is_covered(**id));
        let written = written.map(|(id, members)| (id.index, Arc::clone(members)));
        let configurations = members::recovered_configurations(running.driver.raft().snapshot(), written);
        let view = CheckerView {
            log,
            last_write: WriteId(0),
            commit: running.driver.raft().commit_index(),
            applied: running.driver.applied(),
            term: hard_state.current_term,
            vote: hard_state.voted_for,
            is_leader: false,
            configurations,
            replaced: None,
            starts,
            promised_term,
        };
        if view.term < promised_term {
            return Err(term_regressed(node.id, promised_term, view.term));
        }
        if node_index == self.views.len() {
            self.views.push(view);
        } else {
            self.views[node_index] = view;
        }
        for block in node.with_disk(|image| image.blocks().cloned().collect::<Vec<_>>()) {
            let previous = self.views[node_index].log.term_at(block.first_index().prev()).unwrap_or_default();
            self.check_block(node.id, &block, previous)?;
        }
        Ok(())
    }

    pub(super) fn check_node(&mut self, node_index: usize, nodes: &[SimNode]) -> Result<(), Violation> {
        let Some(running) = &nodes[node_index].running else { return Ok(()) };
        let (raft, applied) = (running.driver.raft(), running.driver.applied());
        self.cluster_id = self.cluster_id.or(raft.durable().0.cluster_id);
        self.check_term(node_index, raft)?;
        self.check_written(node_index, raft)?;
        if std::mem::replace(&mut self.views[node_index].applied, applied) != applied {
            check_applied(&nodes[node_index], applied)?;
        }
        self.check_commit_index(node_index, nodes)?;
        let is_leader = raft.role() == RoleName::Leader;
        let was_leader = std::mem::replace(&mut self.views[node_index].is_leader, is_leader);
        if is_leader && !was_leader {
            self.history.record_leader(raft)?;
            self.check_election_quorum(node_index, raft)?;
            self.mark_new_leader(raft, nodes);
        } else if was_leader && !is_leader {
            mark!(LeaderMissesQuorum);
        }
        if is_leader { messages::check_match_indexes(raft, nodes) } else { Ok(()) }
    }

    fn check_term(&mut self, node_index: usize, raft: &Raft) -> Result<(), Violation> {
        let HardState { current_term: term, voted_for: vote, .. } = raft.hard_state();
        let view = &mut self.views[node_index];
        if term < view.term || (term == view.term && view.vote.is_some() && vote != view.vote) {
            return Err(term_regressed(raft.id(), view.term, term));
        }
        // Clear `is_leader`, so that the election checks run again if the node also leads the new term.
        if view.is_leader && term > view.term {
            mark!(LeaderSeesLaterTerm);
            view.is_leader = false;
        }
        if term > view.term {
            view.starts = 0;
        }
        (view.term, view.vote) = (term, vote);
        Ok(())
    }

    /// Checks the writes of a node since the last call. The check also runs if a power failure has
    /// interrupted the node's step, because some of these writes can survive.
    pub(super) fn observe_writes(&mut self, node_index: usize, running: &Running) -> Result<(), Violation> {
        let raft = running.driver.raft();
        let is_leader = self.views[node_index].is_leader && raft.role() == RoleName::Leader;
        let committed = is_leader.then(|| raft.commit_index());
        let after = self.views[node_index].last_write;
        self.views[node_index].replaced = None;
        running.log.with_writes_after(after, |mut writes| {
            writes.try_for_each(|write| self.check_write(node_index, raft.id(), write, committed))
        })
    }

    fn check_written(&mut self, node_index: usize, raft: &Raft) -> Result<(), Violation> {
        if self.views[node_index].configurations.is_empty() {
            // A snapshot has replaced the log, or the log never contained a configuration.
            self.views[node_index].configurations = members::recovered_configurations(raft.snapshot(), []);
        }
        let (found, expected) = (raft.last_entry(), self.views[node_index].log.last());
        if found == expected { Ok(()) } else { Err(not_written(raft.id(), found, expected)) }
    }

    /// Checks a write. `committed` is the commit index of the node if it leads, and `None` if it does not.
    fn check_write(
        &mut self,
        node_index: usize,
        node: NodeId,
        write: &Write,
        committed: Option<LogIndex>,
    ) -> Result<(), Violation> {
        let CheckerView { log, configurations, last_write, .. } = &mut self.views[node_index];
        *last_write = write.id;
        if let Some(base) = write.reset {
            mark!(LogResetBySnapshot);
            log.reset(base);
            configurations.clear();
        }
        if let Some(from) = write.truncate_from.filter(|from| *from <= log.last().index) {
            let message =
                || format!("{} truncates its log from index {from} while it is the leader", name(node));
            Rule::LeaderAppendOnly.require(committed.is_none(), message)?;
            mark!(EntriesTruncated);
            if log.last().index.since(from) >= 9 {
                mark!(ManyEntriesTruncated);
            }
            if configurations.last().is_some_and(|(index, _)| *index >= from) {
                mark!(ConfigurationTruncated);
            }
            log.truncate(from);
            configurations.retain(|(index, _)| *index < from);
        }
        for block in &write.append {
            let log = &mut self.views[node_index].log;
            let last = log.last();
            if block.first_index() != last.index.next() || block.runs()[0].term < last.term {
                return Err(not_written(node, block.last_id(), last));
            }
            log.append(block);
            self.check_block(node, block, last.term)?;
        }
        if !write.fill.is_empty() {
            mark!(HoleFilled);
        }
        let new = write.append.iter().chain(&write.fill).flat_map(Block::entries);
        for entry in new.filter(|entry| entry.kind == EntryKind::Configuration) {
            self.check_configuration(node_index, node, &entry, committed)?;
        }
        Ok(())
    }

    /// Compares each entry with the entry of the same index and term in other logs.
    fn check_block(&mut self, node: NodeId, block: &Block, mut previous: Term) -> Result<(), Violation> {
        for entry in block.entries() {
            let found = Content { previous, kind: entry.kind, crc: entry.crc };
            let expected = *self.entries.entry(entry.id).or_insert(found);
            check_matching(node, entry.id, found, expected)?;
            previous = entry.id.term;
        }
        Ok(())
    }

    /// Checks that a new leader has the votes of a quorum. `[Raft §5.2]` The quorum can be that of the
    /// previous configuration, if the leader has appended a new one in the same step.
    fn check_election_quorum(&self, node_index: usize, leader: &Raft) -> Result<(), Violation> {
        let (id, term) = (leader.id(), leader.hard_state().current_term);
        // Assume that the leader voted for itself. `votes` holds only votes seen in messages, and a cluster's
        // only voter sends no vote messages.
        let voted_for_leader = |voter| voter == id || self.votes.get(&(voter, term)) == Some(&id);
        let mut in_force = leader.configuration().into_iter().chain(&self.views[node_index].replaced);
        let message = || format!("{} leads term {term} without the votes of a quorum", name(id));
        Rule::ElectionQuorum
            .require(in_force.any(|members| is_quorum(members.quorum(), voted_for_leader)), message)
    }

    /// Increments the coverage counters for rare situations in which a leader is elected.
    fn mark_new_leader(&self, raft: &Raft, nodes: &[SimNode]) {
        if self.views.iter().filter(|view| view.is_leader).count() > 1 {
            mark!(TwoLeadersAlive);
        }
        let Some(members) = raft.configuration() else { return };
        if !members.quorum().contains(raft.id()) {
            mark!(LeaderOutsideMembers);
        }
        // The entry before the no-op that starts the leader's term.
        let index = raft.last_entry().index.prev();
        let Some(term) = raft.term_at(index).filter(|_| index > self.history.commit_index()) else { return };
        let entry = EntryId::new(term, index);
        if is_quorum(members.quorum(), |id| {
            nodes.get(index_of(id)).is_some_and(|node| node.disk_holds(entry))
        }) {
            mark!(EarlierEntryOnMajority);
        }
    }

    /// Checks the commit index of a node. This check is also necessary if a power failure has interrupted the
    /// step, because the node may already have sent its commit index to other nodes.
    pub(super) fn check_commit_index(
        &mut self,
        node_index: usize,
        nodes: &[SimNode],
    ) -> Result<(), Violation> {
        let Some(raft) = nodes[node_index].raft() else { return Ok(()) };
        let after = raft.commit_index();
        let before = std::mem::replace(&mut self.views[node_index].commit, after);
        if after == before {
            return Ok(());
        }
        let others = nodes.iter().filter_map(SimNode::raft);
        if !self.history.advance(raft, before, before, others)? {
            return Ok(());
        }
        self.update_committed_configuration(node_index, after);
        self.check_commit_quorum(node_index, raft, nodes)
    }

    fn check_commit_quorum(
        &self,
        node_index: usize,
        raft: &Raft,
        nodes: &[SimNode],
    ) -> Result<(), Violation> {
        let Some(entry) = self.history.committed_at(raft.commit_index()) else { return Ok(()) };
        let Some(configuration) = raft.configuration() else { return Ok(()) };
        // The leader does not count toward the quorum if it has found corruption at or before `entry` in its log.
        // Another node counts if `entry` was on its disk when it acknowledged the entry.
        let is_corrupt = raft.status().first_hole.is_some_and(|hole| hole <= entry.index);
        let has_on_disk = |id: NodeId| {
            nodes.get(index_of(id)).is_some_and(|node| node.counts_for(entry))
                && !(is_corrupt && id == raft.id() && raft.role() == RoleName::Leader)
        };
        // If the leader has appended a configuration after `entry` in this step, it may have committed
        // `entry` with a quorum of the previous configuration.
        let CheckerView { configurations, replaced, .. } = &self.views[node_index];
        let is_later = configurations.last().is_some_and(|(set_at, _)| *set_at > entry.index);
        let before = replaced.as_deref().filter(|_| is_later);
        // If a power failure has prevented the write of the newest configuration, a quorum of the last
        // written configuration is enough.
        let written = configurations.last().map(|(_, members)| &**members);
        let in_force = before.into_iter().chain(written).chain([&**configuration]);
        check_commit(raft.id(), entry, in_force, has_on_disk)
    }

    /// Checks that the newest snapshot of a node equals the snapshots of other nodes at the same index.
    pub(super) fn check_snapshot(&mut self, node: &SimNode) -> Result<(), Violation> {
        let Some(running) = &node.running else { return Ok(()) };
        let Some(newest) = running.snapshots.latest() else { return Ok(()) };
        let last = newest.meta.last;
        if node.disk_hard_state().current_term < last.term {
            return Err(not_durable(node, &format!("publishes a snapshot up to entry {last}")));
        }
        let other = self.snapshots.entry(last.index).or_insert_with(|| newest.clone());
        let part = if other.meta.configuration == newest.meta.configuration { "state" } else { "members" };
        let message = || {
            format!(
                "the snapshot of {} at entry {last} does not have the same {part} as other snapshots at that \
                 index",
                name(node.id)
            )
        };
        Rule::StateMachineSafety.require(*other == newest, message)
    }
}

fn term_regressed(node: NodeId, before: Term, after: Term) -> Violation {
    let message = format!("{} goes from term {before} to term {after}, or changes its vote", name(node));
    Violation::new(Rule::TermNeverFalls, message)
}

fn not_written(node: NodeId, found: EntryId, expected: EntryId) -> Violation {
    let message = format!(
        "the log of {} ends at entry {found}, but its writes to the log store end at entry {expected}",
        name(node)
    );
    Violation::new(Rule::LogIsWritten, message)
}
