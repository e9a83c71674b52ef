//! The part of the log that `Raft` keeps in memory: the terms of all entries, the newest entries, their
//! sizes, pending writes, and damage.

pub(crate) mod cache;
pub(crate) mod damage;
pub(crate) mod sizes;
pub(crate) mod terms;
pub(crate) mod writes;
