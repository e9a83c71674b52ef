//! What only `kvd` knows about members: URLs, reserved ids, and nodes that were restored from the same file.

mod claim;
pub(crate) mod newcomer;
mod profile;
pub(crate) mod restored;
pub(crate) mod roster;
pub(crate) mod url;

pub(crate) use profile::Profile;
