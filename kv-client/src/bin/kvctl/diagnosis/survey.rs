//! Collects the status of all nodes, directly or relayed through a reachable node.
//!
//! Each request may take up to `--timeout`. To keep a hung member from delaying every command, the survey stops waiting
//! for a member once the relaying node has also failed to reach it.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_client::protocol::{MemberStatus, NodeStatus};
use kv_client::{Client, NodeError, Problem};
use serde::Deserialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::login::mark_slow_logins;
use super::{Reachability, StatusResult, find_leader, most_up_to_date, responses};
use crate::options::{Global, MIN_GRACE};
use crate::pages;

/// How long a relaying node waits for an unresponsive peer before returning the statuses it has.
const PEER_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the status of the endpoints and of the members that they list, by whichever route is faster.
pub(crate) async fn fetch_statuses(client: &Client, global: &Global) -> Vec<StatusResult> {
    let mut survey = Survey::start(client, global);
    survey.gather(MIN_GRACE).await;
    let mut nodes = survey.finish();
    if find_leader(&nodes).is_none() {
        mark_slow_logins(global, &mut nodes).await;
    }
    nodes
}

/// Like [`fetch_statuses`], but waits the full `--timeout` for each running member to respond at its own client address. Used by
/// commands that report whether those addresses are reachable.
pub(crate) async fn fetch_statuses_directly(client: &Client, global: &Global) -> Vec<StatusResult> {
    let mut survey = Survey::start(client, global);
    survey.gather(global.grace()).await;
    while survey.awaits_running_member() && survey.receive().await {}
    let mut nodes = survey.finish();
    mark_slow_logins(global, &mut nodes).await;
    nodes
}

struct Survey<'a> {
    client: &'a Client,
    global: &'a Global,
    started_at: Instant,
    requests: JoinSet<StatusResult>,
    /// The addresses with a request in flight.
    pending: BTreeSet<String>,
    nodes: Vec<StatusResult>,
    /// Statuses that a reachable node collected from its peers on our behalf.
    relayed: Vec<NodeStatus>,
}

impl<'a> Survey<'a> {
    fn start(client: &'a Client, global: &'a Global) -> Self {
        let mut survey = Self {
            client,
            global,
            started_at: Instant::now(),
            requests: JoinSet::new(),
            pending: BTreeSet::new(),
            nodes: Vec::new(),
            relayed: Vec::new(),
        };
        for address in &global.endpoints {
            survey.request_status(address.clone());
        }
        survey
    }

    fn request_status(&mut self, address: String) {
        // A member that has not started has no client address.
        let is_new = !address.is_empty() && self.nodes.iter().all(|node| node.address != address);
        if is_new && self.pending.insert(address.clone()) {
            let client = self.client.clone();
            self.requests.spawn(async move {
                let status = client.status(&address).await;
                StatusResult::new(address, status, Reachability::Direct)
            });
        }
    }

    /// Waits for one status, and sends a status request to each new member listed in it. Returns false if no request is
    /// pending. Cancel-safe.
    async fn receive(&mut self) -> bool {
        let Some(joined) = self.requests.join_next().await else { return false };
        let node = joined.expect("status tasks neither panic nor are aborted");
        for member in node.status.iter().flat_map(|status| &status.members) {
            self.request_status(member.client_address.clone());
        }
        self.pending.remove(&node.address);
        self.nodes.push(node);
        true
    }

    async fn receive_all(&mut self) {
        while self.receive().await {}
    }

    /// Waits for the first member to respond, then waits as long again, plus `grace`, for the others. Any statuses
    /// still missing are requested through a reachable member.
    async fn gather(&mut self, grace: Duration) {
        while most_up_to_date(&self.nodes).is_none() && self.receive().await {}
        _ = timeout(self.started_at.elapsed() + grace, self.receive_all()).await;
        if self.unreached_members().iter().all(|member| self.status_of(member).is_some()) {
            return;
        }
        match relayed_statuses(self.global, &self.nodes).await {
            Some(relayed) => self.relayed = relayed,
            None => self.receive_all().await,
        }
        // Collect any results that arrived in the meantime.
        _ = timeout(Duration::ZERO, self.receive_all()).await;
    }

    /// The members that have not answered at their own client address.
    fn unreached_members(&self) -> Vec<MemberStatus> {
        let responded_at_address = |member: &MemberStatus| {
            let at_address = self.nodes.iter().filter(|node| node.address == member.client_address);
            at_address.flat_map(|node| &node.status).any(|status| status.node_id == member.node_id)
        };
        let mut members =
            most_up_to_date(&self.nodes).map(|status| status.members.clone()).unwrap_or_default();
        members.retain(|member| !member.client_address.is_empty() && !responded_at_address(member));
        members
    }

    fn status_of(&self, member: &MemberStatus) -> Option<NodeStatus> {
        responses(&self.nodes).chain(&self.relayed).find(|status| status.node_id == member.node_id).cloned()
    }

    fn awaits_running_member(&self) -> bool {
        self.unreached_members()
            .iter()
            .any(|member| self.pending.contains(&member.client_address) && self.status_of(member).is_some())
    }

    /// Returns the results. If a member did not respond at its client address, uses a status that was relayed or
    /// received at another address.
    fn finish(mut self) -> Vec<StatusResult> {
        let waited = Duration::from_secs(self.started_at.elapsed().as_secs());
        for address in std::mem::take(&mut self.pending) {
            let error = NodeError { address: address.clone(), problem: Problem::NoReply(waited) };
            self.nodes.push(StatusResult::new(address, Err(error), Reachability::Direct));
        }
        let unreached = self.unreached_members();
        // A member that responded only at an address other than its advertised one suggests a port-forward. In that
        // case, a timeout means that the address is unreachable from here, not that the member is slow.
        let is_forwarded = responses(&self.nodes)
            .any(|status| unreached.iter().any(|member| member.node_id == status.node_id));
        for member in unreached {
            let Some(status) = self.status_of(&member) else { continue };
            let address = member.client_address;
            let timed_out = self.nodes.iter().any(|node| node.address == address && has_timed_out(node));
            let reach = if self.client.withholds_password_from(&address) {
                Reachability::Withheld
            } else if timed_out && !is_forwarded {
                Reachability::TimedOut
            } else {
                Reachability::Unreachable
            };
            if !self.global.endpoints.contains(&address) {
                self.nodes.retain(|node| node.address != address || node.status.is_ok());
            }
            self.nodes.push(StatusResult::new(address, Ok(status), reach));
        }
        self.nodes
    }
}

pub(super) fn has_timed_out(node: &StatusResult) -> bool {
    node.status.as_ref().is_err_and(|error| {
        matches!(error.problem, Problem::ConnectTimeout(_) | Problem::NoReply(_) | Problem::Silent(_))
    })
}

/// Asks the most up-to-date member to collect its peers' statuses.
async fn relayed_statuses(global: &Global, nodes: &[StatusResult]) -> Option<Vec<NodeStatus>> {
    #[derive(Deserialize)]
    struct Page {
        members: Vec<Member>,
    }
    #[derive(Deserialize)]
    struct Member {
        status: Option<NodeStatus>,
    }

    let relay = most_up_to_date(nodes)?;
    let is_relay =
        |node: &&StatusResult| node.status.as_ref().is_ok_and(|status| status.node_id == relay.node_id);
    let address = &nodes.iter().find(is_relay)?.address;
    let page = timeout(
        global.timeout.saturating_add(PEER_STATUS_TIMEOUT),
        pages::json::<Page>(global, address, "/ui/cluster"),
    )
    .await
    .ok()?
    .ok()?;
    Some(page.members.into_iter().filter_map(|member| member.status).collect())
}
