//! The handlers of the etcd v3 API, so that etcd clients work without changes.
//!
//! Each handler converts a call to requests for the [`Service`](crate::service::Service), and its responses to etcd's
//! responses. Every node serves every call. `http::routes` has the table of calls.

pub(super) mod auth;
pub(super) mod cluster;
pub(super) mod health;
pub(super) mod kv;
pub(super) mod lease;
pub(super) mod lock;
pub(super) mod maintenance;
pub(super) mod snapshot;
pub(super) mod watch;

/// The etcd version that the node reports. Clients derive the available calls from this version.
pub(super) const ETCD_VERSION: &str = "3.6.0";
