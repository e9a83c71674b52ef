//! The past events that the model checker carries in each state to check the safety rules.

use super::node::Node;
use crate::block::EntryKind;
use crate::fingerprint::{IdMapping, Mixer};
use crate::raft::Raft;
use crate::testing::rules::quorum::check_commit;
use crate::testing::rules::{self, Content, Violation, history};
use crate::types::{EntryId, LogIndex, NodeId, Term};

/// The leaders and committed entries so far, and the counts of crashes, reads and duplicated messages.
#[derive(Clone, Debug, Default)]
pub(super) struct PathHistory {
    pub(super) safety: history::SafetyHistory,
    pub(super) crashes: u8,
    pub(super) reads: u8,
    pub(super) duplicates: u8,
}

impl PathHistory {
    /// Checks the safety rules for a node, given its states `before` and `after` an event. `config_source` is whichever
    /// of these two states has the configuration under which the node committed entries during the event.
    pub(super) fn observe<'a>(
        &mut self,
        [before, after]: [&Node; 2],
        config_source: &Node,
        others: impl Iterator<Item = &'a Node> + Clone,
    ) -> Result<(), Violation> {
        let log_changed = after.log != before.log;
        if log_changed {
            others.clone().try_for_each(|other| check_matching(after, other))?;
        }
        let Some(raft) = after.raft() else { return Ok(()) };
        if after.leads() && !(before.leads() && before.term() == after.term()) {
            self.safety.record_leader(raft)?;
        }
        let checked = if log_changed { LogIndex::ZERO } else { before.commit() };
        if self.safety.advance(raft, before.commit(), checked, others.clone().filter_map(Node::raft))? {
            let commit = usize::try_from(after.commit().0).expect("explored logs are short");
            // If the leader appended a configuration in this step, check both quorums. The old quorum must hold the
            // committed entries up to and including the old configuration entry. The new quorum must hold all committed
            // entries.
            let [earlier, later] = [config_source, after].map(configuration_index);
            let length = if earlier < later { earlier.min(commit) } else { commit };
            check_quorum(after, length, config_source, others.clone())?;
            check_quorum(after, commit, after, others)?;
        }
        Ok(())
    }

    pub(super) fn fingerprint_as(&self, naming: &dyn IdMapping) -> u128 {
        let Self { safety, crashes, reads, duplicates } = self;
        let mut mixer = Mixer::new(naming);
        mixer.set(&safety.leaders, |mixer, (term, leader)| {
            mixer.term(*term);
            mixer.node(*leader);
        });
        mixer.list(&safety.committed, |mixer, (entry, term)| {
            mixer.entry(*entry);
            mixer.term(*term);
        });
        [crashes, reads, duplicates].into_iter().for_each(|count| mixer.add(u64::from(*count)));
        mixer.finish()
    }
}

/// The log index of the newest configuration entry, or 0 if there is none.
fn configuration_index(node: &Node) -> usize {
    let entry = node.log.iter().rposition(|tag| tag.kind == EntryKind::Configuration);
    entry.map_or(0, |position| position + 1)
}

fn check_matching(node: &Node, other: &Node) -> Result<(), Violation> {
    let mut previous = [Term(0); 2];
    for (index, (ours, theirs)) in (1..).zip(node.log.iter().zip(&other.log)) {
        if ours.term == theirs.term {
            let found = Content { previous: previous[0], kind: ours.kind, crc: 0 };
            let expected = Content { previous: previous[1], kind: theirs.kind, crc: 0 };
            rules::check_matching(node.id, EntryId::new(ours.term, LogIndex(index)), found, expected)?;
        }
        previous = [ours.term, theirs.term];
    }
    Ok(())
}

/// Checks that the first `length` entries of `leader` are on the disks of a quorum, as defined by the configuration of
/// `config_source`.
fn check_quorum<'a>(
    leader: &Node,
    length: usize,
    config_source: &Node,
    others: impl Iterator<Item = &'a Node> + Clone,
) -> Result<(), Violation> {
    let has_on_disk = |id: NodeId| {
        let as_leader = (leader.id == id).then_some(leader);
        let view = as_leader.or_else(|| others.clone().find(|other| other.id == id));
        view.is_some_and(|view| view.log_on_disk.get(..length) == leader.log.get(..length))
    };
    // Only a leader can be the first to commit an entry. For any other node, `configuration` becomes `None`, so
    // that `check_commit` fails.
    let configuration = config_source.raft().and_then(Raft::configuration);
    let configuration =
        configuration.map(|members| &**members).filter(|_| leader.leads() && length <= leader.log.len());
    let term = length.checked_sub(1).and_then(|last| leader.log.get(last)).map_or(Term(0), |tag| tag.term);
    check_commit(leader.id, EntryId::new(term, LogIndex(length as u64)), configuration, has_on_disk)
}
