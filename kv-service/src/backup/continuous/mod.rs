//! The continuous backup: the leader stores full backups and all committed entries in a *target*, which is a directory or
//! a bucket. A restore loads a full backup, and applies the entries after it up to a moment.
//!
//! * The formats: [`names`] of objects, objects with [`entries`], and the [`catalog`] that arranges them in chains.
//! * A node: [`archiver`] starts three loops. [`shipper`] stores the entries at the position in [`shipping`]. [`keeper`]
//!   stores [`full`] backups and applies the [`retention`], which spares each [`divergence`]. [`monitor`] compares the
//!   [`tail`] of the target with the node, for [`health`].
//! * A restore: [`source`] lists a target, [`selection`] chooses the chain, [`timeline`] turns a time into an entry,
//!   and [`replay`] rebuilds the store. [`undo`] compares two moments, and [`report`] lists what can be restored.
//!
//! Invariant (chain): the entries of a chain were written without a gap. So a gap means that an object is missing.
//! A leader continues a chain only if its own journal has the last entries of that chain. Otherwise it starts a new one.
//!
//! Invariant (own directory): from cluster version 5 on, only one process writes to a directory. So two clusters with the same
//! id, such as a cluster and a copy of its disks, never mix their entries.
//!
//! Objects appear whole and never change. Committed entries are equal on all nodes `[Raft §5.4.3]`, so the objects of an
//! old and a new leader may overlap, and need no lock.

mod archiver;
mod catalog;
mod divergence;
mod entries;
mod full;
#[cfg(any(test, fuzzing))]
mod fuzz;
mod health;
mod host;
mod keeper;
mod monitor;
mod names;
mod replay;
mod report;
mod retention;
mod selection;
mod shared;
mod shipper;
mod shipping;
mod source;
mod tail;
pub(crate) mod target;
#[cfg(test)]
mod tests;
mod timeline;
mod undo;
mod undo_namespace;

pub(crate) use archiver::Archiver;
pub(crate) use health::{Health, Report};
pub(crate) use host::BackupHost;
#[cfg(all(test, tokio_unstable, feature = "slow-tests"))]
pub(crate) use host::OpenTarget;
pub use report::{Findings, Listing};
pub use source::ContinuousBackup;
