//! The replies of a node. The *tail* of a reply is the raw payload after the encoded message.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{ChangeRefusal, LeaseStatus, MoveRefusal, ProtocolRange, TimeError};
use crate::command::{AccessError, CommandError, KeyMeta, Outcome};

/// The reply to one [`Request`](super::Request).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// The id of the request.
    pub id: u64,
    /// The revision of the store after a write, or at the time of a read. For other requests, the
    /// revision at the time of the reply.
    pub revision: u64,
    /// For a write, the term of the applied log entry. For other requests, the current term of the
    /// node.
    pub term: u64,
    /// For a write, the index of the applied log entry. For other requests, the index of the last
    /// entry that the node has applied.
    pub index: u64,
    /// The result of the request.
    pub result: Result<Answer, Refusal>,
}

/// The result of a successful request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The command was applied, now or by an earlier copy of the request. The reply's tail (its raw payload)
    /// contains the results of a transaction, see [`TransactionResult`](crate::command::TransactionResult).
    Applied(Outcome),
    /// The response to a query for one key. The tail contains the value. `None` means that the key
    /// does not exist.
    Value(Option<KeyMeta>),
    /// The response to a range query. The tail contains the records.
    Page {
        /// The number of records.
        count: u32,
        /// Whether the range contains more keys after the last record.
        more: bool,
        /// The total number of keys from the start of this page to the end of the range, or 0 if the query did not ask
        /// for it.
        total: u64,
    },
    /// The response to a watch: changes in ascending order of revision and key. The tail contains their records, see
    /// [`ChangeRecord`](crate::command::ChangeRecord).
    Changes {
        /// The number of records.
        count: u32,
        /// The revision at which the watch's next query must start. The node has sent all requested
        /// changes before this revision.
        next: u64,
        /// Normally empty. If only some changes of the revision `next` fit into the response, this is the last
        /// key that was sent. The watch's next query continues after this key.
        #[serde(with = "serde_bytes")]
        after: Vec<u8>,
    },
    /// The lease was renewed.
    LeaseRenewed {
        /// The TTL in milliseconds, measured from when the client sent the request.
        ttl_ms: u64,
    },
    /// Leases in ascending order of their ids. The reply's tail (its raw payload) contains a list of
    /// [`LeaseStatus`], encoded by postcard. An empty list means that there are no more leases.
    Leases,
    /// The response to a status request. The tail contains a [`NodeStatus`](super::NodeStatus) as
    /// JSON.
    Status,
    /// This node's view of the members of the cluster.
    Members(Vec<Member>),
    /// The membership change is complete. `Reply::index` is the index of the change's first log entry.
    MembersChanged,
    /// Leadership was transferred.
    LeaderMoved {
        /// The id of the new leader.
        to: u64,
    },
    /// The status and the keys of one lease. The tail contains the keys in ascending order, each
    /// prefixed with its length (`u16`, little-endian).
    Lease {
        /// The lease.
        status: LeaseStatus,
        /// Whether more keys follow.
        more: bool,
    },
    /// A hash of the store's contents, for comparing nodes.
    Hash {
        /// The hash.
        hash: u128,
        /// The revision to which the hash refers.
        revision: u64,
        /// The oldest revision that can be read.
        oldest: u64,
    },
    /// The users and roles. The tail contains an [`AccessList`](crate::command::AccessList),
    /// encoded by postcard.
    Access,
    /// The revision that was current at the requested time.
    RevisionAt(Result<u64, TimeError>),
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The id of the member, shown as 16 hex digits.
    pub id: u64,
    /// The member's configured name.
    pub name: String,
    /// Whether the member is a voter. A member that is not a voter is a learner.
    pub voter: bool,
    /// The address (`host:port`) for connections from other members.
    pub peer_address: String,
    /// The address (`host:port`) for connections from clients.
    pub client_address: String,
}

/// The leader and its address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leader {
    /// The id of the leader, shown as 16 hex digits.
    pub id: u64,
    /// The address (`host:port`) for connections from clients.
    pub client_address: String,
}

/// The reason why a node did not serve a request. Depending on the reason, another node or a later
/// attempt can serve the request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Refusal {
    /// Another node is the leader, and the client must send the request to that node.
    #[error("this node is not the leader{}", Hint(leader.as_ref()))]
    NotLeader {
        /// The leader, or `None` if the node does not know the leader's client address.
        leader: Option<Leader>,
    },
    /// The node does not know of a leader. Either an election is in progress, or too few voters can reach
    /// each other to form a majority.
    #[error("this node knows of no leader: check that a majority of the voters is running")]
    NoLeader,
    /// The node has reached its maximum number of waiting requests.
    #[error("the node is busy; try again later")]
    Busy,
    /// The request had no effect. A write with this refusal was not applied and never will be.
    #[error("{0}")]
    NotApplied(Reason),
    /// The write may be applied, now or later. A client with a session can repeat the write to get
    /// its outcome.
    #[error("{0}")]
    Unknown(Reason),
    /// The node has not applied the revision that the read needs.
    #[error(
        "the node is at revision {found}, but the read needs revision {wanted}: try again, or ask another node"
    )]
    RevisionNotReached {
        /// The revision that the read needs.
        wanted: u64,
        /// The current revision of the node.
        found: u64,
    },
    /// The requested revision can no longer be read, because compaction has removed it from the history.
    #[error("revision {wanted} was compacted (the oldest readable revision is {oldest})")]
    Compacted {
        /// The revision that the read needs.
        wanted: u64,
        /// The oldest revision that can be read.
        oldest: u64,
    },
    /// The request is invalid. The node has refused the request, and would refuse it again.
    #[error("{0}")]
    BadRequest(BadRequest),
    /// The members were not changed.
    #[error("the members were not changed: {0}")]
    MembersUnchanged(ChangeRefusal),
    /// Leadership was not transferred.
    #[error("leadership was not moved: {0}")]
    LeaderNotMoved(MoveRefusal),
    /// The write was rejected because too few voters have free disk space and memory, or the store has reached its quota.
    /// Deletes, reads and elections still work.
    #[error(
        "no room: disk space or memory has run out, or the store has reached its quota (see kvctl \
         doctor). You can still delete keys to free space"
    )]
    NoRoom,
    /// The command needs a higher cluster version (the format version that all members support). Some members
    /// may still run a release that cannot apply the command.
    #[error(
        "the command needs cluster version {needed}, but the cluster is at version {found}: upgrade kvd on all members, \
         and end a trial with kvctl upgrade finish"
    )]
    NotSupportedYet {
        /// The version that the command needs.
        needed: u32,
        /// The cluster version.
        found: u32,
    },
    /// Permission was denied, or the requested change to users and roles is invalid.
    #[error("{0}")]
    Access(AccessError),
    /// One of the user's roles has reached its limit of bytes. The write had no effect.
    #[error(
        "the role {role:?} stores {used} bytes, and its limit is {limit}: delete keys or leases, or have the limit \
         raised"
    )]
    RoleFull {
        /// The name of the role.
        role: String,
        /// What the role stores, in bytes.
        used: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// One of the user's roles has exceeded its write rate. The write had no effect.
    #[error(
        "the role {role:?} has just written {used} bytes, and its limit is {limit} per second: write more slowly, or \
         have the limit raised"
    )]
    RoleTooFast {
        /// The name of the role.
        role: String,
        /// The bytes written that the rate has not made up for yet.
        used: u64,
        /// The limit in bytes per second.
        limit: u64,
    },
}

impl Refusal {
    /// Whether a refused write may still be applied, now or later.
    #[must_use]
    pub const fn may_be_applied(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }
}

/// The reason why a node could not serve a request, or does not know its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Reason {
    /// The client's deadline has passed.
    #[error("the node could not serve the request in time")]
    DeadlinePassed,
    /// The node has lost its leadership.
    #[error("the node lost leadership")]
    LeadershipLost,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
    /// The node does not belong to a cluster: it has not been added yet, or has lost its data directory. It refuses reads
    /// instead of serving them from an empty store.
    #[error("the node belongs to no cluster, so it has no state to read: ask a member (see kvctl status)")]
    NoCluster,
    /// The node has not caught up since it restarted, so its state may be older than the state that
    /// it served before the restart.
    #[error(
        "the node has not caught up since it started, so its data may be stale: ask another node, or \
         try again when this node has a leader"
    )]
    NothingApplied,
    /// The node is transferring leadership, and does not know yet whether the successor has become
    /// the leader.
    #[error("the node is transferring leadership")]
    Transferring,
    /// The newest configuration in the node's log does not contain the node. The node was removed
    /// from the cluster, or was not added yet, so its data may be outdated.
    #[error(
        "the node is not a member of the cluster (it was removed, or has not been added yet): ask a member (see \
         kvctl status)"
    )]
    NoMember,
}

/// The reason why a request is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum BadRequest {
    /// The command, its session tag or a key is invalid.
    #[error(transparent)]
    Command(CommandError),
    /// The message cannot be decoded as a request of the protocol version agreed in the handshake.
    #[error("the frame is not a valid request in protocol {protocol}")]
    Undecodable {
        /// The versions that the node supports.
        protocol: ProtocolRange,
    },
}

/// Formats the address of the leader, if it is known.
struct Hint<'a>(Option<&'a Leader>);

impl fmt::Display for Hint<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(leader) => write!(f, " (the leader is {:016x} at {})", leader.id, leader.client_address),
            None => f.write_str(" and does not know the leader's client address"),
        }
    }
}
