//! The gRPC clients that watch keys.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use kv_client::etcd::etcdserverpb::{WatchCreateRequest, WatchResponse};
use raft_core::rng::Rng;
use tokio::time::Instant;

use super::{endpoints, messages::updates};
use crate::clients::Shared;
use crate::clients::watchers::{CHECK, LIMIT};
use crate::nodes::{NODES, name};
use crate::record::{Protocol, Received, Watched};
use crate::testkit::etcd_client::requests::{bound, end_of};
use crate::testkit::etcd_client::watch::{Notice, WatchStream};
use crate::testkit::etcd_client::{Endpoint, Failure, choose};

/// The prefix that each watcher watches. The keys of the lock rarely change, so their watcher mostly resumes
/// after a progress report.
pub(super) const PREFIXES: [&str; 3] = ["", "r", "lock/"];
/// The longest time after which a watcher leaves a node that still answers, in milliseconds.
const MAX_STAY: u64 = 10_000;

struct Watcher {
    number: usize,
    shared: Arc<Shared>,
    rng: Rng,
    received: Vec<(Duration, Received)>,
    /// The revision at which the watch resumes.
    next: u64,
    /// The time at which the watcher stops waiting for the last revision of the run.
    ends_at: Option<Duration>,
}

/// Receives all changes of a prefix, from the first revision to the last revision of the run.
pub(super) async fn run(number: usize, seed: u64, shared: Arc<Shared>) -> Watched {
    let (endpoints, rng) = (endpoints(&shared), Rng::new(seed));
    let mut watcher = Watcher { number, shared, rng, received: Vec::new(), next: 2, ends_at: None };
    let mut home = None;
    while !watcher.is_done() {
        let Some(node) = choose(&endpoints, &mut watcher.rng).await else { continue };
        home.get_or_insert(node);
        if let Err(error) = watcher.follow(&endpoints[node]).await {
            watcher.record(Received::Error(format!("{}: {error}", name(node))));
            break;
        }
    }
    let (home, prefix) = (home.unwrap_or_default(), PREFIXES[number]);
    Watched { protocol: Protocol::Grpc, home, prefix, received: watcher.received }
}

impl Watcher {
    fn is_done(&mut self) -> bool {
        self.shared.watched[NODES + self.number].store(self.next - 1, SeqCst);
        let (last, now) = (self.shared.last.load(SeqCst), self.shared.now());
        last > 0 && (self.next > last || now >= *self.ends_at.get_or_insert(now + LIMIT))
    }

    fn record(&mut self, received: Received) {
        self.received.push((self.shared.now(), received));
    }

    /// Resumes the watch on a new stream. Returns an error if the Go client would end the watch.
    ///
    /// The watcher never leaves a silent stream, because a node that cannot serve again must end its streams.
    async fn follow(&mut self, endpoint: &Endpoint) -> Result<(), String> {
        let prefix = PREFIXES[self.number];
        let create = WatchCreateRequest {
            key: bound(prefix.as_bytes()),
            range_end: end_of(prefix),
            start_revision: self.next.cast_signed(),
            fragment: self.rng.below(2) == 0,
            ..WatchCreateRequest::default()
        };
        let Ok(mut stream) = WatchStream::open(endpoint, self.rng.below(2) == 0).await else { return Ok(()) };
        stream.create(create, 0);
        let leaves_at = self.shared.now() + Duration::from_millis(self.rng.below(MAX_STAY));
        let mut asks_at = Duration::ZERO;
        while !self.is_done() {
            if self.shared.now() >= asks_at {
                asks_at = self.shared.now() + CHECK;
                stream.request_progress();
            }
            match stream.next(Instant::now() + CHECK).await {
                Ok(None | Some(Notice::Created | Notice::Fragment)) => continue,
                Ok(Some(Notice::Events(_, events))) => {
                    updates(events).into_iter().for_each(|update| self.record(Received::Update(update)));
                }
                Ok(Some(Notice::Progress(_, revision))) => {
                    self.record(Received::Progress { revision: revision.cast_unsigned() });
                }
                Ok(Some(Notice::Cancelled(_, response) | Notice::Refused(response))) => {
                    return self.cancelled(&response);
                }
                Ok(Some(Notice::Lost(response))) => return Err(format!("between fragments: {response:?}")),
                Err(failure @ Failure::Grpc(_)) if failure.is_unavailable() => break,
                Err(failure) => return Err(failure.to_string()),
            }
            let next = self.next;
            self.next = stream.resumptions()[0].start_revision.cast_unsigned();
            if self.next > next && self.shared.now() >= leaves_at {
                break;
            }
        }
        Ok(())
    }

    /// Handles a cancellation. The watcher never asks for one, so only a compaction after `next` is a valid
    /// reason.
    fn cancelled(&mut self, response: &WatchResponse) -> Result<(), String> {
        let first = response.compact_revision.cast_unsigned();
        if first <= self.next {
            return Err(format!("the node cancelled the watch from revision {}: {response:?}", self.next));
        }
        self.next = first;
        self.record(Received::Compacted { first });
        Ok(())
    }
}
