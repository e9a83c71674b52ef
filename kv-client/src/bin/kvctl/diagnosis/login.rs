//! Tells a slow login from a hung node, and from a node that waits for its cluster. All are silent during the handshake,
//! which includes the password check, but a client that sends no password sees the difference.

use kv_client::internal::escape::printable;
use kv_client::protocol::HelloRefusal;
use kv_client::{NodeError, Problem};
use tokio::task::JoinSet;

use super::StatusResult;
use super::survey::has_timed_out;
use crate::clients;
use crate::options::{Global, MIN_GRACE};

pub(crate) const SLOW_LOGIN_REMEDY: &str =
    "Checking a password can take a busy node several seconds: try again with a longer --timeout.";

pub(super) fn describe(address: &str) -> String {
    format!("{} is running, but the login timed out. {SLOW_LOGIN_REMEDY}", printable(address))
}

/// Describes the first slow login among these results.
pub(crate) fn slow_login(nodes: &[StatusResult]) -> Option<String> {
    nodes.iter().find(|node| node.is_login_slow).map(|node| describe(&node.address))
}

/// Sets [`StatusResult::is_login_slow`], or replaces a timeout with its cause.
pub(super) async fn mark_slow_logins(global: &Global, nodes: &mut [StatusResult]) {
    let mut probes = JoinSet::new();
    for (index, node) in nodes.iter().enumerate().filter(|(_, node)| may_be_slow_login(node)) {
        let global = global.clone();
        let address = node.address.clone();
        probes.spawn(async move { (index, probe_without_password(&global, &address).await) });
    }
    for (index, probe) in probes.join_all().await {
        let node = &mut nodes[index];
        match probe {
            Probe::Silent => {}
            Probe::Responds => node.is_login_slow = true,
            Probe::HasNoCluster { name } => {
                let reason =
                    "it belongs to no cluster yet, so it has no users. Its log says what it waits for"
                        .to_owned();
                let problem = Problem::HelloRefused(HelloRefusal::NotReady { name, reason });
                node.status = Err(NodeError { address: node.address.clone(), problem });
            }
        }
    }
}

/// The node has its own handshake timeout, and closes the connection if that expires before the client's.
fn may_be_slow_login(node: &StatusResult) -> bool {
    has_timed_out(node) || node.status.as_ref().is_err_and(|error| matches!(error.problem, Problem::Closed))
}

/// How a node treats a client without a password.
#[derive(PartialEq, Eq)]
pub(super) enum Probe {
    /// The node does not respond, or the command uses no password anyway.
    Silent,
    /// A refusal is a response too.
    Responds,
    HasNoCluster {
        name: String,
    },
}

pub(super) async fn probe_without_password(global: &Global, address: &str) -> Probe {
    if global.login.credentials.is_none() {
        return Probe::Silent;
    }
    let Ok(client) = clients::anonymous(global) else { return Probe::Silent };
    let client = client.with_deadline(MIN_GRACE);
    match client.identify(address).await {
        Ok(node) if node.cluster_id.is_none() => Probe::HasNoCluster { name: node.name },
        Ok(_) => match client.status(address).await {
            Ok(_) | Err(NodeError { problem: Problem::Refused(_), .. }) => Probe::Responds,
            Err(_) => Probe::Silent,
        },
        Err(_) => Probe::Silent,
    }
}
