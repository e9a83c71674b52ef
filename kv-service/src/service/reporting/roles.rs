//! Reports the roles that have reached a limit, in the metrics and as problems in the leader's status.
//!
//! A team must notice its own limit, and the operator every team's, although the user that Prometheus logs in as has no
//! roles. So the numbers of such roles are public, and everything else depends on who asks.
//!
//! Invariant (own roles): a role's name and usage reach only its own users and those with the role `root`.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_client::command::{RoleUsage, UserId};
use kv_client::protocol::{NodeProblem, NodeStatus, Role, Severity};

use super::metrics::RoleMetrics;
use super::status::StatusMessage;
use crate::service::Service;
use crate::store::Access;

/// A role counts as throttled for this long after a refused write, so that a scrape once a minute sees it.
const THROTTLED_TIME: Duration = Duration::from_secs(60);

const RUNBOOK: &str = "troubleshooting.md#a-role-is-at-its-limit";

impl Service {
    pub(super) async fn role_metrics(&self, user: UserId) -> RoleMetrics {
        let access = self.access();
        let mut roles = self.limited_roles(&access, |_| true).await;
        // Without authentication, no limit is enforced.
        let enforced = if access.is_enabled() { &roles[..] } else { &[] };
        let almost_full = enforced.iter().filter(|usage| is_almost_full(usage)).count() as u64;
        let full = enforced.iter().filter(|usage| is_full(usage)).count() as u64;
        let is_visible = visible_to(&access, user);
        roles.retain(|usage| is_visible(&usage.role));
        RoleMetrics { visible: roles, almost_full, full, throttled: self.throttled_roles().len() as u64 }
    }

    /// The roles whose write rate has recently made this node refuse a write.
    pub(super) fn throttled_roles(&self) -> BTreeSet<String> {
        let access = self.access();
        let mut throttled = BTreeSet::new();
        for (role, refusals) in self.role_refusals() {
            let has_rate = access.limits().get(&role).is_some_and(|limits| limits.write_rate > 0);
            if has_rate && refusals.rate.last_at.is_some_and(|at| at.elapsed() < THROTTLED_TIME) {
                throttled.insert(role);
            }
        }
        throttled
    }

    /// Turns the status of any member into the one that `user` may see. The leader enforces the limits, so only its
    /// status lists the roles, and each appears once in the cluster.
    pub(super) async fn status_for(&self, user: UserId, mut message: StatusMessage) -> StatusMessage {
        let throttled = std::mem::take(&mut message.throttled_roles);
        self.warn_of_old_certificates(
            user,
            std::mem::take(&mut message.old_certificates),
            &mut message.status,
        );
        let access = self.access();
        if message.status.role != Role::Leader || !access.is_enabled() {
            return message;
        }
        for usage in self.limited_roles(&access, visible_to(&access, user)).await {
            let RoleUsage { role, bytes, limits, .. } = &usage;
            if is_full(&usage) {
                let text = format!(
                    "the role {role:?} stores {bytes} bytes, and its limit is {}, so its new keys are refused: \
                     delete keys or leases, or raise the limit with kvctl role limit",
                    limits.bytes
                );
                add_warning(&mut message.status, "role_full", &text, RUNBOOK);
            }
            if throttled.contains(role) {
                let text = format!(
                    "the role {role:?} has exceeded its write rate of {} bytes per second within the last minute, so \
                     writes were refused: write less, or raise the limit with kvctl role limit",
                    limits.write_rate
                );
                add_warning(&mut message.status, "role_throttled", &text, RUNBOOK);
            }
        }
        message
    }

    /// Reads the store only if a wanted role has a limit.
    async fn limited_roles(&self, access: &Access, is_wanted: impl Fn(&str) -> bool) -> Vec<RoleUsage> {
        if !access.limits().keys().any(|role| is_wanted(role)) {
            return Vec::new();
        }
        self.role_usage(move |role| access.limits().contains_key(role) && is_wanted(role)).await
    }
}

/// Enforces invariant `own roles`. While authentication is on, a caller without a login sees no role.
fn visible_to(access: &Access, user: UserId) -> impl Fn(&str) -> bool {
    let is_root = access.rights(user).is_ok_and(|rights| rights.everything().is_ok());
    let own = access.name(user).and_then(|name| access.roles_of(name));
    move |role| is_root || own.is_some_and(|own| own.contains(role))
}

const fn is_full(usage: &RoleUsage) -> bool {
    usage.limits.bytes > 0 && usage.bytes >= usage.limits.bytes
}

const fn is_almost_full(usage: &RoleUsage) -> bool {
    usage.limits.bytes > 0 && usage.bytes > usage.limits.bytes / 10 * 8
}

pub(super) fn add_warning(status: &mut NodeStatus, code: &str, text: &str, runbook: &str) {
    let problem = NodeProblem::new(code, Severity::Warning, text, runbook);
    status.note = Some(match status.note.take() {
        Some(note) => format!("{note}\n{problem}"),
        None => problem.to_string(),
    });
    status.problems.push(problem);
}
