//! Derives connection limits from the open-file limit. A node must stop if it cannot open a log file, so descriptors
//! are reserved for storage first, and connections share the rest.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::ListenUrls;

/// Descriptors reserved for the log, snapshots, runtimes and outgoing peer connections. Memory-mapped log segments do not
/// hold a descriptor.
const RESERVED: u64 = 192;

const MAX_PEERS: u64 = 256;

/// The maximum number of connections beyond the client limit, accepted only to send an error or answer a probe.
const MAX_OVERFLOW: u64 = 64;

/// The maximum number of connections to the port for metrics and probes.
const MAX_MONITORS: u64 = 64;

/// The maximum number of accepted connections of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ConnectionLimits {
    pub(super) peers: usize,
    pub(super) clients: u32,
    pub(super) overflow: usize,
    pub(super) monitors: usize,
}

impl ConnectionLimits {
    pub(super) fn from_rlimit(max_clients: u32, listen: &ListenUrls<'_>) -> Self {
        let open_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let limits = Self::within(open_files, max_clients, listen);
        if limits.clients < max_clients {
            tracing::info!(
                "the node serves at most {} clients, because the process may open only {open_files} files: to allow \
                 more, raise ulimit -n or LimitNOFILE",
                limits.clients
            );
        }
        limits
    }

    fn within(open_files: u64, max_clients: u32, listen: &ListenUrls<'_>) -> Self {
        let (reserved, peers) = (RESERVED.min(open_files / 2), MAX_PEERS.min(open_files / 4));
        let overflow = MAX_OVERFLOW.min(open_files / 16);
        let monitors = if listen.metrics.is_empty() { 0 } else { MAX_MONITORS.min(open_files / 16) };
        let sockets = listen.client.len() + listen.peer.len() + listen.metrics.len();
        let clients = open_files
            .saturating_sub(reserved + peers + overflow + monitors + sockets as u64)
            .min(max_clients.into());
        Self {
            peers: peers as usize,
            clients: clients as u32,
            overflow: overflow as usize,
            monitors: monitors as usize,
        }
    }
}

/// Raises the soft open-file limit to the hard limit.
pub(super) fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, current = limit.current, "cannot raise the open-file limit");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_the_descriptors_that_remain() {
        let mut listen = ListenUrls::default();
        let few = ConnectionLimits { peers: 64, clients: 48, overflow: 16, monitors: 0 };
        assert_eq!(ConnectionLimits::within(256, 65_536, &listen), few);
        assert_eq!(ConnectionLimits::within(65_536, 65_536, &listen).clients, 65_024);
        assert_eq!(
            ConnectionLimits::within(u64::MAX, 7, &listen),
            ConnectionLimits { peers: 256, clients: 7, overflow: 64, monitors: 0 }
        );
        let metrics = ["http://localhost:2381".parse().unwrap()];
        listen.metrics = &metrics;
        assert_eq!(
            ConnectionLimits::within(256, 65_536, &listen),
            ConnectionLimits { clients: 31, monitors: 16, ..few }
        );
    }
}
