//! `kvctl status`: compares the status of all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use anyhow::Result;
use kv_client::internal::escape::printable;
use kv_client::protocol::{NodeStatus, Role, StateHash};
use kv_client::{Client, NodeError, Problem};
use serde::Serialize;
use serde_json::{Value, json};

use super::upgrade::{self, Trial};
use crate::diagnosis::{self, StatusResult, check_auth, fetch_statuses_directly, is_denial};
use crate::exit::Kind;
use crate::format::{self, Format};
use crate::options::Global;
use crate::output;

/// The number of hash digits that the table shows.
const HASH_DIGITS: usize = 8;

/// One node's row in the output.
#[derive(Debug)]
struct Row {
    name: Option<String>,
    client_address: String,
    status: Result<NodeStatus, NodeError>,
}

/// A divergence between nodes: their state hashes differ after the same log entry.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Mismatch {
    index: u64,
    /// For each state hash, the names of the nodes that report it.
    hashes: BTreeMap<String, BTreeSet<String>>,
}

/// Prints the status of the endpoints and every member they list. Exits with 0 if there is a leader, the state hashes
/// match and all nodes belong to one cluster, even if some nodes are down.
pub(crate) async fn status(client: &Client, global: &Global) -> Result<u8> {
    let statuses = fetch_statuses_directly(client, global).await;
    check_auth(&statuses)?;
    let remedy = diagnosis::remedy(&statuses);
    let has_leader = diagnosis::find_leader(&statuses).is_some();
    let out_of_reach = diagnosis::reachability_note(&statuses);
    let rows = rows(statuses, &global.endpoints);
    let mismatches = mismatches(rows.iter().flat_map(|row| &row.status));
    let mut out = io::stdout().lock();
    match global.output {
        Some(Format::Json) => output::json(&mut out, &to_json(&rows, &mismatches))?,
        _ => print_table(&mut out, global, &rows)?,
    }
    for Mismatch { index, hashes } in &mismatches {
        say!("ALARM: states differ at index {index}:");
        for (hash, names) in hashes {
            say!("  {hash} on {}", names.iter().map(|name| printable(name)).collect::<Vec<_>>().join(", "));
        }
    }
    if !mismatches.is_empty() {
        say!(
            "hint: before you trust any node, export each node's data with --consistency serializable and \
             compare the exports"
        );
        return Ok(Kind::Corrupt.into());
    }
    if let Some(note) = &out_of_reach {
        say!("note: {note}");
    }
    if has_leader {
        // If some members are not directly reachable, as behind a port-forward, a member's advertised address may lead
        // to an unrelated node. In that case, check the cluster id only at the configured endpoints.
        let should_check =
            |row: &&Row| out_of_reach.is_none() || global.endpoints.contains(&row.client_address);
        return Ok(check_same_cluster(rows.iter().filter(should_check)));
    }
    let error = if rows.iter().any(|row| row.status.is_ok()) {
        "no leader: writes and linearizable reads wait until a majority of the voters can reach each other"
    } else {
        "no node answers"
    };
    say!("error: {error}\nhint: {remedy}");
    Ok(Kind::Unavailable.into())
}

/// Returns the exit code for a cluster with a leader. The code is 0 only if all nodes belong to the
/// same cluster, which a node that denies the request has not shown.
fn check_same_cluster<'a>(rows: impl Iterator<Item = &'a Row> + Clone) -> u8 {
    let foreign_nodes: Vec<_> = rows.clone().filter(|row| row.is_in_other_cluster()).map(Row::name).collect();
    if !foreign_nodes.is_empty() {
        say!("error: these nodes belong to another cluster: {}", printable(&foreign_nodes.join(", ")));
        return Kind::Other.into();
    }
    let denied: Vec<_> =
        rows.filter(|row| row.status.as_ref().is_err_and(is_denial)).map(Row::name).collect();
    if !denied.is_empty() {
        say!(
            "error: these nodes deny the login, so they were not checked: {}",
            printable(&denied.join(", "))
        );
        return Kind::NotPermitted.into();
    }
    0
}

/// Creates one row for each node, sorted by name. A node with several addresses gets one row. Nodes
/// without a known name come last.
fn rows(statuses: Vec<StatusResult>, endpoints: &[String]) -> Vec<Row> {
    let responses = statuses.iter().flat_map(|node| &node.status);
    let responding: BTreeSet<_> = responses.map(|status| status.client_address.clone()).collect();
    let mut names = BTreeMap::new();
    for member in statuses.iter().flat_map(|node| &node.status).flat_map(|status| &status.members) {
        names.insert(member.client_address.clone(), member.name.clone());
    }
    let mut ids = BTreeSet::new();
    let mut rows = Vec::new();
    for StatusResult { address, status, .. } in statuses {
        let (name, client_address) = match &status {
            Ok(status) if !status.node_id.is_empty() && !ids.insert(status.node_id.clone()) => continue,
            Ok(status) if status.client_address.is_empty() => (Some(status.name.clone()), address),
            Ok(status) => (Some(status.name.clone()), status.client_address.clone()),
            // The node has responded at another address.
            Err(_) if responding.contains(&address) && !endpoints.contains(&address) => continue,
            Err(_) => (names.get(&address).cloned(), address),
        };
        rows.push(Row { name, client_address, status });
    }
    rows.sort_by_cached_key(|row| (row.name.is_none(), row.name.clone(), row.client_address.clone()));
    rows
}

/// Finds the log indexes at which the state hashes of the nodes differ.
fn mismatches<'a>(statuses: impl Iterator<Item = &'a NodeStatus>) -> Vec<Mismatch> {
    let mut by_index: BTreeMap<u64, BTreeMap<String, BTreeSet<String>>> = BTreeMap::new();
    for status in statuses {
        let current = std::iter::once(&status.store.state_hash);
        for StateHash { index, hash } in status.store.checkpoints.iter().chain(current) {
            if !hash.is_empty() {
                let names = by_index.entry(*index).or_default().entry(hash.clone()).or_default();
                names.insert(status.name.clone());
            }
        }
    }
    by_index.retain(|_, hashes| hashes.len() > 1);
    by_index.into_iter().map(|(index, hashes)| Mismatch { index, hashes }).collect()
}

/// Builds the output for `-o json`. Each node's object repeats a few nested fields, such as
/// `commit_index`, at its top level.
fn to_json(rows: &[Row], mismatches: &[Mismatch]) -> Value {
    let cluster_id = rows.iter().find_map(|row| row.status.as_ref().ok()?.cluster_id.clone());
    json!({
        "cluster_id": cluster_id,
        "nodes": rows.iter().map(node_to_json).collect::<Vec<_>>(),
        "hash_mismatches": mismatches,
        "upgrade_trial": Trial::detect(rows.iter().flat_map(|row| &row.status)),
    })
}

fn node_to_json(row: &Row) -> Value {
    let status = match &row.status {
        Ok(status) => status,
        Err(error) => {
            return json!({
                "name": row.name,
                "client_address": row.client_address,
                "reachable": false,
                "error": error.problem.to_string(),
            });
        }
    };
    let mut document = json!(status);
    document["reachable"] = true.into();
    document["client_address"] = row.client_address.as_str().into();
    let log = &status.log;
    let flat = [
        ("commit_index", log.commit_index),
        ("applied_index", log.applied_index),
        ("last_index", log.last_index),
        ("snapshot_index", log.snapshot_index),
    ];
    for (name, number) in flat {
        document[name] = number.into();
    }
    document["state_hash"] = status.store.state_hash.hash.as_str().into();
    document["log"]["entries"] = log.entries_written.into();
    document
}

const HEADER: [&str; 11] =
    ["NODE", "ROLE", "CLIENT", "PEER", "TERM", "COMMIT", "APPLIED", "LAST", "REVISION", "KEYS", "HASH"];

fn print_table(out: &mut impl Write, global: &Global, rows: &[Row]) -> Result<()> {
    writeln!(out, "{}", format::table(HEADER, rows.iter().map(cells)))?;
    for row in rows {
        let remarks = match &row.status {
            Ok(status) => {
                status.problems.iter().map(|problem| format!("{}: {problem}", row.name())).collect()
            }
            Err(error) if row.is_in_other_cluster() => vec![format!("{}: {}", row.name(), error.problem)],
            Err(error) => vec![format!("{} does not answer: {}", row.name(), error.problem)],
        };
        for remark in remarks {
            writeln!(out, "{}", printable(&remark))?;
        }
    }
    let finish = global.subcommand("upgrade finish");
    if let Some(notice) = upgrade::notice(rows.iter().flat_map(|row| &row.status), &finish) {
        writeln!(out, "{}", printable(&notice))?;
    }
    Ok(())
}

fn cells(row: &Row) -> [String; 11] {
    let Ok(status) = &row.status else {
        let mut cells = HEADER.map(|_| "-".to_owned());
        cells[0] = row.name().to_owned();
        cells[1] = if row.is_in_other_cluster() { "other cluster" } else { "unreachable" }.to_owned();
        cells[2].clone_from(&row.client_address);
        return cells;
    };
    let (log, store) = (&status.log, &status.store);
    let StateHash { index, hash } = &store.state_hash;
    [
        row.name().to_owned(),
        role(status).to_owned(),
        row.client_address.clone(),
        status.peer_address.clone(),
        status.term.to_string(),
        log.commit_index.to_string(),
        log.applied_index.to_string(),
        log.last_index.to_string(),
        store.revision.to_string(),
        store.keys.to_string(),
        format!("{}@{index}", hash.get(..HASH_DIGITS).unwrap_or(hash)),
    ]
}

fn role(status: &NodeStatus) -> &'static str {
    let local_member = status.members.iter().find(|member| member.node_id == status.node_id);
    match status.role {
        Role::Follower if status.members.is_empty() => "waiting",
        Role::Follower if local_member.is_none() => "not a member",
        Role::Follower if local_member.is_some_and(|local_member| !local_member.voter) => "learner",
        Role::Follower => "follower",
        Role::PreCandidate => "pre-candidate",
        Role::Candidate => "candidate",
        Role::Leader => "LEADER",
        Role::Unknown => "unknown",
    }
}

impl Row {
    /// Whether the node belongs to a different cluster from the first node that answered.
    const fn is_in_other_cluster(&self) -> bool {
        matches!(&self.status, Err(NodeError { problem: Problem::WrongCluster { .. }, .. }))
    }

    /// The name of the node, or its address if the name is unknown.
    fn name(&self) -> &str {
        self.name.as_deref().unwrap_or(&self.client_address)
    }
}
