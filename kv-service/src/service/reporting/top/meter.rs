//! Counts one connection's requests, keys, bytes and watches for `kvctl top`.

use std::hash::BuildHasher;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use kv_client::command::{Command, UserId};
use tokio::time::Instant;

use super::counts::{Connection, Load, Sketches, Source};
use super::keys::{for_each_write, start_key};
use super::prefix::{Prefix, prefixes};
use super::sketch::Counts;
use crate::service::Request;

#[derive(Debug)]
pub(crate) struct Meter {
    pub(super) load: Arc<Load>,
    pub(super) connection: Arc<Connection>,
    /// The hashes of the address, without and with the port.
    hashes: [u64; 2],
    /// False until the first request, which reveals the connection's user.
    has_seen_request: AtomicBool,
    uncounted_bytes: AtomicU64,
    /// Set by the first watch.
    is_watcher: OnceLock<()>,
}

/// If a transaction has at most this many writes, each write is counted under its own key's prefixes.
const MAX_COUNTED_WRITES: u32 = 256;

/// A guard that counts one open watch until it is dropped.
#[derive(Debug)]
pub(crate) struct WatchGuard(Arc<Meter>);

impl Meter {
    pub(in crate::service) fn new(load: &Arc<Load>, remote: Option<SocketAddr>) -> Self {
        let connection = Connection { remote, user: AtomicU64::new(0), watches: AtomicU64::new(0) };
        let hash = |source: Source| load.hasher.hash_one((source.address, source.port));
        Self {
            load: Arc::clone(load),
            hashes: connection.sources(UserId::NONE).map(hash),
            connection: Arc::new(connection),
            has_seen_request: AtomicBool::new(false),
            uncounted_bytes: AtomicU64::new(0),
            is_watcher: OnceLock::new(),
        }
    }

    pub(crate) fn count_calls(&self, user: UserId, calls: u64, now: Instant) {
        // Keep the last known user, so a health check or an expired token does not change who the watches belong to.
        if user != UserId::NONE {
            self.connection.user.store(user.0, Relaxed);
        }
        self.has_seen_request.store(true, Relaxed);
        let counts = Counts { calls, writes: 0, bytes: self.uncounted_bytes.swap(0, Relaxed) };
        self.load.count(now, |sketches, period| self.add(sketches, period, user, counts));
    }

    /// Defers counting the bytes until the next request or response, because the user is unknown when they arrive.
    pub(crate) fn count_received(&self, bytes: usize) {
        self.uncounted_bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn count_sent(&self, bytes: usize) {
        self.uncounted_bytes.fetch_add(bytes as u64, Relaxed);
        if self.has_seen_request.load(Relaxed) {
            self.count_calls(self.connection.user(), 0, Instant::now());
        }
    }

    pub(crate) fn track_watch(self: &Arc<Self>) -> WatchGuard {
        self.is_watcher.get_or_init(|| self.load.add_watcher(&self.connection));
        self.connection.watches.fetch_add(1, Relaxed);
        WatchGuard(Arc::clone(self))
    }

    pub(super) fn count_keys(&self, request: &Request) {
        let (user, now) = (request.context.caller.user, request.context.started_at);
        // Skip the node's internal reads, such as reading the current revision.
        let Some(touched) = request.keys.as_ref().filter(|_| user != UserId::CLUSTER) else { return };
        let count = |key: &[u8], writes: u32, bytes: u32| {
            self.count_key(user, now, key, Counts { calls: 1, writes: writes.into(), bytes: bytes.into() });
        };
        // Count everything under the first key unless the transaction is worth parsing. The key of a single write is
        // already known, and a very large transaction would take too long, because this code may run on the consensus
        // thread.
        if !(2..=MAX_COUNTED_WRITES).contains(&touched.writes) {
            count(touched.start.bytes(), touched.writes, touched.bytes);
        } else if let Ok(Command::Transaction(transaction)) = Command::parse_wide(&request.command) {
            for_each_write(&transaction, &mut |keys, bytes| count(start_key(keys), 1, bytes));
        }
    }

    fn count_key(&self, user: UserId, now: Instant, key: &[u8], counts: Counts) {
        let (hasher, sources) = (&self.load.hasher, self.connection.sources(user));
        self.load.count(now, |sketches, period| {
            if counts.writes > 0 {
                self.add(sketches, period, user, Counts { writes: counts.writes, ..Counts::default() });
            }
            for prefix in prefixes(key) {
                let hash = hasher.hash_one(prefix);
                sketches.prefixes.add(hash, period, counts, || Prefix::new(prefix));
                for (kind, uses) in sketches.uses.iter_mut().enumerate() {
                    let hash = hasher.hash_one((self.hashes[kind] ^ user.0, hash));
                    uses.add(hash, period, counts, || (sources[kind], Prefix::new(prefix)));
                }
            }
        });
    }

    fn add(&self, sketches: &mut Sketches, period: u64, user: UserId, counts: Counts) {
        for (kind, sources) in sketches.sources.iter_mut().enumerate() {
            let hash = self.load.hasher.hash_one((self.hashes[kind], user.0));
            sources.add(hash, period, counts, || self.connection.sources(user)[kind]);
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        if self.is_watcher.get().is_some() {
            self.load.remove_watcher(&self.connection);
        }
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.0.connection.watches.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::limits::top::COUNT_PERIOD_TIME;
    use crate::service::reporting::top::SlowLog;

    #[tokio::test(start_paused = true)]
    async fn counts_sum_over_connections_and_expire() {
        let load = Arc::new(Load::new(SlowLog::new(&Default::default(), Default::default())));
        let connect = |port| Arc::new(Meter::new(&load, Some(([10, 0, 0, 1], port).into())));
        let watch = connect(1).track_watch();
        for port in 2..10_002 {
            let meter = connect(port);
            meter.count_received(3);
            meter.count_sent(1);
            meter.count_calls(UserId(7), 1, Instant::now());
            meter.count_sent(2);
        }
        advance(COUNT_PERIOD_TIME * 3 / 2).await;
        let client = Source { address: Some([10, 0, 0, 1].into()), port: None, user: UserId(7) };
        let counts = load.counts();
        assert_eq!(counts.sources[0], (client, Counts { calls: 10_000, writes: 0, bytes: 60_000 }));
        assert_eq!((counts.millis, counts.watches.len()), (15_000, 2));

        drop(watch);
        advance(COUNT_PERIOD_TIME).await;
        let counts = load.counts();
        assert_eq!((counts.millis, counts.sources, counts.watches), (15_000, vec![], vec![]));
    }
}
