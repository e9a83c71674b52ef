//! Watches, which stream key changes.

pub(super) mod poll;

use std::collections::VecDeque;

use bytes::Bytes;
use futures_util::stream::{Stream, try_unfold};

use self::poll::{Polled, Watcher};
use super::Client;
use super::decode::{self, Stamps};
use crate::command::{ChangeRecord, ChangeRecords, KeyValue};
use crate::error::{Cause, Error, Problem};
use crate::protocol::{Answer, WatchQuery};
use crate::response::{Response, Versioned};

/// The changes to the watched keys in one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    /// The revision.
    pub revision: u64,
    /// The changes, in ascending order of their keys.
    pub changes: Vec<Change>,
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The new version, or `None` if the key was deleted.
    pub new: Option<Versioned>,
    /// The previous version, if the watch requests previous versions and the key existed.
    pub previous: Option<Versioned>,
}

/// Receives the changes of one key or a range. [`Client::watch`] creates a watch.
///
/// A watch returns exactly one complete [`Update`] for each revision that changes a watched key, in
/// order. A watch continues after lost connections and leader changes. Nodes buffer nothing for a
/// slow caller: they read the missed changes from the store's history when the caller asks again.
///
/// A watch is lazy: it contacts no node before the first call of [`next`](Self::next). To include
/// changes that happen before that call, use [`start`](Self::start) or [`since`](Self::since).
#[derive(Debug)]
pub struct Watch {
    watcher: Watcher,
    query: WatchQuery,
    /// Complete updates that `next` has not returned yet.
    ready: VecDeque<Update>,
    /// A partially received update, to be completed by later responses.
    partial: Option<Update>,
    reports_progress: bool,
    pub(super) wants_stamps: bool,
    /// The stamps of the updates that have not been returned yet.
    pub(super) stamps: Stamps,
}

impl Watch {
    pub(crate) fn new(client: &Client, query: WatchQuery) -> Self {
        Self {
            watcher: Watcher::new(client),
            query,
            ready: VecDeque::new(),
            partial: None,
            reports_progress: false,
            wants_stamps: false,
            stamps: Stamps::new(),
        }
    }

    /// Starts the watch with the changes of this revision (inclusive). To get all changes after a read, pass
    /// the revision of the read's response plus 1. Call this method before [`next`](Self::next). By default,
    /// the watch starts after the current revision of the first node that responds.
    #[must_use]
    pub const fn since(mut self, revision: u64) -> Self {
        self.query.revision = revision;
        self
    }

    /// Adds the previous version to each change.
    #[must_use]
    pub const fn with_previous(mut self) -> Self {
        self.query.previous = true;
        self
    }

    /// Filters out deletions.
    #[must_use]
    pub const fn only_puts(mut self) -> Self {
        self.query.skip_deletes = true;
        self
    }

    /// Filters out puts.
    #[must_use]
    pub const fn only_deletes(mut self) -> Self {
        self.query.skip_puts = true;
        self
    }

    /// Starts the watch now, instead of at the first call of `next`. The watch returns all later changes.
    ///
    /// # Errors
    /// See [`next`](Self::next).
    pub async fn start(mut self) -> Result<Self, Error> {
        while self.query.revision == 0 {
            self.poll().await?;
        }
        Ok(self)
    }

    /// Makes the watch report its progress every few seconds while no watched key changes. A report
    /// is an `Update` with an empty list of changes. It confirms that the watch has returned all
    /// changes through the report's revision.
    #[must_use]
    pub const fn with_progress(mut self) -> Self {
        self.reports_progress = true;
        self
    }

    /// Returns the updates as a stream, which ends only after an error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Update, Error>> + Send + Unpin {
        Box::pin(try_unfold(self, |mut watch| async { Ok(Some((watch.next().await?, watch))) }))
    }

    /// Waits for the next revision that changes a watched key. There is no timeout, even if all nodes are unreachable.
    /// This method is cancel-safe.
    ///
    /// # Errors
    /// [`Refusal::Compacted`](crate::protocol::Refusal::Compacted) in [`Cause::Refused`]: the
    /// history no longer contains the next change. Read the keys again, and start a new watch after
    /// the revision of that read.
    pub async fn next(&mut self) -> Result<Update, Error> {
        loop {
            if let Some(update) = self.ready.pop_front() {
                return Ok(update);
            }
            self.poll().await?;
            if self.reports_progress && self.ready.is_empty() && self.partial.is_none() {
                return Ok(Update { revision: self.seen(), changes: Vec::new() });
            }
        }
    }

    /// Returns the watch's position: the watch has returned all changes at or before this revision. While
    /// [`next`](Self::next) waits, this revision increases every few seconds, even if no watched key changes.
    #[must_use]
    pub fn seen(&self) -> u64 {
        let next = self.ready.front().or(self.partial.as_ref()).map(|update| update.revision);
        next.unwrap_or(self.query.revision).saturating_sub(1)
    }

    /// Like [`next`](Self::next), but returns `None` once the watch has caught up to `revision`, which must already
    /// exist.
    ///
    /// To avoid waiting for a long poll, this method may skip changes to the lowest possible key, `\0`. Set
    /// `needs_lowest_key` to include them, at the cost of a few seconds.
    ///
    /// # Errors
    /// See [`next`](Self::next).
    pub async fn next_through(
        &mut self,
        revision: u64,
        needs_lowest_key: bool,
    ) -> Result<Option<Update>, Error> {
        const LOWEST_KEY: [u8; 1] = [0];
        while self.ready.is_empty() && self.seen() < revision {
            // A node normally holds the request open if it has no changes to report. It responds at once if `after` is
            // set, which means that the query resumes in the middle of a revision. Setting `after` to the lowest
            // possible key has that effect and skips only that key.
            if self.query.after.is_empty() && !needs_lowest_key {
                self.query.after = LOWEST_KEY.to_vec();
            }
            self.poll().await?;
        }
        Ok(self.ready.pop_front())
    }

    /// Sends one watch request and queues any changes in the response for [`next`](Self::next).
    pub(crate) async fn poll(&mut self) -> Result<(), Error> {
        let polled = self.watcher.long_poll(&self.query, self.wants_stamps).await?;
        let Response { value: Polled { answer, mut tail, has_stamps }, .. } = polled;
        let unexpected = || Problem::Unexpected { expected: "changes" };
        let Answer::Changes { count, next, after } = answer else {
            return Err(invalid_response(unexpected()));
        };
        if has_stamps && count > 0 {
            let (stamps, records) = decode::stamps(&tail).map_err(invalid_response)?;
            self.stamps.extend(stamps);
            tail = records;
        }
        let changes = ChangeRecords::new(&tail).collect::<Result<Vec<_>, _>>();
        let changes = changes.map_err(|error| invalid_response(Problem::Page(error)))?;
        if changes.len() != count as usize || next < self.query.revision {
            return Err(invalid_response(unexpected()));
        }
        (self.query.revision, self.query.after) = (next, after);
        for change in changes {
            self.add(change, &tail);
        }
        // The update in `partial` is complete if the next query starts at a later revision.
        if self.partial.as_ref().is_some_and(|partial| partial.revision < next) {
            self.ready.extend(self.partial.take());
        }
        Ok(())
    }

    fn add(&mut self, record: ChangeRecord<'_>, tail: &Bytes) {
        let revision = record.new.meta.mod_revision;
        let version = |pair: KeyValue<'_>| Versioned { bytes: tail.slice_ref(pair.value), meta: pair.meta };
        let change = Change {
            key: tail.slice_ref(record.new.key),
            new: (!record.is_deletion()).then(|| version(record.new)),
            previous: record.previous.map(version),
        };
        match &mut self.partial {
            Some(partial) if partial.revision == revision => partial.changes.push(change),
            partial => {
                let earlier = partial.replace(Update { revision, changes: vec![change] });
                self.ready.extend(earlier);
            }
        }
    }
}

const fn invalid_response(problem: Problem) -> Error {
    Error::NotApplied(Cause::InvalidAnswer(problem))
}
