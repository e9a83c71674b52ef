//! Continuous backup and point-in-time restore. The leader uploads full backups and every committed log entry to a
//! *target*, which is a directory or an S3 bucket. A restore loads a full backup and replays the entries after it.
//!
//! Each leader writes *objects* (files) to its own directory, whose name links to its predecessor's. The linked
//! directories form a *backup chain*. An idle leader writes *marks*: heartbeats that prove that the log had not grown
//! by a given time. The *journal* is a node's in-memory buffer of applied entries, from which the leader uploads.
//!
//! * Formats: object [`names`], [`entries`] objects, and the [`catalog`] that groups objects into chains.
//! * Backup: [`archiver`] starts three tasks. [`shipper`] uploads entries through [`upload_cursor`]. [`maintenance`] takes
//!   [`full`] backups, applies [`retention`], runs the [`scrub`], tracks [`damage`] and detects [`divergence`]. [`monitor`]
//!   compares the [`tail`] of the target with the node's log, and updates [`health`]. [`earlier_cluster`] notices that the nodes
//!   have lost their data, and [`vanished`] that the target has.
//! * Restore: [`source`] lists a target, [`selection`] chooses the chain, [`timeline`] maps a time to a log index, and
//!   [`replay`] rebuilds the store. [`revived`] names the logins that return. [`undo`] compares two restore points,
//!   [`audit`] tells who changed a key, and [`report`] lists what can be restored.
//!
//! Invariant (chain): a chain's entries are written contiguously, so a gap means that an object is missing. A leader
//! extends a chain only if its journal contains that chain's last entries, and otherwise starts a new chain.
//!
//! Invariant (own directory): from cluster version 5 on, only one process writes to a directory. So two clusters with the same
//! id, such as a cluster and a copy of its disks, never mix their entries.
//!
//! Objects are created atomically and never change. Committed entries are equal on all nodes `[Raft §5.4.3]`, so the
//! objects of an old and a new leader may overlap, and need no lock.

mod archiver;
mod audit;
mod catalog;
mod damage;
mod divergence;
mod earlier_cluster;
mod entries;
mod full;
#[cfg(any(test, fuzzing))]
mod fuzz;
mod health;
mod hint_file;
mod host;
mod maintenance;
mod monitor;
mod names;
mod replay;
mod report;
mod retention;
mod revived;
mod scrub;
mod selection;
mod shared;
mod shipper;
mod source;
mod tail;
pub(crate) mod target;
#[cfg(test)]
mod tests;
mod timeline;
mod undo;
mod undo_namespace;
mod upload_cursor;
mod vanished;

pub(crate) use archiver::{ArchivedNode, Archiver};
pub(crate) use health::{Health, Report};
pub(crate) use host::BackupHost;
#[cfg(all(test, tokio_unstable, feature = "slow-tests"))]
pub(crate) use host::OpenTarget;
pub use report::{Findings, Listing};
pub use source::ContinuousBackup;
