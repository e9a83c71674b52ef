//! Names the roles that are near their limit, and leases if they fill the store.

use indicatif::HumanBytes;
use kv_client::command::RoleUsage;
use kv_client::protocol::StoreStatus;

use super::Finding;

const fn is_near(used: u64, limit: u64) -> bool {
    limit > 0 && used > limit / 10 * 8
}

pub(super) fn findings(roles: &[RoleUsage], store: &StoreStatus) -> Vec<Finding> {
    let near_limit = roles.iter().filter(|usage| is_near(usage.bytes, usage.limits.bytes)).map(|usage| {
        let (used, limit) = (HumanBytes(usage.bytes), HumanBytes(usage.limits.bytes));
        let problem =
            format!("the role {:?} uses {used} of its {limit} (leases: {})", usage.role, usage.leases);
        Finding::new(None, problem, "Delete its keys or leases, or raise its limit with kvctl role limit.")
    });
    near_limit.chain(lease_finding(roles, store)).collect()
}

fn lease_finding(roles: &[RoleUsage], store: &StoreStatus) -> Option<Finding> {
    // A lease uses as much of the quota as an empty key.
    let overhead = store.quota_used.saturating_sub(store.bytes).checked_div(store.keys + store.leases)?;
    let bytes = store.leases * overhead;
    if !is_near(store.quota_used, store.quota) || bytes < store.quota_used / 4 {
        return None;
    }
    let largest = roles.iter().filter(|usage| usage.leases > 0).max_by_key(|usage| usage.leases);
    let owner = largest
        .map(|usage| format!(", and users of the role {:?} have granted {}", usage.role, usage.leases));
    let problem = format!(
        "{} leases fill {} of the store{}",
        store.leases,
        HumanBytes(bytes),
        owner.unwrap_or_default()
    );
    let remedy =
        "Fix the client that leaks them. They end with their TTL, or with kvctl lease list and lease revoke.";
    Some(Finding::new(None, problem, remedy))
}
