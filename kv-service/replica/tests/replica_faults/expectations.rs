//! What a healthy cluster looks like. Each check returns a description of the first thing that is amiss.

use std::collections::BTreeMap;
use std::fmt::Debug;

use kv_service_replica::{Consistency, MemberRole};

use crate::applications::{Command, Journal};
use crate::callers::Callers;
use crate::cluster::{Cluster, Slot};
use crate::node::{Node, with_replica};

/// The role of each replica that is a member.
pub(crate) type Members = BTreeMap<usize, MemberRole>;

fn require<T: Debug + PartialEq>(slot: &Slot, method: &str, found: T, expected: T) -> Result<(), String> {
    if found == expected {
        return Ok(());
    }
    Err(format!("on {}, {method} returns {found:?} (expected {expected:?})", slot.name))
}

pub(crate) async fn all_serve(
    callers: &Callers<'_>,
    members: &Members,
    command: fn(u64) -> Command,
) -> Result<(), String> {
    for replica in members.keys() {
        let result = callers.write(*replica, command).await;
        if !matches!(result, Some(Ok(_))) {
            return Err(format!("on r{replica}, execute returns {result:?}"));
        }
    }
    Ok(())
}

/// Every member is at version 2, lists the true members and reports no problem.
pub(crate) async fn all_are_healthy(cluster: &Cluster, members: &Members) -> Result<(), String> {
    let describe = |(replica, role): (&usize, &MemberRole)| {
        let slot = &cluster.slots[*replica];
        format!("{}: {role:?} at {}", slot.name, slot.address.borrow())
    };
    let expected: Vec<_> = members.iter().map(describe).collect();
    for slot in members.keys().map(|replica| &cluster.slots[*replica]) {
        let check = async |node: &Node| {
            require(slot, "version", with_replica!(node, replica => replica.version().await), Ok(2))?;
            let listed = with_replica!(node, replica => replica.members().await);
            let listed = listed.map_err(|error| format!("on {}, {error}", slot.name))?;
            let mut listed: Vec<_> = listed
                .iter()
                .map(|member| format!("{}: {:?} at {}", member.name, member.role, member.peer_address))
                .collect();
            listed.sort();
            require(slot, "members", &listed, &expected)?;
            require(slot, "problem", with_replica!(node, replica => replica.problem()), None)
        };
        slot.call(check).await.expect("members run once the faults have ended")?;
    }
    Ok(())
}

/// Returns the state that all members have. They may differ for a moment, if an unknown write is applied late.
pub(crate) async fn common_state(cluster: &Cluster, members: &Members) -> Result<Journal, String> {
    let mut common = None;
    for slot in members.keys().map(|replica| &cluster.slots[*replica]) {
        let read = slot.call(async |node| node.journal(Consistency::Linearizable).await).await;
        let journal = read.expect("members run once the faults have ended");
        let journal = journal.map_err(|error| format!("on {}, {error}", slot.name))?;
        if *common.get_or_insert_with(|| journal.clone()) != journal {
            return Err(format!("the state of {} differs from that of the first member", slot.name));
        }
    }
    Ok(common.expect("a cluster has members"))
}
