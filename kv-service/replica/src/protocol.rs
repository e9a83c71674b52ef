//! The requests that replicas send each other outside Raft. Every request and response has two parts: a small header
//! (the *head*) and any bulk data (the *tail*).

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use kv_service_node::calls::forward::Forwarder;
use kv_service_node::calls::{CallResponse, Message, Verdict};
use kv_service_node::preference::LeadRequest;
use kv_service_node::proposals::Attempt;
use raft_core::types::{ClusterId, LogIndex, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::fingerprint::Fingerprint;

/// What a [`Request::Digest`] is for. Its tail is one byte of flags, or empty if none is set.
#[derive(Clone, Copy, Debug)]
pub(super) struct Purpose {
    /// An upgrade depends on the round.
    pub(super) is_upgrade: bool,
    /// The previous round has found a mismatch, see `comparison::sample`. Release 0.1.10 ignores this flag.
    pub(super) is_audit: bool,
}

impl Purpose {
    const UPGRADE: u8 = 1;
    const AUDIT: u8 = 2;

    pub(super) fn encode(self) -> Bytes {
        let flags = u8::from(self.is_upgrade) * Self::UPGRADE + u8::from(self.is_audit) * Self::AUDIT;
        if flags == 0 { Bytes::new() } else { vec![flags].into() }
    }

    pub(super) fn decode(tail: &[u8]) -> Self {
        let flags = tail.first().copied().unwrap_or(0);
        Self { is_upgrade: flags & Self::UPGRADE != 0, is_audit: flags & Self::AUDIT != 0 }
    }
}

/// The head of a request. The order of the variants is part of the protocol.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// The tail is the command.
    Propose(Option<Attempt>),
    /// The tail is the new member's client address. The response head is empty on success, and otherwise holds the rejection reason.
    ChangeMembers(Change),
    /// The response head is a `versions::Advertised`. Also served before the replica is a member.
    Version,
    /// The response head is empty, or a `DigestResponse`.
    Digest(DigestRequest),
    /// Announces the result of a comparison round.
    Compared(Option<Difference>),
    /// Announces the digest that a majority returned.
    Agreed(DigestRequest, Fingerprint),
    /// The request and response tails each hold a `schemas::ByVersion`. Also served before the replica is a member.
    Shapes(NodeId),
    /// The response head is empty, or the leader's diagnosis of why the cluster is stuck.
    Stuck,
    /// Like `ChangeMembers`, but adds the new member as a learner.
    ChangeLearner(Change),
    /// Asks the leader to record a member's new addresses. A follower passes it on. The response says nothing about the
    /// outcome.
    Moved(NodeId, String),
    /// A preferred member asks for leadership.
    Lead(LeadRequest),
    /// The response head is a `standing::Fitness`.
    Fitness,
    /// The response head is a `ClusterView`. Also served to other clusters. Release 0.1.10 responds with `Retry`.
    Cluster,
    /// The response head is empty, or a `removal::proof`. Also served to nodes that are not members.
    Removal(ClusterId, NodeId),
}

impl Request {
    pub(super) fn encode(&self, tail: Bytes) -> Message {
        Message { head: postcard::to_vec(self).expect("serializing to memory cannot fail").into(), tail }
    }

    /// Sends the request and waits up to `limit` for the response. The timeout is extended on high-latency links.
    pub(super) async fn send(
        self,
        tail: Bytes,
        forwarder: Forwarder,
        to: NodeId,
        limit: Duration,
    ) -> Option<CallResponse> {
        let cluster = forwarder.observed.borrow().cluster_id;
        let limit = forwarder.extend_for_latency(limit);
        forwarder.calls.call(to, cluster, self.encode(tail), sleep(limit)).await.ok()
    }

    /// Sends the request without a tail, and returns the response head if the verdict is `Done`.
    pub(super) async fn query(self, forwarder: Forwarder, to: NodeId, limit: Duration) -> Option<Bytes> {
        let response = self.send(Bytes::new(), forwarder, to, limit).await?;
        matches!(response.verdict, Verdict::Done { .. }).then_some(response.message.head)
    }
}

/// A membership change. It uses node ids, so it is idempotent. Field order is part of the protocol.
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
    /// Travels in the tail, which release 0.1.10 leaves empty and ignores.
    #[serde(skip)]
    pub(super) client_address: String,
}

/// The start of the response to [`Request::Version`]. Field order is part of the protocol.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct SupportedVersions {
    /// The binary's application version.
    pub(super) newest: u32,
    /// The highest version that the replica lets the cluster move to.
    pub(super) allowed: u32,
}

/// Reports divergence: replicas applied the same entries but reached different states. See
/// [`Replica::difference`](super::Replica::difference).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Difference {
    // The order of the fields is part of the protocol.
    /// The log index at which the states were compared. They may have diverged at any earlier entry.
    pub index: LogIndex,
    /// The names of the members that responded, grouped by state, largest group first.
    pub groups: Vec<Vec<String>>,
}

impl Difference {
    /// Formats the groups as "[a, b] vs [c]".
    pub(super) fn format_groups(&self) -> String {
        let groups: Vec<_> = self.groups.iter().map(|names| names.join(", ")).collect();
        format!("[{}]", groups.join("] vs ["))
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the replicas have different states after entry {} (grouped by state: {}): `apply` is not deterministic, \
             or has changed without a version check. To repair the replicas, see \"Different states\" in \
             docs/library.md",
            self.index,
            self.format_groups()
        )
    }
}

/// Asks for the digest at index `at`, in the format of `version`. Field order is part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DigestRequest {
    pub(super) at: LogIndex,
    pub(super) version: u32,
}
