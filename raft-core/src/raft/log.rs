//! The log state that `Raft` keeps in memory: entry terms and sizes, recent entries, pending writes, and known
//! corruption.

pub(crate) mod cache;
pub(crate) mod corruption;
pub(crate) mod sizes;
pub(crate) mod terms;
pub(crate) mod writes;
