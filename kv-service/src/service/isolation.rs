//! Shares memory and CPU time among clients, so that no client can harm the others.

pub(super) mod backpressure;
pub(super) mod budget;
pub(super) mod fairness;
pub(crate) mod role_limits;
pub(super) mod role_refusals;
