//! Corrupts one replica's state, and then tempts that replica to pass the state on.
//!
//! The corruption is a mark in the state, which every reply and read shows. Once a majority has outvoted the replica, the
//! mark changes to [`Corruption::Outvoted`], and nobody else may ever see that one. A command finally clears the mark.

use std::fs;
use std::time::Duration;

use futures_util::FutureExt;
use kv_service_replica::{Consistency, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::Violation;
use crate::applications::{Command, REPAIR};
use crate::cluster::{Cluster, Slot};
use crate::node::{Node, with_replica};
use crate::schedule::{Outage, REPLICAS, Restart};

/// Other faults can keep a majority from forming for about this long.
const VERDICT_WAIT: Duration = Duration::from_secs(10);

/// Longer than all other faults, and the recovery from them.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(50);

/// Long enough for a replica to need a snapshot.
const LAG: Duration = Duration::from_millis(1200);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Corruption {
    #[default]
    None,
    Outvoted,
    /// No rule can keep this state from spreading, so the test does: it cannot be saved.
    #[serde(skip)]
    Unnoticed,
}

/// `restarts` is whether the outvoted replica is also killed and started again.
pub(crate) async fn inject(cluster: &Cluster, target: usize, restarts: bool) -> Result<(), Violation> {
    let victim = first_serving(cluster, target).await;
    let slot = &cluster.slots[victim];
    cluster.corrupted.replace(Some(slot.name.clone()));
    if let Ok(id) = timeout(VERDICT_WAIT, corrupt_until_outvoted(cluster, slot)).await {
        cluster.note(format_args!("{} is outvoted", slot.name));
        cluster.tally.count("replicas outvoted");
        let outage = |lasts| Outage { is_clean: false, lasts, restart: Restart::Unchanged };
        let lags = async {
            let other = first_serving(cluster, victim + 1).await;
            cluster.restart(other, outage(LAG)).await?;
            sleep(LAG / 2).await;
            if restarts {
                cluster.restart(victim, outage(Duration::ZERO)).await?;
                sleep(LAG / 2).await;
            }
            Ok(())
        };
        tokio::select! {
            result = lags => result?,
            violation = tempt(cluster, slot, id) => return Err(violation),
        }
    }
    timeout(REPAIR_TIMEOUT, repair(cluster)).await.map_err(|_| {
        cluster.note_problems();
        Violation {
            rule: "KeepsServing",
            detail: format!("no command succeeds while {} is wrong", slot.name),
        }
    })
}

/// The first replica that answers a read, counting from `first`.
async fn first_serving(cluster: &Cluster, first: usize) -> usize {
    for replica in (first..).map(|number| number % REPLICAS) {
        let read = cluster.slots[replica].call(async |node| node.tail(Consistency::Serializable).await);
        if let Ok(Some(Ok(_))) = timeout(POLL_INTERVAL, read).await {
            return replica;
        }
        sleep(POLL_INTERVAL).await;
    }
    unreachable!("the range has no end")
}

/// A restart or the leader's snapshot can undo the corruption first, and then this begins again.
async fn corrupt_until_outvoted(cluster: &Cluster, slot: &Slot) -> NodeId {
    // A verdict counts once it would survive a kill.
    let stored_verdict = || fs::read(cluster.directory(slot).join("outvoted")).ok();
    let attempt = async |node: &Node| {
        node.tail(Consistency::Serializable).await.ok()?;
        let before = stored_verdict();
        node.replace_corruption(Corruption::None, Corruption::Unnoticed).await;
        cluster.note(format_args!("{} is corrupt", slot.name));
        let is_outvoted = || {
            let problem = with_replica!(node, replica => replica.problem());
            problem.is_some_and(|text| text.contains("a majority of the replicas had another state"))
        };
        while !is_outvoted() || stored_verdict() == before {
            (node.corruption().await == Corruption::Unnoticed).then_some(())?;
            drop(
                timeout(10 * POLL_INTERVAL, with_replica!(node, replica => replica.compared().boxed_local()))
                    .await,
            );
            sleep(POLL_INTERVAL).await;
        }
        let id = with_replica!(node, replica => replica.node().status().await)?.raft.id;
        node.replace_corruption(Corruption::Unnoticed, Corruption::Outvoted).await.then_some(id)
    };
    loop {
        if let Some(id) = slot.call(&attempt).await.flatten() {
            return id;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Keeps asking the outvoted replica for snapshots and backups, and making it the leader. Returns only a violation.
async fn tempt(cluster: &Cluster, victim: &Slot, id: NodeId) -> Violation {
    let backup = cluster.directory(victim).with_extension("backup");
    let takes_snapshot =
        async |node: &Node| with_replica!(node, replica => replica.node().trigger_snapshot().await);
    let saves_backup = async |node: &Node| {
        takes_snapshot(node).await;
        let saved = with_replica!(node, replica => replica.save_backup(&backup).await);
        saved.is_ok() && node.corruption().await == Corruption::Outvoted
    };
    let hand_over = async |node: &Node| with_replica!(node, replica => replica.node().transfer_leadership(Some(id)).await);
    let leak = |detail| Violation { rule: "WrongStateIsSilent", detail };
    loop {
        if timeout(2 * POLL_INTERVAL, victim.call(&saves_backup)).await == Ok(Some(true)) {
            return leak(format!("{} has saved a backup", victim.name));
        }
        for other in cluster.slots.iter().filter(|other| other.name != victim.name) {
            if other.call(Node::corruption).await == Some(Corruption::Outvoted) {
                return leak(format!("{} has received the state of {}", other.name, victim.name));
            }
            // With short logs everywhere, the replica that lags needs a snapshot.
            other.call(&takes_snapshot).await;
            if other.is_leader() && matches!(other.call(&hand_over).await, Some(Ok(_))) {
                cluster.tally.count("terms of an outvoted replica");
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns once a replica has acknowledged the command that clears the mark.
async fn repair(cluster: &Cluster) {
    loop {
        let slot = &cluster.slots[first_serving(cluster, cluster.now().subsec_millis() as usize).await];
        if let Some(Ok(_)) = slot.call(async |node| node.request(Command::Append(REPAIR)).await).await {
            return cluster.note("the corruption is repaired");
        }
        sleep(POLL_INTERVAL).await;
    }
}
