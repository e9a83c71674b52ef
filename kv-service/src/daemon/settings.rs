//! Passes the further settings to the service and to the server.

use std::num::NonZeroU32;

use raft_net::connector::Listener;

use super::descriptors::Connections;
use crate::config::{Config, ExtraSettings};
use crate::memory::Limit;
use crate::server::{Monitoring, Policy, Server, ServerContext, Tokens};
use crate::service::Settings;
use crate::store::bcrypt;

pub(super) fn of_service(config: &Config, extra: &ExtraSettings) -> Settings {
    Settings {
        watch_progress_interval: extra.watch_progress_interval,
        slow_request: extra.slow_request,
        history_revisions: extra.history_revisions,
        has_history_size: extra.has_history_size,
        etcd_snapshots: extra.etcd_snapshots,
        bcrypt_cost: extra.bcrypt_cost.map(bcrypt::nearest_cost),
        has_certificate_users: extra.listen.has_certificate_users(config),
    }
}

/// Fits the buffers of Raft into a small memory.
pub(super) fn of_raft(config: &Config, extra: &ExtraSettings) -> raft_core::Options {
    let mut raft = config.raft.clone();
    raft.cache_bytes = Limit::fit(extra.memory, raft.cache_bytes, 32);
    raft.max_inflight_bytes = Limit::fit(extra.memory, raft.max_inflight_bytes, 64);
    raft.max_applying_bytes = Limit::fit(extra.memory, raft.max_applying_bytes, 64);
    raft
}

/// Fits the log of a small store into an eighth of the memory, for a data directory on tmpfs.
pub(super) fn fit_log(config: &mut Config, extra: &ExtraSettings) {
    let fit = |bytes: u64, parts| Limit::fit(extra.memory, bytes as usize, parts) as u64;
    config.log.segment_bytes = fit(config.log.segment_bytes, 64);
    config.raft.max_lag_bytes = fit(config.raft.max_lag_bytes, 32);
    config.snapshots.every_bytes = Limit::fit(extra.memory, config.snapshots.every_bytes, 32);
    // The entries up to the next aligned index can have any size.
    config.snapshots.alignment = 1;
}

pub(super) fn server(
    context: ServerContext,
    clients: Box<dyn Listener>,
    metrics: Option<Box<dyn Listener>>,
    limits: Connections,
    extra: &ExtraSettings,
) -> Server {
    let policy = Policy {
        tokens: Tokens::new(extra.token_ttl, extra.token_ttl_from_login),
        has_certificate_users: extra.listen.client_cert_users,
        has_json_gateway: !extra.listen.no_json_gateway,
        has_open_metrics: extra.listen.metrics_without_login,
        max_streams: extra.max_concurrent_streams.and_then(NonZeroU32::new),
        hosts: extra.listen.allowed_hosts.clone(),
        origins: extra.listen.allowed_origins.clone(),
    };
    let monitoring = metrics.map(|listener| Monitoring::new(listener, limits.monitors));
    Server::new(context, clients, limits.clients, limits.turned_away, policy, monitoring)
}
