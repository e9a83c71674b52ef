//! The *cluster version* of replicas, which describes this crate rather than the application. An older release of this
//! crate refuses to start at a version that it does not know.
//!
//! Invariant (rollback): updating this crate never raises an existing cluster's version by itself. The version rises with the
//! application's, which ends rollbacks anyway, or on request.

use std::time::Duration;

use kv_service_node::calls::forward::Forwarder;
use kv_service_node::data_dir::format::COMPRESSED_SNAPSHOTS_VERSION;
use raft_core::configuration::Configuration;

use super::ExtraOptions;
use super::protocol::SupportedVersions;
use super::versions::Advertised;

/// The version of a new cluster.
pub(super) const FIRST: u32 = 3;

/// Member notes record the application version.
pub(super) const VERSIONED: u32 = 4;

/// Snapshots are compressed.
pub(super) const COMPRESSED: u32 = COMPRESSED_SNAPSHOTS_VERSION;

/// The versions of release 0.1.10, which does not state them.
pub(super) const UNSTATED: SupportedVersions = SupportedVersions { newest: VERSIONED, allowed: VERSIONED };

/// The cluster versions that this replica supports and asks for.
#[derive(Clone, Copy)]
pub(super) struct ClusterVersions {
    pub(super) supported: SupportedVersions,
    pub(super) requests_compression: bool,
}

impl ClusterVersions {
    pub(super) const fn new(extra: &ExtraOptions) -> Self {
        let allowed = if extra.hold_version.is_some() { VERSIONED } else { COMPRESSED };
        Self {
            supported: SupportedVersions { newest: COMPRESSED, allowed },
            requests_compression: extra.compress_snapshots && allowed >= COMPRESSED,
        }
    }

    pub(super) const fn wants_compression(self, members: &Configuration) -> bool {
        self.requests_compression && members.cluster_version() < COMPRESSED
    }
}

/// Whether every other member responds within `limit`, and requests compressed snapshots. One replica with a new binary
/// must not end the rollback for all.
pub(super) async fn others_request_compression(
    forwarder: &Forwarder,
    members: &Configuration,
    limit: Duration,
) -> bool {
    for member in members.members().iter().filter(|member| member.id != forwarder.id) {
        let advertised = Advertised::query(forwarder, member.id, limit).await;
        if !advertised.is_some_and(|advertised| advertised.requests_compression) {
            return false;
        }
    }
    true
}
