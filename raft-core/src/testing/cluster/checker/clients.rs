//! Checks the responses that simulated clients receive against what the cluster committed and applied.

use super::Checker;
use crate::driver::Applied;
use crate::error::{ProposeError, ReadError};
use crate::raft::input::Ticket;
use crate::testing::rules::{Violation, check_read, wrong_answer};
use crate::types::{LogIndex, NodeId};

impl Checker {
    pub(in crate::testing::cluster) fn read_begun(&mut self, ticket: Ticket) {
        self.reads.insert(ticket, self.history.commit_index());
    }

    /// Checks the answer to a read. `applied` is the last entry that the node has applied.
    pub(in crate::testing::cluster) fn read_ended(
        &mut self,
        node: NodeId,
        ticket: Ticket,
        result: Result<LogIndex, ReadError>,
        applied: LogIndex,
    ) -> Result<(), Violation> {
        let Some(floor) = self.reads.remove(&ticket) else {
            return Err(wrong_answer(node, ticket, "the read", "no such read has begun"));
        };
        let Ok(index) = result else { return Ok(()) };
        if index > applied {
            let truth = format!("the node has applied entries only up to index {applied}");
            return Err(wrong_answer(node, ticket, &format!("the state at entry {index}"), &truth));
        }
        check_read(node, index, floor)
    }

    /// Checks the answer to a proposal against the entries that the nodes have applied.
    pub(in crate::testing::cluster) fn proposal_ended(
        &mut self,
        node: NodeId,
        ticket: Ticket,
        result: Result<Applied<u64>, ProposeError>,
    ) -> Result<(), Violation> {
        let mut history = self.apply_history();
        let proposal = history.proposal(ticket);
        match (&result, proposal.applied) {
            (&Ok(Applied { id, reply }), applied) if applied == Some((id, reply)) => {
                drop(history);
                self.acknowledged_through = self.acknowledged_through.max(id.index);
            }
            (Err(ProposeError::Unknown), _) => {}
            (Err(_), None) => proposal.is_refused = true,
            (_, applied) => {
                let truth = format!("the proposal's actual entry and reply are {applied:?}");
                return Err(wrong_answer(node, ticket, &format!("{result:?}"), &truth));
            }
        }
        Ok(())
    }
}
