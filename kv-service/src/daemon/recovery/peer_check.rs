//! Queries the other members before a quorum-loss recovery. Recovering while the cluster still works would cause split
//! brain, so the recovery is refused in that case, and also if another survivor has a newer log.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use kv_client::protocol::NodeStatus;
use kv_client::{Client, NodeError, Options, Problem};
use raft_core::configuration::Configuration;
use raft_core::lone_survivor::Report;
use raft_core::types::{ClusterId, EntryId, LogIndex, Term};
use raft_net::Dialer;
use raft_net::connector::Connector;

use crate::node::Address;
use crate::node::network::{anonymous_identity, is_absent, is_proxy_without_backend, is_tls_handshake_error};
use crate::node::recovery_check::{Objection, Peer, Progress, check_peer, check_together};
use crate::service::{StatusMessage, query_status};

/// Timeout per member. Allows for four round trips to a distant member, so that it is not mistaken for a lost one.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Why another member's state prevents the recovery.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Alive {
    /// The cluster has a leader.
    #[error(
        "{by} is running and reports a leader, node {leader}: the cluster still works, so start this node as before. (If that \
         leader has just stopped, and a majority is permanently lost, add \
         --others-are-lost)"
    )]
    Led {
        /// The member that answered.
        by: String,
        /// The leader's id.
        leader: String,
    },
    /// The cluster has removed this node.
    #[error(
        "{by} is running and does not list this node as a member: the cluster has removed this node. (If a \
         majority of the cluster is permanently lost, add --others-are-lost)"
    )]
    Unlisted {
        /// The member that answered.
        by: String,
    },
    /// Something is listening at a member's address, but does not return a status.
    #[error(
        "a process is listening at {address}, but did not send its status ({problem}). If the nodes use TLS, add the \
         TLS flags. If they require authentication, check the cluster with kvctl status. (If a majority of the members \
         is permanently lost, add --others-are-lost)"
    )]
    Unclear {
        /// The address of the member.
        address: String,
        /// Why the status is unknown.
        problem: String,
    },
    /// Another node was already recovered.
    #[error(
        "{by} is running and was already recovered, as cluster {cluster_id}. Move this node's data directory \
         aside, because it may hold writes that the recovered node lacks. Then add this node to that cluster with \
         an empty data directory"
    )]
    WentOn {
        /// The member that answered.
        by: String,
        /// The id of that member's new cluster.
        cluster_id: String,
    },
    /// The data directory records that another node was already recovered.
    #[error(
        "{} records that another member was already recovered. Move this node's data directory aside, because it \
         may hold writes that the recovered member lacks. Then add this node to the recovered cluster with an \
         empty data directory. (If that cluster is permanently lost, add --others-are-lost)",
        file.display()
    )]
    Superseded {
        /// The marker file in the data directory.
        file: PathBuf,
    },
    /// A majority of the voters can elect a leader.
    #[error(
        "a majority of the voters can vote ({}), so the cluster does not need recovery: start this node as \
         before, and check that the members can reach each other. (If the other members really are permanently \
         lost, add --others-are-lost)",
        voters.join(", ")
    )]
    #[non_exhaustive]
    Majority {
        /// The names of these voters.
        voters: Vec<String>,
    },
    /// Recovering another voter instead would lose fewer writes.
    #[error(
        "{by} is running and has a newer log, which ends at entry {last_index}: stop that node and recover it instead. \
         (To discard its newer writes, add --others-are-lost)"
    )]
    #[non_exhaustive]
    NewerLog {
        /// The member that answered.
        by: String,
        /// The index of its last entry.
        last_index: u64,
    },
}

impl From<Objection> for Alive {
    fn from(objection: Objection) -> Self {
        match objection {
            Objection::AlreadyRecovered { by, cluster_id } => {
                Self::WentOn { by, cluster_id: cluster_id.to_string() }
            }
            Objection::Running { by } => {
                Self::Unclear { address: by, problem: "it reports no log".to_owned() }
            }
            Objection::Removed { by } => Self::Unlisted { by },
            Objection::HasLeader { by, leader } => Self::Led { by, leader: leader.to_string() },
            Objection::Majority { voters } => Self::Majority { voters },
            Objection::NewerLog { by, last_index } => Self::NewerLog { by, last_index: last_index.0 },
        }
    }
}

/// Queries every member that the recovery would remove. Also queries the `listed` peer addresses, in case members have
/// moved.
pub(super) async fn check_members(
    report: &Report,
    configuration: Option<&Configuration>,
    listed: &[Address],
    connector: &Arc<dyn Connector>,
) -> Result<(), Alive> {
    let members =
        report.dropped.iter().map(|member| (member.peer_address.clone(), member.client_address.clone()));
    let is_new =
        |listed: &&Address| report.dropped.iter().all(|member| member.peer_address != listed.as_str());
    let addresses =
        members.chain(listed.iter().filter(is_new).map(|address| (address.to_string(), String::new())));
    let mut queries: FuturesUnordered<_> =
        addresses.map(|(peer, client)| fetch_status(Arc::clone(connector), peer, client)).collect();
    let mut peers = Vec::new();
    while let Some(response) = queries.next().await {
        let Some(peer) = response?.as_ref().and_then(to_peer) else { continue };
        if let Some(objection) = check_peer(&peer, report) {
            return Err(objection.into());
        }
        peers.push(peer);
    }
    check_together(&peers, report, configuration).map_or(Ok(()), |objection| Err(objection.into()))
}

/// Returns `None` if the status has no valid node id.
fn to_peer(message: &StatusMessage) -> Option<Peer> {
    let StatusMessage { status, fitness, .. } = message;
    let last = EntryId::new(Term(fitness.last_term), LogIndex(status.log.last_index));
    let is_voter = status.members.iter().any(|member| member.node_id == status.node_id && member.voter);
    let progress = Progress {
        leader: status.leader_id.as_ref().and_then(|id| id.parse().ok()),
        members: status.members.iter().filter_map(|member| member.node_id.parse().ok()).collect(),
        commit_index: LogIndex(status.log.commit_index),
        can_vote: fitness.can_vote,
        usable_log: (is_voter && fitness.is_usable).then_some(last),
    };
    let cluster_id = |text: &String| u128::from_str_radix(text, 16).ok().map(ClusterId);
    Some(Peer {
        label: label(status),
        id: status.node_id.parse().ok()?,
        cluster_id: status.cluster_id.as_ref().and_then(cluster_id),
        ancestors: status.ancestors.iter().filter_map(cluster_id).collect(),
        progress: Some(progress),
    })
}

fn label(status: &NodeStatus) -> String {
    format!("node {} ({}) at {}", status.name, status.node_id, status.client_address)
}

/// Fetches a node's status, or `None` if nothing responds. Tries the peer port first, which needs no authentication, and then the
/// client port: the operator may only have client certificates.
async fn fetch_status(
    connector: Arc<dyn Connector>,
    peer: String,
    client: String,
) -> Result<Option<StatusMessage>, Alive> {
    let local = anonymous_identity("kvd recover");
    let problem = match Dialer::new(&*connector, &local, TIMEOUT).open_stream(&peer).await {
        Ok(stream) => match query_status(stream).await {
            Some(status) => return Ok(Some(status)),
            None => Some("the status request failed".to_owned()),
        },
        Err(error) if is_absent(&*connector, &peer, &error).await => None,
        Err(error) => Some(error.to_string()),
    };
    let peer_result = problem.map_or(Ok(None), |problem| Err(Alive::Unclear { address: peer, problem }));
    if client.is_empty() {
        return peer_result;
    }
    match fetch_via_client_port(Arc::clone(&connector), client).await {
        Ok(message) => Ok(Some(message)),
        Err(NodeError { address, problem })
            if is_no_response(&problem) || is_proxy_without_backend(&*connector, &address).await =>
        {
            peer_result
        }
        Err(NodeError { address, problem }) => Err(Alive::Unclear { address, problem: problem.to_string() }),
    }
}

async fn fetch_via_client_port(
    connector: Arc<dyn Connector>,
    address: String,
) -> Result<StatusMessage, NodeError> {
    let options = Options { connect_timeout: TIMEOUT, ..Options::default() };
    let client = Client::with_connector([&address], options, connector).expect("there is an endpoint");
    client.with_deadline(TIMEOUT).status_as(&address).await
}

fn is_no_response(problem: &Problem) -> bool {
    match problem {
        Problem::Unreachable(error) => !is_tls_handshake_error(error),
        Problem::ConnectTimeout(_) | Problem::Silent(_) | Problem::NoReply(_) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use kv_client::protocol::MemberStatus;
    use raft_core::configuration::{Member, MemberRole};
    use raft_core::types::NodeId;

    use super::*;
    use crate::service::Fitness;

    const SURVIVOR_ID: &str = "0000000000000001";
    const OTHER_ID: &str = "0000000000000002";
    const THIRD_ID: &str = "0000000000000003";

    /// Creates the report of a survivor whose last entry has the index 7.
    fn report() -> Report {
        let survivor = Member {
            id: NodeId::new(1).expect("ids are not 0"),
            role: MemberRole::Voter,
            newest_version: 1,
            name: "n1".into(),
            peer_address: "host:7201".into(),
            client_address: "host:7101".into(),
        };
        Report {
            survivor,
            dropped: Vec::new(),
            old_cluster: Some(ClusterId(7)),
            new_cluster: ClusterId(8),
            known_committed: EntryId::ZERO,
            last: EntryId { index: LogIndex(7), term: Term(2) },
            configuration: EntryId::ZERO,
            removed_by: None,
        }
    }

    fn verdict(commit_index: u64, members: &[&str], leader: Option<&str>) -> Option<Alive> {
        let mut status = NodeStatus { cluster_id: Some(ClusterId(7).to_string()), ..NodeStatus::default() };
        status.log.commit_index = commit_index;
        status.leader_id = leader.map(str::to_owned);
        let member = |id: &&str| MemberStatus { node_id: (*id).to_owned(), ..MemberStatus::default() };
        status.members = members.iter().map(member).collect();
        status.node_id = OTHER_ID.to_owned();
        let fitness = Fitness { last_term: 2, can_vote: true, is_usable: true, has_diverged: false };
        let peer = to_peer(&StatusMessage {
            status,
            fitness,
            watched_from: None,
            throttled_roles: [].into(),
            old_certificates: [].into(),
        })
        .unwrap();
        check_peer(&peer, &report()).map(Alive::from)
    }

    fn objection_of_all(responses: &[StatusMessage], members: Option<&Configuration>) -> Option<Objection> {
        let peers: Vec<_> = responses.iter().map(|response| to_peer(response).unwrap()).collect();
        check_together(&peers, &report(), members)
    }

    fn voter(id: u64, (last_term, last_index): (u64, u64), is_usable: bool) -> StatusMessage {
        let node_id = NodeId::new(id).unwrap().to_string();
        let members = vec![MemberStatus { node_id: node_id.clone(), voter: true, ..MemberStatus::default() }];
        let mut status = NodeStatus { node_id, members, ..NodeStatus::default() };
        status.cluster_id = Some(ClusterId(7).to_string());
        status.log.last_index = last_index;
        StatusMessage {
            throttled_roles: [].into(),
            old_certificates: [].into(),
            watched_from: None,
            status,
            fitness: Fitness { last_term, can_vote: is_usable, is_usable, has_diverged: false },
        }
    }

    #[test]
    fn only_voters_that_can_vote_make_a_majority() {
        let has_majority = |count: u64, responses: &[StatusMessage]| {
            let member =
                |id| Member { id: NodeId::new(id).unwrap(), name: format!("n{id}"), ..report().survivor };
            let members = Configuration::new(1, (1..=count).map(member).collect()).unwrap();
            objection_of_all(responses, Some(&members)).is_some()
        };
        let healthy = |id| voter(id, (2, 7), true);
        assert!(has_majority(3, &[healthy(2)]) && has_majority(5, &[healthy(2), healthy(3)]));
        assert!(!has_majority(3, &[]) && !has_majority(3, &[voter(2, (2, 7), false)]));
        assert!(!has_majority(5, &[healthy(2), healthy(2), healthy(9)]));
        assert!(!has_majority(1, &[]));
    }

    #[test]
    fn a_log_is_newer_by_its_last_term_and_then_by_its_length() {
        for (last, is_newer) in [((2, 8), true), ((3, 5), true), ((2, 7), false), ((1, 9), false)] {
            assert_eq!(objection_of_all(&[voter(2, last, true)], None).is_some(), is_newer, "{last:?}");
            assert_eq!(objection_of_all(&[voter(2, last, false)], None), None);
        }
        let mut learner = voter(2, (3, 9), true);
        learner.status.members[0].voter = false;
        assert_eq!(objection_of_all(&[learner], None), None);
    }

    #[test]
    fn only_an_up_to_date_node_can_prove_that_the_survivor_was_removed() {
        assert_matches!(verdict(7, &[OTHER_ID, THIRD_ID], Some(OTHER_ID)), Some(Alive::Unlisted { .. }));
        assert_matches!(verdict(6, &[OTHER_ID, THIRD_ID], Some(OTHER_ID)), Some(Alive::Led { .. }));
        assert_eq!(verdict(0, &[], None), None, "a new node knows no members yet");
        assert_matches!(verdict(7, &[SURVIVOR_ID, OTHER_ID], Some(OTHER_ID)), Some(Alive::Led { .. }));
        assert_eq!(verdict(7, &[SURVIVOR_ID, OTHER_ID], Some(SURVIVOR_ID)), None);
    }
}
