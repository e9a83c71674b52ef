//! Uses the status of the nodes to explain why the cluster serves no requests, and to suggest a remedy.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_client::Client;
use kv_client::protocol::{NodeStatus, Role};

use crate::options::Global;
use crate::status::{Asked, ask_all};

/// The maximum time to wait for the status of the nodes.
const ASK_WITHIN: Duration = Duration::from_secs(1);

/// Requests the status of all nodes, and returns advice for the operator.
pub(crate) async fn ask(client: &Client, global: &Global) -> String {
    let client = client.clone().with_deadline(ASK_WITHIN.min(global.timeout));
    of(&ask_all(&client, &global.endpoints).await)
}

/// Returns advice for the operator, based on the status of the nodes.
pub(crate) fn of(asked: &[Asked]) -> String {
    let answers = || asked.iter().flat_map(|node| &node.status);
    let members = answers().filter(|status| !status.members.is_empty());
    let Some(newest) = members.max_by_key(|status| (status.term, status.log.last_index)) else {
        let advice = match answers().next() {
            None => {
                "check that kvd runs on the nodes, and that their addresses are correct (-e, KV_ENDPOINTS)"
            }
            Some(_) => "the nodes that answer belong to no cluster: kvctl status shows why",
        };
        return advice.to_owned();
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
            down.into_iter().collect::<Vec<_>>().join(", "),
        );
    }
    let leader = answers().find(|status| status.role == Role::Leader);
    // If there is a leader, the advice reports only the leader's problem (its `note`). Without a leader, the
    // advice reports the problem of any voter, because that problem may prevent an election.
    let matters = |status: &&NodeStatus| match leader {
        Some(leader) => status.node_id == leader.node_id,
        None => voters.iter().any(|voter| voter.node_id == status.node_id),
    };
    let note = answers().filter(matters).find_map(|status| Some((&status.name, status.note.as_ref()?)));
    match (note, leader) {
        (Some((name, note)), _) => format!("{name}: {note}"),
        (None, Some(leader)) => format!("{} leads: try again, or use a longer --timeout", leader.name),
        (None, None) => "enough voters answer, but none leads: try again; if that does not help, check that they can reach each \
                         other's peer addresses"
            .to_owned(),
    }
}
