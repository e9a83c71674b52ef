//! The number of nodes, and their names.

pub(crate) use crate::testkit::cluster::name;

pub(crate) const NODES: usize = 5;
