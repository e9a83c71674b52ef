//! What only `kvd` knows about members: URLs and their schemes, reserved ids, and nodes that were restored from the same file.

mod claim;
pub(crate) mod newcomer;
mod profile;
pub(crate) mod restored;
pub(crate) mod roster;
pub(crate) mod schemes;
pub(crate) mod url;

pub(crate) use profile::{Profile, token_statement};
