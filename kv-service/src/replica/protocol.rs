//! The messages between replicas.

use std::fmt;

use bytes::Bytes;
use raft_core::types::{LogIndex, NodeId};
use serde::{Deserialize, Serialize};

use super::tags::Attempt;
use crate::node::calls::Message;

/// The head of a request. The order of the variants is part of the protocol.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// The tail is the command.
    Propose(Option<Attempt>),
    /// The head of a final answer is empty, or the text of a refusal.
    ChangeMembers(Change),
    /// The head of the answer is a [`Program`]. A replica that is no member yet answers it too.
    Version,
    /// The head of the answer is empty, or a `comparison::Answer`.
    Digest(Question),
    /// The result of a comparison of the digests.
    Compared(Option<Difference>),
}

impl Request {
    pub(super) fn encode(&self, tail: Bytes) -> Message {
        Message {
            head: postcard::to_stdvec(self).expect("plain data written to memory cannot fail").into(),
            tail,
        }
    }
}

/// A change that a `Replica` requests. It names ids, so a repetition is harmless. The order of the fields is part
/// of the protocol.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Change {
    pub(super) remove: Option<NodeId>,
    pub(super) add: Option<NewMember>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct NewMember {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) address: String,
    pub(super) newest_version: u32,
}

/// What a replica answers when it is asked for its version. The order of the fields is part of the protocol.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Program {
    /// The version of its application.
    pub(super) newest: u32,
    /// The version to which the cluster may rise.
    pub(super) allowed: u32,
}

/// Replicas that have applied the same entries have different states. See
/// [`Replica::difference`](super::Replica::difference).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Difference {
    // The order of the fields is part of the protocol.
    /// The entry after which the replicas have compared their states. The cause can be any earlier one.
    pub index: LogIndex,
    /// The names of the members that have answered. Those in one group have the same state. The largest group is first.
    pub groups: Vec<Vec<String>>,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups: Vec<_> = self.groups.iter().map(|names| names.join(", ")).collect();
        write!(
            f,
            "the replicas have different states after entry {} (one at {}): `apply` is not deterministic, or has changed \
             without a check of the version. Correct the program as \"Different states\" in docs/library.md describes",
            self.index,
            groups.join("; another at ")
        )
    }
}

/// The order of the fields is part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Question {
    pub(super) at: LogIndex,
    pub(super) version: u32,
}
