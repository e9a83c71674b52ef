//! Checks the status of the other members before a recovery, to find out whether the cluster still
//! works.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kv_client::protocol::NodeStatus;
use kv_client::{Client, NodeError, Options, Problem};
use raft_core::lone_survivor::Report;
use raft_core::types::NodeId;
use raft_net::connector::Connector;
use raft_net::{ConnectionError, Dialer, Local};
use tokio::task::JoinSet;

use crate::node::Address;
use crate::service::ask_status;

/// The time limit for each member's answer.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Why the answer of another member prevents the recovery.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Alive {
    /// The cluster has a leader.
    #[error(
        "{by} answers and knows a leader, node {leader}: the cluster still works, so start this node as before. (A node \
         can report a leader that has just stopped: try again after a moment. If a majority is permanently lost, add \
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
        "{by} answers and does not list this node as a member: the cluster has removed it. (If a majority of the cluster \
         is permanently lost, add --others-are-lost)"
    )]
    Unlisted {
        /// The member that answered.
        by: String,
    },
    /// A program answers at the address of a member, but does not send its status.
    #[error(
        "a program answers at {address}, but does not send its status ({problem}). If the nodes use TLS, add the options \
         for it. If they require users, check the cluster with kvctl status. (If a majority of the members is permanently \
         lost, add --others-are-lost)"
    )]
    Unclear {
        /// The address of the member.
        address: String,
        /// Why the status is unknown.
        problem: String,
    },
    /// Another node was already recovered.
    #[error(
        "{by} answers and was already recovered, as cluster {cluster_id}: empty this folder, and add this node to that \
         cluster"
    )]
    WentOn {
        /// The member that answered.
        by: String,
        /// The id of the new cluster of that node.
        cluster_id: String,
    },
    /// This node has learned earlier that another node was recovered.
    #[error(
        "{} records that another member was already recovered: empty this folder, and add this node to that member's \
         cluster. (If that cluster is permanently lost, add --others-are-lost)",
        file.display()
    )]
    Superseded {
        /// The file in the data folder that records it.
        file: PathBuf,
    },
}

/// Requests the status of all members that the recovery would remove, and of the nodes at the `listed` peer
/// addresses, because members can have moved.
pub(super) async fn ask_others(
    report: &Report,
    listed: &[Address],
    connector: &Arc<dyn Connector>,
) -> Result<(), Alive> {
    let members =
        report.dropped.iter().map(|member| (member.peer_address.clone(), member.client_address.clone()));
    let is_new =
        |listed: &&Address| report.dropped.iter().all(|member| member.peer_address != listed.as_str());
    let places =
        members.chain(listed.iter().filter(is_new).map(|address| (address.to_string(), String::new())));
    let mut asking: JoinSet<_> =
        places.map(|(peer, client)| ask_node(Arc::clone(connector), peer, client)).collect();
    while let Some(Ok(answered)) = asking.join_next().await {
        answered?.and_then(|status| judge(&status, report)).map_or(Ok(()), Err)?;
    }
    Ok(())
}

/// Returns `None` if no program answers. The peer port needs no login, but an old program has no status there, and
/// the settings of the command may have only the certificates for the client port.
async fn ask_node(
    connector: Arc<dyn Connector>,
    peer: String,
    client: String,
) -> Result<Option<NodeStatus>, Alive> {
    // The node's own id could belong to a running original of this folder.
    let (node_id, name) = (NodeId::new(u64::MAX).expect("not zero"), "kvd recover".to_owned());
    let (peer_address, client_address, cluster_id, join) = Default::default();
    let local = Local { node_id, name, peer_address, client_address, cluster_id, join };
    let problem = match Dialer::new(&*connector, &local, TIMEOUT).open_stream(&peer).await {
        Ok(Some(stream)) => match ask_status(stream).await {
            Some(status) => return Ok(Some(status)),
            None => Some("it has no status".to_owned()),
        },
        Ok(None) => Some("its program is too old".to_owned()),
        Err(ConnectionError::HandshakeTimeout(_) | ConnectionError::Stalled(_)) => None,
        Err(ConnectionError::Connect { source, .. }) if !has_answered(&source) => None,
        Err(error) => Some(error.to_string()),
    };
    let unclear = problem.map_or(Ok(None), |problem| Err(Alive::Unclear { address: peer, problem }));
    if client.is_empty() {
        return unclear;
    }
    match ask(connector, client).await {
        Ok(status) => Ok(Some(status)),
        Err(NodeError { problem, .. }) if is_silence(&problem) => unclear,
        Err(NodeError { address, problem }) => Err(Alive::Unclear { address, problem: problem.to_string() }),
    }
}

async fn ask(connector: Arc<dyn Connector>, address: String) -> Result<NodeStatus, NodeError> {
    let options = Options { connect_timeout: TIMEOUT, ..Options::default() };
    let client = Client::with_connector([&address], options, connector).expect("there is an endpoint");
    client.with_deadline(TIMEOUT).status(&address).await
}

/// Whether no program answers at the address of a node.
fn is_silence(problem: &Problem) -> bool {
    match problem {
        Problem::Unreachable(error) => !has_answered(error),
        Problem::ConnectTimeout(_) | Problem::Silent(_) | Problem::NoReply(_) => true,
        _ => false,
    }
}

/// An error of the TLS handshake means that a program has answered.
fn has_answered(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

/// Checks `told`, the status that another node has reported. Returns why it prevents the recovery, or `None`.
/// The recovery can proceed if that node belongs to an unrelated cluster or to no cluster. It can also
/// proceed if that node lists the survivor as a member and reports no leader other than the survivor.
fn judge(told: &NodeStatus, report: &Report) -> Option<Alive> {
    let by = format!("node {} ({}) at {}", told.name, told.node_id, told.client_address);
    let (own, old) = (report.survivor.id.to_string(), report.old_cluster?.to_string());
    let cluster_id = told.cluster_id.clone()?;
    if told.ancestors.contains(&old) {
        return Some(Alive::WentOn { by, cluster_id });
    }
    if cluster_id != old {
        return None;
    }
    // The other node's member list is trusted only if its log is up to date. An old list may date
    // from before the survivor joined.
    let is_current = told.log.commit_index >= report.last.index.0;
    if is_current && !told.members.iter().any(|member| member.node_id == own) {
        return Some(Alive::Unlisted { by });
    }
    let leader = told.leader_id.clone().filter(|leader| *leader != own)?;
    Some(Alive::Led { by, leader })
}

#[cfg(test)]
mod tests {
    use kv_client::protocol::MemberStatus;
    use raft_core::configuration::{Member, MemberRole};
    use raft_core::types::{ClusterId, EntryId, LogIndex, Term};

    use super::*;

    const OWN: &str = "0000000000000001";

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

    fn told(commit_index: u64, members: &[&str], leader: Option<&str>) -> Option<Alive> {
        let mut status = NodeStatus { cluster_id: Some(ClusterId(7).to_string()), ..NodeStatus::default() };
        status.log.commit_index = commit_index;
        status.leader_id = leader.map(str::to_owned);
        let member = |id: &&str| MemberStatus { node_id: (*id).to_owned(), ..MemberStatus::default() };
        status.members = members.iter().map(member).collect();
        judge(&status, &report())
    }

    #[test]
    fn only_a_node_with_all_entries_of_the_survivor_proves_its_removal() {
        assert!(matches!(told(7, &["2", "3"], Some("2")), Some(Alive::Unlisted { .. })));
        assert!(matches!(told(6, &["2", "3"], Some("2")), Some(Alive::Led { .. })));
        assert_eq!(told(0, &[], None), None, "a new node knows no members yet");
        assert!(matches!(told(7, &[OWN, "2"], Some("2")), Some(Alive::Led { .. })));
        assert_eq!(told(7, &[OWN, "2"], Some(OWN)), None);
    }
}
