//! Chooses the term in which a new cluster starts.
//!
//! Terms serve as fencing tokens, so a restored or recovered cluster must pass those of the lost one. They are also part of
//! the entry id in a database, which shows that it belongs to another cluster only if the two clusters' terms differ.

use std::time::UNIX_EPOCH;

use raft_core::types::Term;

/// For a cluster that starts empty. Far below every term from [`after`].
pub(super) fn founding(is_on_disk: bool) -> Term {
    Term(if is_on_disk { rand::random_range(1..1_000_000_000) } else { 1 })
}

/// For a cluster that continues data whose cluster had reached at least the term `known`. That is the Unix time in
/// microseconds, which passes the lost cluster's unknown later terms, and those of any earlier restore.
pub(super) fn after(known: Term) -> Term {
    let now = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros() as u64);
    // The second term covers a clock that is behind.
    Term(now.max(known.0 + rand::random_range(1_000..100_000)))
}
