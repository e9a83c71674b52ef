//! Reports the node's health, status, metrics and load.

pub(super) mod availability;
mod credentials;
pub(super) mod elections;
mod full_disk;
pub(super) mod guards;
pub(super) mod lifecycle;
pub(super) mod metrics;
pub(super) mod problems;
mod roles;
mod rotation;
pub(super) mod status;
pub(super) mod top;
