//! The messages for membership changes and leadership transfers, and the reasons why a leader refuses them.

use serde::{Deserialize, Serialize};

/// One change in a [`Body::ChangeMembers`](super::Body::ChangeMembers).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// Adds a member, or changes the name, the addresses and the role of an existing member.
    Put(WishedMember),
    /// Removes a member.
    Remove {
        /// The id of the member.
        id: u64,
    },
    /// Records the newest cluster version (the version of the shared data formats) that a member supports.
    Upgrade {
        /// The id of the member.
        id: u64,
        /// The newest cluster version that the member supports.
        newest_version: u32,
    },
}

/// The requested properties of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WishedMember {
    /// The id of the member.
    pub id: u64,
    /// The name of the member, which must be unique in the cluster.
    pub name: String,
    /// The address (`host:port`) for connections from other members.
    pub peer_address: String,
    /// The address (`host:port`) for connections from clients.
    pub client_address: String,
    /// The newest cluster version that the member supports. When adding a member, the leader records at most the
    /// current cluster version. The member reports the version that it really supports after it has joined.
    pub newest_version: u32,
    /// The requested role.
    pub role: WishedRole,
}

/// The requested role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WishedRole {
    /// The member votes at once, even if it has not caught up.
    Voter,
    /// The member receives the log and does not vote.
    Learner,
    /// The member starts as a learner. Once it has caught up, the leader promotes it to voter.
    Promotable,
}

/// The reason why the leader has refused a membership change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ChangeRefusal {
    /// Another change is in progress.
    #[error(
        "another change is in progress (log entry {index} is not committed yet): wait for it to finish, then try \
         again"
    )]
    InProgress {
        /// The index of the entry with the other change.
        index: u64,
    },
    /// The leader has not committed an entry of its own term yet.
    #[error("the new leader has not yet committed an entry of its term: try again")]
    TooEarly,
    /// The request would change nothing: the membership is already as requested.
    #[error("the cluster already has the requested membership")]
    Unchanged,
    /// No member has this id.
    #[error("node {id:016x} is not a member")]
    UnknownMember {
        /// The unknown id.
        id: u64,
    },
    /// The id is 0, which is not valid.
    #[error("0 is not a valid node id")]
    NoId,
    /// The same member is listed twice.
    #[error("node {id:016x} is listed twice in one change")]
    NamedTwice {
        /// The id of the member.
        id: u64,
    },
    /// The member is already a voter, so it cannot become a promotable learner.
    #[error("node {id:016x} is already a voter")]
    VotesAlready {
        /// The id of the member.
        id: u64,
    },
    /// The change would remove the last voter.
    #[error("no voter would be left")]
    NoVoter,
    /// Another member has the same name, or a name or an address is empty or too long.
    #[error(
        "invalid member name or address: names must be unique, and each name and address must be 1 to 65535 \
         bytes long"
    )]
    BadText,
    /// The new member runs a release that does not support the cluster's current format version.
    #[error(
        "node {id:016x} supports at most cluster version {found}, but the cluster needs {needed}: upgrade the node first"
    )]
    TooOld {
        /// The id of the member.
        id: u64,
        /// The newest version that the member supports.
        found: u32,
        /// The version of the cluster.
        needed: u32,
    },
    /// Too few voters in the new configuration are reachable, so the change and all writes would block until a quorum
    /// responds. A forced change skips this check.
    #[error(
        "the change would lose quorum: {needed} of the {voters} voters would have to respond, but only \
         {reachable} can be reached (no answer from {}). The change and all writes would block until a quorum \
         responds",
        .silent.join(", ")
    )]
    QuorumAtRisk {
        /// The number of voters after the change.
        voters: u32,
        /// The number of voters that form a majority.
        needed: u32,
        /// The number of voters that responded within an election timeout, including the leader.
        reachable: u32,
        /// The names of the voters that did not respond within an election timeout.
        silent: Vec<String>,
    },
    /// The cluster would have too many members.
    #[error("too many members: {found}, including those being removed (the limit is {limit})")]
    TooManyMembers {
        /// The number of members after the change.
        found: u64,
        /// The maximum number of members.
        limit: u64,
    },
    /// The names and addresses of all members exceed their maximum total length.
    #[error(
        "the member names and addresses total {found} bytes, but the limit is {limit} bytes: shorten them"
    )]
    TooLarge {
        /// The total length of the names and addresses, in bytes.
        found: u64,
        /// The maximum total length, in bytes.
        limit: u64,
    },
}

/// The reason why the leader has not transferred leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MoveRefusal {
    /// The chosen node is already the leader.
    #[error("node {id:016x} already leads")]
    LeadsAlready {
        /// The id of the node.
        id: u64,
    },
    /// The chosen node is not a voter.
    #[error("node {id:016x} is not a voter: promote it first")]
    NotVoter {
        /// The id of the node.
        id: u64,
    },
    /// No other voter responded within an election timeout.
    #[error("the leader has not heard from another voter within an election timeout")]
    NoSuccessor,
    /// Another transfer is in progress.
    #[error("leadership is already being moved to node {to:016x}")]
    InProgress {
        /// The id of the node to which leadership is already being transferred.
        to: u64,
    },
    /// The chosen node did not win an election within an election timeout.
    #[error(
        "node {to:016x} did not take over in time: check that it is running and has caught up, then try again"
    )]
    NotTaken {
        /// The id of the chosen node.
        to: u64,
    },
    /// The leader is the only voter.
    #[error("there is no other voter: add a voter or promote a learner first")]
    OnlyVoter,
}
