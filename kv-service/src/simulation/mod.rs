//! Deterministic simulation tests, of the store alone and of whole nodes.

mod store;
#[cfg(all(tokio_unstable, feature = "slow-tests"))]
mod whole_node;

#[cfg(all(tokio_unstable, feature = "slow-tests"))]
#[path = "../../testkit"]
#[allow(dead_code, reason = "the simulation uses only a part of the kit")]
mod testkit {
    pub(super) mod etcd_client;
}
