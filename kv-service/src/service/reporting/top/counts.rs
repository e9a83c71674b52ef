//! One node's load counters for `kvctl top`, by client, connection and key prefix. They are kept in [`Sketch`]es,
//! fixed-size tables that track the most active items. Each thread has its own sketches, so requests on different
//! threads share no lock.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use foldhash::quality::RandomState;
use kv_client::command::UserId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::prefix::Prefix;
use super::ranking::keep_largest;
use super::sketch::{Counts, Sketch};
use super::slow::SlowLog;
use crate::limits::top::{COUNT_PERIOD_TIME, MAX_COUNT_SHARDS, MAX_REPORTED_ITEMS};

/// A client, or one of its connections. A client is an address and a user, so it stays the same when it reconnects.
/// The order of the fields is part of the peer protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Source {
    /// `None` for a Unix socket.
    pub(super) address: Option<IpAddr>,
    /// `None` for all connections of the client together.
    pub(super) port: Option<u16>,
    pub(super) user: UserId,
}

/// What a node reports to another node. The order of the fields is part of the peer protocol.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeCounts {
    /// The time that the counts cover.
    pub(super) millis: u64,
    pub(super) sources: Vec<(Source, Counts)>,
    pub(super) watches: Vec<(Source, u64)>,
    pub(super) prefixes: Vec<(Vec<u8>, Counts)>,
    /// The prefixes that each source uses.
    pub(super) uses: Vec<(Source, Vec<u8>, Counts)>,
}

/// One thread's sketches. Each array has a sketch for clients and another for connections, so that many short-lived
/// connections cannot displace the clients.
#[derive(Debug, Default)]
pub(super) struct Sketches {
    pub(super) sources: [Sketch<Source>; 2],
    pub(super) uses: [Sketch<(Source, Prefix)>; 2],
    pub(super) prefixes: Sketch<Prefix>,
}

/// One thread's sketches, created on its first request. The alignment prevents false sharing between locks.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Shard(Mutex<Option<Sketches>>);

/// The per-connection state needed for reports.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) remote: Option<SocketAddr>,
    /// The user of the latest request.
    pub(super) user: AtomicU64,
    pub(super) watches: AtomicU64,
}

impl Connection {
    /// Returns two sources: the client as a whole, and this connection.
    pub(super) fn sources(&self, user: UserId) -> [Source; 2] {
        let address = self.remote.map(|remote| remote.ip().to_canonical());
        let port = self.remote.map_or(0, |remote| remote.port());
        [None, Some(port)].map(|port| Source { address, port, user })
    }

    pub(super) fn user(&self) -> UserId {
        UserId(self.user.load(Ordering::Relaxed))
    }
}

/// The load of all clients of a node.
#[derive(Debug)]
pub(in crate::service) struct Load {
    started: Instant,
    /// Randomly seeded, so that a client cannot craft colliding keys.
    pub(super) hasher: RandomState,
    shards: [Shard; MAX_COUNT_SHARDS],
    /// The open connections that have ever created a watch, keyed by pointer address.
    watchers: Mutex<BTreeMap<usize, Arc<Connection>>>,
    pub(super) slow: SlowLog,
    pub(super) denials: super::denials::Denials,
}

impl Load {
    pub(in crate::service) fn new(slow: SlowLog) -> Self {
        let (hasher, shards, watchers, denials) = Default::default();
        Self { started: Instant::now(), hasher, shards, watchers, slow, denials }
    }

    /// Calls `count` with this thread's sketches and the number of the counting period that contains `now`.
    pub(super) fn count(&self, now: Instant, count: impl FnOnce(&mut Sketches, u64)) {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static SHARD: usize = THREADS.fetch_add(1, Ordering::Relaxed) % MAX_COUNT_SHARDS);
        let shard = &self.shards[SHARD.with(|shard| *shard)];
        count(shard.0.lock().get_or_insert_default(), self.period(now));
    }

    fn period(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.started).as_secs() / COUNT_PERIOD_TIME.as_secs()
    }

    pub(super) fn add_watcher(&self, connection: &Arc<Connection>) {
        self.watchers.lock().insert(Arc::as_ptr(connection).addr(), Arc::clone(connection));
    }

    pub(super) fn remove_watcher(&self, connection: &Arc<Connection>) {
        self.watchers.lock().remove(&Arc::as_ptr(connection).addr());
    }

    /// Returns the top counts over the current and previous periods.
    pub(super) fn counts(&self) -> NodeCounts {
        let now = Instant::now();
        let period = self.period(now);
        let window_start = self.started + COUNT_PERIOD_TIME * period.saturating_sub(1) as u32;
        let prefixes = self.largest(period, |sketches| &sketches.prefixes);
        let mut counts = NodeCounts {
            millis: (now - window_start).as_millis() as u64,
            prefixes: prefixes
                .into_iter()
                .map(|(prefix, counts)| (prefix.bytes().to_vec(), counts))
                .collect(),
            ..NodeCounts::default()
        };
        let watchers: Vec<_> = self.watchers.lock().values().cloned().collect();
        // Kind 0 is clients, and kind 1 is connections.
        for kind in 0..2 {
            counts.sources.extend(self.largest(period, |sketches| &sketches.sources[kind]));
            for ((source, prefix), used) in self.largest(period, |sketches| &sketches.uses[kind]) {
                counts.uses.push((source, prefix.bytes().to_vec(), used));
            }
            let mut watches = BTreeMap::<Source, u64>::new();
            for watcher in &watchers {
                let source = watcher.sources(watcher.user())[kind];
                *watches.entry(source).or_default() += watcher.watches.load(Ordering::Relaxed);
            }
            let mut watches = Vec::from_iter(watches);
            keep_largest(&mut watches, MAX_REPORTED_ITEMS, |(_, count)| [*count]);
            counts.watches.extend(watches);
        }
        counts
    }

    /// Sums the selected sketch over all threads. Each thread is blocked only while its sketch is copied.
    fn largest<K: Copy + Ord>(
        &self,
        period: u64,
        select: impl Fn(&Sketches) -> &Sketch<K>,
    ) -> Vec<(K, Counts)> {
        let mut sums = BTreeMap::<K, Counts>::new();
        for shard in &self.shards {
            let recent = shard.0.lock().as_ref().map(|sketches| select(sketches).recent(period));
            for (item, counts) in recent.into_iter().flatten() {
                *sums.entry(item).or_default() += counts;
            }
        }
        let mut sums = Vec::from_iter(sums);
        keep_largest(&mut sums, MAX_REPORTED_ITEMS, |(_, counts)| {
            [counts.calls, counts.writes, counts.bytes]
        });
        sums
    }
}

#[cfg(test)]
mod tests {
    use kv_client::protocol::encode_head;

    use super::*;

    #[test]
    fn the_counts_of_a_node_have_a_fixed_encoding() {
        let source = Source { address: Some([10, 0, 0, 1].into()), port: Some(80), user: UserId(7) };
        let (counts, encoded) = (Counts { calls: 1, writes: 2, bytes: 3 }, [1, 0, 10, 0, 0, 1, 1, 80, 7]);
        let node = NodeCounts {
            millis: 9,
            sources: vec![(source, counts)],
            watches: vec![(source, 4)],
            prefixes: vec![(b"a".to_vec(), counts)],
            uses: vec![(source, b"b".to_vec(), counts)],
        };
        let parts: [&[u8]; 7] = [
            &[9, 1],
            &encoded,
            &[1, 2, 3, 1],
            &encoded,
            &[4, 1, 1, b'a', 1, 2, 3, 1],
            &encoded,
            &[1, b'b', 1, 2, 3],
        ];
        assert_eq!(encode_head(&node), parts.concat());
    }
}
