//! Keeps a restored node from serving beside another cluster. Before it serves for the first time, the node looks for
//! *rivals*: listed peers with other data, and clusters that dial it because they expect another node in its place.
//!
//! Invariant (one side sees the other): the node announces the restore in its greetings before it looks at its peers, and
//! then finds no rival for [`LONE_FOUNDER_WAIT`]. An old member looks at its peers first, and responds right afterwards.
//! So if they reach each other, either the member sees the restore, or this node sees the member.
//!
//! Invariant (a refusal lasts): otherwise an automatic restart would eventually find the working cluster unreachable, and
//! its members would then yield to this node.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use kv_client::protocol::NodeStatus;
use raft_core::fs::Fs;
use raft_core::types::ClusterId;
use raft_net::connector::{Connector, Listener};
use raft_net::handshake::Hello;
use raft_net::{Dialer, Local, answer_greetings};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::StartError;
use crate::config::Config;
use crate::node::bootstrap::{
    GREETING_INTERVAL, GREETING_TIMEOUT, Introduction, LONE_FOUNDER_WAIT, Origin, Reason, WaitLogger,
    WaitReasonSender, runs_etcd,
};
use crate::node::data_dir::{DataDirectory, FlagMarker};
use crate::node::remedies::RemedyTexts;
use crate::service::query_status;

/// Bounds the work that strangers at the peer port can cause.
const MAX_CALLERS: usize = 16;

/// What a rival means for the restored node.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// The rival will either yield or find a leader.
    Wait(Reason),
    /// The text describes the rival.
    Yield(String),
}

/// Fails if the restored node has yielded at an earlier start, and still has the restored data.
pub(super) fn check_refusal(
    directory: &DataDirectory<impl Fs>,
    remedies: &RemedyTexts,
) -> Result<(), StartError> {
    if directory.has_marker(FlagMarker::RestoreRefused)?
        && DataDirectory::identify(directory.fs(), directory.path())?.is_some()
    {
        return Err(refusal(
            directory,
            remedies,
            "at an earlier start it found another cluster in its place",
        ));
    }
    Ok(())
}

/// Returns when the node may serve, which is at once unless it was restored and has never served. `local` must
/// announce the restore.
pub(super) async fn await_turn(
    directory: &DataDirectory<impl Fs>,
    local: &Local,
    (connector, listener): (&dyn Connector, &mut dyn Listener),
    config: &Config,
    wait_reason: &WaitReasonSender,
) -> Result<(), StartError> {
    let remedies = config.membership.remedies();
    let is_pending = directory.has_marker(FlagMarker::RestorePending)?;
    let Some(cluster_id) = local.cluster_id.filter(|_| is_pending) else { return Ok(()) };
    let local = &Local { cluster_id: None, ..local.clone() };
    let (sender, callers) = watch::channel(BTreeSet::new());
    let note_caller = move |Hello { body, .. }: &Hello| {
        if body.cluster_id.is_some() && sender.borrow().len() < MAX_CALLERS {
            sender.send_modify(|callers| _ = callers.insert(body.peer_address.clone()));
        }
    };
    let logger = WaitLogger::new(wait_reason, remedies, Origin::Flags);
    // A leader that has lost its quorum steps down within two election timeouts.
    let proof_time = 2 * config.raft.election_timeout + GREETING_INTERVAL;
    let rival = tokio::select! {
        biased;
        rival = find_rival(connector, local, cluster_id, &callers, proof_time, logger) => rival,
        never = answer_greetings(listener, local, note_caller) => never,
    };
    if let Some(rival) = rival {
        // Enforces invariant `a refusal lasts`.
        directory.set_marker(FlagMarker::RestoreRefused, true)?;
        return Err(refusal(directory, remedies, &rival));
    }
    directory.set_marker(FlagMarker::RestoreServed, true)?;
    Ok(directory.set_marker(FlagMarker::RestorePending, false)?)
}

/// Returns the rival that this node must yield to, once that has been so for `proof_time`. Returns `None` once there has
/// been no rival for long enough.
async fn find_rival(
    connector: &dyn Connector,
    local: &Local,
    cluster_id: ClusterId,
    callers: &watch::Receiver<BTreeSet<String>>,
    proof_time: Duration,
    mut logger: WaitLogger<'_>,
) -> Option<String> {
    let introduction = &Introduction::from_local(local);
    let mut clear_since = Instant::now();
    let mut outranked_since = None;
    loop {
        // Enforces invariant `one side sees the other`.
        let is_last_round = clear_since.elapsed() >= LONE_FOUNDER_WAIT;
        let mut addresses = callers.borrow().clone();
        addresses.extend(introduction.others().cloned());
        let verdicts = addresses.iter().map(|address| async move {
            let dialer = || Dialer::new(connector, local, GREETING_TIMEOUT);
            let peer = match dialer().greet(address).await {
                Ok(greeting) => Introduction::from_hello(&greeting.hello),
                Err(error) => {
                    let wait = Verdict::Wait(Reason::RivalRunsEtcd { address: address.clone() });
                    return runs_etcd(connector, address, &error).await.then_some(wait);
                }
            };
            let status = match dialer().open_stream(address).await {
                Ok(stream) => query_status(stream).await,
                Err(_) => None,
            };
            judge(introduction, cluster_id, address, &peer, status.as_ref().map(|it| &it.status))
        });
        let mut wait = None;
        let mut rival = None;
        for verdict in join_all(verdicts).await.into_iter().flatten() {
            match verdict {
                Verdict::Yield(text) => rival = Some(text),
                Verdict::Wait(reason) => wait = Some(reason),
            }
        }
        outranked_since = rival.as_ref().map(|_| outranked_since.unwrap_or_else(Instant::now));
        if outranked_since.is_some_and(|since| since.elapsed() >= proof_time) {
            return rival;
        }
        if rival.is_some() || wait.is_some() {
            clear_since = Instant::now();
        } else if is_last_round {
            return None;
        }
        if let Some(reason) = wait {
            logger.log(reason);
        }
        sleep(GREETING_INTERVAL).await;
    }
}

/// Returns `None` if the peer at `address` is no rival, for example because it is not listed and merely dials an outdated
/// address.
fn judge(
    local: &Introduction,
    local_cluster: ClusterId,
    address: &str,
    peer: &Introduction,
    status: Option<&NodeStatus>,
) -> Option<Verdict> {
    let cluster_id = peer.cluster_id.or(peer.restored_cluster()).filter(|id| *id != local_cluster)?;
    let lists_local = peer.join.contains(&local.peer_address);
    let is_listed = local.join.iter().any(|listed| listed == address);
    let label = peer.label();
    let wait = Verdict::Wait(Reason::Rival { peer: label.clone(), address: address.to_owned() });
    if peer.cluster_id.is_none() {
        // Of two restored nodes that list each other, the one whose address sorts first serves.
        let goes_first = lists_local && local.peer_address < peer.peer_address;
        let yields =
            Verdict::Yield(format!("{label} at {address} was restored too, as cluster {cluster_id}"));
        return is_listed.then_some(if goes_first { wait } else { yields });
    }
    let Some(status) = status else { return is_listed.then_some(wait) };
    let namesake =
        status.members.iter().find(|member| member.name == local.name && member.node_id != status.node_id);
    if status.leader_id.is_some() {
        let yields = Verdict::Yield(format!(
            "{label} at {address} belongs to cluster {cluster_id}, which has a leader"
        ));
        return (is_listed || namesake.is_some()).then_some(yields);
    }
    let is_displaced =
        namesake.is_some_and(|member| member.voter && member.peer_address == local.peer_address);
    (is_listed || is_displaced).then_some(wait)
}

fn refusal(directory: &DataDirectory<impl Fs>, remedies: &RemedyTexts, rival: &str) -> StartError {
    let reason = format!(
        "this node was restored from a backup, but {rival}, so it must not serve as a second cluster. To join the other \
         cluster, {}. To go back to the backup instead, stop all other members, move the data of every node aside, and restore \
         again, since a continuous backup has newer writes by now. For a drill, use other addresses, and list only this node in {}",
        remedies.join_instead, remedies.list_setting
    );
    StartError::Superseded { dir: directory.path().to_owned(), reason }
}

#[cfg(test)]
mod tests {
    use kv_client::protocol::MemberStatus;
    use raft_core::types::NodeId;

    use super::*;
    use crate::node::bootstrap::Statement;

    const RESTORED: ClusterId = ClusterId(1);
    const OTHER: ClusterId = ClusterId(2);

    fn node(number: u64, listed: &[u64]) -> Introduction {
        Introduction {
            id: NodeId::new(number).unwrap(),
            newest_version: 1,
            name: format!("n{number}"),
            peer_address: format!("host{number}:1"),
            client_address: String::new(),
            join: listed.iter().map(|number| format!("host{number}:1")).collect(),
            statements: Vec::new(),
            cluster_id: None,
        }
    }

    fn member(number: u64, listed: &[u64]) -> Introduction {
        Introduction { cluster_id: Some(OTHER), ..node(number, listed) }
    }

    fn restored(number: u64, listed: &[u64]) -> Introduction {
        Introduction { statements: vec![Statement::Restore(OTHER)], ..node(number, listed) }
    }

    fn status(voters: &[u64], has_leader: bool) -> NodeStatus {
        let voter = |number: &u64| MemberStatus {
            node_id: number.to_string(),
            name: format!("n{number}"),
            peer_address: format!("host{number}:1"),
            voter: true,
            ..MemberStatus::default()
        };
        let members = voters.iter().map(voter).collect();
        NodeStatus { members, leader_id: has_leader.then(String::new), ..NodeStatus::default() }
    }

    /// What the restored node n2 does.
    fn outcome(listed: &[u64], peer: &Introduction, status: Option<NodeStatus>) -> &'static str {
        match judge(&node(2, listed), RESTORED, &peer.peer_address, peer, status.as_ref()) {
            None => "serves",
            Some(Verdict::Wait(_)) => "waits",
            Some(Verdict::Yield(_)) => "yields",
        }
    }

    #[test]
    fn a_restored_node_yields_to_a_working_cluster_that_expects_a_node_in_its_place() {
        let all = &[1, 2, 3];
        assert_eq!(outcome(all, &member(1, all), Some(status(all, true))), "yields");
        assert_eq!(outcome(&[2], &member(1, &[1]), Some(status(all, true))), "yields");
        assert_eq!(outcome(all, &member(1, all), Some(status(all, false))), "waits");
        assert_eq!(outcome(&[2], &member(1, &[1]), Some(status(all, false))), "waits");
        assert_eq!(outcome(all, &member(1, all), None), "waits");
        // The node replaces a lost machine, so the old members do not know it.
        assert_eq!(outcome(all, &member(1, &[1, 3, 8]), Some(status(&[1, 3, 8], true))), "yields");
    }

    #[test]
    fn of_two_restored_nodes_exactly_one_goes_on() {
        let all = &[1, 2, 3];
        assert_eq!(outcome(all, &restored(1, all), None), "yields");
        assert_eq!(outcome(all, &restored(3, all), None), "waits");
        assert_eq!(outcome(all, &restored(3, &[3]), None), "yields");
        assert_eq!(outcome(&[2], &restored(3, all), None), "serves");
    }

    #[test]
    fn strangers_drills_empty_nodes_and_its_own_members_do_not_stop_a_restored_node() {
        let all = &[1, 2, 3];
        assert_eq!(outcome(&[2], &member(1, &[1, 8]), Some(status(&[1, 8], true))), "serves");
        assert_eq!(outcome(all, &member(9, all), Some(status(&[9], true))), "serves");
        assert_eq!(outcome(all, &node(1, all), None), "serves");
        let own = Introduction { cluster_id: Some(RESTORED), ..node(1, all) };
        assert_eq!(outcome(all, &own, Some(status(all, true))), "serves");
    }
}
