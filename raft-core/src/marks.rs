//! Counts how often simulations reach rare states. A simulation that never reaches a state does not test how
//! nodes behave in it.
//!
//! `mark!(Name)` increments the counter of the state `Name` for the current thread. Without the feature
//! `testing`, the macro does nothing. The simulator detects most of the rare states by observing the nodes.
//! `Raft` itself calls `mark!` only for states that are not visible from outside a node.

/// Increments the counter of the named state.
#[cfg(feature = "testing")]
macro_rules! mark {
    ($name:ident) => {
        $crate::marks::hit($crate::marks::Mark::$name)
    };
}

/// Does nothing, because the feature `testing` is off.
#[cfg(not(feature = "testing"))]
macro_rules! mark {
    ($name:ident) => {};
}

#[cfg(feature = "testing")]
mod counters {
    use std::cell::Cell;

    macro_rules! marks {
        ($($name:ident: $what:literal,)*) => {
            /// A rare state that simulations should reach.
            #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
            pub enum Mark {
                $(#[doc = $what] $name,)*
            }

            impl Mark {
                /// All rare states that are counted.
                pub const ALL: &[Self] = &[$(Self::$name,)*];

                /// The description of the state.
                #[must_use]
                pub const fn what(self) -> &'static str {
                    match self {
                        $(Self::$name => $what,)*
                    }
                }
            }
        };
    }

    marks! {
        // Elections.
        PreVoteRefused: "a voter refuses a pre-vote",
        VoteRefused: "a voter refuses to vote for a candidate",
        VoteForced: "a candidate campaigns because its leader ordered it to",
        TwoLeadersAlive: "two nodes lead, in different terms",
        LeaderMissesQuorum: "a leader steps down because it does not hear from a quorum",
        LeaderSeesLaterTerm: "a leader learns of a later term",
        EarlierEntryOnMajority: "a new leader finds an uncommitted entry from an earlier term on a majority [Raft Figure 8]",
        LeaderOutsideMembers: "a node leads although it is not a voter",
        // Replication.
        ConflictReported: "a follower refuses entries that do not follow its log",
        ConflictSkipsEntries: "a single rejected append makes the leader skip back many entries",
        ProbeSent: "a leader searches for the last entry that a follower shares with it",
        ManyBlocksAtOnce: "one message contains many blocks",
        EntriesTruncated: "a follower removes entries that were not committed",
        ManyEntriesTruncated: "a follower removes at least ten entries at once",
        ConfigurationTruncated: "a follower removes a configuration that was not committed",
        // Snapshots.
        SnapshotRequested: "a leader asks all members for a new snapshot, because a peer needs one",
        SnapshotOffered: "a leader offers a snapshot",
        SnapshotRefused: "a follower refuses a snapshot",
        SnapshotAccepted: "a follower accepts a snapshot",
        TransferBroken: "the transfer of a snapshot ends early",
        TransferResumed: "an interrupted snapshot transfer resumes",
        SnapshotFailed: "the store cannot write a snapshot",
        LogResetBySnapshot: "a snapshot replaces a whole log",
        StateRestored: "a running state machine loads a snapshot",
        // Crashes.
        CrashBetweenEffects: "the power fails before a node has carried out all effects of a batch",
        CrashLosesWrites: "a crash loses writes that were not durable",
        CrashTearsWrite: "a crash leaves only the first entries of a write",
        CrashLosesVote: "a crash loses a vote that was not durable",
        RestartsWithinTerm: "a node starts five times within one term",
        // Disks.
        DiskFailed: "a log's disk fails",
        DiskFull: "a disk is full",
        EntryDamaged: "an entry on a disk is damaged",
        HoleReported: "a follower reports a damaged entry to its leader",
        RepairAnswered: "a node sends entries to a peer that has a corrupt log and no known leader",
        HoleFilled: "a follower replaces a damaged entry",
        TailLost: "a disk loses the last entries of its log, and the store detects it",
        TailForgotten: "a disk loses the last entries of its log, and the store cannot tell how many there were",
        VoteBelowFloorRefused: "a node refuses its vote because the candidate may lack entries that the node has lost",
        TailRepaired: "a node gets back the entries that it lost from the end of its log",
        SnapshotLost: "a follower reports that it has lost the snapshot that precedes its log",
        FolderLost: "a node loses its data directory",
        NodeGreeted: "a new node learns the id of its cluster",
        // Members.
        JointAppended: "a joint configuration is appended",
        VoterAdded: "a node becomes a voter",
        LearnerPromoted: "a learner becomes a voter",
        VoterDemoted: "a voter becomes a learner",
        MemberRemoved: "a member is removed",
        LeaderRemovesItself: "a leader appends a configuration in which it is not a voter",
        ChangeRefused: "a leader refuses a membership change",
        TimeoutNowSent: "a leader orders its successor to campaign",
        ProposalDuringTransfer: "a leader refuses a proposal because it is transferring leadership",
        // Clients.
        DuplicateServed: "a command that was sent twice is executed once",
        ProposalDisplaced: "a later leader replaces the entry of a proposal",
        ProposalForgotten: "the outcome of a proposal remains unknown",
        ProposalBusy: "a leader refuses a proposal because too many are pending",
        ReadAtFollower: "a follower serves a linearizable read",
        ReadForwardRefused: "a leader does not confirm a follower's read",
        ReadUnconfirmed: "a follower gives up waiting for the read index",
        // Clocks and pauses.
        OldLeaderResumes: "a leader continues after a pause, while another node leads a later term",
        BatchAfterPause: "a node handles at least ten inputs in one batch",
    }

    thread_local! {
        static COUNTS: [Cell<u64>; Mark::ALL.len()] = const { [const { Cell::new(0) }; Mark::ALL.len()] };
    }

    /// Counts one occurrence of the rare state `mark` on this thread.
    pub(crate) fn hit(mark: Mark) {
        COUNTS.with(|counts| counts[mark as usize].update(|count| count + 1));
    }

    /// The occurrences of `mark` on this thread since the last [`take`].
    pub(crate) fn count(mark: Mark) -> u64 {
        COUNTS.with(|counts| counts[mark as usize].get())
    }

    /// Returns how often this thread has reached each rare state since the last call.
    #[must_use]
    pub fn take() -> Vec<(Mark, u64)> {
        COUNTS.with(|counts| Mark::ALL.iter().map(|mark| (*mark, counts[*mark as usize].take())).collect())
    }
}

#[cfg(feature = "testing")]
pub use counters::{Mark, take};
#[cfg(feature = "testing")]
pub(crate) use counters::{count, hit};
