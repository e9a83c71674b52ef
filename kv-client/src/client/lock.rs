//! Locks and elections.
//!
//! A *candidate* is a process that wants the lock (not a Raft candidate). Each candidate creates a key with a lease,
//! and the key with the lowest create revision holds the lock. The other candidates each wait for their predecessor's
//! key to be deleted, so a release wakes only one of them.
//!
//! The key of a candidate is `NAME/ID`: the name of the lock, and the lease id in hexadecimal.
//! etcd's clients use the same scheme, so they can compete with this client for the same lock.
//!
//! The key `NAME/ID` represents a candidate only while it is attached to the lease `ID`. A plain put (one without a lease) detaches
//! the key from its lease. The candidate then loses the lock, and its key remains as an ordinary key.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use super::Client;
use super::lease::Lease;
use crate::command::records::Record;
use crate::command::{
    Comparison, KeyMeta, Operation, Order, Put, RangeQuery, SortBy, Target, Transaction, prefix_end,
};
use crate::error::{Cause, Error, Rejection};
use crate::response::{ReadOptions, Response};

/// The delay before a candidate retries. A new holder also waits this long before watching its key.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The maximum number of attempts to take a lock, if the candidate's lease keeps expiring. Once the process
/// has had to wait for another candidate, it retries without a limit.
const MAX_ATTEMPTS: u64 = 3;

/// A lock that this process holds, or an election that it has won. [`Client::lock`] and
/// [`Client::campaign`] create it.
///
/// At most one process holds a lock. However, a suspended process can resume and write before it notices that
/// it has lost the lock. To prevent such writes, add the comparison [`fence`](Self::fence) to the
/// transactions that the lock protects. This comparison fails once the lock is lost.
#[derive(Debug)]
pub struct Lock {
    lease: Lease,
    key: Vec<u8>,
    token: u64,
    /// This channel closes when the key is deleted or loses its lease.
    held_rx: watch::Receiver<()>,
}

impl Client {
    /// Acquires a lock, waiting in FIFO order (by create revision). If this process dies, the lock is released after
    /// `ttl`. Drop the future to stop waiting. A candidate that loses its lease while waiting, for example during an
    /// outage, rejoins the queue with a new key.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Result<Lock, Error> {
        self.campaign(name, [], ttl).await
    }

    /// Takes a lock like [`lock`](Self::lock), but returns `None` if the lock is not acquired within `wait`.
    /// The timeout applies only if another process is ahead in the queue, so a free lock is acquired even if
    /// `wait` is zero.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn try_lock(
        &self,
        name: impl AsRef<[u8]>,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Lock>, Error> {
        let (has_waited, mut waiting) = watch::channel(false);
        let timed_out = async {
            sleep(wait).await;
            _ = waiting.changed().await;
        };
        tokio::select! {
            biased;
            lock = self.acquire(name.as_ref(), &[], ttl, &has_waited) => lock.map(Some),
            () = timed_out => Ok(None),
        }
    }

    /// Waits until this process wins an election. `value` describes this candidate, for example by its address, and
    /// [`winner`](Self::winner) returns the winner's value. Candidates win in the order in which their keys were
    /// created. If the winner's process dies, another candidate can win after `ttl`. If a waiting candidate loses its
    /// lease, it rejoins the queue.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn campaign(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Lock, Error> {
        self.acquire(name.as_ref(), value.as_ref(), ttl, &watch::Sender::new(false)).await
    }

    /// Queues for the lock until this process gets it. Sets `has_waited` once another candidate is found
    /// ahead in the queue. From then on, the method retries instead of failing when the cluster is
    /// unavailable.
    async fn acquire(
        &self,
        name: &[u8],
        value: &[u8],
        ttl: Duration,
        has_waited: &watch::Sender<bool>,
    ) -> Result<Lock, Error> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.acquire_once(name, value, ttl, has_waited).await {
                Err(
                    Error::NotApplied(Cause::LeaseLost { .. })
                    | Error::Rejected(Rejection::LeaseUnknown { .. }),
                ) if *has_waited.borrow() || attempts < MAX_ATTEMPTS => {}
                // Retrying is safe: any key left by the failed attempt is deleted along with that attempt's lease.
                Err(Error::NotApplied(Cause::DeadlinePassed { .. }) | Error::Unknown(_))
                    if *has_waited.borrow() => {}
                result => return result,
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Creates a candidate with a new lease, and waits until it holds the lock.
    async fn acquire_once(
        &self,
        name: &[u8],
        value: &[u8],
        ttl: Duration,
        has_waited: &watch::Sender<bool>,
    ) -> Result<Lock, Error> {
        let lease = self.lease(ttl).await?;
        let key = candidate_key(name, lease.id());
        let put = Put { key: &key, value: Some(value), lease: Some(lease.id()), previous: false };
        let token = self.transaction(Transaction::of(Operation::Put(put))).await?.revision;
        let (held_tx, held_rx) = watch::channel(());
        let lock = Lock { lease, key, token, held_rx };
        tokio::select! {
            waited = lock.wait_for_turn(name, has_waited) => waited?,
            () = lock.lease.lost() => return Err(lock.lease.lost_error()),
        }
        if lock.is_lost() {
            return Err(lock.lease.lost_error());
        }
        let client = self.clone().with_reads(ReadOptions::default());
        let lost = watch_for_loss(client, lock.key.clone(), token, lock.lease.id());
        tokio::spawn(async move {
            tokio::select! {
                () = lost => {}
                () = held_tx.closed() => {}
            }
        });
        Ok(lock)
    }

    /// Returns the key and the value of the process that holds a lock or has won an election.
    /// Returns `None` if no process holds the lock.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn winner(&self, name: impl AsRef<[u8]>) -> Result<Option<Record>, Error> {
        let (name, client) = (name.as_ref(), self.clone().with_reads(ReadOptions::default()));
        let (_, mut oldest) = candidates(&client, name, Search::Oldest, 1).await?;
        Ok(oldest.pop())
    }
}

fn candidate_key(name: &[u8], lease: u64) -> Vec<u8> {
    [name, format!("/{lease:x}").as_bytes()].concat()
}

/// Waits until `key`, which was created at `create_revision`, is deleted or detached from `lease`.
async fn watch_for_loss(client: Client, key: Vec<u8>, create_revision: u64, lease: u64) {
    let is_held = |meta: KeyMeta| meta.create_revision == create_revision && meta.lease == lease;
    let mut checked_revision = create_revision;
    loop {
        // Delay the watch, which may have to open a connection, so that briefly held locks avoid that cost.
        sleep(RETRY_DELAY).await;
        let mut watch = client.watch(&key).since(checked_revision + 1);
        while let Ok(update) = watch.next().await {
            if update.changes.into_iter().any(|change| change.new.is_none_or(|new| !is_held(new.meta))) {
                return;
            }
        }
        // The watch failed, for example after a compaction. Read the key to check that the lock is still held.
        if let Ok(Response { value, revision, .. }) = client.get(&key).await {
            if value.is_none_or(|current| !is_held(current.meta)) {
                return;
            }
            checked_revision = revision;
        }
    }
}

/// The order in which candidates are searched.
#[derive(Clone, Copy)]
enum Search {
    /// Starts with the oldest candidate.
    Oldest,
    /// Starts with the candidate that was created at this revision, and continues with older ones.
    AtOrBefore(u64),
}

/// Returns the first `count` candidates, and a revision at which they existed. Ignores keys that
/// start with the name of the lock but are not candidates.
async fn candidates(
    client: &Client,
    name: &[u8],
    search: Search,
    count: usize,
) -> Result<(u64, Vec<Record>), Error> {
    let start = [name, b"/"].concat();
    let mut query = RangeQuery { end: prefix_end(&start), start, ..RangeQuery::default() };
    query.order = Order { by: SortBy::CreateRevision, descending: matches!(search, Search::AtOrBefore(_)) };
    if let Search::AtOrBefore(revision) = search {
        query.bounds.most_create = revision;
    }
    let mut records = Vec::new();
    loop {
        let Response { value: page, revision, .. } = client.range(query.clone()).await?;
        let last = page.records.last().map(|record| record.meta.create_revision);
        let is_candidate = |record: &Record| record.key == candidate_key(name, record.meta.lease);
        records.extend(page.records.into_iter().filter(is_candidate).take(count - records.len()));
        // Each candidate has its own create revision, so the next page can start after the last
        // revision of this page.
        match (last, search) {
            (Some(last), Search::Oldest) if page.more && records.len() < count => {
                query.bounds.least_create = last + 1;
            }
            // Stop at revision 1, because a bound of 0 would mean no bound.
            (Some(last @ 2..), Search::AtOrBefore(_)) if page.more && records.len() < count => {
                query.bounds.most_create = last - 1;
            }
            _ => return Ok((revision, records)),
        }
    }
}

impl Lock {
    /// Waits until no earlier candidate exists.
    async fn wait_for_turn(&self, name: &[u8], has_waited: &watch::Sender<bool>) -> Result<(), Error> {
        let client = self.lease.client().clone().with_reads(ReadOptions::default());
        loop {
            let (revision, newest_first) =
                match candidates(&client, name, Search::AtOrBefore(self.token), 2).await {
                    // Retries during an outage, because the candidate keeps its place in the queue for as long as
                    // its lease exists.
                    Err(error) if error.is_retryable() && *has_waited.borrow() => continue,
                    read => read?,
                };
            let predecessor = match &newest_first[..] {
                [ours, earlier @ ..] if ours.key == self.key => earlier.first(),
                _ => return Err(self.lease.lost_error()),
            };
            let Some(predecessor) = predecessor else { return Ok(()) };
            has_waited.send_replace(true);
            // Waits for any change of the preceding candidate's key, not only for its deletion. A put can
            // detach that key from its lease, which also takes the candidate out of the queue.
            match client.watch(&predecessor.key).since(revision + 1).next().await {
                Ok(_) => {}
                // The revision to watch was compacted, so the loop reads the candidates again.
                Err(Error::NotApplied(Cause::Refused(failure))) if failure.problem.is_compacted() => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// The key that represents this process as holder of the lock. Deleting the key releases the lock.
    /// A plain put also releases it, so use [`proclaim`](Self::proclaim) to change the value.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// The fencing token: the key's create revision, which increases with each new holder. An external resource can
    /// reject requests whose token is lower than the highest it has seen. For writes to the store itself, use
    /// [`fence`](Self::fence). Comparing the key's create revision with the token is unsafe, because a plain put releases
    /// the lock without changing that revision.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// Returns a comparison that succeeds only while this process holds the lock. It checks that [`key`](Self::key) is
    /// still attached to the lock's lease. Never reattach the key yourself, or the comparison could succeed after the
    /// lock is lost.
    #[must_use]
    pub fn fence(&self) -> Comparison<'_> {
        Comparison::equal(&self.key, Target::Lease(self.lease.id()))
    }

    /// Changes the value that [`Client::winner`] returns. The token and the fence stay valid.
    ///
    /// # Errors
    /// [`Cause::LeaseLost`] if this process no longer holds the lock. For other errors, see [`Error`].
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<Response<()>, Error> {
        let put = Put { key: &self.key, value: Some(value.as_ref()), lease: None, previous: false };
        let fenced = Transaction::of(Operation::Put(put)).when(self.fence());
        let response = self.lease.client().transaction(fenced).await?;
        response.try_map(|result| if result.succeeded { Ok(()) } else { Err(self.lease.lost_error()) })
    }

    /// Whether the lock is lost, or may be lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.lease.is_lost() || self.held_rx.has_changed().is_err()
    }

    /// Waits until the lock is lost, or may be lost. The caller must then stop the work that the
    /// lock protects.
    pub async fn lost(&self) {
        self.lost_within(Duration::ZERO).await;
    }

    /// Waits until the lock is lost, or can be lost within `margin`. See [`Lease::lost_within`].
    pub async fn lost_within(&self, margin: Duration) {
        let mut held_rx = self.held_rx.clone();
        tokio::select! {
            () = self.lease.lost_within(margin) => {}
            _ = held_rx.changed() => {}
        }
    }

    /// Releases the lock. The next candidate gets the lock at once.
    ///
    /// # Errors
    /// See [`Error`]. After an error, the lock becomes free when its TTL has passed.
    pub async fn release(self) -> Result<(), Error> {
        self.lease.release().await
    }
}
