//! A simulated client that creates and cancels random watches, and checks each response.

use std::time::Duration;

use kv_client::etcd::etcdserverpb::WatchCreateRequest;
use kv_client::etcd::mvccpb::Event;
use tokio::time::Instant;

use super::Client;
use crate::simulation::testkit::etcd_client::watch::{Notice, Watch, WatchStream};
use crate::simulation::testkit::etcd_client::{Failure, requests::prefix_range_end};
use crate::simulation::whole_node::ledger::{Ledger, Phase, require};

const MAX_WATCHES: usize = 5;

/// The prefixes to watch. No key ever matches `k/idle`.
const PREFIXES: [&str; 5] = ["k/", "k/", "k/a1", "k/b", "k/idle"];

impl Client {
    pub(super) async fn watch(&mut self) {
        let (mut watches, resumes_after_header) = (Vec::new(), self.dice.chance(500));
        loop {
            let (node, needs_leader) = (self.any_node(), self.dice.chance(500));
            if let Ok(mut stream) = WatchStream::open(&self.endpoints[node], needs_leader).await {
                stream.resumes_after_header = resumes_after_header;
                watches.into_iter().for_each(|watch| stream.resume(watch, self.tag(node)));
                let Err(failure) = self.follow(&mut stream, node).await else { return };
                require!(
                    self.ledger.borrow(),
                    failure.is_unavailable(),
                    "Resumable",
                    "the watch stream failed: {failure}"
                );
                watches = stream.resumptions();
            }
            self.sleep_up_to(100).await;
        }
    }

    /// Uses a stream until it fails, or until the run is over.
    async fn follow(&mut self, stream: &mut WatchStream, node: usize) -> Result<(), Failure> {
        while !is_complete(stream, &self.ledger.borrow()) {
            if self.in_fault_phase() {
                self.random_action(stream, node)?;
            }
            let next_action = Instant::now() + Duration::from_millis(self.dice.below(400));
            while let Some(notice) = stream.next(next_action).await? {
                let may_leave = stream.resumes_after_header && matches!(notice, Notice::Events(..));
                check(notice, node, &mut self.ledger.borrow_mut());
                // A header that runs ahead loses events only if the stream ends before they arrive.
                if may_leave && self.in_fault_phase() && self.dice.chance(20) {
                    self.ledger.borrow_mut().count("resumptions after a header");
                    return Err(Failure::Timeout);
                }
            }
        }
        Ok(())
    }

    /// The tag for a new watch: the number of snapshots that the node has loaded so far. `check_cancellation` uses the
    /// tag to tell whether the node has loaded another snapshot since.
    fn tag(&self, node: usize) -> u64 {
        self.ledger.borrow().snapshot_loads[node]
    }

    fn random_action(&mut self, stream: &mut WatchStream, node: usize) -> Result<(), Failure> {
        match self.dice.below(40) {
            0 => return Err(Failure::Timeout),
            1..6 => {
                if let Some(&id) = stream.open.keys().nth(self.dice.place(stream.open.len())) {
                    stream.cancel(id);
                }
            }
            6..24 if stream.open.len() + stream.creating.len() < MAX_WATCHES => {
                let (newest, compacted, prefix) =
                    (self.revision(), self.ledger.borrow().compacted(), self.dice.pick(&PREFIXES));
                let request = WatchCreateRequest {
                    key: prefix.into(),
                    range_end: if prefix == "k/a1" { Default::default() } else { prefix_range_end(prefix) },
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
                stream.create(request, self.tag(node));
            }
            _ => stream.request_progress(),
        }
        Ok(())
    }
}

/// Whether the run is over and every watch has received all its events.
fn is_complete(stream: &WatchStream, ledger: &Ledger) -> bool {
    let Phase::Over { revision } = ledger.phase else { return false };
    stream.creating.is_empty()
        && stream.open.values().all(|watch| watch.first_missed(ledger, revision).is_none())
}

fn check(notice: Notice, node: usize, ledger: &mut Ledger) {
    match notice {
        Notice::Created => {}
        Notice::Fragment | Notice::Lost(_) => ledger.count("fragments"),
        Notice::Events(watch, events) => watch.check_events(&events, ledger),
        Notice::Progress(watches, at) => watches.iter().for_each(|watch| watch.check_progress(at, ledger)),
        Notice::Cancelled(watch, response) => {
            watch.check_cancellation(response.compact_revision, node, ledger)
        }
        Notice::Refused(response) => {
            ledger.violate("Resumable", format!("a watch was refused: {response:?}"))
        }
    }
}

impl Watch {
    /// The first event up to and including `revision` that the client has not received.
    fn first_missed<'a>(&'a self, ledger: &'a Ledger, revision: i64) -> Option<&'a Event> {
        ledger.events(self.position, revision, &self.request.key).next()
    }

    /// Checks that events are ordered, unique, reliable and atomic: they must match the ledger's next revisions exactly.
    fn check_events(&self, events: &[Event], ledger: &mut Ledger) {
        let last = events.last().and_then(|event| event.kv.as_ref()).unwrap().mod_revision;
        // If a watch starts at the compacted revision, that revision's events have no `prev_kv`.
        let start = self.request.start_revision;
        let is_first = |event: &Event| event.kv.as_ref().unwrap().mod_revision == start;
        let lacks_prev_kv = start <= ledger.compacted()
            && events.iter().filter(|event| is_first(event)).all(|event| event.prev_kv.is_none());
        let as_requested = |event: &Event| Event {
            prev_kv: event
                .prev_kv
                .clone()
                .filter(|_| self.request.prev_kv && !(lacks_prev_kv && is_first(event))),
            ..event.clone()
        };
        let expected: Vec<_> =
            ledger.events(self.position, last, &self.request.key).map(as_requested).collect();
        require!(
            ledger,
            events == expected,
            "ExactEvents",
            "{self:?} received {events:?} (expected {expected:?})"
        );
        events.iter().for_each(|_| ledger.count("events"));
    }

    fn check_progress(&self, revision: i64, ledger: &mut Ledger) {
        let is_accurate = (self.position - 1..=ledger.revision()).contains(&revision)
            && self.first_missed(ledger, revision).is_none();
        require!(
            ledger,
            is_accurate,
            "TrueProgress",
            "{self:?} received an incorrect progress notification for revision {revision}"
        );
        ledger.count("progress reports");
    }

    fn check_cancellation(&self, compacted: i64, node: usize, ledger: &mut Ledger) {
        if compacted == 0 {
            require!(ledger, self.is_cancelled, "Resumable", "{self:?} was cancelled without a compaction");
            return;
        }
        let is_compacted = (self.position + 1..=ledger.compacted()).contains(&compacted);
        // After loading a snapshot, a node cannot tell which keys changed in compacted revisions, so it may cancel a watch that missed no events.
        let was_behind = !self.is_current || ledger.snapshot_loads[node] > self.tag;
        let is_justified = is_compacted && (was_behind || self.first_missed(ledger, compacted - 1).is_some());
        require!(
            ledger,
            is_justified,
            "Resumable",
            "{self:?} was wrongly cancelled by a compaction at {compacted}"
        );
        ledger.count("compacted watches");
    }
}
