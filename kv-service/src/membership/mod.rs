//! What only `kvd` knows about members: URL schemes, reserved ids, and nodes that were restored from the same file.

mod claim;
pub(crate) mod newcomer;
mod profile;
pub(crate) mod restored;
pub(crate) mod roster;
pub(crate) mod schemes;

pub(crate) use profile::token_statement;
