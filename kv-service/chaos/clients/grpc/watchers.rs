//! The gRPC clients that watch keys. They merge fragments and resume as `client/v3/watch.go` of etcd does.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use kv_client::command::prefix_end;
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use raft_core::rng::Rng;

use super::endpoints::{Endpoints, Failure};
use super::messages::{bound, updates};
use crate::clients::Shared;
use crate::clients::watchers::{CHECK, LIMIT};
use crate::nodes::{NODES, name};
use crate::record::{Protocol, Received, Watched};

/// The prefix that each watcher watches. The keys of the lock rarely change, so their watcher mostly resumes
/// after a progress report.
pub(super) const PREFIXES: [&str; 3] = ["", "r", "lock/"];
/// The longest time after which a watcher leaves a node that still answers, in milliseconds.
const MAX_STAY: u64 = 10_000;

struct Watcher {
    number: usize,
    shared: Arc<Shared>,
    endpoints: Endpoints,
    rng: Rng,
    received: Vec<(Duration, Received)>,
    /// The revision at which the watch resumes.
    next: u64,
    /// The time at which the watcher stops waiting for the last revision of the run.
    ends_at: Option<Duration>,
}

/// Receives all changes of a prefix, from the first revision to the last revision of the run.
pub(super) async fn run(number: usize, seed: u64, shared: Arc<Shared>) -> Watched {
    let (endpoints, rng) = (Endpoints::new(&shared, seed), Rng::new(!seed));
    let mut watcher =
        Watcher { number, shared, endpoints, rng, received: Vec::new(), next: 2, ends_at: None };
    let mut home = None;
    while !watcher.is_done() {
        let Some(node) = watcher.endpoints.choose().await else { continue };
        home.get_or_insert(node);
        if let Err(error) = watcher.follow(node).await {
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
    async fn follow(&mut self, node: usize) -> Result<(), String> {
        let prefix = PREFIXES[self.number].as_bytes();
        let create = WatchCreateRequest {
            key: bound(prefix),
            range_end: bound(&prefix_end(prefix)),
            start_revision: self.next.cast_signed(),
            fragment: self.rng.below(2) == 0,
            ..WatchCreateRequest::default()
        };
        let request = |request| WatchRequest { request_union: Some(request) };
        let mut stream = self.endpoints.open(node, "etcdserverpb.Watch/Watch", self.rng.below(2) == 0);
        stream.send(&request(RequestUnion::CreateRequest(create)));
        let leaves_at = self.shared.now() + Duration::from_millis(self.rng.below(MAX_STAY));
        let (mut fragments, mut asks_at) = (Vec::new(), Duration::ZERO);
        while !self.is_done() {
            if self.shared.now() >= asks_at {
                asks_at = self.shared.now() + CHECK;
                stream.send(&request(RequestUnion::ProgressRequest(WatchProgressRequest {})));
            }
            let mut response: WatchResponse = match self.endpoints.next(node, &mut stream, CHECK).await {
                Ok(response) => response,
                Err(Failure::Timeout(_)) => continue,
                Err(failure) if failure.is_unavailable() => break,
                Err(failure) => return Err(failure.to_string()),
            };
            if response.canceled {
                return self.cancelled(&response);
            }
            fragments.append(&mut response.events);
            if response.created || response.fragment {
                continue;
            }
            let next = self.next;
            self.deliver(WatchResponse { events: std::mem::take(&mut fragments), ..response });
            if self.next > next && self.shared.now() >= leaves_at {
                break;
            }
        }
        Ok(())
    }

    /// Records a complete response. A response without events is a progress report.
    fn deliver(&mut self, response: WatchResponse) {
        if response.events.is_empty() {
            let revision = response.header.unwrap_or_default().revision.cast_unsigned();
            self.next = revision + 1;
            self.record(Received::Progress { revision });
        }
        for update in updates(response.events) {
            self.next = update.revision + 1;
            self.record(Received::Update(update));
        }
    }

    /// Handles a cancellation. The watcher never asks for one, so only a compaction after `next` is a valid
    /// reason.
    fn cancelled(&mut self, response: &WatchResponse) -> Result<(), String> {
        let first = response.compact_revision.cast_unsigned();
        if first <= self.next {
            return Err(format!(
                "the node has cancelled the watch from revision {}: {response:?}",
                self.next
            ));
        }
        self.next = first;
        self.record(Received::Compacted { first });
        Ok(())
    }
}
