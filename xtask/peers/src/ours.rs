//! Benchmark clusters built on this workspace's crates, one for each API layer.

mod nodes;
mod parts;
mod replicas;
mod rounds;

pub(crate) use nodes::Nodes;
pub(crate) use replicas::Replicas;
pub(crate) use rounds::Cores;
