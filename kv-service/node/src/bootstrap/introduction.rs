//! Parses what a node says about itself in a greeting, the handshake with which nodes discover each other.
//!
//! The greeting's address list also carries [`Statement`]s, such as the cluster token, as strings prefixed by `with `.
//! Nodes form a cluster only if their lists are equal, so even a release that cannot parse a statement detects a
//! mismatch.

use std::fmt;

use raft_core::configuration::{Member, MemberRole};
use raft_core::types::{ClusterId, NodeId};
use raft_net::Local;
use raft_net::handshake::{Hello, NodeLabel};

const TOKEN_PREFIX: &str = "with the token ";
const SNAPSHOT_PREFIX: &str = "with the snapshot ";
const ANCESTOR_PREFIX: &str = "with the ancestor ";
const RESTORE_PREFIX: &str = "with the restore ";
const PENDING_RESTORE_PREFIX: &str = "with the pending restore ";
const FIRST_WRITE_PREFIX: &str = "with the first write at ";
const VOTER_PREFIX: &str = "with the voter ";

/// Metadata that a node sends along with its addresses. The string forms are part of the peer protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Statement {
    /// The cluster token, in quotes. Omitted for the default token.
    Token(String),
    /// The digest of the file from which the node was restored.
    Snapshot(String),
    /// The node was recovered from this cluster after quorum loss.
    Ancestor(ClusterId),
    /// A restore on this node created this cluster, which has taken no write yet.
    PendingRestore(ClusterId),
    /// A restore on this node created this cluster, which has recorded its first write.
    Restore(ClusterId),
    /// Accompanies `Restore`: the time of that write, in milliseconds since 1970.
    FirstWrite(u64),
    /// Accompanies a restore: when the node started, its cluster had another voter at this address.
    Voter(String),
    /// An unknown statement from a newer release.
    Other(String),
}

impl Statement {
    /// Returns `None` for an address.
    fn parse(item: &str) -> Option<Self> {
        let text = item.strip_prefix("with ")?;
        let after = |start| item.strip_prefix(start).map(str::to_owned);
        let id_after = |start| u128::from_str_radix(&after(start)?, 16).ok().map(ClusterId);
        let known = after(TOKEN_PREFIX)
            .map(Self::Token)
            .or_else(|| after(SNAPSHOT_PREFIX).map(Self::Snapshot))
            .or_else(|| after(VOTER_PREFIX).map(Self::Voter))
            .or_else(|| id_after(ANCESTOR_PREFIX).map(Self::Ancestor))
            .or_else(|| after(FIRST_WRITE_PREFIX)?.parse().ok().map(Self::FirstWrite))
            .or_else(|| id_after(PENDING_RESTORE_PREFIX).map(Self::PendingRestore))
            .or_else(|| id_after(RESTORE_PREFIX).map(Self::Restore));
        Some(known.unwrap_or_else(|| Self::Other(text.to_owned())))
    }

    /// Adds `statements` to this node's handshake.
    pub fn add_all(local: &mut Local, statements: impl IntoIterator<Item = Self>) {
        local.join.extend(statements.into_iter().map(|statement| statement.to_string()));
    }
}

impl fmt::Display for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Token(token) => write!(f, "{TOKEN_PREFIX}{token}"),
            Self::Snapshot(digest) => write!(f, "{SNAPSHOT_PREFIX}{digest}"),
            Self::Ancestor(id) => write!(f, "{ANCESTOR_PREFIX}{id}"),
            Self::PendingRestore(id) => write!(f, "{PENDING_RESTORE_PREFIX}{id}"),
            Self::FirstWrite(ms) => write!(f, "{FIRST_WRITE_PREFIX}{ms}"),
            Self::Restore(id) => write!(f, "{RESTORE_PREFIX}{id}"),
            Self::Voter(address) => write!(f, "{VOTER_PREFIX}{address}"),
            Self::Other(text) => write!(f, "with {text}"),
        }
    }
}

/// How a node describes itself to its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Introduction {
    pub id: NodeId,
    /// The newest cluster version that the node is known to support.
    pub newest_version: u32,
    pub name: String,
    pub peer_address: String,
    pub client_address: String,
    /// The listed peer addresses, in sorted order. The list contains the node's own address only if the node can
    /// create a cluster.
    pub join: Vec<String>,
    pub statements: Vec<Statement>,
    pub cluster_id: Option<ClusterId>,
}

impl Introduction {
    pub fn from_local(local: &Local) -> Self {
        Self::from_hello(&local.hello(raft_net::handshake::Lane::Greeting, None))
    }

    pub fn from_hello(Hello { opening, body }: &Hello) -> Self {
        let mut join: Vec<_> =
            body.join.iter().filter(|item| Statement::parse(item).is_none()).cloned().collect();
        join.sort();
        Self {
            id: opening.node.id,
            // Cluster versions 1 to 3 match the peer protocol versions. A node reports its support for later cluster
            // versions separately; see the `upgrade` module.
            newest_version: opening.protocol.newest.min(3).into(),
            name: opening.node.name.clone(),
            peer_address: body.peer_address.clone(),
            client_address: body.client_address.clone(),
            join,
            statements: body.join.iter().filter_map(|item| Statement::parse(item)).collect(),
            cluster_id: body.cluster_id,
        }
    }

    /// The addresses of the other listed nodes.
    pub fn others(&self) -> impl Iterator<Item = &String> {
        self.join.iter().filter(|address| **address != self.peer_address)
    }

    /// Whether the node may create a cluster.
    pub(crate) fn lists_itself(&self) -> bool {
        self.join.contains(&self.peer_address)
    }

    pub fn lists_only_itself(&self) -> bool {
        self.lists_itself() && self.others().next().is_none()
    }

    /// Whether the cluster of `peer` may have reserved an id for this node. A node that may create a cluster considers
    /// only clusters with the same token. A node that only joins has no token, because etcd's tools print
    /// none.
    pub(crate) fn may_claim_at(&self, peer: &Self) -> bool {
        peer.cluster_id.is_some() && (!self.lists_itself() || self.token() == peer.token())
    }

    fn token(&self) -> Option<&Statement> {
        self.statements.iter().find(|statement| matches!(statement, Statement::Token(_)))
    }

    /// Whether the node's cluster token was generated by an etcd takeover.
    pub fn has_takeover_token(&self) -> bool {
        matches!(self.token(), Some(Statement::Token(quoted)) if quoted.starts_with("\"etcd "))
    }

    /// The clusters that the node was recovered from.
    pub fn ancestors(&self) -> impl Iterator<Item = ClusterId> {
        self.statements.iter().filter_map(|statement| match statement {
            Statement::Ancestor(cluster_id) => Some(*cluster_id),
            _ => None,
        })
    }

    pub(crate) fn was_recovered_from(&self, cluster_id: ClusterId) -> bool {
        self.ancestors().any(|ancestor| ancestor == cluster_id)
    }

    /// The cluster of the node's data. A restored node names it only in a statement until it runs.
    pub(super) fn data_cluster(&self) -> Option<ClusterId> {
        self.cluster_id.or(self.pending_restore()).or(self.restored_cluster())
    }

    /// The node's cluster, if a restore on this node created it and it has taken no write yet.
    pub(super) fn pending_restore(&self) -> Option<ClusterId> {
        self.statements.iter().find_map(|statement| match statement {
            Statement::PendingRestore(cluster_id) => Some(*cluster_id),
            _ => None,
        })
    }

    pub(super) fn first_write_ms(&self) -> Option<u64> {
        self.statements.iter().find_map(|statement| match statement {
            Statement::FirstWrite(ms) => Some(*ms),
            _ => None,
        })
    }

    /// The node's cluster, if a restore on this node created it and it has recorded its first write.
    pub(super) fn restored_cluster(&self) -> Option<ClusterId> {
        self.statements.iter().find_map(|statement| match statement {
            Statement::Restore(cluster_id) => Some(*cluster_id),
            _ => None,
        })
    }

    /// Whether the node waits to form a cluster with others that were restored from the same file.
    pub(super) fn has_snapshot(&self) -> bool {
        self.statements.iter().any(|statement| matches!(statement, Statement::Snapshot(_)))
    }

    pub fn label(&self) -> NodeLabel {
        NodeLabel { id: self.id, name: self.name.clone() }
    }

    pub(super) fn member(&self) -> Member {
        Member {
            id: self.id,
            role: MemberRole::Voter,
            newest_version: self.newest_version,
            name: self.name.clone(),
            peer_address: self.peer_address.clone(),
            client_address: self.client_address.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statement_wire_format_is_stable() {
        for (text, statement) in [
            ("with the token \"a b\"", Statement::Token("\"a b\"".into())),
            ("with the snapshot 12 of version 3", Statement::Snapshot("12 of version 3".into())),
            ("with the ancestor 000000000000000000000000000000a7", Statement::Ancestor(ClusterId(0xa7))),
            ("with the restore 000000000000000000000000000000a8", Statement::Restore(ClusterId(0xa8))),
            (
                "with the pending restore 000000000000000000000000000000a9",
                Statement::PendingRestore(ClusterId(0xa9)),
            ),
            ("with the first write at 12", Statement::FirstWrite(12)),
            ("with the voter a:1", Statement::Voter("a:1".into())),
            ("with more", Statement::Other("more".into())),
        ] {
            assert_eq!((statement.to_string(), Statement::parse(text)), (text.to_owned(), Some(statement)));
        }
        assert_eq!(Statement::parse("with:1"), None);
    }
}
