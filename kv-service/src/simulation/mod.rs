//! Tests in simulated clusters.

mod store;
#[cfg(tokio_unstable)]
mod whole_node;
