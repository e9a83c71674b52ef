//! The number of nodes, and their names.

pub(crate) use crate::testkit::cluster::name;

pub(crate) const NODES: usize = 5;

pub(crate) fn names(nodes: &[usize]) -> String {
    nodes.iter().map(|node| name(*node)).collect::<Vec<_>>().join(", ")
}
