//! Counts the successful operations of the gRPC clients. A client whose calls all fail would pass every other check, so
//! a run also fails if one kind of gRPC client never succeeded.

use std::fmt::{self, Display};

use crate::record::{Protocol, Received, Record};

pub(crate) struct GrpcCounts {
    calls: usize,
    answered: usize,
    writes: usize,
    updates: usize,
    reports: usize,
    leases: usize,
    renewals: usize,
    locks: usize,
    campaigns: usize,
    node_reads: usize,
}

impl GrpcCounts {
    pub(crate) fn from_record(record: &Record) -> Self {
        let calls = || record.calls.iter().filter(|call| call.protocol == Protocol::Grpc);
        let leases = || record.leases.iter().filter(|lease| lease.protocol == Protocol::Grpc);
        let watched = || record.watched.iter().filter(|watched| watched.protocol == Protocol::Grpc);
        let received = || watched().flat_map(|watched| &watched.received).map(|(_, received)| received);
        Self {
            calls: calls().count(),
            answered: calls().filter(|call| call.revision().is_some()).count(),
            writes: calls().filter(|call| call.has_changed()).count(),
            updates: received().filter(|received| matches!(received, Received::Update(_))).count(),
            reports: received().filter(|received| matches!(received, Received::Progress { .. })).count(),
            leases: leases().count(),
            renewals: leases().map(|lease| lease.renewals).sum(),
            locks: record.holds.iter().filter(|hold| !hold.is_campaign).count(),
            campaigns: record.holds.iter().filter(|hold| hold.is_campaign).count(),
            node_reads: record.node_reads.iter().filter(|read| read.is_serializable).count(),
        }
    }

    pub(crate) fn violations(&self) -> Vec<String> {
        let counts = [
            (self.writes, "changed a key"),
            (self.answered - self.writes, "read a key"),
            (self.updates, "received a change on a watch"),
            (self.renewals, "renewed a lease"),
            (self.locks + self.campaigns, "taken the lock"),
            (self.node_reads, "polled the revision of a node"),
        ];
        let missing = counts.iter().filter(|(count, _)| *count == 0);
        missing.map(|(_, what)| format!("no gRPC client has {what}")).collect()
    }
}

impl Display for GrpcCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { calls, answered, writes, updates, reports, leases, renewals, locks, campaigns, .. } = self;
        write!(
            f,
            "Of these, over gRPC: {calls} calls, {answered} of them successful, {writes} writes; \
             {updates} updates and {reports} progress reports on watches; {leases} leases, {renewals} renewals; \
             the lock taken {locks} times with Lock and {campaigns} times with Campaign"
        )
    }
}
