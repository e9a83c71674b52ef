//! The handlers of the etcd v3 API, so that etcd clients work without changes.
//!
//! Each handler translates an RPC into requests to the [`Service`](crate::service::Service), and converts the results
//! to etcd's response type. Every node serves every RPC. `http::calls` maps the RPCs to their handlers.

pub(super) mod auth;
pub(super) mod cluster;
pub(super) mod health;
pub(super) mod kv;
pub(super) mod lease;
pub(super) mod lock;
pub(super) mod maintenance;
pub(super) mod snapshot;
pub(super) mod watch;

/// The etcd version that the node reports. Clients use it to decide which RPCs are available.
pub(super) const ETCD_VERSION: &str = "3.6.0";
