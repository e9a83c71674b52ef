//! The clusters of this library.

mod nodes;
mod parts;
mod replicas;
mod rounds;

pub(crate) use nodes::Nodes;
pub(crate) use replicas::Replicas;
pub(crate) use rounds::Cores;
