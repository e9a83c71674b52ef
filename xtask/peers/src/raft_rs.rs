//! Benchmark clusters built on the `raft` crate (TiKV's raft-rs).

mod member;
mod nodes;
mod rounds;

pub(crate) use nodes::Nodes;
pub(crate) use rounds::Cores;
