//! Tests a [`DiskApplication`] against the rules that a replica relies on. See [`check`].

mod kills;
mod suite;
mod workload;

use std::fmt::{self, Debug};
use std::path::Path;

use raft_core::state_machine::ApplyError;
use serde::{Deserialize, Serialize};

use super::DiskApplication;

/// A requirement on a [`DiskApplication`]. Its `Display` states the requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Rule {
    /// The check itself could not run.
    Setup,
    /// `apply` succeeds, stores the entry id and returns one reply for each command.
    Apply,
    /// Replies and contents depend only on the commands.
    Determinism,
    /// The data and the entry id change in one transaction.
    AtomicApply,
    /// A batch that does not follow the stored entry id changes nothing.
    RepeatedBatch,
    /// A view neither sees nor blocks later writes.
    SnapshotIsolation,
    /// A restore reproduces exactly the frozen state.
    Restore,
    /// An interrupted restore leaves no partial state under a valid entry id.
    AtomicRestore,
    /// `freeze_canonical` writes the same bytes for equal states.
    Canonical,
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Setup => {
                "the check needs a new database in each directory, and commands that change its contents"
            }
            Self::Apply => "`apply` must succeed, store `batch.last` and return one reply for each command",
            Self::Determinism => "replies and contents must depend only on the commands",
            Self::AtomicApply => "`apply` must store the entry id and the data in one transaction",
            Self::RepeatedBatch => {
                "`apply` must change nothing unless the stored entry id is `batch.previous`"
            }
            Self::SnapshotIsolation => "a frozen view must neither see nor block later writes",
            Self::Restore => {
                "`freeze` must export all data, and `restore` must replace all data and the entry id"
            }
            Self::AtomicRestore => {
                "an interrupted `restore` must either keep the old state or leave the entry id set to \
                 `EntryId::ZERO`"
            }
            Self::Canonical => {
                "`freeze_canonical` must write the same bytes for equal states and different bytes for different \
                 states"
            }
        })
    }
}

/// The first rule violation found by [`check`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{rule:?}: {rule}, but {found}")]
#[non_exhaustive]
pub struct Violation {
    /// The rule.
    pub rule: Rule,
    /// What the check did, and what it observed.
    pub found: String,
}

/// Delegates to `Display`, so that `unwrap` in a test prints a readable message.
impl Debug for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

type CheckResult<T = ()> = Result<T, Violation>;

impl Rule {
    fn violation(self, found: impl Into<String>) -> Violation {
        Violation { rule: self, found: found.into() }
    }

    fn require_ok<T>(self, action: &str, result: Result<T, impl fmt::Display>) -> CheckResult<T> {
        result.map_err(|error| self.violation(format!("{action} fails: {error}")))
    }
}

/// Exercises an application with varying batch sizes, database reopens, repeated batches, snapshots concurrent with
/// writes, interrupted restores and process kills.
///
/// * `open` opens the database in a directory, and creates it if the directory is empty.
/// * `command` returns the command for a log index from 1 to 120. Cover every kind of command.
/// * `contents` reads all of the application's data, in a fixed order and without the entry id.
///
/// To simulate crashes, the check reruns the calling test in child processes and kills them inside this call. It must
/// therefore be called on the test's own thread or from `main` (and inside `Runtime::enter` for an async driver). Kills
/// are randomly timed, so they may miss a very short gap between transactions, and cannot detect a missing fsync.
///
/// # Errors
/// The first [`Violation`].
pub fn check<A, S>(
    open: impl Fn(&Path) -> Result<A, ApplyError>,
    command: impl FnMut(u64) -> A::Command,
    contents: impl Fn(&A) -> Result<S, ApplyError>,
) -> Result<(), Violation>
where
    A: DiskApplication<Reply: Debug + PartialEq>,
    S: Debug + PartialEq,
{
    kills::run_suite_or_child_job(&open, || suite::run(&open, command, &contents))
}
