//! Turns the results of the node's *guards* into messages for the status and the log. Guards are background checks for
//! faults such as divergence, stalled writes, split brain and expiring certificates.

use std::collections::BTreeMap;

use kv_client::internal::escape::printable;
use raft_net::{ForeignCaller, RefusedCopy};
use tokio::time::{Instant, sleep};

use crate::limits::guards::{
    CERTIFICATE_REMINDER_INTERVAL, FOREIGN_CALLER_TIMEOUT, GUARD_CHECK_INTERVAL, GUARD_REMINDER_INTERVAL,
    REFUSED_COPY_TIMEOUT,
};
use crate::node::data_dir::SmallFile;
use crate::node::health::{Problem, ProblemKind};
use crate::remedies;
use crate::service::Service;

impl Service {
    /// The problems that the guards have detected, most serious first.
    pub(in crate::service) fn guard_problems(&self) -> Vec<Problem> {
        let shortage = self.memory_shortage();
        // A memory shortage also causes a stall. Suppress the stall message, which would wrongly blame the disks.
        let stall = if shortage.is_some() { None } else { self.stall_message() };
        let checks = [
            (ProblemKind::Diverged, self.local_divergence()),
            (ProblemKind::MemoryTooSmall, shortage),
            (ProblemKind::WritesStalled, stall),
            (ProblemKind::PeerNetwork, self.network_fault()),
            (ProblemKind::SecondCluster, self.foreign_callers()),
            (
                ProblemKind::Backup,
                self.parts.backup.as_ref().and_then(|backup| backup.report().problem_or_warning()),
            ),
            (ProblemKind::RecoveredLearner, self.parts.shared.second_cluster.warning()),
            (ProblemKind::OthersDiverged, self.peer_divergence()),
            (ProblemKind::MemoryFull, self.memory_full_message()),
        ];
        let mut problems: Vec<_> =
            checks.into_iter().filter_map(|(kind, text)| Some(kind.with_message(text?))).collect();
        problems.extend(self.refused_copies().iter().map(|text| ProblemKind::CopyRefused.with_message(text)));
        problems
    }

    /// Logs each problem when it appears, and again at intervals.
    pub(crate) async fn log_guards(&self) -> ! {
        let mut reminders = BTreeMap::new();
        loop {
            let now = Instant::now();
            reminders.retain(|_, due| *due > now);
            for problem in self.guard_problems().into_iter().chain(self.credential_problems()) {
                let interval = match problem.kind {
                    _ if reminders.contains_key(&problem) => continue,
                    // These are logged by the tasks that detect them.
                    ProblemKind::Backup | ProblemKind::RecoveredLearner | ProblemKind::MemoryFull => continue,
                    ProblemKind::Credentials => {
                        tracing::warn!(problem = problem.kind.code(), "{}", printable(&problem.message));
                        CERTIFICATE_REMINDER_INTERVAL
                    }
                    _ => {
                        tracing::error!(problem = problem.kind.code(), "{}", printable(&problem.message));
                        GUARD_REMINDER_INTERVAL
                    }
                };
                reminders.insert(problem, now + interval);
            }
            sleep(GUARD_CHECK_INTERVAL).await;
        }
    }

    fn stall_message(&self) -> Option<String> {
        let condition = self.health().current();
        let suspect = match condition.network_fault {
            Some(_) => "the network between the voters",
            None => "the disks of the voters, the network between them, and that a quorum is running",
        };
        condition.stalled_at.map(|_| {
            format!(
                "writes do not complete: the node has applied none of its pending entries for {:?}. Check {suspect}",
                self.stall_timeout()
            )
        })
    }

    fn network_fault(&self) -> Option<String> {
        let fault = self.health().current().network_fault?;
        Some(fault.describe(self.observed.borrow().configuration.as_deref()))
    }

    /// Reports that another cluster expects one of its members at this node's address. Either this node lost its data
    /// directory and bootstrapped a second cluster, or the other cluster has a stale address. The node cannot tell which,
    /// so it keeps serving.
    fn foreign_callers(&self) -> Option<String> {
        let ForeignCaller { caller, cluster_id, expected, at, .. } =
            self.parts.forwarder.calls.peers().foreign_caller()?;
        let local_cluster = self
            .cluster_id()
            .filter(|local_cluster| *local_cluster != cluster_id && at.elapsed() < FOREIGN_CALLER_TIMEOUT)?;
        Some(format!(
            "this node serves cluster {local_cluster}, but {caller} of cluster {cluster_id} expects its member {expected} \
             at this address. If this node was that member and has lost its data directory, its clients now use a \
             second cluster. In that case, stop this node and replace the member: {}. If this node was never that \
             member, stop the other cluster or correct its member list",
            self.parts.profile.remedies().replace
        ))
    }

    /// Describes the processes that are still running from a copy of a member's data directory.
    fn refused_copies(&self) -> Vec<String> {
        let mut copies = self.parts.forwarder.calls.peers().refused_copies();
        copies.retain(|copy| copy.at.elapsed() < REFUSED_COPY_TIMEOUT);
        let members = self.observed.borrow().configuration.clone();
        let describe = |RefusedCopy { member, address, original, .. }| {
            let known = members.as_ref().and_then(|members| members.member(member));
            let name = known.map_or_else(|| member.to_string(), |known| known.name.clone());
            format!(
                "the node at {address} is refused, because it connected with a copy of the data directory of \
                 member {name} at {original}: stop the copy. This warning clears a minute later. To move the \
                 member to the new address, shut down both processes cleanly and replace the copy with the \
                 member's data directory. If the copy is already up to date, stop the original process instead \
                 and run {} with the new address. If the cluster has no leader, stop the node that reports this \
                 warning, remove {}, and start that node again",
                remedies::update_command(self.parts.profile.follows_etcd_rules),
                self.parts.files.path(SmallFile::Addresses).display()
            )
        };
        copies.into_iter().map(describe).collect()
    }
}
