//! Cluster operations: membership, upgrades, alarms, backups, and the checks that compare members.

pub(super) mod alarms;
pub(super) mod backups;
pub(super) mod divergence;
pub(crate) mod members;
pub(super) mod memory;
mod pings;
pub(super) mod preference;
pub(crate) mod removal;
pub(crate) mod upgrade;
