//! Checks membership changes. Only one change can happen at a time, and each new quorum must overlap each quorum of the
//! previous configuration. `[Raft §6]`

use std::sync::Arc;

use super::Checker;
use crate::block::EntryRef;
use crate::membership::configuration::Configuration;
use crate::snapshot::SnapshotMeta;
use crate::testing::cluster::{node_id, observe};
use crate::testing::rules::quorum::overlap;
use crate::testing::rules::{Rule, Violation, name};
use crate::types::{LogIndex, NodeId};

/// The configurations that a node has when it starts, ascending by index.
pub(super) fn recovered_configurations(
    snapshot: &SnapshotMeta,
    in_log: impl IntoIterator<Item = (LogIndex, Arc<Configuration>)>,
) -> Vec<(LogIndex, Arc<Configuration>)> {
    let covered = snapshot.configuration.clone().map(|members| (snapshot.configuration_index, members));
    let later = in_log.into_iter().filter(|(index, _)| *index > snapshot.configuration_index);
    covered.into_iter().chain(later).collect()
}

impl Checker {
    /// Checks a configuration that a node has written. `committed` is the commit index of the node if it
    /// leads, and `None` if it does not.
    pub(super) fn check_configuration(
        &mut self,
        node_index: usize,
        node: NodeId,
        entry: &EntryRef<'_>,
        committed: Option<LogIndex>,
    ) -> Result<(), Violation> {
        let Ok(next) = Configuration::decode(entry.payload) else { return Ok(()) };
        let index = entry.id.index;
        let shared =
            Arc::clone(self.configurations.entry(entry.id).or_insert_with(|| Arc::new(next.clone())));
        let in_log = &mut self.views[node_index].configurations;
        let position = in_log.partition_point(|(earlier, _)| *earlier < index);
        let before = position.checked_sub(1).map(|at| in_log[at].clone());
        if in_log.get(position).is_none_or(|(same, _)| *same != index) {
            in_log.insert(position, (index, shared));
        }
        self.views[node_index].replaced = before.as_ref().map(|(_, members)| Arc::clone(members));
        let Some(((earlier, before), committed)) = before.zip(committed) else { return Ok(()) };
        observe::membership_change(node, &before, &next);
        let reason = if earlier > committed {
            format!("the previous configuration at index {earlier} is not committed")
        } else if !overlap(before.quorum(), next.quorum()) {
            format!("a quorum of {:?} does not overlap a quorum of {:?}", before.quorum(), next.quorum())
        } else if let Some((rival, members)) = self.find_rival(node_index, committed, &next) {
            format!(
                "{} can be elected by a quorum of {:?}, which does not overlap a quorum of {:?}",
                name(node_id(rival)),
                members.quorum(),
                next.quorum()
            )
        } else {
            return Ok(());
        };
        let message = format!("{} appends configuration {}, but {reason}", name(node), entry.id);
        Err(Violation::new(Rule::QuorumsOverlap, message))
    }

    /// Finds another node that could win an election with votes that do not overlap some quorum of `next`.
    /// Returns that node's index and configuration. `next` is the configuration that the leader appends,
    /// `node_index` is the leader's node index, and `committed` is its commit index.
    ///
    /// Returns `None` if the leader is deposed and lacks committed entries, because such a leader cannot
    /// commit `next`.
    fn find_rival(
        &self,
        node_index: usize,
        committed: LogIndex,
        next: &Configuration,
    ) -> Option<(usize, &Configuration)> {
        let index = committed.max(self.history.commit_index());
        let term = self.views[node_index].log.term_at(index)?;
        if self.history.committed_at(index).is_some_and(|committed| committed.term != term) {
            return None;
        }
        let others = self.views.iter().enumerate().filter(|(other, _)| *other != node_index);
        let electable = others.filter(|(_, view)| view.log.term_at(index) == Some(term));
        let mut in_force =
            electable.filter_map(|(other, view)| Some((other, &*view.configurations.last()?.1)));
        in_force.find(|(_, members)| !overlap(members.quorum(), next.quorum()))
    }

    /// Called after the node has committed the entries through `index`.
    pub(super) fn update_committed_configuration(&mut self, node_index: usize, index: LogIndex) {
        let in_log = &self.views[node_index].configurations;
        let newest = in_log.iter().rev().find(|(set_at, _)| *set_at <= index);
        let before = self.committed_configuration.as_ref().map_or(LogIndex::ZERO, |(set_at, _)| *set_at);
        if let Some((set_at, members)) = newest.filter(|(set_at, _)| *set_at > before) {
            self.committed_configuration = Some((*set_at, Arc::clone(members)));
        }
    }

    /// Whether this node was ever the sole voter. If corruption destroys its later configuration entries, the node
    /// believes that it is the sole voter again. It then refuses to start, because it knows no other voter that could
    /// repair its log.
    pub(in crate::testing) fn was_only_voter(&self, node_index: usize) -> bool {
        let id = node_id(node_index);
        self.configurations.values().any(|members| members.quorum().voters() == [id])
    }

    /// The configurations in the log of a node, ascending by index.
    pub(in crate::testing::cluster) fn configurations_of(
        &self,
        node_index: usize,
    ) -> impl DoubleEndedIterator<Item = &Configuration> {
        self.views[node_index].configurations.iter().map(|(_, members)| &**members)
    }

    pub(in crate::testing::cluster) fn committed_configuration(&self) -> Option<&Arc<Configuration>> {
        self.committed_configuration.as_ref().map(|(_, members)| members)
    }

    /// The newest committed configuration, followed by the configurations that can still be committed: those
    /// after the commit index in any node's log.
    pub(in crate::testing::cluster) fn possible_configurations(
        &self,
    ) -> impl Iterator<Item = &Arc<Configuration>> {
        let committed = self.history.commit_index();
        let all = self.views.iter().flat_map(|view| &view.configurations);
        let later = all.filter(move |(index, _)| *index > committed).map(|(_, members)| members);
        self.committed_configuration().into_iter().chain(later)
    }
}
