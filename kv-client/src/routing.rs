//! Finds the node that serves a client's requests, usually the leader, and tracks the attempts of each call.

pub(crate) mod attempts;
pub(crate) mod cluster;
pub(crate) mod leadership;
pub(crate) mod node;
mod search;
