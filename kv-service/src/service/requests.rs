//! The request path: executes reads, writes, watches, lease requests and logins, or forwards them to the leader.

pub(super) mod call;
mod first_write;
pub(super) mod forward;
pub(super) mod lease_ids;
pub(super) mod leases;
pub(super) mod login;
pub(super) mod reads;
pub(super) mod renewals;
pub(super) mod watch;
pub(super) mod writes;
