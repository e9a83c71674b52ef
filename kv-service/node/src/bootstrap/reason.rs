//! The reasons why a node waits or refuses to start during bootstrap, and the message for each.

use std::path::Path;

use raft_core::configuration::ConfigurationError;
use raft_core::types::{ClusterId, NodeId};
use raft_net::handshake::{NodeLabel, Refusal};

use super::introduction::{Introduction, Statement};
use crate::StartError;
use crate::bootstrap::remedies::{PUT_BACK_DIRECTORY, RemedyTexts};
use crate::data_dir::superseded_file;

/// Why a node is not serving requests yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    Dialing {
        address: String,
    },
    Unreachable {
        address: String,
        error: String,
    },
    RunsEtcd {
        address: String,
    },
    /// The node lists only itself, and waits to see whether an existing cluster expects a member at its address.
    Listening,
    DialedByCluster {
        caller: NodeLabel,
        cluster_id: ClusterId,
        expected: NodeId,
    },
    /// No leader has responded to this node's request for its reserved id.
    NoReservation {
        address: String,
        error: String,
    },
    NotAMember {
        peer: NodeLabel,
        address: String,
        cluster_id: ClusterId,
        objection: Refusal,
        local: Box<Introduction>,
    },
    AwaitingLeader {
        peer: NodeLabel,
        address: String,
        cluster_id: ClusterId,
    },
    OtherToken {
        peer: NodeLabel,
        address: String,
        cluster_id: ClusterId,
    },
    JoinsExisting {
        failure: Option<String>,
    },
    OtherList {
        peer: NodeLabel,
        address: String,
        found: Vec<String>,
        expected: Vec<String>,
    },
    OtherAddress {
        peer: NodeLabel,
        address: String,
        found: String,
    },
    OtherStatements {
        peer: NodeLabel,
        address: String,
        found: Vec<Statement>,
        expected: Vec<Statement>,
    },
    NotRestored {
        address: String,
    },
    /// This node is part of a multi-member restore, and the peer has no data.
    PeerIsEmpty {
        peer: NodeLabel,
        address: String,
    },
    /// The reverse of `PeerIsEmpty`.
    PeerIsRestored {
        peer: NodeLabel,
        address: String,
    },
    /// This node would create a cluster, but has or may have a backup of an earlier one.
    EarlierBackup {
        explanation: String,
    },
    /// This node's restore is pending, and a member of another cluster is in its way.
    Rival {
        peer: NodeLabel,
        address: String,
    },
    /// This node's restore is pending, and so is that of a listed node, which goes first.
    RivalRestore {
        peer: NodeLabel,
        address: String,
    },
    /// This node's restore has taken writes, and a cluster with a quorum is in its place.
    WorkingRival {
        peer: NodeLabel,
        address: String,
    },
    RivalRunsEtcd {
        address: String,
    },
    SameNode {
        id: NodeId,
        first: String,
        second: String,
    },
    InvalidMembers {
        source: ConfigurationError,
    },
    AwaitingFounder {
        founder: String,
    },
}

impl Reason {
    /// Whether the wait can end without operator action.
    pub(super) const fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::AwaitingLeader { .. }
                | Self::Dialing { .. }
                | Self::Listening
                | Self::AwaitingFounder { .. }
        )
    }

    /// Returns the reason with its remedy, for the operator.
    pub fn explain(&self, remedies: &RemedyTexts) -> String {
        if let Some(text) = (remedies.reword)(self) {
            return text;
        }
        let remedy = remedies.correct_list;
        match self {
            Self::RunsEtcd { address } => {
                format!("the node listed as {address} runs etcd, which has another protocol: {remedy}")
            }
            Self::Dialing { address } => format!("the node listed as {address} has not responded yet"),
            Self::Unreachable { address, error } => {
                format!("the node listed as {address} does not answer ({error}): start it, or {remedy}")
            }
            Self::JoinsExisting { failure } => format!(
                "this node {}, but none of the reachable listed nodes belongs to a cluster. This node serves no \
                 requests until it is added as a new member, or replaces an old one; check that the listed nodes are running{}",
                remedies.join_only_reason,
                failure.as_ref().map(|failure| format!(" ({failure})")).unwrap_or_default()
            ),
            Self::OtherList { peer, address, found, expected } => format!(
                "{peer} at {address} has a different {}: {} (this node: {}). The lists must match: {remedy}",
                remedies.list_noun,
                found.join(", "),
                expected.join(", ")
            ),
            Self::OtherAddress { peer, address, found } => format!(
                "{peer} answers at {address}, but reports {found} as its address: correct its {}, or {remedy}",
                remedies.address_setting
            ),
            Self::OtherStatements { peer, address, found, expected } => format!(
                "{peer} at {address} was started {}, but this node was started {}. Use the same cluster token on \
                 every node. If you restore from a snapshot, restore the same file with the same options on every \
                 node",
                describe_statements(found),
                describe_statements(expected)
            ),
            Self::SameNode { id, first, second } => {
                format!("{first} and {second} are addresses of the same node, {id}: {remedy}")
            }
            Self::InvalidMembers { source } => {
                format!(
                    "the listed nodes cannot form a cluster: {source}; correct their {}",
                    remedies.name_setting
                )
            }
            Self::AwaitingFounder { founder } => {
                format!("the node at {founder} will create the cluster, because its address sorts first")
            }
            other => other.explain_existing_cluster(remedies),
        }
    }

    fn explain_existing_cluster(&self, remedies: &RemedyTexts) -> String {
        match self {
            Self::DialedByCluster { caller, cluster_id, expected } => format!(
                "{caller} of cluster {cluster_id} expects its member {expected} at this node's address, so this node \
                 will not create a cluster. If this node lost its data directory, {PUT_BACK_DIRECTORY} list the other members in \
                 {}, and {}. If that cluster no longer exists, restart this node. To create an empty cluster anyway, \
                 {}",
                remedies.list_setting, remedies.replace, remedies.create_at_once
            ),
            Self::NoReservation { address, error } => format!(
                "the node listed as {address} cannot tell this node its reserved id ({error}): start a majority of \
                 the cluster's members, or correct {}. If a majority of the members have lost their data, keep \
                 the data directory at {address}, stop this node, and see {}",
                remedies.list_setting, remedies.recovery_help
            ),
            Self::NotAMember { peer, address, cluster_id, objection, local } => format!(
                "{peer} at {address} belongs to cluster {cluster_id}, but this unknown node is not a member of it. {}",
                joining_advice(local, objection, remedies)
            ),
            Self::AwaitingLeader { peer, address, cluster_id } => format!(
                "{peer} at {address} belongs to cluster {cluster_id}, which lists this node: waiting for the leader to \
                 connect"
            ),
            Self::OtherToken { peer, address, cluster_id } => format!(
                "{peer} at {address} belongs to cluster {cluster_id} and has a different cluster token. To \
                 create a new cluster, start that node with an empty data directory and this node's token. To \
                 join the existing cluster, {}",
                remedies.add_new
            ),
            Self::NotRestored { address } => format!(
                "the node at {address} belongs to a cluster that does not list this restored node. If this persists, \
                 stop and restore all members, or empty this node's data directory and add it as a new member"
            ),
            Self::PeerIsEmpty { peer, address } => format!(
                "{peer} at {address} has an empty data directory, but every listed member needs the same restore: stop \
                 that node, empty its directory, and restore the same file there"
            ),
            Self::PeerIsRestored { peer, address } => format!(
                "{peer} at {address} starts from existing data, and needs the same data on every listed member: stop this \
                 node, empty its directory, and restore the same file here, or put back its etcd data after a migration"
            ),
            Self::EarlierBackup { explanation } => explanation.clone(),
            Self::Rival { .. }
            | Self::RivalRestore { .. }
            | Self::WorkingRival { .. }
            | Self::RivalRunsEtcd { .. } => self.explain_rival(remedies),
            _ => {
                "this node is the only node in its initial member list, and is checking whether an existing \
                 cluster expects a member at this address"
                    .to_owned()
            }
        }
    }

    fn explain_rival(&self, remedies: &RemedyTexts) -> String {
        let RemedyTexts { list_setting, join_instead, .. } = remedies;
        let finding = match self {
            Self::Rival { peer, address } => format!(
                "{peer} at {address} still runs with other data. To go on with the backup, stop that node and move its \
                 data aside. To keep the old cluster instead, start its other members. If that node is unrelated, remove \
                 it from {list_setting}"
            ),
            Self::RivalRestore { peer, address } => format!(
                "{peer} at {address} was restored too, and only one restore can serve. To join that node, stop this one, \
                 {join_instead}. To go on with this node instead, stop that one and move its data aside"
            ),
            Self::WorkingRival { peer, address } => format!(
                "{peer} at {address} belongs to another cluster with a quorum, and both may have acknowledged writes. \
                 This node serves nothing meanwhile. To go on with it, stop that cluster's members and move their data \
                 aside. To join them instead, stop this node, keep a copy of its data, {join_instead}"
            ),
            Self::RivalRunsEtcd { address } => format!(
                "the node listed as {address} runs etcd, and the two would serve as separate clusters: stop etcd there, \
                 or correct {list_setting}"
            ),
            _ => unreachable!("the caller has matched a rival"),
        };
        format!("this node was restored from a backup, but {finding}")
    }
}

fn joining_advice(local: &Introduction, objection: &Refusal, remedies: &RemedyTexts) -> String {
    match objection {
        Refusal::UnknownSender { holder: Some(holder), .. } => format!(
            "Member {holder} has the same name. If its data directory still exists, use that directory in its latest \
             state, never an older copy. If a majority is lost, see {}. To replace that member, {}",
            remedies.recovery_help,
            (remedies.replace_running)(&local.name, &local.peer_address, &local.client_address)
        ),
        Refusal::UnknownSender { .. } => format!(
            "If that is the wrong cluster, correct {}. This node serves no requests until it is added: {}",
            remedies.list_setting, remedies.add_new
        ),
        other => format!("If this node is new, {}. The peer reported: {other}", remedies.add_new),
    }
}

fn describe_statements(statements: &[Statement]) -> String {
    let texts: Vec<_> = statements.iter().map(Statement::to_string).collect();
    if texts.is_empty() { "without a token or a snapshot".to_owned() } else { texts.join(" and ") }
}

/// A node that leads a new cluster from the address of one of this cluster's members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survivor {
    pub(super) peer: NodeLabel,
    pub(super) address: String,
    pub(super) cluster_id: ClusterId,
    pub(super) kind: SurvivorKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SurvivorKind {
    /// A voter that was recovered.
    Voter,
    /// A learner that was recovered.
    Learner,
    /// A node that was restored from a backup, with a voter's name and address.
    Restore,
}

impl Survivor {
    fn describe(&self) -> String {
        let Self { peer, address, cluster_id, kind } = self;
        match kind {
            SurvivorKind::Voter => format!("{peer} at {address} was recovered as cluster {cluster_id}"),
            SurvivorKind::Learner => {
                format!("the learner {peer} at {address} was recovered as cluster {cluster_id}")
            }
            SurvivorKind::Restore => {
                format!("{peer} at {address} was restored from a backup as cluster {cluster_id}")
            }
        }
    }
}

/// Why a node must not run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Objection {
    NotAdded {
        address: String,
    },
    Bootstrapped {
        id: NodeId,
        name: String,
    },
    RestoredAgain {
        address: String,
        cluster_id: ClusterId,
        id: NodeId,
    },
    Denied(String),
    TooOld {
        found: u32,
        needed: u32,
    },
    OtherMember {
        id: NodeId,
        found: String,
        expected: String,
    },
    OtherCluster {
        found: ClusterId,
        peer: NodeLabel,
        address: String,
        expected: ClusterId,
    },
    /// The cluster `old_cluster` was recovered without this node. `by` is `None` if the evidence is a marker file.
    Superseded {
        old_cluster: ClusterId,
        by: Option<Survivor>,
    },
}

impl Objection {
    pub fn into_error(self, dir: &Path, remedies: &RemedyTexts) -> StartError {
        let dir = dir.to_owned();
        let reason = match self {
            Self::TooOld { found, needed } => return StartError::TooOld { dir, found, needed },
            Self::OtherMember { id, found, expected } => {
                return StartError::OtherMember { dir, id, found, expected };
            }
            Self::OtherCluster { found, peer, address, expected } => {
                return StartError::OtherCluster { dir, found, peer: peer.to_string(), address, expected };
            }
            Self::Superseded { old_cluster, by } => {
                return StartError::Superseded {
                    reason: superseded_message(&dir, remedies, old_cluster, by.as_ref()),
                    dir,
                };
            }
            Self::NotAdded { address } => {
                format!("the cluster has no member with the peer address {address}: {}", remedies.add_first)
            }
            Self::Bootstrapped { id, name } => format!(
                "member {name} ({id}) at this peer address has already been bootstrapped with another data \
                 directory. This node cannot run as that member, because it lacks the member's votes and writes. \
                 Put back the original directory in its latest state, never an older copy. If it is lost, {}",
                remedies.replace
            ),
            Self::RestoredAgain { address, cluster_id, id } => format!(
                "member {id} of cluster {cluster_id} has the same name as this node and has already been \
                 bootstrapped (reported by the node at {address}). A restored data directory lacks that member's \
                 votes and writes. To roll back to the snapshot, stop and restore all members. To replace only \
                 this member: {}",
                remedies.replace
            ),
            Self::Denied(denial) => format!("{denial}; correct that, and start this node again"),
        };
        StartError::Join { dir, reason }
    }
}

/// Builds the operator message for a node whose cluster `old_cluster` was superseded by a recovery.
pub(super) fn superseded_message(
    dir: &Path,
    remedies: &RemedyTexts,
    old_cluster: ClusterId,
    by: Option<&Survivor>,
) -> String {
    let recovered = by.map_or_else(
        || "another member was recovered or restored as a new cluster".to_owned(),
        Survivor::describe,
    );
    format!(
        "this node's cluster was replaced: {recovered}, so cluster {old_cluster} must not serve requests. The data directory was \
         kept, and may hold acknowledged writes that the new cluster lacks. To keep them and continue the old cluster, \
         stop the new cluster and move its data aside, remove the file {} on each old member, and start those members. To join the new \
         cluster instead, keep a copy of the directory, and {}",
        dir.join(superseded_file(old_cluster)).display(),
        remedies.rejoin
    )
}

/// Builds the operator message for a pending restore that has yielded to `rival`.
pub(super) fn yielded_message(remedies: &RemedyTexts, rival: &str) -> String {
    format!(
        "this node was restored from a backup, but {rival}, so it must not serve as a second cluster. It has acknowledged \
         no write. To join the other cluster, {}. To go back to the backup instead, stop all other members, move the data \
         of every node aside, and restore again, since a newer backup may exist by now. For a drill, use other \
         addresses, and list only this node in {}",
        remedies.join_instead, remedies.list_setting
    )
}

/// Builds the operator message for a restored cluster that serves beside `rival`, another one.
pub(super) fn second_restore_message(remedies: &RemedyTexts, rival: &str) -> String {
    format!(
        "{rival}, and both restored clusters have taken writes (split brain). Choose the one to keep, and stop the \
         other. On each of its nodes, keep a copy of the data, {}",
        remedies.join_instead
    )
}

/// Builds the operator message for a working cluster beside which a recovered learner or a restored node serves.
pub(super) fn second_cluster_message(remedies: &RemedyTexts, survivor: &Survivor) -> String {
    format!(
        "{}. This node's cluster still has a quorum, so two clusters have taken writes (split brain). If that node \
         was meant to replace this cluster, it has the newer writes: stop this cluster's members. If it was a \
         drill, stop that node, keep a copy of its data directory, and remove the member from this \
         cluster. Then start it with an empty data directory, and {}",
        survivor.describe(),
        remedies.add_new
    )
}
