//! Requests the status of all nodes, and explains why a cluster serves no requests.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

use kv_client::escape::printable;
use kv_client::protocol::{BACKUP_NOTE, HelloRefusal, MemberStatus, NodeStatus, Refusal, Role, WARNING_NOTE};
use kv_client::{Cause, Client, Error, NodeError, Problem};
use serde::Deserialize;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::options::Global;
use crate::pages;

/// The maximum time to wait for the status of the nodes.
const ASK_WITHIN: Duration = Duration::from_secs(1);

/// The time limit for the status of the members through another node, which waits a second for each of them.
const RELAY_WITHIN: Duration = Duration::from_secs(3);

/// The result of a request for a node's status.
#[derive(Debug)]
pub(crate) struct Asked {
    /// The address to which `kvctl` has sent the request.
    pub(crate) address: String,
    pub(crate) status: Result<NodeStatus, NodeError>,
    /// Whether `address` does not lead `kvctl` to this member, so that its status has come another way.
    pub(crate) is_out_of_reach: bool,
}

/// Returns the status of the leader with the latest term.
pub(crate) fn leading(asked: &[Asked]) -> Option<&NodeStatus> {
    answers(asked).filter(|status| status.role == Role::Leader).max_by_key(|status| status.term)
}

/// Returns the status of the member with the newest log.
pub(crate) fn newest(asked: &[Asked]) -> Option<&NodeStatus> {
    let members = answers(asked).filter(|status| !status.members.is_empty());
    members.max_by_key(|status| (status.term, status.log.last_index))
}

fn answers(asked: &[Asked]) -> impl Iterator<Item = &NodeStatus> {
    asked.iter().flat_map(|node| &node.status)
}

/// Names the members that run, although their client addresses do not lead `kvctl` to them.
pub(crate) fn out_of_reach(asked: &[Asked]) -> Option<String> {
    let hidden = asked.iter().filter(|node| node.is_out_of_reach).flat_map(|node| &node.status);
    let names: BTreeSet<_> = hidden.map(|status| printable(&status.name)).collect();
    if names.is_empty() {
        return None;
    }
    Some(format!(
        "these members run, but their client addresses do not work from this machine, as behind a port-forward: {}",
        Vec::from_iter(names).join(", ")
    ))
}

/// Fails if all status requests have failed, and at least one node has refused the user or the credentials.
pub(crate) fn check_login(asked: &[Asked]) -> Result<(), Error> {
    let is_login = |error: &&NodeError| {
        matches!(
            error.problem,
            Problem::Refused(Refusal::Access(_)) | Problem::HelloRefused(HelloRefusal::Credentials { .. })
        )
    };
    let refused = asked.iter().filter_map(|node| node.status.as_ref().err()).find(is_login);
    match refused.filter(|_| asked.iter().all(|node| node.status.is_err())) {
        Some(refused) => Err(Error::NotApplied(Cause::Refused(Box::new(refused.clone())))),
        None => Ok(()),
    }
}

/// Requests the status of all endpoints in parallel. If an answer lists members that were not asked
/// yet, requests their status too: at their client addresses, or else through a node that has answered.
pub(crate) async fn ask_all(client: &Client, global: &Global) -> Vec<Asked> {
    let mut known: BTreeSet<String> = global.endpoints.iter().cloned().collect();
    let mut asking: JoinSet<_> = known.iter().map(|address| ask(client, address)).collect();
    let mut nodes = Vec::new();
    while let Some(joined) = asking.join_next().await {
        let node = joined.expect("asking neither panics nor is aborted");
        let members = node.status.iter().flat_map(|status| &status.members);
        for address in members.map(|member| &member.client_address) {
            // A member that has not started has no client address.
            if !address.is_empty() && known.insert(address.clone()) {
                asking.spawn(ask(client, address));
            }
        }
        nodes.push(node);
    }
    add_members_out_of_reach(global, &mut nodes).await;
    nodes
}

/// Replaces the failures at the client addresses of members whose status is available in another way.
async fn add_members_out_of_reach(global: &Global, nodes: &mut Vec<Asked>) {
    let answers_at_address = |member: &MemberStatus| {
        let at_address = nodes.iter().filter(|node| node.address == member.client_address);
        at_address.flat_map(|node| &node.status).any(|status| status.node_id == member.node_id)
    };
    let mut missed = newest(nodes).map(|status| status.members.clone()).unwrap_or_default();
    missed.retain(|member| !member.client_address.is_empty() && !answers_at_address(member));
    let mut statuses: Vec<_> = answers(nodes).cloned().collect();
    if missed.iter().any(|member| statuses.iter().all(|status| status.node_id != member.node_id)) {
        statuses.extend(relayed_statuses(global, nodes).await.unwrap_or_default());
    }
    for MemberStatus { node_id, client_address: address, .. } in missed {
        let Some(status) = statuses.iter().find(|status| status.node_id == node_id) else { continue };
        if !global.endpoints.contains(&address) {
            nodes.retain(|node| node.address != address || node.status.is_ok());
        }
        nodes.push(Asked { address, status: Ok(status.clone()), is_out_of_reach: true });
    }
}

/// Returns the statuses that the member with the newest log gets over the peer ports.
async fn relayed_statuses(global: &Global, nodes: &[Asked]) -> Option<Vec<NodeStatus>> {
    #[derive(Deserialize)]
    struct Page {
        members: Vec<Member>,
    }
    #[derive(Deserialize)]
    struct Member {
        status: Option<NodeStatus>,
    }

    let relay = newest(nodes)?;
    let is_relay = |node: &&Asked| node.status.as_ref().is_ok_and(|status| status.node_id == relay.node_id);
    let address = &nodes.iter().find(is_relay)?.address;
    let page = timeout(RELAY_WITHIN, pages::json::<Page>(global, address, "/ui/cluster")).await.ok()??;
    Some(page.members.into_iter().filter_map(|member| member.status).collect())
}

fn ask(client: &Client, address: &str) -> impl Future<Output = Asked> + use<> {
    let (client, address) = (client.clone(), address.to_owned());
    async move { Asked { status: client.status(&address).await, address, is_out_of_reach: false } }
}

/// Requests the status of all nodes, and returns a remedy for the operator.
pub(crate) async fn diagnose(client: &Client, global: &Global) -> String {
    let client = client.clone().with_deadline(ASK_WITHIN.min(global.timeout));
    remedy(&ask_all(&client, global).await)
}

pub(crate) const CHECK_CREDENTIALS: &str = "A program answers, but TLS or the login fails. Check the --tls- \
    options, and renew what has expired: see \"A certificate or an authority has expired\" in troubleshooting.md.";

/// Whether a node answers, and one end refuses the other.
pub(crate) fn is_refusal(error: &NodeError) -> bool {
    match &error.problem {
        // A socket never reports invalid data, and no connect reads the end of a stream. Only TLS does.
        Problem::Unreachable(error) => {
            matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
        }
        Problem::Broken(error) => error.kind() == ErrorKind::InvalidData,
        Problem::NeedsTls | Problem::HelloRefused(HelloRefusal::Credentials { .. }) => true,
        _ => false,
    }
}

/// Returns a remedy for the operator, based on the status of the nodes.
pub(crate) fn remedy(asked: &[Asked]) -> String {
    let answers = || answers(asked);
    let Some(newest) = newest(asked) else {
        let remedy = match answers().next() {
            None if asked.iter().any(|node| node.status.as_ref().is_err_and(is_refusal)) => CHECK_CREDENTIALS,
            None => {
                "check that kvd runs on the nodes, and that their addresses are correct (-e, KV_ENDPOINTS). With \
                 --etcdctl, kvctl reads the variables of etcdctl instead, and uses port 2379"
            }
            Some(_) => "the nodes that answer belong to no cluster: kvctl status shows why",
        };
        return remedy.to_owned();
    };
    let leader = leading(asked);
    let up: BTreeSet<_> = answers().map(|status| &status.node_id).collect();
    let voters: Vec<_> = newest.members.iter().filter(|member| member.voter).collect();
    let down = voters.iter().filter(|voter| !up.contains(&voter.node_id));
    let down: BTreeSet<_> = down.map(|voter| voter.name.as_str()).collect();
    if leader.is_none() && voters.len() - down.len() < voters.len() / 2 + 1 {
        // Nodes that do not answer `kvctl` can still answer each other.
        let advice = if answers().any(|status| status.leader_id.is_some()) {
            "a node that answers still names a leader, so try again"
        } else {
            "restart the nodes that have stopped (the end of a node's log shows why); if nodes or their data are permanently lost, \
             and not only out of reach of this machine, see kvd recover --help"
        };
        return format!(
            "a majority of the {} voters must run, but there is no answer from {}: {advice}",
            voters.len(),
            down.into_iter().map(printable).collect::<Vec<_>>().join(", "),
        );
    }
    // If there is a leader, the remedy reports only the leader's problem (its `note`). Without a leader, the
    // remedy reports the problem of any voter, because that problem may prevent an election.
    let matters = |status: &&NodeStatus| match leader {
        Some(leader) => status.node_id == leader.node_id,
        None => voters.iter().any(|voter| voter.node_id == status.node_id),
    };
    let note = answers().filter(matters).find_map(|status| {
        Some((
            &status.name,
            status.notes().find(|note| !note.starts_with(BACKUP_NOTE) && !note.starts_with(WARNING_NOTE))?,
        ))
    });
    match (note, leader) {
        (Some((name, note)), _) => format!("{}: {}", printable(name), printable(note)),
        (None, Some(leader)) => format!("{} leads: try again, or use a longer --timeout", printable(&leader.name)),
        (None, None) => "enough voters answer, but none leads: try again; if that does not help, check that they can reach each \
                         other's peer addresses"
            .to_owned(),
    }
}
