//! Reads a range page by page.

use std::vec;

use futures_util::stream::{Stream, try_unfold};

use super::Client;
use super::decode::{self, Stamps};
use crate::command::records::{Page, Record};
use crate::command::{Query, RangeQuery};
use crate::error::Error;

/// Reads the keys of a range in ascending order, one page at a time.
///
/// All pages show the store at the revision of the first page. A scan fails if the cluster compacts
/// that revision before the scan ends.
#[derive(Debug)]
pub struct Scan {
    client: Client,
    query: RangeQuery,
    more: bool,
    records: vec::IntoIter<Record>,
    pub(super) wants_stamps: bool,
    /// The stamps of the current page.
    pub(super) stamps: Stamps,
}

impl Scan {
    pub(crate) fn new(client: Client, query: RangeQuery) -> Self {
        Self {
            client,
            query,
            more: true,
            records: Vec::new().into_iter(),
            wants_stamps: false,
            stamps: Stamps::new(),
        }
    }

    /// Returns the next key, or `None` after the last one.
    ///
    /// # Errors
    /// The errors of [`Client::range`]. After an error, the next call requests the same page again.
    pub async fn next(&mut self) -> Result<Option<Record>, Error> {
        loop {
            if let Some(record) = self.records.next() {
                return Ok(Some(record));
            }
            match self.next_page().await? {
                Some(page) => self.records = page.records.into_iter(),
                None => return Ok(None),
            }
        }
    }

    /// Returns the remaining keys as a stream, which ends after the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Record, Error>> + Send + Unpin {
        Box::pin(try_unfold(self, |mut scan| async { Ok(scan.next().await?.map(|record| (record, scan))) }))
    }

    /// Returns the next page, or `None` after the last one. Skips the rest of a page that
    /// [`next`](Self::next) has started.
    ///
    /// # Errors
    /// The errors of [`Client::range`]. After an error, the next call requests the same page again.
    pub async fn next_page(&mut self) -> Result<Option<Page>, Error> {
        self.records = vec::IntoIter::default();
        if !self.more {
            return Ok(None);
        }
        let response = if self.wants_stamps {
            Box::pin(self.client.read_stamped(Query::Range(self.query.clone()), decode::page)).await?
        } else {
            self.client
                .range(self.query.clone())
                .await?
                .try_map(|page| Ok::<_, Error>((page, Stamps::new())))?
        };
        let (page, stamps) = response.value;
        self.stamps = stamps;
        if self.query.revision == 0 {
            self.query.revision = response.revision;
        }
        self.more = page.more;
        if let Some(last) = page.records.last() {
            self.query.after = last.key.to_vec();
        }
        Ok(Some(page))
    }
}
