//! Tells a slow login from a hung node. Both are silent during the handshake, which includes the password
//! check, but only a hung node also ignores a client that sends no password.

use kv_client::Problem;
use kv_client::internal::escape::printable;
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

/// Sets [`StatusResult::is_login_slow`].
pub(super) async fn mark_slow_logins(global: &Global, nodes: &mut [StatusResult]) {
    let mut probes = JoinSet::new();
    for (index, node) in nodes.iter().enumerate().filter(|(_, node)| may_be_slow_login(node)) {
        let global = global.clone();
        let address = node.address.clone();
        probes.spawn(async move { (index, responds_without_password(&global, &address).await) });
    }
    for (index, responds) in probes.join_all().await {
        nodes[index].is_login_slow = responds;
    }
}

/// The node has its own handshake timeout, and closes the connection if that expires before the client's.
fn may_be_slow_login(node: &StatusResult) -> bool {
    has_timed_out(node) || node.status.as_ref().is_err_and(|error| matches!(error.problem, Problem::Closed))
}

/// Whether the command uses a password, and the node responds once it is left out. A refusal is a response.
pub(super) async fn responds_without_password(global: &Global, address: &str) -> bool {
    if global.login.credentials.is_none() {
        return false;
    }
    let mut anonymous = global.clone();
    anonymous.login.credentials = None;
    anonymous.timeout = MIN_GRACE;
    let Ok(client) = clients::connect(&anonymous, false) else { return false };
    match client.status(address).await {
        Ok(_) => true,
        Err(error) => matches!(error.problem, Problem::Refused(_)),
    }
}
