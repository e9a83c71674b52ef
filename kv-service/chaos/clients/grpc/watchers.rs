//! The gRPC clients that watch keys.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use kv_client::etcd::etcdserverpb::{WatchCreateRequest, WatchResponse};
use raft_core::rng::Rng;
use tokio::time::{Instant, sleep};

use super::{endpoints, messages::updates};
use crate::clients::Shared;
use crate::clients::watchers::{CATCH_UP_TIMEOUT, POLL_INTERVAL};
use crate::nodes::{NODES, name};
use crate::record::{Protocol, Received, WatchLog};
use crate::testkit::etcd_client::requests::{bound, prefix_range_end};
use crate::testkit::etcd_client::watch::{Notice, WatchStream};
use crate::testkit::etcd_client::{Endpoint, Failure, choose};

/// The prefix that each watcher watches. The keys of the lock rarely change, so their watcher mostly resumes
/// after a progress report.
pub(super) const PREFIXES: [&str; 4] = ["", "r", "lock/", ""];
/// The watcher that resumes after the header of its last response. A header that runs ahead loses events only if the
/// stream ends within a backlog, so this watcher pauses between streams, and often leaves after the first response.
const HEADER_WATCHER: usize = 3;
const MAX_PAUSE_MS: u64 = 3000;
/// How long that watcher stays otherwise, to catch up.
const SHORT_STAY_MS: u64 = 1000;
/// The maximum time before a watcher moves on from a healthy node.
const MAX_STAY_MS: u64 = 10_000;

struct Watcher {
    number: usize,
    shared: Arc<Shared>,
    rng: Rng,
    received: Vec<(Duration, Received)>,
    /// The revision at which the watch resumes.
    next_revision: u64,
    /// The time at which the watcher stops waiting for the last revision of the run.
    deadline: Option<Duration>,
}

/// Receives all changes of a prefix, from the first revision to the last revision of the run.
pub(super) async fn run(number: usize, seed: u64, shared: Arc<Shared>) -> WatchLog {
    let (endpoints, rng) = (endpoints(&shared), Rng::new(seed));
    let mut watcher = Watcher { number, shared, rng, received: Vec::new(), next_revision: 2, deadline: None };
    let mut home = None;
    while !watcher.is_done() {
        let Some(node) = choose(&endpoints, &mut watcher.rng).await else { continue };
        home.get_or_insert(node);
        if let Err(error) = watcher.follow(&endpoints[node]).await {
            watcher.record(Received::Error(format!("{}: {error}", name(node))));
            break;
        }
        if number == HEADER_WATCHER && watcher.shared.final_revision.load(SeqCst) == 0 {
            sleep(Duration::from_millis(watcher.rng.below(MAX_PAUSE_MS))).await;
        }
    }
    let (home, prefix) = (home.unwrap_or_default(), PREFIXES[number]);
    WatchLog { protocol: Protocol::Grpc, home, prefix, received: watcher.received }
}

impl Watcher {
    fn is_done(&mut self) -> bool {
        self.shared.watched_revisions[NODES + self.number].store(self.next_revision - 1, SeqCst);
        let (last, now) = (self.shared.final_revision.load(SeqCst), self.shared.now());
        last > 0 && (self.next_revision > last || now >= *self.deadline.get_or_insert(now + CATCH_UP_TIMEOUT))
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
            range_end: prefix_range_end(prefix),
            start_revision: self.next_revision.cast_signed(),
            fragment: self.rng.below(2) == 0,
            ..WatchCreateRequest::default()
        };
        let Ok(mut stream) = WatchStream::open(endpoint, self.rng.below(2) == 0).await else { return Ok(()) };
        stream.resumes_after_header = self.number == HEADER_WATCHER;
        stream.create(create, 0);
        let stay_ms = match self.number {
            HEADER_WATCHER => self.rng.below(2) * SHORT_STAY_MS,
            _ => self.rng.below(MAX_STAY_MS),
        };
        let leaves_at = self.shared.now() + Duration::from_millis(stay_ms);
        let mut next_progress_request = Duration::ZERO;
        while !self.is_done() {
            if self.shared.now() >= next_progress_request {
                next_progress_request = self.shared.now() + POLL_INTERVAL;
                stream.request_progress();
            }
            match stream.next(Instant::now() + POLL_INTERVAL).await {
                Ok(None | Some(Notice::Created | Notice::Fragment)) => continue,
                Ok(Some(Notice::Events(_, events))) => {
                    updates(events).into_iter().for_each(|update| self.record(Received::Update(update)));
                }
                Ok(Some(Notice::Progress(_, revision))) => {
                    self.record(Received::Progress { revision: revision.cast_unsigned() });
                }
                Ok(Some(Notice::Cancelled(_, response) | Notice::Refused(response))) => {
                    return self.handle_cancellation(&response);
                }
                Ok(Some(Notice::Lost(response))) => return Err(format!("between fragments: {response:?}")),
                Err(failure @ Failure::Grpc(_)) if failure.is_unavailable() => break,
                Err(failure) => return Err(failure.to_string()),
            }
            let previous = self.next_revision;
            self.next_revision = stream.resumptions()[0].request.start_revision.cast_unsigned();
            if self.next_revision > previous && self.shared.now() >= leaves_at {
                break;
            }
        }
        Ok(())
    }

    /// The watcher never cancels a watch itself, so the only valid reason is a compaction past `next_revision`.
    fn handle_cancellation(&mut self, response: &WatchResponse) -> Result<(), String> {
        let first = response.compact_revision.cast_unsigned();
        if first <= self.next_revision {
            return Err(format!(
                "the node cancelled the watch from revision {}: {response:?}",
                self.next_revision
            ));
        }
        self.next_revision = first;
        self.record(Received::Compacted { first });
        Ok(())
    }
}
