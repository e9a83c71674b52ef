//! The headings that group the settings in `kvd run --help` and docs/settings.md.

pub(super) const NETWORK: &str = "Network";
pub(super) const CLUSTER: &str = "Cluster membership";
pub(super) const TLS: &str = "TLS";
pub(super) const RAFT: &str = "Raft timing";
pub(super) const LIMITS: &str = "Request and resource limits";
pub(super) const STORAGE: &str = "Storage and history";
pub(super) const LOGGING: &str = "Logging";
pub(super) const ETCD: &str = "etcd compatibility";
pub(super) const AUTH: &str = "Authentication and HTTP access";
pub(super) const BACKUP: &str = "Backup and disaster recovery";
pub(super) const CLIENT_TLS: &str = "TLS on the client port";
pub(super) const PEER_TLS: &str = "TLS on the peer port";
