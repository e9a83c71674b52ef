//! Collects client request metrics and renders the Prometheus `/metrics` page.
//!
//! Log, network and consensus metrics come from `raft-log`, `raft-net` and `raft-core`. A metric with an etcd equivalent
//! is also exported under etcd's name, so that etcd dashboards work unchanged.

mod etcd;
mod grpc;
mod page;
mod process;
mod writer;

use std::time::Duration;

use kv_client::protocol::{Body, Refusal};
use raft_core::metrics::{Counter, Histogram};
use raft_core::node::NodeHandle;
use tokio::time::Instant;

pub(crate) use grpc::{GrpcCall, GrpcCalls};
pub(crate) use page::{Page, RoleMetrics};
pub(crate) use process::Usage;

use crate::service::Service;
use crate::store::Store;

/// The request kind, used as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    Write,
    RenewLease,
    /// Requests about members, users, the status, and leases (except renewals).
    Admin,
    /// A watch request. It may block for a long time, so its latency is not measured.
    Watch,
}

impl Kind {
    /// All kinds with their labels.
    const ALL: [(Self, &str); 5] = [
        (Self::Read, "read"),
        (Self::Write, "write"),
        (Self::RenewLease, "renew_lease"),
        (Self::Admin, "admin"),
        (Self::Watch, "watch"),
    ];

    pub(crate) const fn from_body(body: &Body) -> Self {
        match body {
            Body::Read { .. } | Body::StampedRead { .. } | Body::RevisionAt { .. } | Body::Hash { .. } => {
                Self::Read
            }
            Body::Write { .. } => Self::Write,
            Body::RenewLease { .. } => Self::RenewLease,
            Body::Watch(_) | Body::StampedWatch(_) => Self::Watch,
            Body::Leases { .. }
            | Body::Lease { .. }
            | Body::LeaseOwners { .. }
            | Body::Status
            | Body::Members
            | Body::ChangeMembers { .. }
            | Body::MoveLeader { .. }
            | Body::ChangeAccess(_)
            | Body::ChangePassword { .. }
            | Body::RoleUsage
            | Body::Certificates
            | Body::SignCertificate { .. }
            | Body::Access => Self::Admin,
        }
    }
}

/// The label values for refusal reasons.
const REASONS: [&str; 10] = [
    "not_leader",
    "no_leader",
    "busy",
    "not_applied",
    "unknown_outcome",
    "no_room",
    "compacted",
    "invalid",
    "access",
    "role_limit",
];

/// Request metrics since startup.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    /// Request latency, by kind.
    durations: [Histogram; Kind::ALL.len()],
    refused: [Counter; REASONS.len()],
    /// Writes that failed because there was no leader or quorum.
    failed_writes: Counter,
    /// Reads that failed because there was no leader or quorum.
    failed_reads: Counter,
    passed_probes: Counter,
    failed_probes: Counter,
}

impl Requests {
    /// The read and write latency histograms.
    pub(crate) const fn reads_and_writes(&self) -> [&Histogram; 2] {
        [&self.durations[Kind::Read as usize], &self.durations[Kind::Write as usize]]
    }

    /// Records a completed request that started at `began`.
    pub(crate) fn record(&self, kind: Kind, began: Instant, refusal: Option<&Refusal>) {
        let duration = if kind == Kind::Watch { Duration::ZERO } else { began.elapsed() };
        self.durations[kind as usize].record(duration);
        if let Some(refusal) = refusal {
            self.refused[reason_index(refusal)].add(1);
            let lacks_leader =
                matches!(refusal, Refusal::NoLeader | Refusal::NotApplied(_) | Refusal::Unknown(_));
            match kind {
                Kind::Write if lacks_leader => self.failed_writes.add(1),
                Kind::Read if lacks_leader => self.failed_reads.add(1),
                _ => {}
            }
        }
    }
}

impl Service {
    /// Records the result of a `/health` probe.
    pub(crate) fn count_probe(&self, passes: bool) {
        (if passes { &self.requests.passed_probes } else { &self.requests.failed_probes }).add(1);
    }
}

const fn reason_index(refusal: &Refusal) -> usize {
    match refusal {
        Refusal::NotLeader { .. } => 0,
        Refusal::NoLeader => 1,
        Refusal::Busy => 2,
        Refusal::NotApplied(_) | Refusal::RevisionNotReached { .. } => 3,
        Refusal::Unknown(_) => 4,
        Refusal::NoRoom => 5,
        Refusal::Compacted { .. } => 6,
        Refusal::Access(_) => 8,
        Refusal::RoleFull { .. } | Refusal::RoleTooFast { .. } => 9,
        // All other refusals get the label "invalid".
        _ => 7,
    }
}

/// The node whose write latencies `/metrics` reports.
type Node = NodeHandle<Store>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_kinds_are_listed_in_discriminant_order() {
        for (at, (kind, _)) in Kind::ALL.into_iter().enumerate() {
            assert_eq!(kind as usize, at);
        }
    }
}
