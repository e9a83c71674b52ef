//! Methods that read and watch keys.

use std::time::SystemTime;

use bytes::Bytes;

use super::Client;
use super::decode::{self, Stamps};
use crate::client::scan::Scan;
use crate::client::watch::Watch;
use crate::command::records::Page;
use crate::command::{Limits, Query, RangeQuery, prefix_end};
use crate::error::{Cause, Error, Problem};
use crate::protocol::{Answer, Body, Consistency, Stamp, TimeError, WatchQuery};
use crate::response::{ReadOptions, Response, Versioned};
use crate::time::Time;

impl Client {
    /// Reads a key.
    ///
    /// # Errors
    /// [`Error::NotApplied`]: no node served the request in time, the key is invalid, or the
    /// revision was compacted.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Response<Option<Versioned>>, Error> {
        let query = Query::Get { key: key.as_ref().to_vec(), revision: self.read_options.revision };
        self.read(query, decode::value).await
    }

    /// Reads a key, with the time and the user of its last change.
    ///
    /// # Errors
    /// See [`get`](Self::get).
    pub async fn get_stamped(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<Response<Option<(Versioned, Stamp)>>, Error> {
        let query = Query::Get { key: key.as_ref().to_vec(), revision: self.read_options.revision };
        let response = self.read_stamped(query, decode::value).await?;
        response
            .try_map(|(found, stamps)| Ok(found.zip(Some(stamps.into_values().next().unwrap_or_default()))))
    }

    /// Returns the revision that was current at `time`, for use in [`ReadOptions`]. It includes every write that was
    /// acknowledged before that time and none that was sent after it, to within the leader's clock error plus 1 ms.
    ///
    /// # Errors
    /// [`Error::NotApplied`] if no node served the request in time. The inner error says why the history cannot tell.
    pub async fn revision_at(&self, time: SystemTime) -> Result<Result<u64, TimeError>, Error> {
        let consistency = self.read_options.consistency;
        let body = Body::RevisionAt { consistency, time_ms: Time::from_system_time(time).0 };
        match self.send_read(&body, decode::revision_at).await {
            Err(error) if error.is_unknown_request() => Ok(Err(TimeError::Unsupported)),
            response => Ok(response?.value),
        }
    }

    /// Reads all keys that start with `prefix`, in ascending order. An empty prefix means all keys.
    #[must_use]
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Scan {
        let prefix = prefix.as_ref();
        self.scan(RangeQuery { start: prefix.to_vec(), end: prefix_end(prefix), ..RangeQuery::default() })
    }

    /// Reads the keys of a range, in ascending order. The limit of the query applies to each page,
    /// and not to the whole scan.
    #[must_use]
    pub fn scan(&self, query: RangeQuery) -> Scan {
        Scan::new(self.clone(), self.with_default_revision(query))
    }

    /// Creates a watch for the changes of a key.
    #[must_use]
    pub fn watch(&self, key: impl AsRef<[u8]>) -> Watch {
        Watch::new(self, WatchQuery::key(key.as_ref()))
    }

    /// Creates a watch for the changes of all keys that start with `prefix`. An empty prefix means all keys.
    #[must_use]
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Watch {
        let prefix = prefix.as_ref();
        self.watch_range(prefix, prefix_end(prefix))
    }

    /// Creates a watch for the changes of the keys from `start` to `end` (exclusive). An empty `end` means
    /// the end of the store.
    #[must_use]
    pub fn watch_range(&self, start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Watch {
        let (start, end) = (start.as_ref().to_vec(), end.as_ref().to_vec());
        Watch::new(self, WatchQuery { start, end, ..WatchQuery::default() })
    }

    /// Reads one page of a range. Use [`scan`](Self::scan) to read all pages.
    ///
    /// # Errors
    /// [`Error::NotApplied`]: no node served the request in time, a key in the query is invalid, or
    /// the revision was compacted.
    pub async fn range(&self, query: RangeQuery) -> Result<Response<Page>, Error> {
        self.read(Query::Range(self.with_default_revision(query)), decode::page).await
    }

    /// Counts the keys that start with `prefix`, without reading them. Counting takes O(log n) at
    /// the newest revision, and up to O(n) at an earlier one.
    ///
    /// # Errors
    /// See [`range`](Self::range).
    pub async fn count(&self, prefix: impl AsRef<[u8]>) -> Result<Response<u64>, Error> {
        let (start, end) = (prefix.as_ref().to_vec(), prefix_end(prefix.as_ref()));
        let query =
            RangeQuery { start, end, limit: 1, keys_only: true, total: true, ..RangeQuery::default() };
        self.range(query).await?.try_map(|page| Ok(page.total))
    }

    /// Defaults the query's revision to the one in [`ReadOptions`].
    const fn with_default_revision(&self, mut query: RangeQuery) -> RangeQuery {
        if query.revision == 0 {
            query.revision = self.read_options.revision;
        }
        query
    }

    async fn read<T>(
        &self,
        query: Query,
        decode_response: impl Fn(Answer, Bytes) -> Result<T, Problem>,
    ) -> Result<Response<T>, Error> {
        Limits::READS.check_query(&query).map_err(|error| Error::NotApplied(Cause::Invalid(error)))?;
        let ReadOptions { consistency, min_revision, .. } = self.read_options;
        self.send_read(&Body::Read { consistency, min_revision, query }, decode_response).await
    }

    /// Returns no stamps if the node's release has none.
    pub(super) async fn read_stamped<T>(
        &self,
        query: Query,
        decode_records: impl Fn(Answer, Bytes) -> Result<T, Problem>,
    ) -> Result<Response<(T, Stamps)>, Error> {
        Limits::READS.check_query(&query).map_err(|error| Error::NotApplied(Cause::Invalid(error)))?;
        let ReadOptions { consistency, min_revision, .. } = self.read_options;
        let body = Body::StampedRead { consistency, min_revision, query: query.clone() };
        let decode_response = |answer, tail| {
            let (stamps, records) = decode::stamps(&tail)?;
            Ok((decode_records(answer, records)?, stamps))
        };
        match self.send_read(&body, decode_response).await {
            Err(error) if error.is_unknown_request() => {
                self.read(query, |answer, tail| Ok((decode_records(answer, tail)?, Stamps::new()))).await
            }
            response => response,
        }
    }

    async fn send_read<T>(
        &self,
        body: &Body,
        decode_response: impl Fn(Answer, Bytes) -> Result<T, Problem>,
    ) -> Result<Response<T>, Error> {
        match self.read_options.consistency {
            Consistency::Linearizable | Consistency::Lease => {
                self.call(&mut self.attempts(), body, &Bytes::new(), decode_response).await
            }
            Consistency::Serializable => Box::pin(self.hedged_read(body, decode_response)).await,
        }
    }
}
