//! The settings with which a node presents itself to its cluster.

use raft_net::Local;

use super::roster::{Applicant, Port};
use crate::CLUSTER_VERSION;

/// The token of etcd's nodes that have none of their own.
const DEFAULT_TOKEN: &str = "etcd-cluster";

/// How a node joins its cluster, and what it publishes there.
#[derive(Clone, Debug, Default)]
pub(crate) struct Profile {
    /// Whether the node joins only under a reserved id, and publishes its name and its client address at each start.
    pub(crate) like_etcd: bool,
    /// Only nodes with the same token create a cluster together.
    pub(crate) token: Option<String>,
    /// The advertised URLs, if the settings contain any.
    pub(crate) peer_urls: Vec<String>,
    pub(crate) client_urls: Vec<String>,
    /// The number of learners at which etcd's call `MemberAdd` refuses another one.
    pub(crate) max_learners: Option<usize>,
}

impl Profile {
    pub(crate) fn applicant(&self, local: &Local) -> Applicant {
        Applicant {
            id: local.node_id,
            name: local.name.clone(),
            newest_version: CLUSTER_VERSION,
            peer: Port { address: local.peer_address.clone(), urls: self.peer_urls.clone() },
            client: Port { address: local.client_address.clone(), urls: self.client_urls.clone() },
        }
    }

    /// Adds the token to the list of a node that has no cluster yet.
    pub(crate) fn introduce(&self, mut local: Local) -> Local {
        if local.cluster_id.is_none() {
            local.join.extend(token_condition(self.token.as_deref()));
        }
        local
    }
}

/// Whether an item of a `--join` list in a greeting is a condition instead of an address. Nodes create a cluster
/// only if their lists are equal, so even a program that knows no conditions respects them.
pub(super) fn is_condition(item: &str) -> bool {
    item.starts_with("with ")
}

pub(super) fn token_condition(token: Option<&str>) -> Option<String> {
    token.filter(|token| *token != DEFAULT_TOKEN).map(|token| format!("with the token {token:?}"))
}

pub(super) fn snapshot_condition(digest: &str) -> String {
    format!("with the snapshot {digest}")
}
