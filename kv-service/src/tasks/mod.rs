//! Background tasks: cluster time, lease expiry, watch notification and history retention. They depend only on the node and
//! its store, and the service reads the state that they maintain.
//!
//! Tasks that send requests live in `service`: `removal`, `upgrade` and `divergence`.

pub(crate) mod clock;
pub(crate) mod deletions;
mod history_size;
pub(crate) mod lease_expiry;
pub(crate) mod notifier;
pub(crate) mod retention;
pub(crate) mod workers;
