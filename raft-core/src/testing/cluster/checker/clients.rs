//! Checks the responses that simulated clients receive against what the cluster committed and applied.

use super::Checker;
use crate::driver::Applied;
use crate::error::{ProposeError, ReadError};
use crate::raft::input::Ticket;
use crate::testing::rules::{Violation, check_read, wrong_response};
use crate::types::{LogIndex, NodeId};

impl Checker {
    pub(in crate::testing::cluster) fn record_read_start(&mut self, ticket: Ticket) {
        self.reads.insert(ticket, self.history.commit_index());
    }

    /// `applied` is the last entry that the node has applied.
    pub(in crate::testing::cluster) fn check_read_result(
        &mut self,
        node: NodeId,
        ticket: Ticket,
        result: Result<LogIndex, ReadError>,
        applied: LogIndex,
    ) -> Result<(), Violation> {
        let Some(commit_at_start) = self.reads.remove(&ticket) else {
            return Err(wrong_response(node, ticket, "the read", "no such read has begun"));
        };
        let Ok(index) = result else { return Ok(()) };
        if index > applied {
            let actual = format!("the node has applied entries only up to index {applied}");
            return Err(wrong_response(node, ticket, &format!("the state at entry {index}"), &actual));
        }
        check_read(node, index, commit_at_start)
    }

    pub(in crate::testing::cluster) fn check_proposal_result(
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
                let actual = format!("the proposal's actual entry and reply are {applied:?}");
                return Err(wrong_response(node, ticket, &format!("{result:?}"), &actual));
            }
        }
        Ok(())
    }
}
