//! Client requests.

use serde::{Deserialize, Serialize};

use super::{MemberChange, WatchQuery};
use crate::command::{AccessChange, Query, Secret, SessionTag, UserId};

/// A client request. Ids must be unique among the requests in flight on a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The request id, echoed in the reply.
    pub id: u64,
    /// The timeout of the request, in milliseconds after its arrival at the node. After this time, the node replies
    /// with an error that states whether the request may still be applied. The value 0 means the default timeout of
    /// the node.
    pub deadline_ms: u32,
    /// Always `None`. The field keeps its place in the encoding.
    pub user: Option<UserId>,
    /// The content of the request.
    pub body: Body,
}

/// The content of a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Proposes a command. The encoded command is in the frame's tail (its raw payload).
    Write {
        /// The session and the sequence number of the request. Without a tag, the store cannot
        /// detect a retry, and applies the command again.
        tag: Option<SessionTag>,
    },
    /// Reads a key or a range.
    Read {
        /// The required consistency.
        consistency: Consistency,
        /// The lowest revision that the responding node must have applied, or 0 for any. If the
        /// client sets this field to the revision of an earlier reply, it never reads an older
        /// state, even from another node.
        min_revision: u64,
        /// The keys to read.
        query: Query,
    },
    /// Waits for keys to change, and returns the changes.
    Watch(WatchQuery),
    /// Renews a lease. Only the leader can renew a lease.
    RenewLease {
        /// The id of the lease.
        lease: u64,
    },
    /// Requests all leases with their remaining times, which only the leader knows.
    Leases {
        /// Lists the leases after this id. Use 0 to start from the beginning.
        after: u64,
    },
    /// Requests the status of the node.
    Status,
    /// Requests the list of members.
    Members,
    /// Changes the membership atomically.
    ChangeMembers {
        /// The requested changes.
        changes: Vec<MemberChange>,
        /// Whether to make the change even if too few of the new voters can be reached.
        force: bool,
    },
    /// Transfers leadership to another node.
    MoveLeader {
        /// The id of the new leader, or `None` for the voter with the most complete log.
        to: Option<u64>,
    },
    /// Requests the remaining time and the keys of an existing lease.
    Lease {
        /// The id of the lease.
        lease: u64,
        /// Lists the keys after this key. Leave empty to start from the beginning.
        #[serde(with = "serde_bytes")]
        after: Vec<u8>,
    },
    /// Requests the hash of all keys. At the same revision, all nodes have the same hash.
    Hash {
        /// The revision to hash, or 0 for the responding node's latest revision.
        revision: u64,
    },
    /// Changes the users and roles.
    ChangeAccess(AccessChange),
    /// Requests the users and roles. A user without the role `root` sees only its own roles.
    Access,
    /// Requests the [`RoleUsage`](crate::command::RoleUsage) of the roles that the user may see. The answer is
    /// [`Answer::Access`](super::Answer::Access), with a list of them in the tail.
    RoleUsage,
    /// Changes the password of the user who sends the request. Needs cluster version 7.
    ChangePassword {
        /// The current password.
        current: Secret,
        /// The new password.
        new: Secret,
    },
    /// Requests the users who granted these leases. The answer is [`Answer::Access`](super::Answer::Access), and its tail
    /// has the map that [`Client::lease_owners`](crate::Client::lease_owners) describes.
    LeaseOwners {
        /// The ids of the leases.
        leases: Vec<u64>,
    },
    /// Requests the [`Certificates`](super::Certificates), which needs the role `root`. They are in the tail of an
    /// [`Answer::Access`](super::Answer::Access), inside `Some`.
    Certificates,
    /// Requests a [`SignedCertificate`](super::SignedCertificate), or the text of the node's reason to issue none, in the
    /// same way. The user must have a [`CertificateLogin`](crate::command::CertificateLogin).
    SignCertificate {
        /// The name of the user.
        user: String,
        /// An uncompressed point on the curve P-256.
        #[serde(with = "serde_bytes")]
        public_key: Vec<u8>,
    },
    /// Like [`Read`](Self::Read), but the reply's tail starts with a map from the revision of each returned version to its
    /// [`Stamp`](super::Stamp), encoded by postcard.
    StampedRead {
        /// The required consistency.
        consistency: Consistency,
        /// The lowest revision that the responding node must have applied, or 0 for any.
        min_revision: u64,
        /// The keys to read.
        query: Query,
    },
    /// Like [`Watch`](Self::Watch), with the same map for the revisions of the changes. A reply without changes has no map.
    StampedWatch(WatchQuery),
    /// Requests the revision that was current at a time.
    RevisionAt {
        /// The required consistency.
        consistency: Consistency,
        /// Milliseconds since 1970.
        time_ms: u64,
    },
}

impl Body {
    /// Returns the same request without stamps, and whether this one asks for them.
    #[must_use]
    pub fn without_stamps(self) -> (Self, bool) {
        match self {
            Self::StampedRead { consistency, min_revision, query } => {
                (Self::Read { consistency, min_revision, query }, true)
            }
            Self::StampedWatch(query) => (Self::Watch(query), true),
            other => (other, false),
        }
    }

    /// Whether the request can change the state of the cluster. A request that can change the state
    /// may take effect even if the client gets an error.
    #[must_use]
    pub const fn is_write(&self) -> bool {
        matches!(
            self,
            Self::Write { .. }
                | Self::RenewLease { .. }
                | Self::ChangeMembers { .. }
                | Self::MoveLeader { .. }
                | Self::ChangeAccess(_)
                | Self::ChangePassword { .. }
        )
    }
}

/// The consistency of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consistency {
    /// The read sees every write that was acknowledged before the read was sent. `[Raft §8]`
    #[default]
    Linearizable,
    /// The read sees the state of the responding node, which may be stale.
    Serializable,
    /// The read is linearizable. If lease reads are enabled, the leader relies on its leader lease
    /// instead of confirming its leadership with a majority. Such a read is correct only if the
    /// clock drift between the nodes stays within the configured limit.
    Lease,
}
