//! Locks and elections.
//!
//! A *candidate* is a process that wants the lock; the term is unrelated to Raft elections. Each
//! candidate creates a key with a lease. The candidate whose key has the lowest create revision
//! holds the lock. Each other candidate waits for the deletion of the key that was created just
//! before its own, so a release notifies only one candidate.
//!
//! The key of a candidate is `NAME/ID`: the name of the lock, and the lease id in hexadecimal.
//! etcd's clients use the same scheme, so they can compete with this client for the same lock.

use std::time::Duration;

use tokio::sync::watch;

use crate::client::Client;
use crate::command::{
    Comparison, Operation, Order, Put, RangeQuery, SortBy, Target, Transaction, prefix_end,
};
use crate::error::{Cause, Error};
use crate::lease::Lease;
use crate::store::{ReadOptions, Record, Response};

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
    /// This channel closes when the key is deleted.
    exists: watch::Receiver<()>,
}

impl Client {
    /// Waits for a lock and takes it. If this process ends, the lock is free after `ttl`.
    /// Candidates get the lock in the order in which the store has created their keys. To stop
    /// waiting, drop the future.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lock(&self, name: impl AsRef<[u8]>, ttl: Duration) -> Result<Lock, Error> {
        self.campaign(name, [], ttl).await
    }

    /// Waits until this process wins an election. `value` describes this candidate, for example by
    /// its address. [`winner`](Self::winner) returns the value of the candidate that has won.
    /// Candidates win in the order in which the store has created their keys. If the winner's
    /// process ends, another candidate can win after `ttl`.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn campaign(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Lock, Error> {
        let (name, lease) = (name.as_ref(), self.lease(ttl).await?);
        let key = candidate_key(name, lease.id());
        let put = Put { key: &key, value: Some(value.as_ref()), lease: Some(lease.id()), previous: false };
        let token = self.transaction(Transaction::of(Operation::Put(put))).await?.revision;
        let (existing, exists) = watch::channel(());
        let lock = Lock { lease, key, token, exists };
        tokio::select! {
            waited = lock.wait_for_turn(name) => waited?,
            () = lock.lease.lost() => return Err(lock.lease.error()),
        }
        let deleted = deletion(self.clone().with_reads(ReadOptions::default()), lock.key.clone(), token);
        tokio::spawn(async move {
            tokio::select! {
                () = deleted => {}
                () = existing.closed() => {}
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
        let (_, mut found) = candidates(&client, name, Search::Oldest, 1).await?;
        Ok(found.pop())
    }
}

/// Returns the key of the candidate with this lease.
fn candidate_key(name: &[u8], lease: u64) -> Vec<u8> {
    [name, format!("/{lease:x}").as_bytes()].concat()
}

/// Waits until the key with the create revision `created` is deleted, for example by an operator.
async fn deletion(client: Client, key: Vec<u8>, created: u64) {
    let mut seen = created;
    loop {
        // A watch can need a new connection. A lock that is released during this pause avoids that cost.
        tokio::time::sleep(Duration::from_millis(100)).await;
        if client.watch(&key).since(seen + 1).only_deletes().next().await.is_ok() {
            return;
        }
        // The watch has failed, for example after a compaction. A read shows whether the key still exists.
        if let Ok(Response { value, revision, .. }) = client.get(&key).await {
            if value.is_none_or(|found| found.meta.create_revision != created) {
                return;
            }
            seen = revision;
        }
    }
}

/// The order in which candidates are searched.
#[derive(Clone, Copy)]
enum Search {
    /// Starts with the oldest candidate.
    Oldest,
    /// Starts with the candidate that was created at this revision, and continues with older ones.
    Before(u64),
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
    query.order = Order { by: SortBy::CreateRevision, descending: matches!(search, Search::Before(_)) };
    if let Search::Before(revision) = search {
        query.bounds.most_create = revision;
    }
    let mut found = Vec::new();
    loop {
        let Response { value: page, revision, .. } = client.range(query.clone()).await?;
        let last = page.records.last().map(|record| record.meta.create_revision);
        let is_candidate = |record: &Record| record.key == candidate_key(name, record.meta.lease);
        found.extend(page.records.into_iter().filter(is_candidate).take(count - found.len()));
        // Each candidate has its own create revision, so the next page can start after the last
        // revision of this page.
        match (last, search) {
            (Some(last), Search::Oldest) if page.more && found.len() < count => {
                query.bounds.least_create = last + 1;
            }
            (Some(last @ 2..), Search::Before(_)) if page.more && found.len() < count => {
                query.bounds.most_create = last - 1;
            }
            _ => return Ok((revision, found)),
        }
    }
}

impl Lock {
    /// Waits until no earlier candidate exists.
    async fn wait_for_turn(&self, name: &[u8]) -> Result<(), Error> {
        let client = self.lease.client().clone().with_reads(ReadOptions::default());
        loop {
            let (revision, found) = candidates(&client, name, Search::Before(self.token), 2).await?;
            let before = match &found[..] {
                [own, before @ ..] if own.key == self.key => before.first(),
                _ => return Err(self.lease.error()),
            };
            let Some(before) = before else { return Ok(()) };
            match client.watch(&before.key).since(revision + 1).only_deletes().next().await {
                Ok(_) => {}
                // The revision to watch was compacted, so the loop reads the candidates again.
                Err(Error::NotApplied(Cause::Refused(failure))) if failure.problem.is_compacted() => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// The key that represents this process as holder of the lock. Deleting the key releases the lock.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// The fencing token: the create revision of the key. Each later holder of the lock has a
    /// greater token. A resource outside of the store can refuse requests with a lower token than
    /// the greatest one that it has seen.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// Returns a comparison that holds only while this process holds the lock.
    #[must_use]
    pub fn fence(&self) -> Comparison<'_> {
        Comparison::equal(&self.key, Target::CreateRevision(self.token))
    }

    /// Whether the lock is lost, or may be lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.lease.is_lost() || self.exists.has_changed().is_err()
    }

    /// Waits until the lock is lost, or may be lost. The caller must then stop the work that the
    /// lock protects.
    pub async fn lost(&self) {
        self.lost_within(Duration::ZERO).await;
    }

    /// Waits until the lock is lost, or can be lost within `margin`. See [`Lease::lost_within`].
    pub async fn lost_within(&self, margin: Duration) {
        let mut exists = self.exists.clone();
        tokio::select! {
            () = self.lease.lost_within(margin) => {}
            _ = exists.changed() => {}
        }
    }

    /// Releases the lock. The next candidate gets the lock at once.
    ///
    /// # Errors
    /// See [`Error`]. After an error, the lock becomes free when its time to live has passed.
    pub async fn release(self) -> Result<(), Error> {
        self.lease.release().await
    }
}
