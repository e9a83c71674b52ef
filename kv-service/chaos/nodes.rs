//! The number of nodes, and their names.

pub(crate) const NODES: usize = 5;

/// Returns the name of a node. The nodes have the positions 0 to 4 and the names `n1` to `n5`.
pub(crate) fn name(node: usize) -> String {
    format!("n{}", node + 1)
}
