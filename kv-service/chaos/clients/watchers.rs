//! The clients that watch keys. Each watcher connects first to a different node. If that node
//! fails, the watcher continues at another node.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use tokio::time::timeout;

use super::{REQUEST_TIMEOUT, Shared, oldest_if_compacted};
use crate::nodes::NODES;
use crate::record::{Protocol, Received, WatchLog};

/// The prefix that each watcher watches, indexed by the node to which the watcher connects first.
const PREFIXES: [&str; NODES] = ["", "l", "", "r", ""];
/// The keys that the last write of the run sets. Each native watcher watches at least one of these keys.
pub(super) const LAST_KEYS: [&[u8]; 2] = [b"l-last", b"r-last"];
/// How long a watcher waits for a change before it checks whether the run has ended.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a watcher may take to receive the last change of the run.
pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// Receives all changes of a prefix, from the first revision to the last revision of the run.
pub(super) async fn run(home: usize, shared: Arc<Shared>) -> WatchLog {
    let client = shared.client(home, REQUEST_TIMEOUT);
    let prefix = PREFIXES[home];
    let mut watched = WatchLog { protocol: Protocol::Native, home, prefix, received: Vec::new() };
    let mut watch = client.watch_prefix(prefix).since(2);
    let mut deadline = None;
    loop {
        let next = timeout(POLL_INTERVAL, watch.next()).await;
        let now = shared.now();
        match next {
            Ok(Ok(update)) => watched.received.push((now, Received::Update(update))),
            Ok(Err(error)) => {
                let Some(first) = oldest_if_compacted(&error) else {
                    watched.received.push((now, Received::Error(error.to_string())));
                    return watched;
                };
                watched.received.push((now, Received::Compacted { first }));
                watch = client.watch_prefix(prefix).since(first);
            }
            Err(_elapsed) => {}
        }
        shared.watched_revisions[home].store(watch.seen(), SeqCst);
        let last = shared.final_revision.load(SeqCst);
        if last > 0 && (watch.seen() >= last || now >= *deadline.get_or_insert(now + CATCH_UP_TIMEOUT)) {
            return watched;
        }
    }
}
