//! Error types for startup, proposals, reads and leadership transfers, and the fatal errors that halt a node.

use crate::membership::configuration::{ChangeError, ConfigurationError};
use crate::options::OptionsError;
use crate::state_machine::ApplyError;
use crate::storage::{ReadFailure, StoreError};
use crate::types::{ClusterId, EntryId, LogIndex, NodeId, Term};

/// The advice that ends each error message about lost or corrupt data, after a semicolon. An application can
/// replace it with its own commands.
///
/// Restoring an older copy of the directory is unsafe. A node that has lost its vote may vote twice in one
/// term. If a node has lost acknowledged entries, the cluster may lose committed entries.
pub const RECOVERY_ADVICE: &str = "\
    restore this directory to its exact latest state. Never restore an older copy, which would be missing \
    votes and acknowledged entries. If the latest state is unavailable, use a membership change to replace \
    this node with a new node that has an empty directory and a new id. Without a quorum, create a new \
    cluster from an intact member or a backup";

/// Why a node cannot start. The node has written nothing to its stores.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The options are invalid.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// The log and the newest snapshot do not belong together. The log must either contain the snapshot's
    /// last entry or start after that entry.
    #[error(
        "start: the snapshot does not match the log. The newest snapshot ends at entry {snapshot}, but the log \
         has {} at that index. The log starts after {base} and ends at {last}; {RECOVERY_ADVICE}",
        term_text(*.found)
    )]
    SnapshotNotInLog {
        /// The last entry of the snapshot.
        snapshot: EntryId,
        /// The entry just before the first log entry.
        base: EntryId,
        /// The last entry of the log.
        last: EntryId,
        /// The term of the log's entry at the index where the snapshot ends. `None` if there is no such
        /// entry.
        found: Option<Term>,
    },
    /// The stored `currentTerm` is earlier than the term of an entry in the log. A node stores each term
    /// before the entries of that term, so the disk must have lost the newest `currentTerm` and `votedFor`.
    #[error(
        "start: the latest term and vote were lost: the stored term is {current_term}, but log entry {entry} has \
         the later term {}. Voting again could elect two leaders; {RECOVERY_ADVICE}",
        entry.term
    )]
    TermLost {
        /// The stored term.
        current_term: Term,
        /// The last log entry, counting entries lost to corruption. Its term is later than `current_term`.
        entry: EntryId,
    },
    /// Entries are corrupt or missing, and no peer can resend them, because the readable part of the log lists this node
    /// as the only voter.
    #[error(
        "start: the entry at index {index} is corrupt, or the snapshot that covers it is missing. The readable \
         part of the log lists this node as the only voter, so no peer can resend the entry; \
         {RECOVERY_ADVICE}"
    )]
    DamagedAlone {
        /// The first corrupt or missing entry.
        index: LogIndex,
    },
    /// The [on-disk](crate::state_machine::StateMachine::durably_applied) state has applied an entry that was never in
    /// this log.
    #[error(
        "start: the state machine has applied entry {applied}, which is not in the log (last entry: {last}). The \
         state and the log come from different nodes or points in time. Start with the log that belongs to this \
         state, or move the state aside so that it is rebuilt from the snapshot, the log and the other members"
    )]
    StateNotInLog {
        /// The last entry that the state machine applied.
        applied: EntryId,
        /// The last entry of the log.
        last: EntryId,
    },
    /// The newest snapshot cannot be loaded.
    #[error("the state machine cannot load snapshot {last}")]
    Restore {
        /// The last entry of the snapshot.
        last: EntryId,
        /// The error returned by the state machine.
        #[source]
        source: ApplyError,
    },
}

fn term_text(term: Option<Term>) -> String {
    term.map_or_else(|| "no entry".to_owned(), |term| format!("term {term}"))
}

/// Why a proposal failed. Each variant states whether the command may have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// The proposal was not applied, because this node is transferring leadership. Retry after a short pause,
    /// on the node `to` or on this node.
    #[error("propose: the leader is transferring leadership to node {to}")]
    Transferring {
        /// The transfer target.
        to: NodeId,
    },
    /// The membership change was rejected, because it is invalid or must be retried later.
    #[error("membership change: {0}")]
    Change(#[source] ChangeError),
    /// The proposal was not applied, because this node is not the leader. Retry on `leader`. If no leader is
    /// known, try another node.
    #[error("propose: not the leader (leader: {})", leader_text(*.leader))]
    NotLeader {
        /// The current leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// The proposal was not applied, because too many entries are uncommitted. Retry after a short delay.
    #[error("propose: busy ({uncommitted} bytes are uncommitted; the limit is {limit})")]
    Busy {
        /// The number of uncommitted bytes.
        uncommitted: usize,
        /// The value of [`Options::max_uncommitted_bytes`](crate::Options::max_uncommitted_bytes).
        limit: usize,
    },
    /// The proposal was not applied, and never will be, because a later leader has replaced its entry.
    /// Propose the command again.
    #[error("propose: not applied (a later leader has replaced entry {id})")]
    NotApplied {
        /// The entry of the proposal, which is no longer in the log.
        id: EntryId,
    },
    /// The command may have been applied, or may be applied later. This node cannot determine the outcome,
    /// for example because it has lost its connection to the majority.
    #[error("propose: outcome unknown")]
    Unknown,
    /// The proposal was not applied, because this node is stopping. Retry on another node.
    #[error("propose: the node is stopping")]
    Stopped,
    /// The proposal was not applied, because the command or initial configuration is too large. Shorten the entry or
    /// split the command. Alternatively, raise both [`Options::max_entry_bytes`](crate::Options::max_entry_bytes) and the
    /// transport's message size limit on every node.
    #[error("propose: the entry is too large ({found} bytes, limit {limit})")]
    TooLarge {
        /// The length of the entry in bytes.
        found: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// The command requires a newer application version than the cluster is running. Retry once all members are upgraded.
    #[error(
        "propose: the command is not supported in application version {version}; the cluster stays at that \
         version until all members are upgraded"
    )]
    TooNew {
        /// The version of the cluster.
        version: u32,
    },
    /// The proposal contains no entries, so there is nothing to apply.
    #[error("propose: the proposal contains no entries")]
    Empty,
    /// The proposal was not applied, because it contains an entry that is not a command. To change the
    /// members, use [`Raft::change_members`](crate::Raft::change_members).
    #[error("propose: only commands (EntryKind::Normal) can be proposed")]
    NotCommands,
    /// No cluster was created, because the node already belongs to one.
    #[error("initialize: the node already belongs to a cluster ({}; its log ends at entry {last})", cluster_text(*.cluster_id))]
    AlreadyInitialized {
        /// The cluster of the node.
        cluster_id: Option<ClusterId>,
        /// The last entry of the node's log.
        last: EntryId,
    },
    /// No cluster was created: the first configuration must not be joint, and must contain this node as a
    /// voter.
    #[error(
        "initialize: the configuration {}. The first configuration must be non-joint and include this node \
         ({id}) as a voter",
        if *.joint { "is joint" } else { "does not list this node as a voter" }
    )]
    InvalidFirstConfiguration {
        /// The id of this node, which must be a voter in the configuration.
        id: NodeId,
        /// True if the configuration is joint. False if this node is not a voter in the configuration.
        joint: bool,
    },
    /// The command was not proposed, because replicas would decode it as a different command.
    #[error(
        "propose: replicas would decode the command as a different command. Check for #[serde(skip)] on an \
         earlier enum variant, and for members that use different types (see `Replica::problem`)"
    )]
    Misread,
    /// The command was not proposed, because this replica knows that its state is wrong. Use another replica.
    #[error("propose: this replica's state is wrong: use another replica, and see `Replica::problem`")]
    Diverged,
    /// The command was not proposed, because the application's own encoding cannot encode it, or decode it again.
    #[error("propose: the command cannot be encoded and decoded; the replica's log has the cause")]
    Unencodable,
}

fn cluster_text(cluster_id: Option<ClusterId>) -> String {
    cluster_id.map_or_else(|| "without an id".to_owned(), |id| id.to_string())
}

/// Why this node cannot serve a linearizable read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// This node is not the leader, or stopped being the leader before a quorum confirmed the read. Retry on
    /// `leader`.
    #[error("read: not the leader (leader: {})", leader_text(*.leader))]
    NotLeader {
        /// The current leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// The leader did not confirm its leadership. Retry.
    #[error("read: the leader (node {leader}) has not confirmed that it still leads; retry")]
    Unconfirmed {
        /// The leader that this node asked.
        leader: NodeId,
    },
    /// Too many reads are waiting for a quorum or for entries to be applied. Retry after a short delay.
    #[error("read: busy ({waiting} reads waiting)")]
    Busy {
        /// The number of waiting reads.
        waiting: usize,
    },
    /// This node has lost its snapshot, and has no state to read until the leader sends a new snapshot. Retry
    /// on another node.
    #[error("read: the node has lost its snapshot and is waiting for a new one from the leader")]
    StateLost,
    /// This node is stopping. Retry on another node.
    #[error("read: the node is stopping")]
    Stopped,
    /// This replica knows that its state is wrong. Use another replica.
    #[error("read: this replica's state is wrong: use another replica, and see `Replica::problem`")]
    Diverged,
    /// This replica was removed from its cluster, so its state no longer changes. Use another replica.
    #[error("read: this replica was removed from its cluster: use another replica")]
    Removed,
}

/// Why a leadership transfer did not start. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// This node is not the leader. Send the request to `leader`.
    #[error("transfer: not the leader (leader: {})", leader_text(*.leader))]
    NotLeader {
        /// The current leader, if this node knows it.
        leader: Option<NodeId>,
    },
    /// The chosen node cannot become the leader, because it is not a voter.
    #[error("transfer: node {to} is not a voter")]
    NotVoter {
        /// The requested transfer target.
        to: NodeId,
    },
    /// The transfer target is this node, which is already the leader.
    #[error("transfer: this node, {id}, is already the leader")]
    LeadsAlready {
        /// The id of this node.
        id: NodeId,
    },
    /// No other voter could win an election now. Either too few voters have responded recently, or their disks are too
    /// slow.
    #[error("transfer: no other voter can take over now")]
    NoSuccessor,
    /// Another leadership transfer is in progress.
    #[error("transfer: a transfer of leadership to node {to} is already under way")]
    InProgress {
        /// The target of the transfer that is in progress.
        to: NodeId,
    },
}

pub(crate) fn leader_text(leader: Option<NodeId>) -> String {
    leader.map_or_else(|| "unknown".to_owned(), |id| id.to_string())
}

/// Why a node must stop. Continuing could lose committed entries or make its state diverge from the other nodes.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Halt {
    /// A leader's log conflicts with an entry that this node has committed. One of the two logs has lost
    /// entries or was changed.
    #[error(
        "leader {leader} of term {term} has an entry of term {found} that conflicts with the committed entry \
         {committed}"
    )]
    CommittedEntryContradicted {
        /// The leader with the conflicting entry.
        leader: NodeId,
        /// The term of that leader.
        term: Term,
        /// The committed entry in the log of this node.
        committed: EntryId,
        /// The term of the leader's entry at the same index.
        found: Term,
    },
    /// This binary cannot decode a configuration entry in the log.
    #[error("configuration entry {id} cannot be read; run a binary that is at least as new as the leader's")]
    Configuration {
        /// The entry that contains the configuration.
        id: EntryId,
        /// The decoding error.
        #[source]
        source: ConfigurationError,
    },
    /// This node cannot read a committed entry from its own log.
    #[error("the node cannot read its log entries starting at index {from}: {reason}")]
    LogUnreadable {
        /// The first index requested from the log store.
        from: LogIndex,
        /// The error that the log store returned.
        reason: ReadFailureText,
    },
    /// The log store has failed. It is unknown which of the last writes are durable.
    #[error("log store failed: {0}")]
    LogFailed(#[source] StoreError),
    /// The snapshot store cannot publish snapshots any more. Without snapshots, the node can neither compact
    /// its log nor catch up with the leader.
    #[error("snapshot store failed: {0}")]
    SnapshotStoreFailed(#[source] StoreError),
    /// The state machine returned the wrong number of replies, so they cannot be matched with proposals.
    #[error("state machine returned {found} replies for a batch of {expected} entries that ends at {id}")]
    RepliesMiscounted {
        /// The last entry of the batch.
        id: EntryId,
        /// The number of replies.
        found: usize,
        /// The number of entries in the batch.
        expected: usize,
    },
    /// The state machine returned an error, so the node cannot apply any more entries.
    #[error("state machine failed at entry {id}: {reason}")]
    StateMachineFailed {
        /// The last entry of the batch.
        id: EntryId,
        /// The error returned by the state machine.
        reason: StoreError,
    },
}

/// Formats a [`ReadFailure`].
#[derive(Clone, Debug)]
pub struct ReadFailureText(pub ReadFailure);

impl std::fmt::Display for ReadFailureText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.0 {
            ReadFailure::Compacted { first } => write!(f, "the log starts at index {first}"),
            ReadFailure::Damaged { index, reason } => write!(f, "index {index} is damaged: {reason}"),
        }
    }
}
