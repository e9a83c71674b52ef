//! Checks that the store kept its guarantees during the chaos test. Each submodule checks one part of the `Record`,
//! which holds everything that the clients observed. The exception is `isolation`, which checks the measurements taken
//! while a client misbehaved (a `Phase`).

mod calls;
mod grpc;
mod isolation;
mod leases;
mod locks;
mod probes;
mod restores;
mod revisions;
#[cfg(test)]
mod tests;
mod watches;

pub(crate) use calls::resolve_unknown_writes;
pub(crate) use grpc::GrpcCounts;
pub(crate) use isolation::judge_noise;
pub(crate) use probes::ProbeCounts;

use crate::record::Record;

/// The maximum number of reported violations of each kind. One violation can cause many others.
const MAX_VIOLATIONS: usize = 20;

/// Returns the description of each violation.
pub(crate) fn judge(record: &Record) -> Vec<String> {
    let rules = [
        locks::judge,
        leases::judge,
        watches::judge,
        calls::judge,
        revisions::judge,
        restores::judge,
        probes::false_greens,
        probes::false_alarms,
        probes::false_reports,
    ];
    rules.iter().flat_map(|judge| judge(record).into_iter().take(MAX_VIOLATIONS)).collect()
}
