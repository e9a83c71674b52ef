//! `kvctl upgrade finish`, and notices about trial upgrades. During a trial, nodes run the new binary but keep the
//! old cluster version, so that they can still roll back.

use std::collections::BTreeSet;
use std::io;

use anyhow::Result;
use clap::Subcommand;
use kv_client::Client;
use kv_client::protocol::{MemberChange, MemberStatus, NodeStatus};
use serde::Serialize;
use serde_json::json;

use super::member::{Roster, parse_id};
use crate::diagnosis::fetch_statuses;
use crate::exit::UpgradeBlocked;
use crate::format::Format;
use crate::options::Global;
use crate::output;

/// The name of the setting in [`NodeStatus::shared_settings`].
pub(crate) const SETTING: &str = "upgrade-trial";

#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Finish a trial upgrade by raising the cluster version. After this, no node can roll back to the old
    /// kvd
    ///
    /// The nodes keep running, and --upgrade-trial stays in effect for the next upgrade. If a member is
    /// unreachable or still runs an older kvd, the command exits with 4 and the trial continues.
    Finish,
}

/// An upgrade that `--upgrade-trial` keeps reversible.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Trial {
    cluster_version: u32,
    /// The cluster version after the upgrade.
    newest_version: u32,
    /// The names of the nodes that hold the version back with `--upgrade-trial`.
    held_by: BTreeSet<String>,
}

impl Trial {
    /// Returns `None` unless a node is holding the cluster version below what its binary supports.
    pub(crate) fn detect<'a>(nodes: impl Iterator<Item = &'a NodeStatus> + Clone) -> Option<Self> {
        // Take the maximum, because a node that is lagging or has not joined yet reports an older version.
        let cluster_version = nodes.clone().map(|node| node.cluster_version).max()?;
        let holders = nodes.filter(|node| {
            // A node that previously ran without `--upgrade-trial` may have announced the new version. It holds the
            // upgrade back only once it has retracted that announcement.
            let holds = |member: &MemberStatus| {
                member.node_id == node.node_id && member.newest_version <= cluster_version
            };
            has_trial_enabled(node) && node.members.iter().any(holds) && node.newest_version > cluster_version
        });
        let newest_version = holders.clone().map(|node| node.newest_version).max()?;
        Some(Self {
            cluster_version,
            newest_version,
            held_by: holders.map(|node| node.name.clone()).collect(),
        })
    }

    fn describe(&self, finish_command: &str) -> String {
        let Self { cluster_version, newest_version, held_by } = self;
        format!(
            "The upgrade is not final yet: --{SETTING} on {} keeps the cluster at version {cluster_version}, so \
             each node can still roll back to the old kvd. To finalize the upgrade and move to cluster version \
             {newest_version}, run {finish_command}",
            held_by.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
        )
    }
}

fn has_trial_enabled(node: &NodeStatus) -> bool {
    node.shared_settings.get(SETTING).is_some_and(|value| value == "true")
}

/// Returns a notice on whether an ongoing upgrade can be rolled back. `finish_command` is the command that ends a trial.
pub(crate) fn notice<'a>(
    nodes: impl Iterator<Item = &'a NodeStatus> + Clone,
    finish_command: &str,
) -> Option<String> {
    if let Some(trial) = Trial::detect(nodes.clone()) {
        return Some(trial.describe(finish_command));
    }
    let upgraded = nodes.clone().max_by_key(|node| (node.newest_version, node.cluster_version))?;
    // For a member that is stopped for its upgrade, use the version recorded in the membership.
    let is_old = |member: &&MemberStatus| {
        let running = nodes.clone().find(|node| node.node_id == member.node_id);
        running.map_or(member.newest_version, |node| node.newest_version) < upgraded.newest_version
    };
    let old: Vec<_> = upgraded.members.iter().filter(is_old).map(|member| member.name.as_str()).collect();
    let is_final = upgraded.cluster_version == upgraded.newest_version;
    if is_final || old.is_empty() || nodes.clone().any(has_trial_enabled) {
        return None;
    }
    Some(format!(
        "The upgrade becomes final once the new kvd runs on {}. After that, the old kvd refuses to start. To be \
         able to roll back, first restart each upgraded node with KV_UPGRADE_TRIAL=true, and set that variable on \
         the other nodes too.",
        old.join(", ")
    ))
}

pub(crate) async fn upgrade(client: &Client, global: &Global, command: UpgradeCommand) -> Result<()> {
    let UpgradeCommand::Finish = command;
    let Roster { leader } = Roster::fetch(client, global).await?;
    let statuses = fetch_statuses(client, global).await;
    let nodes: Vec<_> = statuses.into_iter().filter_map(|node| node.status.ok()).collect();
    let (before, version) = (leader.cluster_version, common_version(&leader, &nodes)?);
    if version > before {
        // Raise every member's announced version in one log entry, so that the cluster version rises with them.
        // Otherwise, a node with `--upgrade-trial` would find its announced version above the cluster version, and
        // lower it again.
        let raise = |member: &MemberStatus| {
            parse_id(&member.node_id).map(|id| MemberChange::Upgrade { id, newest_version: version })
        };
        let changes = leader.members.iter().map(raise).collect::<Result<_, _>>()?;
        let changed = client.change_members(changes, false).await;
        // Check the cluster version before reporting an error from the request. The response may have been lost, or
        // another operator may have finished the upgrade first.
        if Roster::fetch(client, global).await?.leader.cluster_version < version {
            changed?;
            return Err(
                UpgradeBlocked("the membership changed concurrently: rerun the command".into()).into()
            );
        }
    }
    match global.output {
        Some(Format::Json) => output::json(
            &mut io::stdout().lock(),
            &json!({ "cluster_version": version, "previous_cluster_version": before }),
        )?,
        _ if version > before => {
            output::message(format_args!("the upgrade is final: the cluster version is {version}"))?;
        }
        _ => output::message(format_args!(
            "there is no upgrade to finish: the cluster version is {version}, the newest that all members \
             support"
        ))?,
    }
    Ok(())
}

/// Returns the newest cluster version that the running binaries support, if all members agree.
fn common_version(leader: &NodeStatus, nodes: &[NodeStatus]) -> Result<u32, UpgradeBlocked> {
    // If no reachable node supports a newer version, the cluster version cannot rise, whatever the others run.
    if !nodes.is_empty() && nodes.iter().all(|node| node.newest_version <= leader.cluster_version) {
        return Ok(leader.cluster_version);
    }
    let mut versions = Vec::new();
    for MemberStatus { node_id, name, client_address, .. } in &leader.members {
        let node = nodes.iter().find(|node| node.node_id == *node_id).ok_or_else(|| {
            UpgradeBlocked(match client_address.as_str() {
                "" => format!("{name} has not started, so its kvd version is unknown: start or remove that member"),
                address => format!(
                    "{name} is not responding at {address}, so its kvd version is unknown: start that member, or run \
                     the command from a machine that can reach it"
                ),
            })
        })?;
        versions.push((node.newest_version, name.as_str()));
    }
    let newest = versions.iter().map(|(version, _)| *version).fold(leader.cluster_version, u32::max);
    let older = versions.iter().filter(|(version, _)| *version < newest);
    let older: Vec<_> = older.map(|(version, name)| format!("{version} on {name}")).collect();
    if !older.is_empty() {
        return Err(UpgradeBlocked(format!(
            "not all members support cluster version {newest} (the newest supported version is {}): upgrade all \
             members first",
            older.join(", ")
        )));
    }
    Ok(newest)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a cluster at version 3. Each pair is a node's newest supported version and its `--upgrade-trial` setting.
    fn cluster<const N: usize>(nodes: [(u32, bool); N]) -> [NodeStatus; N] {
        let name = |at: usize| format!("n{}", at + 1);
        let member = |at| MemberStatus { node_id: name(at), name: name(at), ..MemberStatus::default() };
        std::array::from_fn(|at| NodeStatus {
            node_id: name(at),
            name: name(at),
            cluster_version: 3,
            newest_version: nodes[at].0,
            shared_settings: [(SETTING.to_owned(), nodes[at].1.to_string())].into(),
            members: (0..N).map(member).collect(),
            ..NodeStatus::default()
        })
    }

    #[test]
    fn a_trial_is_detected_while_an_upgraded_node_holds_the_version_back() {
        let mut nodes = cluster([(4, true), (4, false), (3, true)]);
        let held_by = ["n1".to_owned()].into();
        assert_eq!(
            Trial::detect(nodes.iter()),
            Some(Trial { cluster_version: 3, newest_version: 4, held_by })
        );
        assert_eq!(Trial::detect(nodes[1..].iter()), None);
        nodes[0].members[0].newest_version = 4;
        assert_eq!(
            Trial::detect(nodes.iter()),
            None,
            "n1 announced version 4 before --upgrade-trial was set"
        );
        nodes[0].members[0].newest_version = 3;
        nodes[1].cluster_version = 4;
        assert_eq!(Trial::detect(nodes.iter()), None, "the upgrade is final, and n1 is just lagging");
    }

    #[test]
    fn without_a_trial_the_notice_lists_the_nodes_left_to_upgrade() {
        let notice_for = |nodes: [_; 2]| notice(cluster(nodes).iter(), "finish");
        assert!(notice_for([(4, false), (3, false)]).unwrap().contains("final once the new kvd runs on n2."));
        assert!(notice_for([(4, true), (3, false)]).unwrap().contains("not final yet"));
        assert_eq!(notice_for([(4, false), (3, true)]), None, "n2 will start a trial once it is upgraded");
        assert_eq!(notice_for([(3, false), (3, false)]), None);
        let [upgraded, _stopped] = cluster([(4, false), (3, false)]);
        assert!(notice([&upgraded].into_iter(), "finish").unwrap().contains("on n2."));
    }

    #[test]
    fn a_trial_ends_only_if_all_members_run_the_new_binary() {
        let nodes = cluster([(4, true), (4, false), (3, false)]);
        let error = |running| common_version(&nodes[0], running).unwrap_err().to_string();
        assert!(error(&nodes[..]).contains("version 4 (the newest supported version is 3 on n3)"));
        assert!(error(&nodes[..2]).contains("n3 has not started"));
        let nodes = cluster([(3, true), (3, true)]);
        assert_eq!(common_version(&nodes[0], &nodes[..1]).unwrap(), 3, "there is no trial to end");
        let nodes = cluster([(4, true), (4, false)]);
        assert_eq!(common_version(&nodes[0], &nodes).unwrap(), 4);
    }
}
