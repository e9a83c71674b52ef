//! Logs who downloads a snapshot, because it contains every key and every password hash.
//!
//! A client that leaves cancels its handler, so the outcome is logged on drop: each start gets exactly one outcome.

use crate::server::rpc::Api;

pub(super) struct DownloadLog {
    user: String,
    client: String,
    length: u64,
    sent: u64,
}

impl DownloadLog {
    pub(super) fn start(api: &Api, length: u64) -> Self {
        let user = api.service.access().describe(api.user);
        let client = api.client.address_text();
        tracing::info!(%user, %client, bytes = length, "snapshot download started");
        Self { user, client, length, sent: 0 }
    }

    /// Counts a chunk that is handed to the connection, and returns the number of bytes remaining.
    pub(super) const fn count(&mut self, chunk: &[u8]) -> u64 {
        self.sent += chunk.len() as u64;
        self.length - self.sent
    }
}

impl Drop for DownloadLog {
    fn drop(&mut self) {
        let Self { user, client, length, sent } = &*self;
        if sent == length {
            tracing::info!(%user, %client, bytes = length, "snapshot download finished");
        } else {
            tracing::warn!(%user, %client, bytes = length, sent, "snapshot download interrupted");
        }
    }
}
