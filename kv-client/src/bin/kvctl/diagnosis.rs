//! Collects the status of all nodes, and explains why a cluster is unavailable.

mod login;
mod survey;

use std::collections::BTreeSet;
use std::io::ErrorKind;

use kv_client::internal::escape::printable;
use kv_client::protocol::{HelloRefusal, NodeStatus, Refusal, Role, Severity};
use kv_client::tls::NODE_NAME;
use kv_client::{Cause, Client, Error, NodeError, Problem};

use crate::exit;
use crate::options::Global;
pub(crate) use login::{SLOW_LOGIN_REMEDY, slow_login};
pub(crate) use survey::{fetch_statuses, fetch_statuses_directly};

/// The result of a request for a node's status.
#[derive(Debug)]
pub(crate) struct StatusResult {
    /// The address that was queried.
    pub(crate) address: String,
    pub(crate) status: Result<NodeStatus, NodeError>,
    pub(crate) reachability: Reachability,
    /// Whether the request timed out, although the node responds to a client that does not log in.
    pub(crate) is_login_slow: bool,
}

impl StatusResult {
    pub(crate) fn new(
        address: String,
        status: Result<NodeStatus, NodeError>,
        reachability: Reachability,
    ) -> Self {
        Self { address, status, reachability, is_login_slow: false }
    }
}

/// Whether a member responded at its own client address. The other variants mean that it did not, but its
/// status was obtained at another address or through another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reachability {
    Direct,
    TimedOut,
    Unreachable,
    /// The address was not tried, because it must not get the password.
    Withheld,
}

/// Returns the status of the leader with the latest term.
pub(crate) fn find_leader(nodes: &[StatusResult]) -> Option<&NodeStatus> {
    responses(nodes).filter(|status| status.role == Role::Leader).max_by_key(|status| status.term)
}

/// Returns the status of the member with the newest log.
pub(crate) fn most_up_to_date(nodes: &[StatusResult]) -> Option<&NodeStatus> {
    let members = responses(nodes).filter(|status| !status.members.is_empty());
    members.max_by_key(|status| (status.term, status.log.last_index))
}

fn responses(nodes: &[StatusResult]) -> impl Iterator<Item = &NodeStatus> {
    nodes.iter().flat_map(|node| &node.status)
}

fn failures(nodes: &[StatusResult]) -> impl Iterator<Item = &NodeError> {
    nodes.iter().filter_map(|node| node.status.as_ref().err())
}

/// Describes the members that are running but did not respond at their client addresses.
pub(crate) fn reachability_note(nodes: &[StatusResult]) -> Option<String> {
    let symptoms = [
        (Reachability::Unreachable, "are unreachable from this machine (for example, behind a port-forward)"),
        (Reachability::TimedOut, "did not answer this machine in time (try a longer --timeout)"),
        (Reachability::Withheld, "were not tried, because without TLS the password goes only to --endpoints"),
    ];
    let mut notes = Vec::new();
    for (reachability, symptom) in symptoms {
        let statuses =
            nodes.iter().filter(|node| node.reachability == reachability).flat_map(|node| &node.status);
        let names: BTreeSet<_> = statuses.map(|status| printable(&status.name)).collect();
        if !names.is_empty() {
            let names = Vec::from_iter(names).join(", ");
            notes.push(format!("these members are running, but their client addresses {symptom}: {names}"));
        }
    }
    (!notes.is_empty()).then(|| notes.join("; "))
}

/// Whether the node has rejected the login, or its lack of one.
pub(crate) const fn is_denial(error: &NodeError) -> bool {
    matches!(
        error.problem,
        Problem::Refused(Refusal::Access(_)) | Problem::HelloRefused(HelloRefusal::Credentials { .. })
    )
}

/// Returns an authentication error if every status request failed and at least one node rejected the login.
pub(crate) fn check_auth(nodes: &[StatusResult]) -> Result<(), Error> {
    let refused = failures(nodes).find(|error| is_denial(error));
    match refused.filter(|_| nodes.iter().all(|node| node.status.is_err())) {
        Some(refused) => Err(Error::NotApplied(Cause::Refused(Box::new(refused.clone())))),
        None => Ok(()),
    }
}

/// Requests the status of all nodes, and returns a remedy for a command that timed out with `error`.
pub(crate) async fn diagnose(client: &Client, global: &Global, error: &anyhow::Error) -> String {
    let mut nodes = fetch_statuses(&client.clone().with_deadline(global.grace()), global).await;
    if slow_login(&nodes).is_some() && global.grace() < global.timeout {
        // A node without a leader delays each login, and then says why. Only the full timeout shows a slow login.
        nodes = fetch_statuses(client, global).await;
    }
    // The cluster may look healthy by now, because the login has finished in the meantime.
    if find_leader(&nodes).is_some()
        && let Some(address) = exit::connect_timeout_address(error)
        && login::probe_without_password(global, address).await == login::Probe::Responds
    {
        return login::describe(address);
    }
    remedy(&nodes)
}

const CHECK_CREDENTIALS: &str = "The server is reachable, but TLS or authentication failed. Check the --tls-* options and the credentials. \
     For an expired certificate, see \"A certificate or an authority has expired\" in troubleshooting.md.";

const CHECK_NODE_NAME: &str = "The node's certificate lacks the DNS name node.kvd. Add --tls-verify-host to verify \
    its host name instead, or reissue the certificate with node.kvd.";

/// Returns the remedy for a TLS or authentication failure, or `None` for any other error.
pub(crate) fn credentials_remedy(error: &NodeError) -> Option<&'static str> {
    // Match on the message text, because the TLS error type is private to raft-net.
    let lacks_name = error.problem.to_string().contains(&format!("not valid for name {NODE_NAME:?}"));
    is_tls_or_auth_failure(error).then_some(if lacks_name { CHECK_NODE_NAME } else { CHECK_CREDENTIALS })
}

/// Whether the node is reachable, but TLS or authentication failed.
fn is_tls_or_auth_failure(error: &NodeError) -> bool {
    match &error.problem {
        // While connecting, these error kinds can only come from the TLS handshake, never from a plain socket.
        Problem::Unreachable(error) => {
            matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
        }
        Problem::Broken(error) => error.kind() == ErrorKind::InvalidData,
        Problem::NeedsTls | Problem::HelloRefused(HelloRefusal::Credentials { .. }) => true,
        _ => false,
    }
}

/// Returns the remedy if no member of a cluster has responded.
fn remedy_without_members(nodes: &[StatusResult]) -> String {
    if responses(nodes).next().is_some() {
        return "the reachable nodes belong to no cluster: kvctl status shows why".to_owned();
    }
    if let Some(remedy) = failures(nodes).find_map(credentials_remedy) {
        return remedy.to_owned();
    }
    let is_waiting =
        |error: &&NodeError| matches!(error.problem, Problem::HelloRefused(HelloRefusal::NotReady { .. }));
    if let Some(node) = failures(nodes).find(is_waiting) {
        let problem = node.problem.to_string();
        return format!(
            "{}. If its cluster runs elsewhere, add a member's address with -e",
            printable(&problem)
        );
    }
    "check that kvd is running on the nodes, and that their addresses are correct (-e, KV_ENDPOINTS). With --etcdctl, \
     kvctl reads etcdctl's environment variables instead, and uses port 2379"
        .to_owned()
}

/// Returns a remedy for the operator, based on the status of the nodes.
pub(crate) fn remedy(nodes: &[StatusResult]) -> String {
    let leader = find_leader(nodes);
    if leader.is_none()
        && let Some(remedy) = slow_login(nodes)
    {
        return remedy;
    }
    let responses = || responses(nodes);
    let Some(newest) = most_up_to_date(nodes) else { return remedy_without_members(nodes) };
    let up: BTreeSet<_> = responses().map(|status| &status.node_id).collect();
    let voters: Vec<_> = newest.members.iter().filter(|member| member.voter).collect();
    let down = voters.iter().filter(|voter| !up.contains(&voter.node_id));
    let down: BTreeSet<_> = down.map(|voter| voter.name.as_str()).collect();
    if leader.is_none() && voters.len() - down.len() < voters.len() / 2 + 1 {
        // Nodes that `kvctl` cannot reach may still be able to reach each other.
        let advice = if responses().any(|status| status.leader_id.is_some()) {
            "a reachable node still reports a leader, so try again"
        } else {
            "restart the nodes that have stopped (the end of a node's log shows why it stopped). If nodes or \
             their data are permanently lost, rather than just unreachable from this machine, see kvd recover \
             --help"
        };
        return format!(
            "a majority of the {} voters must be running, but there is no response from {}: {advice}",
            voters.len(),
            down.into_iter().map(printable).collect::<Vec<_>>().join(", "),
        );
    }
    // Report only the leader's problems. Without a leader, report any voter's, since they may block an election.
    let is_relevant = |status: &&NodeStatus| match leader {
        Some(leader) => status.node_id == leader.node_id,
        None => voters.iter().any(|voter| voter.node_id == status.node_id),
    };
    let problem = nodes.iter().find_map(|node| {
        let status = node.status.as_ref().ok().filter(is_relevant)?;
        let error = status.problems.iter().find(|problem| problem.severity == Severity::Error)?;
        Some((&status.name, &error.message))
    });
    match (problem, leader) {
        (Some((name, message)), _) => format!("{}: {}", printable(name), printable(message)),
        (None, Some(leader)) => {
            format!("{} is the leader: try again, or use a longer --timeout", printable(&leader.name))
        }
        (None, None) => {
            "a quorum of voters is running, but there is no leader. Try again. If that does not help, check that \
             the voters can reach each other's peer addresses"
                .to_owned()
        }
    }
}
