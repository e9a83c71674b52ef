//! The background loops that need only the node and its store. The service reads the state that they maintain.
//!
//! The loops that send requests are in `service`: `removal`, `upgrade` and `divergence`.

pub mod clock;
pub(crate) mod deletions;
mod history_size;
pub(crate) mod lease_expiry;
pub(crate) mod notifier;
pub mod retention;
pub(crate) mod workers;
