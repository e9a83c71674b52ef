//! Requests the status of all nodes, and explains why a cluster serves no requests.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_client::escape::printable;
use kv_client::protocol::{BACKUP_NOTE, HelloRefusal, NodeStatus, Refusal, Role};
use kv_client::{Cause, Client, Error, NodeError, Problem};
use tokio::task::JoinSet;

use crate::options::Global;

/// The maximum time to wait for the status of the nodes.
const ASK_WITHIN: Duration = Duration::from_secs(1);

/// The result of a request for a node's status.
#[derive(Debug)]
pub(crate) struct Asked {
    /// The address to which `kvctl` has sent the request.
    pub(crate) address: String,
    pub(crate) status: Result<NodeStatus, NodeError>,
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
    nodes
}

fn ask(client: &Client, address: &str) -> impl Future<Output = Asked> + use<> {
    let (client, address) = (client.clone(), address.to_owned());
    async move { Asked { status: client.status(&address).await, address } }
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
    let up: BTreeSet<_> = answers().map(|status| &status.node_id).collect();
    let voters: Vec<_> = newest.members.iter().filter(|member| member.voter).collect();
    let down = voters.iter().filter(|voter| !up.contains(&voter.node_id));
    let down: BTreeSet<_> = down.map(|voter| voter.name.as_str()).collect();
    if voters.len() - down.len() < voters.len() / 2 + 1 {
        return format!(
            "a majority of the {} voters must run, but there is no answer from {}: restart the nodes that have stopped (the end \
             of a node's log shows why); if nodes are permanently lost, see kvd recover --help",
            voters.len(),
            down.into_iter().map(printable).collect::<Vec<_>>().join(", "),
        );
    }
    let leader = answers().find(|status| status.role == Role::Leader);
    // If there is a leader, the remedy reports only the leader's problem (its `note`). Without a leader, the
    // remedy reports the problem of any voter, because that problem may prevent an election.
    let matters = |status: &&NodeStatus| match leader {
        Some(leader) => status.node_id == leader.node_id,
        None => voters.iter().any(|voter| voter.node_id == status.node_id),
    };
    let note = answers().filter(matters).find_map(|status| {
        Some((&status.name, status.note.as_ref().filter(|note| !note.starts_with(BACKUP_NOTE))?))
    });
    match (note, leader) {
        (Some((name, note)), _) => format!("{}: {}", printable(name), printable(note)),
        (None, Some(leader)) => format!("{} leads: try again, or use a longer --timeout", printable(&leader.name)),
        (None, None) => "enough voters answer, but none leads: try again; if that does not help, check that they can reach each \
                         other's peer addresses"
            .to_owned(),
    }
}
