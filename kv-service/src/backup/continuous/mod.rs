//! The continuous backup: the leader stores full backups and all committed entries in a *target*, which is a folder or
//! a bucket. A restore loads a full backup, and applies the entries after it up to a moment.
//!
//! ```text
//! TARGET/CLUSTER/CHAIN/INDEX_rREVISION_TIME.kvd             a full backup, as kvctl snapshot save creates it
//! TARGET/CLUSTER/CHAIN/FIRST-LAST_rREVISION_TIME.entries    the entries FIRST to LAST
//! ```
//!
//! Invariant (chain): the entries of a chain belong to one history, and were written without a gap. So a gap in a
//! chain means that an object is missing. A leader continues a chain only if its own journal has the last entry
//! of that chain. Otherwise it starts a new one.
//!
//! Objects appear whole and never change. Committed entries are equal on all nodes `[Raft §5.4.3]`, so the objects of an
//! old and a new leader may overlap, and need no lock.

mod archiver;
mod catalog;
mod entries;
mod full;
#[cfg(any(test, fuzzing))]
mod fuzz;
mod health;
mod replay;
mod retention;
mod shipping;
mod source;
mod target;
#[cfg(test)]
mod tests;

pub(crate) use archiver::{Archiver, Settings};
pub(crate) use health::{Health, Report};
pub use source::ContinuousBackup;
pub(crate) use target::Location;
