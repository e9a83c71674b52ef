//! Membership features that `kvd` adds to those of the `node` module: ids reserved by `etcdctl member add`, per-member TLS, and
//! forming a cluster from nodes that were restored from the same backup.

mod claim;
pub(crate) mod first_revision;
pub(crate) mod newcomer;
mod profile;
pub(crate) mod restored;
pub(crate) mod roster;
pub(crate) mod schemes;

pub(crate) use profile::token_statement;
