//! The facts about a cluster that must never change: the leader of each term, and the committed entries.

use super::{Rule, Violation, name};
use crate::raft::{Raft, RoleName};
use crate::types::{EntryId, LogIndex, NodeId, Term};

#[derive(Clone, Debug, Default)]
pub(in crate::testing) struct SafetyHistory {
    /// The leader of each term, ascending by term.
    pub(in crate::testing) leaders: Vec<(Term, NodeId)>,
    /// Every committed entry from index 1 on, and the term of the node that committed it first.
    pub(in crate::testing) committed: Vec<(EntryId, Term)>,
}

impl SafetyHistory {
    /// The highest index that any node has committed.
    pub(in crate::testing) const fn commit_index(&self) -> LogIndex {
        LogIndex(self.committed.len() as u64)
    }

    pub(in crate::testing) fn committed_at(&self, index: LogIndex) -> Option<EntryId> {
        let position = usize::try_from(index.0.checked_sub(1)?).ok()?;
        self.committed.get(position).map(|(entry, _)| *entry)
    }

    /// Records that a node has become leader, and checks the rules for elections. `[Raft §5.2, §5.4]`
    pub(in crate::testing) fn record_leader(&mut self, leader: &Raft) -> Result<(), Violation> {
        let (term, id) = (leader.hard_state().current_term, leader.id());
        match self.leaders.binary_search_by_key(&term, |(term, _)| *term) {
            Err(position) => self.leaders.insert(position, (term, id)),
            Ok(position) => {
                let first = self.leaders[position].1;
                let message = || format!("{} leads term {term}, which {} already led", name(id), name(first));
                Rule::ElectionSafety.require(first == id, message)?;
            }
        }
        self.check_leader_completeness(leader)
    }

    /// Checks Leader Completeness: a leader's log contains every entry committed in an earlier term. Entries committed in
    /// later terms are exempt, because delayed votes can elect a leader after a newer leader has already committed
    /// entries.
    fn check_leader_completeness(&self, leader: &Raft) -> Result<(), Violation> {
        let known = usize::try_from(leader.commit_index().0).unwrap_or(usize::MAX);
        let leader_term = leader.hard_state().current_term;
        let mut earlier = self.committed.iter().skip(known).filter(|(_, term)| *term < leader_term);
        earlier.try_for_each(|(entry, _)| check_contains(leader, *entry, "leads a later term"))
    }

    /// Checks `node` after its log or commit index changed, and records newly committed entries. `before` is its previous
    /// commit index, and entries through `checked` have already been verified. Returns whether `node` is the first to
    /// commit an entry.
    pub(in crate::testing) fn advance<'a>(
        &mut self,
        node: &Raft,
        before: LogIndex,
        checked: LogIndex,
        others: impl IntoIterator<Item = &'a Raft>,
    ) -> Result<bool, Violation> {
        let (after, term) = (node.commit_index(), node.hard_state().current_term);
        let message = || format!("the commit index of {} falls from {before} to {after}", name(node.id()));
        Rule::CommitNeverFalls.require(after >= before, message)?;
        let known = self.commit_index();
        for index in (checked.next().0..=after.min(known).0).map(LogIndex) {
            let committed = self.committed_at(index);
            committed.map_or(Ok(()), |entry| check_contains(node, entry, "commits"))?;
        }
        for index in (known.next().0..=after.0).map(LogIndex) {
            let Some(entry_term) = node.term_at(index) else {
                let message =
                    format!("{} commits entry {index}, which its log does not have", name(node.id()));
                return Err(Violation::new(Rule::LeaderCompleteness, message));
            };
            self.committed.push((EntryId::new(entry_term, index), term));
        }
        let is_new = after > known;
        if is_new {
            let leads_later =
                |other: &&Raft| other.role() == RoleName::Leader && other.hard_state().current_term > term;
            others
                .into_iter()
                .filter(leads_later)
                .try_for_each(|leader| self.check_leader_completeness(leader))?;
        }
        Ok(is_new)
    }
}

fn check_contains(node: &Raft, committed: EntryId, action: &str) -> Result<(), Violation> {
    let found = node.term_at(committed.index);
    let is_compacted = found.is_none() && committed.index <= node.snapshot().last.index;
    if found == Some(committed.term) || is_compacted {
        return Ok(());
    }
    let instead =
        found.map_or_else(|| "has no entry there".to_owned(), |term| format!("has term {term} there"));
    let message =
        format!("{} {action}, but lacks the committed entry {committed}: it {instead}", name(node.id()));
    Err(Violation::new(Rule::LeaderCompleteness, message))
}
