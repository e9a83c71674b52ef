//! The client of watches. It merges fragments and resumes watches as `client/v3/watch.go` of etcd does.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use kv_client::etcd::mvccpb::Event;
use kv_client::grpc::Call;
use tokio::time::{Instant, timeout_at};

use super::{Client, Code, UNAVAILABLE, end_of};
use crate::simulation::whole_node::ledger::{Ledger, Phase, require};

const MOST_WATCHES: usize = 5;

/// The prefixes of the watches. No key ever has the last one.
const PREFIXES: [&str; 5] = ["k/", "k/", "k/a1", "k/b", "k/idle"];

#[derive(Debug)]
struct Watch {
    /// The request with which the watch resumes.
    request: WatchCreateRequest,
    /// The first revision whose events the client has not got.
    position: i64,
    /// The number of snapshots that the node had loaded when the client sent the request.
    loads: u64,
    /// Whether the watch has started after the revision of its node.
    is_current: bool,
    is_cancelled: bool,
}

/// The watches of the client.
#[derive(Default)]
struct Notifier {
    creating: VecDeque<Watch>,
    open: BTreeMap<i64, Watch>,
    /// The merged fragments of an incomplete response.
    partial: Option<WatchResponse>,
}

type Stream = Call<WatchRequest, WatchResponse>;

fn send(stream: &Stream, request: RequestUnion) {
    stream.send(&WatchRequest { request_union: Some(request) });
}

impl Client {
    pub(super) async fn watch(&mut self) {
        let mut watches = Notifier::default();
        loop {
            let node = self.any_node();
            let Err(code) = self.follow(node, &mut watches).await else { return };
            // The Go client resumes its watches only after this code.
            require!(
                self.ledger.borrow(),
                code == UNAVAILABLE,
                "Resumable",
                "a stream of watches ends with the code {code}"
            );
            self.pause(100).await;
        }
    }

    /// Resumes all watches on a new stream, and uses it until it fails or until the run is over.
    async fn follow(&mut self, node: usize, watches: &mut Notifier) -> Result<(), Code> {
        let needs_leader = self.dice.chance(500);
        let mut stream: Stream = self.open(node, "etcdserverpb.Watch/Watch", needs_leader).await?;
        let Notifier { creating, open, .. } = std::mem::take(watches);
        for watch in open.into_values().chain(creating).filter(|watch| !watch.is_cancelled) {
            self.create(&stream, node, watch.request, watches);
        }
        while !watches.are_complete(&self.ledger.borrow()) {
            if self.has_time() {
                self.act(&stream, node, watches)?;
            }
            let next_action = Instant::now() + Duration::from_millis(self.dice.below(400));
            while let Ok(response) = timeout_at(next_action, stream.next()).await {
                let response = response.map_err(|error| self.failed(node, &error))?.ok_or(UNAVAILABLE)?;
                watches.receive(response, node, &mut self.ledger.borrow_mut());
            }
        }
        Ok(())
    }

    fn create(&self, stream: &Stream, node: usize, request: WatchCreateRequest, watches: &mut Notifier) {
        send(stream, RequestUnion::CreateRequest(request.clone()));
        let (position, loads) = (request.start_revision, self.ledger.borrow().loads[node]);
        watches.creating.push_back(Watch {
            request,
            position,
            loads,
            is_current: false,
            is_cancelled: false,
        });
    }

    fn act(&mut self, stream: &Stream, node: usize, watches: &mut Notifier) -> Result<(), Code> {
        match self.dice.below(40) {
            0 => return Err(UNAVAILABLE),
            1..6 => {
                let at = self.dice.place(watches.open.len());
                if let Some((&watch_id, watch)) = watches.open.iter_mut().nth(at) {
                    watch.is_cancelled = true;
                    send(stream, RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
                }
            }
            6..24 if watches.open.len() + watches.creating.len() < MOST_WATCHES => {
                let (newest, compacted, prefix) =
                    (self.revision(), self.ledger.borrow().compacted(), self.dice.pick(&PREFIXES));
                let request = WatchCreateRequest {
                    key: prefix.into(),
                    range_end: if prefix == "k/a1" { Default::default() } else { end_of(prefix.as_bytes()) },
                    start_revision: self.dice.pick(&[
                        0,
                        0,
                        newest,
                        newest + 1,
                        newest + 10,
                        compacted,
                        (compacted - 1).max(1),
                    ]),
                    prev_kv: self.dice.chance(700),
                    fragment: self.dice.chance(500),
                    ..WatchCreateRequest::default()
                };
                self.create(stream, node, request, watches);
            }
            _ => send(stream, RequestUnion::ProgressRequest(WatchProgressRequest {})),
        }
        Ok(())
    }
}

impl Notifier {
    /// Whether the run is over, and all watches have all their events.
    fn are_complete(&self, ledger: &Ledger) -> bool {
        let Phase::Over { revision } = ledger.phase else { return false };
        self.creating.is_empty() && self.open.values().all(|watch| watch.missed(ledger, revision).is_none())
    }

    fn receive(&mut self, response: WatchResponse, node: usize, ledger: &mut Ledger) {
        let response = match self.partial.take().filter(|_| !response.created && !response.canceled) {
            Some(mut partial) if partial.watch_id == response.watch_id => {
                partial.events.extend(response.events);
                WatchResponse { fragment: response.fragment, ..partial }
            }
            Some(partial) => partial,
            None => response,
        };
        let revision = response.header.unwrap_or_default().revision;
        if response.fragment {
            ledger.count("fragments");
            self.partial = Some(response);
        } else if response.created {
            require!(ledger, !response.canceled, "Resumable", "a watch is refused: {response:?}");
            let mut watch = self.creating.pop_front().unwrap();
            if watch.position == 0 {
                (watch.position, watch.request.start_revision) = (revision + 1, revision);
            }
            watch.is_current = watch.position > revision;
            self.open.insert(response.watch_id, watch);
        } else if response.canceled {
            self.open.remove(&response.watch_id).unwrap().check_cancellation(
                response.compact_revision,
                node,
                ledger,
            );
        } else if response.events.is_empty() {
            let watches = self.open.iter_mut().filter(|(id, _)| [-1, **id].contains(&response.watch_id));
            watches.for_each(|(_, watch)| watch.check_progress(revision, ledger));
        } else {
            self.open.get_mut(&response.watch_id).unwrap().check_events(&response.events, ledger);
        }
    }
}

impl Watch {
    /// The first event through `revision` that the client has not got.
    fn missed<'a>(&'a self, ledger: &'a Ledger, revision: i64) -> Option<&'a Event> {
        ledger.events(self.position, revision, &self.request.key).next()
    }

    /// Events are ordered, unique, reliable and atomic if they equal the next whole revisions.
    fn check_events(&mut self, events: &[Event], ledger: &mut Ledger) {
        let last = events.last().and_then(|event| event.kv.as_ref()).unwrap().mod_revision;
        // A watch that starts at the compacted revision lacks the previous versions of that revision.
        let start = self.request.start_revision;
        let is_first = |event: &Event| event.kv.as_ref().unwrap().mod_revision == start;
        let lacks = start <= ledger.compacted()
            && events.iter().filter(|event| is_first(event)).all(|event| event.prev_kv.is_none());
        let as_requested = |event: &Event| Event {
            prev_kv: event.prev_kv.clone().filter(|_| self.request.prev_kv && !(lacks && is_first(event))),
            ..event.clone()
        };
        let expected: Vec<_> =
            ledger.events(self.position, last, &self.request.key).map(as_requested).collect();
        require!(
            ledger,
            events == expected,
            "ExactEvents",
            "{self:?} gets {events:?} (expected {expected:?})"
        );
        (self.position, self.request.start_revision) = (last + 1, last + 1);
        events.iter().for_each(|_| ledger.count("events"));
    }

    fn check_progress(&mut self, revision: i64, ledger: &mut Ledger) {
        let is_true = (self.position - 1..=ledger.revision()).contains(&revision)
            && self.missed(ledger, revision).is_none();
        require!(ledger, is_true, "TrueProgress", "{self:?} is told of revision {revision}");
        (self.position, self.request.start_revision) = (revision + 1, revision + 1);
        ledger.count("progress reports");
    }

    fn check_cancellation(&self, compacted: i64, node: usize, ledger: &mut Ledger) {
        if compacted == 0 {
            require!(ledger, self.is_cancelled, "Resumable", "{self:?} is cancelled without a compaction");
            return;
        }
        let is_passed = (self.position + 1..=ledger.compacted()).contains(&compacted);
        // A node that loads a snapshot does not know which keys the compacted revisions have changed.
        let was_behind = !self.is_current || ledger.loads[node] > self.loads;
        let is_justified = is_passed && (was_behind || self.missed(ledger, compacted - 1).is_some());
        require!(ledger, is_justified, "Resumable", "{self:?} is cancelled by a compaction at {compacted}");
        ledger.count("compacted watches");
    }
}
