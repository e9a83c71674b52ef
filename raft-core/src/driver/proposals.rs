//! Tracks pending proposals and determines their outcomes from committed entries.
//!
//! A proposal waits until an entry is committed at its index. If the committed entry is the proposal's own,
//! the command was applied. If another entry is committed at this index, the command will never be applied.
//! The proposal also fails if an entry of a later term is committed at a lower index. Terms never decrease
//! along a log, so the proposal's entry cannot follow that entry.
//!
//! The next leader may commit the proposals of a former leader, so the former leader keeps waiting for their
//! outcomes. The wait has a timeout, because the node may be partitioned, or its disk may hang. See
//! [`Raft::outcomes_expire_at`](crate::Raft::outcomes_expire_at).
//!
//! The queue of proposals needs no size limit of its own, because `Raft` limits a leader's uncommitted
//! entries. Proposals of earlier terms leave the queue once the node applies an entry of a later term.

use std::collections::VecDeque;

use crate::raft::input::Ticket;
use crate::types::{EntryId, LogIndex};

/// Pending proposals, sorted by index. Proposals from different terms may share an index.
#[derive(Debug, Default)]
pub(super) struct Proposals(VecDeque<(EntryId, Ticket)>);

/// The outcome of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Committed(Ticket),
    /// The proposal will never be applied, because a later leader has replaced its entry.
    Superseded(EntryId, Ticket),
}

impl Proposals {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the proposals of a batch, whose first entry is `first`.
    pub(super) fn push_batch(&mut self, first: EntryId, tickets: impl Iterator<Item = Ticket>) {
        // A re-elected leader may reuse indexes that still have pending proposals from its earlier term. The queue must
        // then be re-sorted after appending.
        let reuses_indexes = self.0.back().is_some_and(|(id, _)| id.index >= first.index);
        let ids = (first.index.0..).map(|index| EntryId::new(first.term, LogIndex(index)));
        self.0.extend(ids.zip(tickets));
        if reuses_indexes {
            self.0.make_contiguous().sort_by_key(|(id, _)| (id.index, id.term));
        }
    }

    /// Pops the first pending proposal and returns its outcome, if the commit of entry `id` means that the proposal
    /// succeeded or can no longer succeed.
    pub(super) fn pop_decided_by(&mut self, id: EntryId) -> Option<Decision> {
        let (proposed, ticket) =
            self.0.pop_front_if(|(proposed, _)| proposed.index <= id.index || proposed.term < id.term)?;
        Some(if proposed == id {
            Decision::Committed(ticket)
        } else {
            Decision::Superseded(proposed, ticket)
        })
    }

    /// Removes the proposals through `index`, and returns their tickets.
    pub(super) fn take_through(&mut self, index: LogIndex) -> impl Iterator<Item = Ticket> {
        let count = self.0.partition_point(|(id, _)| id.index <= index);
        self.0.drain(..count).map(|(_, ticket)| ticket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Term;

    fn id(term: u64, index: u64) -> EntryId {
        EntryId::new(Term(term), LogIndex(index))
    }

    fn decisions(proposals: &mut Proposals, committed: EntryId) -> Vec<Decision> {
        std::iter::from_fn(|| proposals.pop_decided_by(committed)).collect()
    }

    #[test]
    fn a_committed_entry_completes_its_proposal_and_supersedes_proposals_from_earlier_terms() {
        let mut proposals = Proposals::default();
        proposals.push_batch(id(3, 10), [Ticket(1), Ticket(2), Ticket(3)].into_iter());
        proposals.push_batch(id(5, 9), [Ticket(4), Ticket(5)].into_iter());
        let at_nine = [Decision::Committed(Ticket(4)), Decision::Superseded(id(3, 10), Ticket(1))];
        assert_eq!(decisions(&mut proposals, id(5, 9)), at_nine);
        assert_eq!(proposals.take_through(LogIndex(10)).collect::<Vec<_>>(), [Ticket(5)]);
        assert_eq!(decisions(&mut proposals, id(3, 11)), [Decision::Committed(Ticket(2))]);
        assert_eq!(decisions(&mut proposals, id(4, 11)), [Decision::Superseded(id(3, 12), Ticket(3))]);
        assert!(proposals.is_empty());
    }
}
