//! Types and functions that all conformance suites share.

use std::fmt;
use std::sync::Arc;

use super::dice::draw;
use super::sim_fs::PowerLoss;
use crate::membership::configuration::{Configuration, Member, MemberRole};
use crate::snapshot::SnapshotMeta;
use crate::types::{EntryId, LogIndex, NodeId};

/// When the process crashes during a check, and which writes survive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Crash {
    /// The number of further I/O operations that complete before the crash.
    pub after: u64,
    /// The writes that survive.
    pub surviving: SurvivingWrites,
}

/// The writes that survive a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SurvivingWrites {
    /// Only the process dies, so all writes survive in the OS page cache.
    Cache,
    /// The power has failed. All synced writes survive, and [`PowerLoss`] selects which unsynced ones do.
    Medium(PowerLoss),
}

impl SurvivingWrites {
    /// The kinds of data loss to test for a crash after `point` operations. `point` is also the random seed.
    pub(super) const fn all(point: u64) -> [Self; 8] {
        [
            Self::Cache,
            Self::Medium(PowerLoss::NothingUnsynced),
            Self::Medium(PowerLoss::EverythingUnsynced),
            Self::Medium(PowerLoss::Coin(draw(point, 5, 0))),
            Self::Medium(PowerLoss::Coin(draw(point, 5, 1))),
            Self::Medium(PowerLoss::Coin(draw(point, 5, 2))),
            Self::Medium(PowerLoss::Torn(draw(point, 5, 3))),
            Self::Medium(PowerLoss::Torn(draw(point, 5, 4))),
        ]
    }
}

/// The maximum number of crash points per check. Each I/O operation is one crash point, and no store needs this many.
const MAX_CRASH_POINTS: u64 = 10_000;

/// Calls `crash` for every crash point (after 0, 1, 2, … operations) and every kind of data loss in
/// [`SurvivingWrites::all`], stopping once the store always finishes its work before the crash. `crash` returns whether
/// the store finished, or `None` if the harness does not support crashes.
///
/// Returns whether the harness supports crashes.
pub(super) fn for_each_crash_point<F>(
    mut crash: impl FnMut(Crash) -> Result<Option<bool>, F>,
) -> Result<bool, F> {
    for after in 0..MAX_CRASH_POINTS {
        let mut is_finished = true;
        for surviving in SurvivingWrites::all(after) {
            let Some(finishes) = crash(Crash { after, surviving })? else { return Ok(false) };
            is_finished &= finishes;
        }
        if is_finished {
            break;
        }
    }
    Ok(true)
}

/// A configuration with the voters `1..=voters`.
pub(super) fn configuration(voters: u64) -> Configuration {
    let member = |number| Member {
        id: NodeId::new(number).expect("numbers start at 1"),
        role: MemberRole::Voter,
        newest_version: 1,
        name: format!("n{number}"),
        peer_address: format!("10.0.0.{number}:1"),
        client_address: format!("10.0.0.{number}:2"),
    };
    Configuration::new(1, (1..=voters).map(member).collect()).expect("distinct members")
}

pub(super) fn configuration_payload(voters: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    configuration(voters).encode(&mut bytes);
    bytes
}

/// A published snapshot that ends with `last`.
pub(super) fn snapshot(last: EntryId) -> SnapshotMeta {
    SnapshotMeta { last, configuration_index: LogIndex(1), configuration: Some(Arc::new(configuration(3))) }
}

impl Crash {
    /// A power failure. Only synced data survives.
    pub(super) const POWER_CUT: Self =
        Self { after: 0, surviving: SurvivingWrites::Medium(PowerLoss::NothingUnsynced) };
}

impl fmt::Display for Crash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a crash after {} operations (surviving writes: {:?})", self.after, self.surviving)
    }
}

/// A contract violation found by a suite.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{check}: the contract says \"{rule}\", but {found}")]
pub struct SuiteFailure<S> {
    /// The requirement of the contract that the implementation breaks.
    pub rule: S,
    /// The name of the failed check.
    pub check: String,
    /// What was found, and what was expected.
    pub found: String,
}

/// The name of a running check, included in its failure messages.
pub(super) struct Check(pub(super) String);

impl Check {
    pub(super) fn failure<S>(&self, rule: S, found: impl Into<String>) -> SuiteFailure<S> {
        SuiteFailure { rule, check: self.0.clone(), found: found.into() }
    }

    pub(super) fn require<S>(
        &self,
        holds: bool,
        rule: S,
        found: impl Into<String>,
    ) -> Result<(), SuiteFailure<S>> {
        if holds { Ok(()) } else { Err(self.failure(rule, found)) }
    }
}

/// The result for an implementation that satisfies its contract.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Passed<S> {
    /// The requirements of the contract that the harness cannot test.
    pub skipped: Vec<S>,
}
