//! Aliases and wrappers for backward compatibility, so that code written for the first release still compiles.
//! docs/library-upgrading.md lists the exceptions.

#![expect(non_upper_case_globals, non_snake_case, reason = "constants and functions stand in for variants")]

use crate::driver::{Driver, Event, StateJob, StateJobDone};
use crate::error::TransferError;
#[cfg(feature = "testing")]
use crate::marks::Mark;
use crate::membership::configuration::Configuration;
use crate::raft::Raft;
use crate::state_machine::StateMachine;
use crate::storage::{LogStore, SnapshotStore};
use crate::transport::Transport;
use crate::types::NodeId;

/// The old name of [`lone_survivor`](crate::lone_survivor).
#[doc(hidden)]
pub mod recovery {
    pub use crate::lone_survivor::{Recovery, RecoveryError, Report, recover_alone as go_on_alone};
}

impl Configuration {
    #[doc(hidden)]
    #[deprecated(note = "use `after_joint`")]
    #[must_use]
    pub fn left(&self) -> Self {
        self.after_joint()
    }
}

impl Raft {
    #[doc(hidden)]
    #[deprecated(note = "use `transferring_to`")]
    #[must_use]
    pub fn handing_over_to(&self) -> Option<NodeId> {
        self.transferring_to()
    }
}

impl<L, T, S, M> Driver<L, T, S, M>
where
    L: LogStore,
    T: Transport,
    S: SnapshotStore,
    M: StateMachine,
{
    #[doc(hidden)]
    #[deprecated(note = "use `take_state_job`")]
    pub fn take_restore_job(&mut self) -> Option<StateJob<M>> {
        self.take_state_job()
    }
}

impl<M: StateMachine> Event<M> {
    #[doc(hidden)]
    #[deprecated(note = "use `Event::StateJobDone`")]
    pub const fn Restored(done: StateJobDone<M>) -> Self {
        Self::StateJobDone(done)
    }
}

impl TransferError {
    #[doc(hidden)]
    #[deprecated(note = "use `TransferError::NoSuccessor`")]
    pub const Nobody: Self = Self::NoSuccessor;
}

#[cfg(feature = "testing")]
impl Mark {
    #[doc(hidden)]
    #[deprecated(note = "use `Mark::LeaderSeesLaterTerm`")]
    pub const LeaderDeposed: Self = Self::LeaderSeesLaterTerm;

    #[doc(hidden)]
    #[deprecated(note = "use `Mark::EntryDamaged`")]
    pub const EntryRotted: Self = Self::EntryDamaged;

    #[doc(hidden)]
    #[deprecated(note = "use `Mark::HoleFilled`")]
    pub const HoleMended: Self = Self::HoleFilled;

    #[doc(hidden)]
    #[deprecated(note = "use `Mark::TailRepaired`")]
    pub const TailMadeGood: Self = Self::TailRepaired;

    #[doc(hidden)]
    #[deprecated(note = "use `Mark::ProposalDuringTransfer`")]
    pub const HandingOverRefused: Self = Self::ProposalDuringTransfer;

    #[doc(hidden)]
    #[deprecated(note = "use `Mark::OldLeaderResumes`")]
    pub const LeaderWakesUp: Self = Self::OldLeaderResumes;
}
