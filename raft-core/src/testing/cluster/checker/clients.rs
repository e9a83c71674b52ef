//! Checks the answers to clients.

use super::Checker;
use crate::driver::Applied;
use crate::error::{ProposeError, ReadError};
use crate::raft::input::Ticket;
use crate::testing::rules::{Violation, check_read, untrue};
use crate::types::{LogIndex, NodeId};

impl Checker {
    pub(in crate::testing::cluster) fn read_begun(&mut self, ticket: Ticket) {
        self.reads.insert(ticket, self.commit_index());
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
            return Err(untrue(node, ticket, "the read", "it was answered before"));
        };
        let Ok(index) = result else { return Ok(()) };
        if index > applied {
            let truth = format!("the node has applied only {applied}");
            return Err(untrue(node, ticket, &format!("the state at entry {index}"), &truth));
        }
        check_read(node, index, floor)
    }

    /// Checks the answer to a proposal.
    pub(in crate::testing::cluster) fn proposal_ended(
        &mut self,
        node: NodeId,
        ticket: Ticket,
        result: Result<Applied<u64>, ProposeError>,
    ) -> Result<(), Violation> {
        let mut history = self.apply_history();
        let proposal = history.proposal(ticket);
        let (was_answered, outcome) = (proposal.is_answered, proposal.applied);
        proposal.is_answered = true;
        let truth = match result {
            _ if was_answered => "it was answered before".to_owned(),
            Ok(Applied { id, reply }) if outcome == Some((id, reply)) => {
                drop(history);
                self.acknowledged_through = self.acknowledged_through.max(id.index);
                return Ok(());
            }
            Err(ProposeError::Unknown) => return Ok(()),
            Err(_) if outcome.is_none() => {
                proposal.is_refused = true;
                return Ok(());
            }
            Ok(_) | Err(_) => match outcome {
                Some((id, reply)) => format!("it was applied at {id} with reply {reply}"),
                None => "it was not applied".to_owned(),
            },
        };
        let answer = match result {
            Ok(Applied { id, reply }) => format!("applied at {id} with reply {reply}"),
            Err(error) => error.to_string(),
        };
        Err(untrue(node, ticket, &answer, &truth))
    }
}
