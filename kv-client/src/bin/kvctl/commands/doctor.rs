//! `kvctl doctor`: samples all nodes for a few seconds, and prints each problem with its remedy.

mod checklist;
mod report;
mod rights;
#[cfg(test)]
mod tests;
mod usage;

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use clap::Args;
use kv_client::internal::escape::printable;
use kv_client::protocol::{Durations, HelloRefusal, MemberStatus, NodeStatus, Role, times};
use kv_client::{Client, Expect, NodeError, Problem};
use serde::Serialize;
use tokio::time::{Instant, sleep, sleep_until};

use super::snapshot::locked_out_users;
use super::upgrade;
use crate::diagnosis;
use crate::diagnosis::{
    Reachability, StatusResult, check_auth, credentials_remedy, fetch_statuses, fetch_statuses_directly,
};
use crate::exit::{self, Kind};
use crate::options::Global;
use report::Report;

/// An fsync that takes longer than this is reported as slow.
const SLOW_SYNC: Duration = Duration::from_millis(20);

/// The latency above which a write stage (queue, disk, quorum or apply) is reported as slow. For the quorum stage, the
/// network latency between voters is added to this threshold.
const SLOW_STAGE: Duration = Duration::from_millis(20);

/// A node is considered CPU-starved if its timers often fire late by more than this.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(20);

/// The most free space that a small store needs, for its log. A large disk can be 95% full and still have far more.
const MAX_HEADROOM_BYTES: u64 = 1 << 30;

/// The round trips that must fit into the election timeout: the pre-vote and the vote.
const ELECTION_ROUND_TRIPS: u32 = 2;

/// The election timeout to assume for a node that does not report its own.
const DEFAULT_ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// The largest tolerated difference between a node's clock and this machine's clock, in milliseconds.
const MAX_CLOCK_SKEW_MS: u64 = 1000;

/// The minimum sample count for a latency quantile. If a node records fewer samples during the measurement, the
/// quantile covers the node's whole uptime instead.
const MIN_SAMPLES: u64 = 10;

const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// The key for test writes. A test write must go through the log without changing any data. It is therefore a
/// conditional delete that runs only if this key does not exist.
const PROBE_KEY: &str = "kvctl doctor";

const CLUSTER_MISMATCH_REMEDY: &str = "Clients of these nodes see different data. Check that the addresses are correct. If they are, stop the \
     nodes that are in the wrong cluster, then add them to the intended cluster with empty data directories.";

#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    /// How long to measure. To generate writes, kvctl deletes a nonexistent key about 50 times a second
    #[arg(long, value_name = "SECONDS", default_value_t = 3)]
    seconds: u64,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct Finding {
    /// The name of the node, or `None` if the problem concerns the whole cluster.
    node: Option<String>,
    problem: String,
    remedy: String,
}

impl Finding {
    fn new(node: Option<&str>, problem: String, remedy: &str) -> Self {
        Self { node: node.map(str::to_owned), problem, remedy: remedy.to_owned() }
    }
}

/// The status of a node at the start and at the end of the measurement.
struct NodeSample {
    before: NodeStatus,
    after: NodeStatus,
    /// This machine's clock before and after the second status request, in milliseconds since 1970.
    local_clock_ms: Range<u64>,
}

/// Prints the problems of the cluster. The exit code is 1 if there are any.
pub(crate) async fn doctor(client: &Client, global: &Global, args: DoctorArgs) -> Result<u8> {
    let before = fetch_statuses(client, global).await;
    check_auth(&before)?;
    let slow_login = diagnosis::slow_login(&before);
    let access = rights::fetch(client, &before).await;
    let lacks_root = access.as_ref().is_some_and(rights::lacks_root);
    let mut is_denied = measure(client, Duration::from_secs(args.seconds), lacks_root).await;
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let requested_at = now();
    let after = fetch_statuses_directly(client, global).await;
    let local_clock_ms = requested_at..now();
    let remedy = diagnosis::remedy(&after);
    let has_leader = diagnosis::find_leader(&after).is_some();
    let mut findings = check_reachability(&after, &global.endpoints);
    let mut preface = Vec::new();
    if let Some(problem) = diagnosis::reachability_note(&after) {
        if reaches_other_member(&after, &global.endpoints) {
            let remedy = "Check the advertised client addresses, and the firewall.";
            findings.push(Finding::new(None, problem, remedy));
        } else {
            preface.push(format!("Note: {problem}"));
        }
    }
    let live_endpoint = after
        .iter()
        .find(|node| node.status.is_ok() && node.reachability != Reachability::Withheld)
        .map(|node| node.address.clone());
    let reported = reported_problems(&after);
    let notes = checklist::notes(access.as_ref(), global, &after);
    let nodes = pair_samples(before, after, &local_clock_ms);
    if !has_leader {
        let problem = if live_endpoint.is_some() { "The cluster has no leader" } else { "No node answers" };
        preface.push(format!("{problem}: {remedy}"));
    }
    // A trial upgrade is deliberate, so it is not reported as a problem.
    let finish = global.subcommand("upgrade finish");
    if let Some(notice) = upgrade::notice(nodes.iter().map(|node| &node.after), &finish) {
        preface.push(printable(&notice).into_owned());
    }
    findings.extend(reported);
    findings.extend(check_nodes(&nodes));
    match check_passwords(global, live_endpoint.filter(|_| !lacks_root)).await {
        Ok(finding) => findings.extend(finding),
        Err(error) => is_denied |= exit::is_denied(&error),
    }
    let leader = nodes.iter().find(|node| node.after.role == Role::Leader);
    if let Some(leader) = leader {
        let roles = client.role_usage().await.map_err(anyhow::Error::from);
        is_denied |= roles.as_ref().is_err_and(exit::is_denied);
        findings.extend(usage::findings(&roles.unwrap_or_default(), &leader.after.store));
    }
    let has_problem = !findings.is_empty() || leader.is_none();
    let healthy = !has_problem && !is_denied;
    let conclusion = match slow_login {
        _ if healthy => Some(format!("No problem found on {} nodes.", nodes.len())),
        _ if !has_leader => None,
        _ if lacks_root => Some(rights::NOT_CHECKED.to_owned()),
        _ if is_denied => Some(DENIED.to_owned()),
        Some(cause) => Some(format!("The measurement is incomplete: {cause}")),
        None => findings.is_empty().then(|| LEADER_WAS_SILENT.to_owned()),
    };
    Report { healthy, preface, problems: findings, notes, conclusion }.print(global)?;
    Ok(match (has_problem, is_denied) {
        (true, _) => Kind::Other.into(),
        (false, true) => Kind::NotPermitted.into(),
        (false, false) => 0,
    })
}

const DENIED: &str =
    "The measurement is incomplete: some checks were denied. Run it as a user with the root role.";

const LEADER_WAS_SILENT: &str =
    "The measurement is incomplete: the leader did not respond at its start. Run it again.";

/// Sends test writes for `duration`, and returns whether they are denied. Each further attempt would then only add a line
/// to the security log. Other errors are ignored, because the node statuses show why writes fail.
async fn measure(client: &Client, duration: Duration, mut is_denied: bool) -> bool {
    let until = Instant::now() + duration;
    while !is_denied && Instant::now() < until {
        let written = client.delete_if(PROBE_KEY, Expect::Absent).await;
        is_denied = written.is_err_and(|error| exit::is_denied(&error.into()));
        sleep(PROBE_INTERVAL).await;
    }
    sleep_until(until).await;
    is_denied
}

const NOT_READY_REMEDY: &str = "Look up this message in troubleshooting.md.";

/// Reports users whose passwords would stop working after a migration to etcd.
async fn check_passwords(global: &Global, endpoint: Option<String>) -> Result<Option<Finding>> {
    let Some(endpoint) = endpoint else { return Ok(None) };
    let users = locked_out_users(global, &endpoint).await?;
    Ok((!users.is_empty()).then(|| Finding {
        node: None,
        problem: format!("the passwords of these users would not work in etcd: {}", users.join(", ")),
        remedy: "etcd accepts only bcrypt hashes, which limit a password to 72 bytes. Set new passwords within that \
             limit with kvctl user passwd."
            .to_owned(),
    }))
}

/// The problems that the nodes report themselves.
fn reported_problems(statuses: &[StatusResult]) -> Vec<Finding> {
    let mut seen = BTreeSet::new();
    let mut findings = Vec::new();
    for node in statuses {
        let Some(status) = node.status.as_ref().ok().filter(|status| seen.insert(&status.node_id)) else {
            continue;
        };
        // `usage::findings` reports a full role, also on nodes of a release that does not.
        for problem in status.problems.iter().filter(|problem| problem.code != "role_full") {
            let remedy = format!("Follow the runbook at {}", printable(&problem.runbook));
            findings.push(Finding::new(Some(&status.name), problem.to_string(), &remedy));
        }
    }
    findings
}

/// It is normal to reach only the configured endpoints, for example through a port-forward. But if any other member is
/// directly reachable, all members should be.
fn reaches_other_member(statuses: &[StatusResult], endpoints: &[String]) -> bool {
    let is_direct = |node: &StatusResult| node.status.is_ok() && node.reachability == Reachability::Direct;
    statuses.iter().any(|node| is_direct(node) && !endpoints.contains(&node.address))
}

fn check_reachability(statuses: &[StatusResult], endpoints: &[String]) -> Vec<Finding> {
    let has_indirect_nodes = statuses.iter().any(|node| node.reachability != Reachability::Direct);
    let failed = statuses.iter().filter_map(|node| Some((node, node.status.as_ref().err()?)));
    let members = diagnosis::most_up_to_date(statuses).map_or(&[][..], |status| &status.members);
    let listed = Vec::from_iter(
        members.iter().map(|member| member.client_address.as_str()).filter(|address| !address.is_empty()),
    );
    let unlisted_remedy = format!(
        "If this node was replaced or removed, leave it stopped, and update --endpoints, KV_ENDPOINTS or the context \
         file: the members are at {}. If the address leads to a member, start that member, or check the network.",
        printable(&listed.join(","))
    );
    let finding = |(node, error): (&StatusResult, &NodeError)| {
        let address = &node.address;
        let is_unlisted = !listed.is_empty() && !listed.contains(&address.as_str());
        let (problem, remedy) = match &error.problem {
            // If some members are not directly reachable, as behind a port-forward, a member's advertised address may
            // lead to an unrelated node. Then only a mismatch at an explicit endpoint is reported.
            Problem::WrongCluster { found, expected }
                if !has_indirect_nodes || endpoints.contains(address) =>
            {
                (
                    format!(
                        "belongs to cluster {found:032x}, but other nodes belong to cluster {expected:032x}"
                    ),
                    CLUSTER_MISMATCH_REMEDY,
                )
            }
            Problem::HelloRefused(HelloRefusal::NotReady { reason, .. }) => {
                (reason.clone(), NOT_READY_REMEDY)
            }
            _ if node.is_login_slow => ("the login timed out".to_owned(), diagnosis::SLOW_LOGIN_REMEDY),
            other if is_unlisted && credentials_remedy(error).is_none() => {
                (format!("is not the address of a member, and does not answer: {other}"), &*unlisted_remedy)
            }
            other => (
                format!("does not answer: {other}"),
                credentials_remedy(error)
                    .unwrap_or("Start the node if it is down; its log shows why it stopped. Otherwise, check the network."),
            ),
        };
        Finding::new(Some(address), problem, remedy)
    };
    failed.map(finding).collect()
}

/// Pairs each node's status before and after the measurement. Skips nodes that did not answer both times.
fn pair_samples(
    before: Vec<StatusResult>,
    after: Vec<StatusResult>,
    local_clock_ms: &Range<u64>,
) -> Vec<NodeSample> {
    let mut seen = BTreeSet::new();
    let mut before: Vec<_> = before.into_iter().filter_map(|node| node.status.ok()).collect();
    let after = after.into_iter().filter_map(|node| node.status.ok());
    let pair = |after: NodeStatus| {
        let at = before.iter().position(|before| before.node_id == after.node_id)?;
        Some(NodeSample { before: before.swap_remove(at), after, local_clock_ms: local_clock_ms.clone() })
    };
    after.filter(|status| seen.insert(status.node_id.clone())).filter_map(pair).collect()
}

impl NodeSample {
    /// Returns a latency quantile over the measurement period, or since the node started if there are too few samples.
    fn quantile(&self, name: &str, quantile: f64) -> Duration {
        let empty = Durations::default();
        let histogram = |status: &NodeStatus| status.durations.get(name).unwrap_or(&empty).clone();
        let all = histogram(&self.after);
        let recent = all.since(&histogram(&self.before));
        let chosen = if recent.count() < MIN_SAMPLES { all } else { recent };
        chosen.quantile(quantile).unwrap_or_default()
    }

    fn is_starved(&self) -> bool {
        self.quantile(times::DELAY, 0.9) > MAX_TIMER_DELAY
    }

    fn finding(&self, problem: String, remedy: &'static str) -> Finding {
        Finding::new(Some(&self.after.name), problem, remedy)
    }
}

/// Returns the findings for all nodes that responded.
fn check_nodes(nodes: &[NodeSample]) -> Vec<Finding> {
    let mut findings: Vec<_> = nodes.iter().flat_map(node_findings).collect();
    findings.extend(check_config_drift(nodes));
    if let Some(leader) = nodes.iter().find(|node| node.after.role == Role::Leader) {
        findings
            .extend(leader.after.members.iter().filter_map(|member| check_connection(leader, member, nodes)));
        findings
            .extend(leader.after.members.iter().filter_map(|member| check_progress(leader, member, nodes)));
        findings.extend(check_write_stages(leader));
    }
    findings
}

/// Reports a member that lagged behind the leader throughout the measurement without making progress.
fn check_progress(leader: &NodeSample, member: &MemberStatus, nodes: &[NodeSample]) -> Option<Finding> {
    let before = leader.before.members.iter().find(|before| before.node_id == member.node_id)?;
    let (match_index, commit_index) = (member.match_index?, leader.after.log.commit_index);
    // Skip unreachable nodes, which are reported separately, but include members that never started (no address).
    let should_check =
        member.client_address.is_empty() || nodes.iter().any(|node| node.after.node_id == member.node_id);
    (should_check && before.match_index == Some(match_index) && match_index < commit_index.min(leader.before.log.commit_index + 1)).then(|| Finding {
        node: Some(member.name.clone()),
        problem: format!(
            "is not making progress: it is stuck at log index {match_index}, while the leader {} has committed up to \
             index {commit_index}",
            leader.after.name
        ),
        remedy: "Check that the node is running and that its disk works. Check that the node and the leader can \
             reach each other's peer addresses, even with large packets (MTU). If the node is receiving a large \
             snapshot, wait.".to_owned(),
    })
}

/// Reports the leader's slowest write stage, if it exceeds its threshold.
fn check_write_stages(leader: &NodeSample) -> Option<Finding> {
    let stages = [
        (times::QUEUE, "Give the leader more CPU time."),
        (times::DISK, "Use a faster disk on the leader."),
        (times::QUORUM, "Check the network, and the disks of the other voters."),
        (times::APPLY, "Check the leader's disk, and whether clients are deleting large ranges."),
    ];
    let measured = stages.map(|(stage, remedy)| (leader.quantile(stage, 0.5), stage, remedy));
    // Double the round-trip time, because histogram buckets can overstate a quantile by up to a factor of two.
    let network_latency = 2 * quorum_round_trip(&leader.after).min(allowed_round_trip(&leader.after));
    let limit = |stage: &str| if stage == times::QUORUM { SLOW_STAGE + network_latency } else { SLOW_STAGE };
    let (time, stage, remedy) = measured.into_iter().filter(|(time, stage, _)| *time > limit(stage)).max()?;
    let problem = format!("writes are slow: half of them spend {time:.0?} or more in the {stage:?} stage");
    Some(Finding::new(None, problem, remedy))
}

/// The round-trip time to the farthest voter that the leader needs for a quorum.
fn quorum_round_trip(leader: &NodeStatus) -> Duration {
    let peers = || leader.members.iter().filter(|member| member.voter && member.node_id != leader.node_id);
    let mut micros: Vec<_> = peers().filter_map(|member| member.round_trip_micros).collect();
    micros.sort_unstable();
    micros.truncate(peers().count().div_ceil(2));
    Duration::from_micros(micros.pop().unwrap_or(0))
}

/// The longest round-trip time between members that the election timeout allows.
fn allowed_round_trip(leader: &NodeStatus) -> Duration {
    let setting = leader.shared_settings.get("election-timeout");
    let election = setting.and_then(|time| humantime::parse_duration(time).ok());
    (election.unwrap_or(DEFAULT_ELECTION_TIMEOUT) / ELECTION_ROUND_TRIPS).max(MAX_TIMER_DELAY)
}

/// Returns the problems that are evident from this node's status alone.
fn node_findings(node: &NodeSample) -> Vec<Finding> {
    let NodeStatus { disk, store, clock_ms, .. } = &node.after;
    let mut findings = Vec::new();
    let mut report_if = |is_wrong, problem: String, remedy| {
        if is_wrong {
            findings.push(node.finding(problem, remedy));
        }
    };
    let sync = node.quantile(times::SYNC, 0.5);
    let problem = format!("the disk is slow: half of the fsyncs take {sync:.0?} or more");
    report_if(
        sync > SLOW_SYNC && !node.is_starved(),
        problem,
        "Use a faster disk, or move other workloads off this disk.",
    );
    let delay = node.quantile(times::DELAY, 0.9);
    let problem = format!("the process gets too little CPU time: its tasks often run {delay:.0?} late");
    report_if(
        node.is_starved(),
        problem,
        "Give the node more CPU time, or move other workloads off its machine.",
    );
    let needed = (2 * store.bytes).max((disk.size_bytes / 20).min(MAX_HEADROOM_BYTES));
    let problem = format!("the disk has only {} MB free", disk.free_bytes >> 20);
    report_if(disk.size_bytes > 0 && disk.free_bytes < needed, problem, "Add disk space, or delete keys.");
    let problem =
        "the cluster refuses writes: disk space or memory has run out, or the store has reached its quota"
            .to_owned();
    report_if(
        store.lacks_room,
        problem,
        "Delete keys, add disk space or memory, or start all nodes with a larger --quota.",
    );
    let problem = format!(
        "the store uses {} MB of the {} MB that its quota and memory allow",
        store.quota_used >> 20,
        store.quota >> 20
    );
    report_if(
        store.quota > 0 && store.quota_used > store.quota / 10 * 8,
        problem,
        "Delete keys, or give all nodes more memory or a larger --quota.",
    );
    let Range { start, end } = node.local_clock_ms;
    let difference = start.saturating_sub(*clock_ms).max(clock_ms.saturating_sub(end));
    let problem = format!("its clock differs from this machine's by {difference} ms");
    let is_wrong = *clock_ms > 0 && difference > MAX_CLOCK_SKEW_MS;
    report_if(is_wrong, problem, "Synchronise the clocks, for example with chrony.");
    findings
}

/// Returns the settings and versions that differ between the nodes.
fn check_config_drift(nodes: &[NodeSample]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let names: BTreeSet<_> = nodes.iter().flat_map(|node| node.after.shared_settings.keys()).collect();
    for name in names {
        let value = |status: &NodeStatus| status.shared_settings.get(name).cloned();
        if let Some(values) = describe_mismatch(nodes, value) {
            let problem = format!("--{name} differs: {values}");
            let remedy = match name.as_str() {
                upgrade::SETTING => {
                    "Set this option on all nodes. The upgrade becomes final once no member has it set."
                }
                "token-ttl" => {
                    "Do a rolling restart with the same value on every node (etcd's --auth-token-ttl)."
                }
                "memory-limit" => {
                    "Give all nodes the same memory. The store is limited to what fits on a quorum of nodes."
                }
                _ => "Do a rolling restart with the same value on every node.",
            };
            findings.push(Finding::new(None, problem, remedy));
        }
    }
    if let Some(ids) = describe_mismatch(nodes, |status| status.cluster_id.clone()) {
        let problem = format!("the nodes belong to different clusters: {ids}");
        findings.push(Finding::new(None, problem, CLUSTER_MISMATCH_REMEDY));
    }
    if let Some(versions) = describe_mismatch(nodes, |status| Some(status.program_version.clone())) {
        let problem = format!("the nodes run different versions: {versions}");
        let remedy = "Finish the upgrade or rollback.";
        findings.push(Finding::new(None, problem, remedy));
    }
    findings
}

/// Returns a string such as "500ms on n1, 1s on n2" if `value` differs between the nodes.
fn describe_mismatch(nodes: &[NodeSample], value: impl Fn(&NodeStatus) -> Option<String>) -> Option<String> {
    let values = nodes.iter().filter_map(|node| Some((&node.after.name, value(&node.after)?)));
    let values: Vec<_> = values.collect();
    let is_equal = values.windows(2).all(|pair| pair[0].1 == pair[1].1);
    let list = values.iter().map(|(name, value)| format!("{value} on {name}"));
    (!is_equal).then(|| list.collect::<Vec<_>>().join(", "))
}

/// Checks the connection from the leader to a member. A slow round trip is not reported if either node is CPU-starved,
/// because that delays responses even on a fast network.
fn check_connection(leader: &NodeSample, member: &MemberStatus, nodes: &[NodeSample]) -> Option<Finding> {
    if member.lost_acknowledged {
        let problem = "the node is missing acknowledged entries: its disk lost data, or its data directory is an old copy";
        let remedy = "The leader will resend the entries. Check the disk, and replace it if this recurs.";
        return Some(Finding::new(Some(&member.name), problem.to_owned(), remedy));
    }
    let other = nodes.iter().find(|node| node.after.node_id == member.node_id);
    if leader.is_starved() || other.is_some_and(NodeSample::is_starved) {
        return None;
    }
    let round_trip = Duration::from_micros(member.round_trip_micros?);
    (round_trip > allowed_round_trip(&leader.after)).then(|| Finding {
        node: Some(member.name.clone()),
        problem: format!(
            "the network between {} and {} is slow: a round trip takes {round_trip:.0?}",
            leader.after.name, member.name
        ),
        remedy:
            "Check the network. If the nodes are far apart, use a longer --election-timeout on all nodes."
                .to_owned(),
    })
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(node) = &self.node {
            write!(f, "{}: ", printable(node))?;
        }
        write!(f, "{}\n  {}", printable(&self.problem), self.remedy)
    }
}
