//! Requests the status of all nodes, and explains why a cluster serves no requests.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_client::escape::printable;
use kv_client::protocol::{BACKUP_NOTE, HelloRefusal, MemberStatus, NodeStatus, Refusal, Role, WARNING_NOTE};
use kv_client::{Cause, Client, Error, NodeError, Problem};
use tokio::task::JoinSet;

use crate::options::Global;

/// The maximum time to wait for the status of the nodes.
const ASK_WITHIN: Duration = Duration::from_secs(1);

/// A member counts as running if it has answered the leader within this time, in milliseconds.
const HEARD_WITHIN_MS: u64 = 500;

/// The result of a request for a node's status.
#[derive(Debug)]
pub(crate) struct Asked {
    /// The address to which `kvctl` has sent the request.
    pub(crate) address: String,
    pub(crate) status: Result<NodeStatus, NodeError>,
    /// Whether the node follows a leader that works, but does not answer `kvctl`.
    has_hidden_leader: bool,
}

/// Returns the status of the leader with the latest term. If `kvctl` cannot reach a leader that works, returns the
/// status of a follower of that leader.
pub(crate) fn leading(asked: &[Asked]) -> Option<&NodeStatus> {
    let leading = asked.iter().filter_map(|node| {
        node.status.as_ref().ok().filter(|status| status.role == Role::Leader || node.has_hidden_leader)
    });
    leading.max_by_key(|status| status.term)
}

/// Whether a member certainly runs, although its client address does not lead `kvctl` to it, as behind a
/// port-forward. The client addresses of the members then say nothing about the health of the cluster.
pub(crate) fn is_out_of_reach(asked: &[Asked]) -> bool {
    let Some(view) = leading(asked) else { return false };
    let answers_as = |node: &Asked, member: &MemberStatus| {
        node.status.as_ref().is_ok_and(|status| status.node_id == member.node_id)
    };
    view.members.iter().any(|member| {
        let leads = view.leader_id.as_ref() == Some(&member.node_id);
        let is_heard = member.has_answered && member.silent_ms.is_some_and(|silent| silent < HEARD_WITHIN_MS);
        let answers = asked.iter().any(|node| answers_as(node, member));
        let is_missed =
            asked.iter().any(|node| node.address == member.client_address && !answers_as(node, member));
        (leads || is_heard || answers) && is_missed
    })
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
/// yet, requests their status too.
pub(crate) async fn ask_all(client: &Client, endpoints: &[String]) -> Vec<Asked> {
    let mut known: BTreeSet<String> = endpoints.iter().cloned().collect();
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
    if leading(&nodes).is_none() {
        find_hidden_leader(client, &mut nodes).await;
    }
    nodes
}

/// Checks whether the leader that the follower with the latest term names works. The name alone does not show
/// that, because a follower keeps it for an election timeout after the leader has stopped.
async fn find_hidden_leader(client: &Client, nodes: &mut [Asked]) {
    let followers = nodes.iter_mut().filter_map(|node| {
        let status = node.status.as_ref().ok()?;
        let term = status.term;
        let leader = status.leader_id.clone()?;
        Some((term, leader, node))
    });
    let Some((_, leader, node)) = followers.max_by_key(|(term, ..)| *term) else { return };
    if let Some(status) = client.confirmed_status(&node.address).await
        && status.leader_id == Some(leader)
    {
        node.status = Ok(status);
        node.has_hidden_leader = true;
    }
}

fn ask(client: &Client, address: &str) -> impl Future<Output = Asked> + use<> {
    let (client, address) = (client.clone(), address.to_owned());
    async move { Asked { status: client.status(&address).await, address, has_hidden_leader: false } }
}

/// Requests the status of all nodes, and returns a remedy for the operator.
pub(crate) async fn diagnose(client: &Client, global: &Global) -> String {
    let client = client.clone().with_deadline(ASK_WITHIN.min(global.timeout));
    remedy(&ask_all(&client, &global.endpoints).await)
}

/// Returns a remedy for the operator, based on the status of the nodes.
pub(crate) fn remedy(asked: &[Asked]) -> String {
    let answers = || asked.iter().flat_map(|node| &node.status);
    let members = answers().filter(|status| !status.members.is_empty());
    let Some(newest) = members.max_by_key(|status| (status.term, status.log.last_index)) else {
        let remedy = match answers().next() {
            None => {
                "check that kvd runs on the nodes, and that their addresses are correct (-e, KV_ENDPOINTS)"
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
            "restart the nodes that have stopped (the end of a node's log shows why); if nodes are permanently lost, \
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
        (None, Some(follower)) if follower.role != Role::Leader => format!(
            "{} has a leader, which this machine cannot reach: try again with a longer --timeout, or with --endpoints-only",
            printable(&follower.name)
        ),
        (None, Some(leader)) => format!("{} leads: try again, or use a longer --timeout", printable(&leader.name)),
        (None, None) => "enough voters answer, but none leads: try again; if that does not help, check that they can reach each \
                         other's peer addresses"
            .to_owned(),
    }
}
