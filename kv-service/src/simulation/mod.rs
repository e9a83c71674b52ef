//! Tests in simulated clusters.

mod store;
#[cfg(tokio_unstable)]
mod whole_node;

#[cfg(tokio_unstable)]
#[path = "../../testkit"]
#[allow(dead_code, reason = "the simulation uses only a part of the kit")]
mod testkit {
    pub(super) mod etcd_client;
}
