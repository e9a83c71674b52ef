//! Defines the members of a cluster, their quorums, and how both change with the log.

pub mod configuration;
pub(crate) mod history;
pub mod quorum;
