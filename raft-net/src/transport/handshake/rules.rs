//! Decides which incoming connections a node accepts. The decision depends only on the receiver's own state
//! and on the sender's [`Hello`].
//!
//! The receiver accepts every hello that is addressed to it and comes from its own cluster. The sender need
//! not be in the receiver's configuration. That configuration may be outdated, and the receiver must be able
//! to vote for a member that was added since. The consensus core decides which votes and replies count
//! towards a quorum.

use raft_core::configuration::Configuration;
use raft_core::types::{ClusterId, NodeId};

use super::{GROUP, Hello, Refusal};

/// The state that a node needs to accept or refuse an incoming `Hello`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Receiver<'a> {
    pub node_id: NodeId,
    pub cluster_id: Option<ClusterId>,
    pub configuration: Option<&'a Configuration>,
}

impl Receiver<'_> {
    /// Whether the receiver accepts messages from the sender.
    pub(crate) fn admit(self, hello: &Hello) -> Result<(), Refusal> {
        if hello.opening.node.id == self.node_id {
            return Err(Refusal::SameNode);
        }
        if let Some(objection) = self.objection(hello) {
            return Err(objection);
        }
        let meant = hello.body.receiver;
        if meant != Some(self.node_id) {
            return Err(Refusal::WrongReceiver { meant });
        }
        match (hello.body.cluster_id, self.cluster_id) {
            (None, None) => Err(Refusal::NoCluster),
            _ => Ok(()),
        }
    }

    /// Why the receiver refuses Raft messages from the sender, if it does. The receiver still accepts a
    /// connection that only exchanges identities (`Lane::Greeting`), and includes this reason in its answer.
    pub(crate) fn objection(self, hello: &Hello) -> Option<Refusal> {
        let (sender, found) = (&hello.opening.node, hello.body.group);
        if found != GROUP {
            return Some(Refusal::UnknownGroup { found });
        }
        let cluster_id = self.cluster_id?;
        match hello.body.cluster_id {
            Some(other) if other != cluster_id => {
                Some(Refusal::WrongCluster { sender: other, receiver: cluster_id })
            }
            Some(_) => None,
            None => {
                let listed = self.configuration.is_some_and(|members| members.member(sender.id).is_some());
                let same_name = self.configuration.and_then(|members| members.member_named(&sender.name));
                (!listed)
                    .then(|| Refusal::UnknownSender { cluster_id, holder: same_name.map(|member| member.id) })
            }
        }
    }
}
