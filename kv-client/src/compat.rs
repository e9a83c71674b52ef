//! Deprecated names from the first release, as wrappers over the current API. docs/library-upgrading.md lists the
//! names that were removed.

#![expect(deprecated, reason = "the module implements the deprecated names")]
#![expect(non_upper_case_globals, reason = "the constants stand in for variants")]

use async_trait::async_trait;

use crate::client::Client;
use crate::client::scan::Scan;
use crate::command::records::Page;
use crate::command::{Command, Expect, Outcome, RangeQuery, prefix_end};
use crate::error::Error;
use crate::protocol::{MoveRefusal, Reason};
use crate::response::{ReadOptions, Response, Versioned};

#[doc(hidden)]
#[deprecated(note = "use the methods of `Client`")]
#[async_trait]
pub trait KvStore: Send + Sync {
    async fn write(&self, command: Command<'_>) -> Result<Response<Outcome>, Error>;

    async fn get(&self, key: &[u8], options: ReadOptions) -> Result<Response<Option<Versioned>>, Error>;

    async fn range(&self, query: RangeQuery, options: ReadOptions) -> Result<Response<Page>, Error>;

    async fn put(&self, key: &[u8], value: &[u8]) -> Result<Response<()>, Error> {
        self.put_if(key, value, Expect::Anything).await
    }

    async fn put_if(&self, key: &[u8], value: &[u8], expect: Expect) -> Result<Response<()>, Error>;

    async fn delete(&self, key: &[u8]) -> Result<Response<bool>, Error> {
        self.delete_if(key, Expect::Anything).await
    }

    async fn delete_if(&self, key: &[u8], expect: Expect) -> Result<Response<bool>, Error>;

    async fn append(&self, key: &[u8], value: &[u8]) -> Result<Response<u64>, Error>;

    async fn increment(&self, key: &[u8], delta: i64) -> Result<Response<i64>, Error>;

    async fn compare_and_swap(
        &self,
        key: &[u8],
        expected: Option<&[u8]>,
        value: &[u8],
    ) -> Result<Response<()>, Error>;
}

// In this block, calls such as `Self::get` resolve to the inherent methods of `Client`, so they do not recurse.
#[async_trait]
impl KvStore for Client {
    async fn write(&self, command: Command<'_>) -> Result<Response<Outcome>, Error> {
        Self::write(self, &command).await?.try_map(|(outcome, _results)| Ok(outcome))
    }

    async fn get(&self, key: &[u8], options: ReadOptions) -> Result<Response<Option<Versioned>>, Error> {
        Self::get(&self.clone().with_reads(options), key).await
    }

    async fn range(&self, query: RangeQuery, options: ReadOptions) -> Result<Response<Page>, Error> {
        Self::range(&self.clone().with_reads(options), query).await
    }

    async fn put_if(&self, key: &[u8], value: &[u8], expect: Expect) -> Result<Response<()>, Error> {
        Self::put_if(self, key, value, expect).await
    }

    async fn delete_if(&self, key: &[u8], expect: Expect) -> Result<Response<bool>, Error> {
        Self::delete_if(self, key, expect).await
    }

    async fn append(&self, key: &[u8], value: &[u8]) -> Result<Response<u64>, Error> {
        Self::append(self, key, value).await
    }

    async fn increment(&self, key: &[u8], delta: i64) -> Result<Response<i64>, Error> {
        Self::increment(self, key, delta).await
    }

    async fn compare_and_swap(
        &self,
        key: &[u8],
        expected: Option<&[u8]>,
        value: &[u8],
    ) -> Result<Response<()>, Error> {
        Self::compare_and_swap(self, key, expected, value).await
    }
}

impl Scan {
    #[doc(hidden)]
    #[deprecated(note = "use `client.with_reads(options).scan(query)`")]
    #[must_use]
    pub fn new(store: &Client, query: RangeQuery, options: ReadOptions) -> Self {
        Self::unpinned(store.clone(), query, options)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `client.with_reads(options).prefix(prefix)`")]
    #[must_use]
    pub fn prefix(store: &Client, prefix: &[u8], options: ReadOptions) -> Self {
        let query = RangeQuery { start: prefix.to_vec(), end: prefix_end(prefix), ..RangeQuery::default() };
        Self::new(store, query, options)
    }
}

impl MoveRefusal {
    #[doc(hidden)]
    #[deprecated(note = "use `MoveRefusal::NoSuccessor`")]
    pub const Nobody: Self = Self::NoSuccessor;
}

impl Reason {
    #[doc(hidden)]
    #[deprecated(note = "use `Reason::Transferring`")]
    pub const HandingOver: Self = Self::Transferring;
}
