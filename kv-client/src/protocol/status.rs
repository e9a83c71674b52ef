//! The status of a node, which is sent as JSON in the payload of a reply.
//!
//! Ids and hashes are hex strings, because JSON numbers are exact only up to 2⁵³. New versions may add
//! fields. A reader ignores unknown fields, and uses 0 or an empty value for missing fields.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Durations, NodeProblem};

/// The status of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    /// The id of the cluster as 32 hex digits, or `None` if the node belongs to no cluster yet.
    pub cluster_id: Option<String>,
    /// The former ids of this cluster, each as 32 hex digits. `kvd recover` gives a cluster a new
    /// id, and only the node on which the operator ran that command knows the former ones.
    pub ancestors: Vec<String>,
    /// The id of the node as 16 hex digits.
    pub node_id: String,
    /// The node's configured name.
    pub name: String,
    /// The version of the node's binary.
    pub program_version: String,
    /// The format version that all members support. It determines which commands and data formats the nodes
    /// may use.
    pub cluster_version: u32,
    /// The newest cluster version that the node supports.
    pub newest_version: u32,
    /// The address (`host:port`) for connections from other members.
    pub peer_address: String,
    /// The address (`host:port`) for connections from clients.
    pub client_address: String,
    /// The time since the process started to serve requests, in milliseconds.
    pub uptime_ms: u64,
    /// The [`problems`](Self::problems) as text, one per line. `None` if there are none.
    pub note: Option<String>,
    /// The role of the node in its current term.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The id of the leader as 16 hex digits, or `None` if the node knows no leader.
    pub leader_id: Option<String>,
    /// The status of the log.
    pub log: LogStatus,
    /// The status of the store.
    pub store: StoreStatus,
    /// The disk with the data directory.
    pub disk: DiskStatus,
    /// The memory that the process uses, in bytes.
    pub memory_bytes: u64,
    /// The node's wall-clock time, in milliseconds since the Unix epoch.
    pub clock_ms: u64,
    /// Latency histograms since the start of the node. The module [`times`] defines the keys of the map.
    pub durations: BTreeMap<String, Durations>,
    /// The settings that must be the same on all members, keyed by the name of the command-line flag.
    pub shared_settings: BTreeMap<String, String>,
    /// This node's view of the members of the cluster.
    pub members: Vec<MemberStatus>,
    /// The node's problems, most serious first.
    pub problems: Vec<NodeProblem>,
    /// The `http` URLs that the node advertises to clients and peers.
    pub plaintext_urls: Vec<String>,
}

impl NodeStatus {
    /// Encodes the status as JSON.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("strings and numbers always serialize")
    }

    /// Decodes a status from JSON.
    ///
    /// # Errors
    /// The bytes are not valid JSON, or a field has an unexpected type.
    pub fn decode(json: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(json)
    }
}

/// The names of the measured durations in [`NodeStatus::durations`].
pub mod times {
    /// The latency of a read, from the request to the response.
    pub const READ: &str = "read";
    /// The latency of a write, from the request to the response.
    pub const WRITE: &str = "write";
    /// The duration of one fsync of the node's log.
    pub const SYNC: &str = "sync";
    /// The scheduling delay: how much later than planned the node's task woke up. The delays are long if the
    /// process gets too little CPU time.
    pub const DELAY: &str = "delay";
    /// The first stage of a write on the leader: the wait in the node's queue.
    pub const QUEUE: &str = "queue";
    /// The second stage of a write on the leader: the wait for the leader's disk.
    pub const DISK: &str = "disk";
    /// The third stage of a write on the leader: the wait for acknowledgements from a majority.
    pub const QUORUM: &str = "quorum";
    /// The last stage of a write on the leader: the wait until the state machine has applied the entry.
    pub const APPLY: &str = "apply";
}

/// The role of a node in its current term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// The node follows a leader, or does not know a leader.
    #[default]
    Follower,
    /// The node requests pre-votes.
    PreCandidate,
    /// The node requests votes.
    Candidate,
    /// The node is the leader.
    Leader,
    /// A role that this version does not know.
    #[serde(other)]
    Unknown,
}

/// The status of a node's log. The index 0 means that there is no such entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogStatus {
    /// The index of the first entry that is still in the log.
    pub first_index: u64,
    /// The index of the last entry in the log.
    pub last_index: u64,
    /// The index of the last entry that is known to be committed.
    pub commit_index: u64,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The index of the last entry in the newest snapshot.
    pub snapshot_index: u64,
    /// The number of times that the node has synced its log to disk since the process started.
    pub syncs: u64,
    /// The number of log entries that the node has made durable since the process started.
    pub entries_written: u64,
    /// The number of bytes that the node has written to its log since the process started.
    pub bytes_written: u64,
}

/// The disk that contains a node's data directory. The values are 0 if they are unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskStatus {
    /// The free space in bytes.
    pub free_bytes: u64,
    /// The size of the disk in bytes.
    pub size_bytes: u64,
}

/// The status of a node's store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreStatus {
    /// The revision of the store.
    pub revision: u64,
    /// The oldest revision that can be read.
    pub oldest_revision: u64,
    /// The number of keys.
    pub keys: u64,
    /// The size of all keys and values in bytes.
    pub bytes: u64,
    /// The estimated memory that old versions of keys use, in bytes.
    pub history_bytes: u64,
    /// The maximum size of the store in bytes.
    pub quota: u64,
    /// The part of the quota that the keys and leases use, in bytes. The history does not count,
    /// because the leader removes old history to make room for new keys.
    pub quota_used: u64,
    /// Whether the cluster refuses writes that make the store larger, because the store has reached
    /// its quota or disks are full.
    pub lacks_room: bool,
    /// The number of leases.
    pub leases: u64,
    /// The number of open sessions.
    pub sessions: u64,
    /// The number of watches waiting for a change on this node.
    pub watches: u64,
    /// The cluster time in microseconds: the replicated clock by which sessions and leases expire.
    pub cluster_time_micros: u64,
    /// The hash of the current state.
    pub state_hash: StateHash,
    /// Recent hashes of the state, taken at regular intervals of the log index, oldest first. At
    /// the same index, all nodes must have the same hash.
    pub checkpoints: Vec<StateHash>,
}

/// The hash of the applied state at one index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StateHash {
    /// The index of the last applied entry.
    pub index: u64,
    /// The hash as 32 hex digits.
    pub hash: String,
}

/// The status of a member, as seen by the node that reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberStatus {
    /// The id of the member as 16 hex digits.
    pub node_id: String,
    /// The member's configured name.
    pub name: String,
    /// Whether the member is a voter. A member that is not a voter is a learner.
    pub voter: bool,
    /// The role of the member.
    pub role: MemberRole,
    /// The newest cluster version that the member allows. During a trial upgrade, the member allows a lower version
    /// than its binary supports, so that the upgrade can still be rolled back.
    pub newest_version: u32,
    /// The address (`host:port`) for connections from other members.
    pub peer_address: String,
    /// The address (`host:port`) for connections from clients.
    pub client_address: String,
    /// The index of the last entry that is known to be durable on the member. Only the leader
    /// reports this field.
    pub match_index: Option<u64>,
    /// The number of entries in the leader's log after `match_index`. Only the leader reports this
    /// field.
    pub lag: Option<u64>,
    /// The time since the member's last response, in milliseconds, or since the leader's election if the member has not
    /// responded yet. Only the leader reports this field.
    pub silent_ms: Option<u64>,
    /// Whether the member has answered this leader. Only the leader reports this field.
    pub has_answered: bool,
    /// The round-trip time of the last heartbeat that the member answered, in microseconds. Only
    /// the leader reports this field.
    pub round_trip_micros: Option<u64>,
    /// The member's replication state: `probe`, `replicate` or `snapshot`. Only the leader reports this field.
    pub feeding: Option<String>,
    /// Whether the member is missing entries that it acknowledged, because its disk lost data or its data directory is an
    /// old copy. The leader resends the entries. Only the leader reports this field.
    pub lost_acknowledged: bool,
}

/// The role of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberRole {
    /// The member votes.
    Voter,
    /// The member receives the log and does not vote.
    Learner,
    /// The member is a learner. Once it has caught up, the leader promotes it to voter.
    Promotable,
    /// The membership change in progress makes the member a voter.
    Incoming,
    /// The membership change in progress removes this voter, which still votes until the change is complete.
    Outgoing,
    /// The membership change in progress makes this voter a learner. The member still votes until
    /// the change is complete.
    Demoting,
    /// The membership change in progress removes this learner.
    Leaving,
    /// A role that this version does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl fmt::Display for MemberRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Promotable => "learner, to be voter",
            Self::Incoming => "joining voter",
            Self::Outgoing => "leaving voter",
            Self::Demoting => "voter, to be learner",
            Self::Leaving => "leaving learner",
            Self::Unknown => "unknown",
        })
    }
}
