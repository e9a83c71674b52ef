//! Methods that read and watch keys.

use bytes::Bytes;

use super::{Client, decode};
use crate::client::scan::Scan;
use crate::client::watch::Watch;
use crate::command::records::Page;
use crate::command::{Limits, Query, RangeQuery, prefix_end};
use crate::error::{Cause, Error, Problem};
use crate::protocol::{Answer, Body, Consistency, WatchQuery};
use crate::response::{ReadOptions, Response, Versioned};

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
        let body = Body::Read { consistency, min_revision, query };
        match consistency {
            Consistency::Linearizable | Consistency::Lease => {
                self.call(&mut self.attempts(), &body, &Bytes::new(), decode_response).await
            }
            Consistency::Serializable => Box::pin(self.hedged_read(&body, decode_response)).await,
        }
    }
}
