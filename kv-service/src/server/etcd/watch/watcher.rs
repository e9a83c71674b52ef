//! The state of one etcd watch: its position in the store's history, and the progress reported to its client.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::{AccessError, Limits};
use kv_client::etcd::etcdserverpb::WatchCreateRequest;
use kv_client::etcd::etcdserverpb::watch_create_request::FilterType;
use kv_client::protocol::WatchQuery;

use super::oversized_revision::OversizedRevision;
use super::{DENIED, events};
use crate::server::etcd::kv;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::responses::ResponseSender;
use crate::server::rpc::{Api, errors};
use crate::service::{Backpressure, Share, WatchGuard};
use crate::store::{Encoded, Events, Feed};
use crate::tasks::notifier::{Inbox, Registration};

/// The cancel reason for a watch whose user must log in again. etcd clients log in again when they receive this text.
const LOGGED_OUT: &str = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";

pub(super) struct Watcher {
    pub(super) id: i64,
    /// Whether the changes of one revision may be in several responses.
    pub(super) accepts_fragments: bool,
    /// Whether the watch may have started without the leader's state, so that a denial is not certain.
    pub(super) is_unconfirmed: bool,
    /// The query for the next changes. Its position is always the start of a revision.
    query: WatchQuery,
    registration: Registration,
    /// The start revision if it equals the compaction revision, or else 0. As in etcd, that revision's events have no
    /// `prev_kv`.
    compacted: u64,
    /// The lowest revision that a progress report may name.
    min_progress_revision: u64,
    reports_progress: bool,
    /// Whether the watch has sent changes since the last call of [`idle_progress`](Self::idle_progress).
    has_sent: bool,
    /// Whether the watch has more to read, instead of waiting for a change.
    pub(super) is_behind: bool,
    _memory: Share,
    _watch_count_guard: Option<WatchGuard>,
}

pub(super) enum ReadOutcome {
    /// Change records. Only the complete revisions before the watch's new position are sent; the rest is read again
    /// later.
    Changes(Bytes),
    /// Responses already encoded for gRPC, and the revision of the last one.
    Encoded(Bytes, Option<u64>),
    /// The read must wait until the client's memory budget admits this many bytes.
    Blocked(usize),
    /// The next revision is too large for one read.
    Oversized(Box<OversizedRevision>),
    /// The next changes were compacted. `oldest` is the oldest revision from which a watch can start.
    Compacted {
        oldest: u64,
    },
    Denied(AccessError),
}

impl ReadOutcome {
    /// The encoded events, if there are any to send.
    pub(super) fn encoded(&self) -> Option<&[u8]> {
        if let Self::Encoded(events, Some(_)) = self { Some(events) } else { None }
    }
}

impl Watcher {
    /// Creates a watch, or returns the reason why it is refused. The notifier (the task that wakes watches when their
    /// keys change) must be paused.
    pub(super) fn new(
        api: &Api,
        inbox: &Arc<Inbox>,
        feed: &Feed,
        request: &WatchCreateRequest,
        id: i64,
        memory: Share,
    ) -> Result<Self, String> {
        let newest = feed.revision();
        // A negative start revision means the start of the history. Newer etcd releases reject it, but existing clients
        // may rely on it.
        let (start, min_progress_revision) = match u64::try_from(request.start_revision).unwrap_or(1) {
            0 => (newest + 1, newest),
            start => (start, start),
        };
        let query = WatchQuery { revision: start, ..query(request) };
        Limits::WIDE
            .check_range(&query.start, &query.end, &[])
            .map_err(|error| errors::command(&error).text.into_owned())?;
        feed.may_watch(api.user, &query).map_err(|error| {
            if error == AccessError::LoggedOut {
                return LOGGED_OUT;
            }
            let keys = kv_client::command::KeyRange { start: &query.start, end: &query.end };
            api.client.log_denial(api.user, "watch", Some(kv_client::command::Keys::Range(keys)));
            DENIED
        })?;
        if !query.end.is_empty() && query.end <= query.start {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        Ok(Self {
            id,
            accepts_fragments: request.fragment,
            is_unconfirmed: request.start_revision != 0,
            _memory: memory,
            registration: api.service.watches().register(feed, &query, inbox, id),
            query,
            compacted: if start == feed.oldest_revision() { start } else { 0 },
            min_progress_revision,
            reports_progress: request.progress_notify,
            has_sent: false,
            is_behind: false,
            _watch_count_guard: api.client.watching(),
        })
    }

    /// The first revision that the watch has not read.
    pub(super) const fn position(&self) -> u64 {
        self.query.revision
    }

    /// Whether the next read can use the notifier's feed, which contains the change history but not the store's current
    /// keys.
    pub(super) fn can_read(&self, feed: &Feed) -> bool {
        !self.is_behind && self.sent_through() + 1 >= feed.oldest_watchable()
    }

    /// Registers for the next change, or requeues the watch in the inbox if it has more to read.
    pub(super) fn rearm(&mut self) {
        self.query.revision = self.registration.skip_quiet(self.query.revision);
        self.is_behind = !self.registration.wait_from(self.query.revision);
    }

    /// Reads the next changes, and registers for later ones. The notifier must be paused, so that no change is missed
    /// between the two steps.
    pub(super) fn read(&mut self, feed: &Feed, api: &Api, sender: &ResponseSender) -> ReadOutcome {
        let outcome = self.advance(feed, api, sender);
        self.rearm();
        outcome
    }

    fn advance(&mut self, feed: &Feed, api: &Api, sender: &ResponseSender) -> ReadOutcome {
        let backpressure = sender.backpressure();
        if let Err(error) = feed.may_watch(api.user, &self.query) {
            return ReadOutcome::Denied(error);
        }
        if !backpressure.is_ready() {
            return ReadOutcome::Blocked(0);
        }
        self.query.revision = self.registration.skip_quiet(self.query.revision);
        let is_compacted = self.query.revision < feed.oldest_watchable();
        let earlier =
            is_compacted.then(|| self.registration.compacted_history(feed, self.query.revision)).flatten();
        let feed = earlier.as_ref().unwrap_or(feed);
        // Share encoded events between watches, except at the compaction revision, where this watch's events differ.
        let can_share = sender.encoding() == Encoding::Grpc && self.compacted < self.query.revision;
        if let Some(encoded) = can_share.then(|| feed.cached_events(&self.query)).flatten() {
            return self.accept_encoded(&encoded, backpressure);
        }
        let Some(Events { records, next, visited }) = feed.events(&self.query, 0, self.compacted) else {
            return ReadOutcome::Compacted { oldest: feed.oldest_watchable() };
        };
        if next == self.query.revision && visited > 0 {
            let oversized = OversizedRevision {
                feed: feed.clone(),
                copy: feed.register_copy(),
                query: self.query.clone(),
                compacted: self.compacted,
            };
            self.query.revision += 1;
            return ReadOutcome::Oversized(Box::new(oversized));
        }
        if !backpressure.admits(records.len()) {
            return ReadOutcome::Blocked(records.len());
        }
        let records = backpressure.count(records);
        if let Some(Ok(encoded)) = can_share.then(|| events::encode(api, &records, next)) {
            drop(records);
            feed.cache_events(&self.query, &encoded);
            return self.accept_encoded(&encoded, backpressure);
        }
        self.query.revision = next;
        ReadOutcome::Changes(records)
    }

    fn accept_encoded(&mut self, encoded: &Encoded, backpressure: &Backpressure) -> ReadOutcome {
        if !backpressure.admits(encoded.bytes.len()) {
            return ReadOutcome::Blocked(encoded.bytes.len());
        }
        self.query.revision = encoded.next;
        ReadOutcome::Encoded(backpressure.count(encoded.bytes.clone()), encoded.last)
    }

    pub(super) const fn mark_sent(&mut self, revision: u64) {
        (self.min_progress_revision, self.has_sent) = (revision, true);
    }

    /// The revision up to which all changes have been sent, inclusive.
    pub(super) fn sent_through(&self) -> u64 {
        self.registration.skip_quiet(self.query.revision) - 1
    }

    pub(super) const fn may_report(&self, revision: u64) -> bool {
        revision >= self.min_progress_revision
    }

    /// Returns the revision for a periodic progress report, if one is due.
    pub(super) fn idle_progress(&mut self) -> Option<u64> {
        let is_idle = !mem::take(&mut self.has_sent) && !self.is_behind;
        (self.reports_progress && is_idle)
            .then(|| self.sent_through())
            .filter(|revision| self.may_report(*revision))
    }
}

pub(super) fn query(request: &WatchCreateRequest) -> WatchQuery {
    let (start, end) = (request.key.to_vec(), kv::range_end_bound(&request.range_end).to_vec());
    let keys = match request.range_end.is_empty() {
        true => WatchQuery::key(if start.is_empty() { &[0] } else { &start }),
        false => WatchQuery { start, end, ..WatchQuery::default() },
    };
    let skips = |kind| request.filters().any(|filter| filter == kind);
    WatchQuery {
        previous: request.prev_kv,
        skip_puts: skips(FilterType::Noput),
        skip_deletes: skips(FilterType::Nodelete),
        ..keys
    }
}
