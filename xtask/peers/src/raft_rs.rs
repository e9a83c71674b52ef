//! The clusters of the crate `raft`.

mod member;
mod nodes;
mod rounds;

pub(crate) use nodes::Nodes;
pub(crate) use rounds::Cores;
