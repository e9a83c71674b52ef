//! Increments the [coverage counters](crate::marks) for rare states that are visible from outside the nodes.

use super::node::Running;
use crate::driver::Outcome;
use crate::error::{ProposeError, ReadError};
use crate::membership::configuration::{Configuration, MemberRole};
use crate::raft::RoleName;
use crate::raft::message::{AppendOutcome, Message};
use crate::storage::Write;
use crate::testing::sim_log::{Part, Survivors};
use crate::types::{NodeId, WriteId};

/// Counts the rare kinds of messages that nodes send.
pub(super) fn sent(message: &Message) {
    match message {
        Message::RequestVote(request) if request.forced => mark!(VoteForced),
        Message::RequestVoteResponse(response) if !response.granted && response.pre => mark!(PreVoteRefused),
        Message::RequestVoteResponse(response) if !response.granted => mark!(VoteRefused),
        Message::AppendEntries(request) if request.blocks.is_empty() => mark!(ProbeSent),
        Message::AppendEntries(request) if request.blocks.len() > 1 => mark!(ManyBlocksAtOnce),
        Message::AppendEntriesResponse(response) => match response.outcome {
            AppendOutcome::Matched { .. } if response.hole.is_some() => mark!(HoleReported),
            AppendOutcome::Matched { .. } => {}
            AppendOutcome::Conflict { prev_index, hint } => {
                mark!(ConflictReported);
                if prev_index.since(hint.index) > 2 {
                    mark!(ConflictSkipsEntries);
                }
            }
            AppendOutcome::SnapshotLost { .. } => mark!(SnapshotLost),
        },
        Message::RepairResponse(_) => mark!(RepairAnswered),
        Message::TimeoutNow(_) => mark!(TimeoutNowSent),
        Message::ReadIndexResponse(response) if response.index.is_none() => mark!(ReadForwardRefused),
        _ => {}
    }
}

/// Counts rare request outcomes. `role` is the responding node's role.
pub(super) fn request_ended(outcome: &Outcome<u64>, role: RoleName) {
    match outcome {
        Outcome::Proposal { result: Err(error), .. } => match error {
            ProposeError::NotApplied { .. } => mark!(ProposalDisplaced),
            ProposeError::Unknown => mark!(ProposalForgotten),
            ProposeError::Busy { .. } => mark!(ProposalBusy),
            ProposeError::Transferring { .. } => mark!(ProposalDuringTransfer),
            ProposeError::Change(_) => mark!(ChangeRefused),
            _ => {}
        },
        Outcome::Read { result: Ok(_), .. } if role == RoleName::Follower => mark!(ReadAtFollower),
        Outcome::Read { result: Err(ReadError::Unconfirmed { .. }), .. } => mark!(ReadUnconfirmed),
        _ => {}
    }
}

/// Counts the rare effects of a power failure. `survivors` is the part of the pending writes that survives.
pub(super) fn crashed(running: &Running, survivors: Survivors) {
    let pending = running.log.pending_writes();
    if pending > survivors.writes {
        mark!(CrashLosesWrites);
        if matches!(survivors.part, Part::Entries(1..)) {
            mark!(CrashTearsWrite);
        }
    }
    let has_vote = |write: &Write| write.hard_state.is_some_and(|hard_state| hard_state.voted_for.is_some());
    if running.log.with_writes_after(WriteId(0), |all| all.skip(survivors.writes).skip(1).any(has_vote)) {
        mark!(CrashLosesVote);
    }
}

/// Counts membership changes. `after` is the configuration that the leader is appending.
pub(super) fn membership_change(leader: NodeId, before: &Configuration, after: &Configuration) {
    if after.is_joint() {
        mark!(JointAppended);
        return;
    }
    for member in before.members() {
        let new_role = after.member(member.id).map(|member| member.role);
        match (member.role, new_role) {
            (MemberRole::Learner | MemberRole::Promotable, Some(MemberRole::Voter)) => mark!(LearnerPromoted),
            (MemberRole::Voter | MemberRole::Demoting, Some(MemberRole::Learner)) => mark!(VoterDemoted),
            (_, None) => mark!(MemberRemoved),
            _ => {}
        }
    }
    if after.quorum().voters().iter().any(|id| !before.quorum().contains(*id)) {
        mark!(VoterAdded);
    }
    if before.quorum().contains(leader) && !after.quorum().contains(leader) {
        mark!(LeaderRemovesItself);
    }
}
