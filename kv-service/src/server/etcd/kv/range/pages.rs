//! Sends a range that is too large to hold in memory as one response.
//!
//! The node reads such a range from a copy of the store, one page at a time, and only when the client is ready for the
//! next page. A page borrows its keys and values, so they are copied only once, into the response.
//!
//! The cost of a read is not known in advance: with a filter or an old revision, it may skip any number of keys to fill
//! one page. A long read would delay the other clients of its thread, while changing threads would slow down the many
//! short reads. So a read first runs in place and may look at only a few keys. If it ends with [`Visit::TooLong`], it
//! starts again on a blocking thread, without that bound.

use std::ops::ControlFlow;
use std::sync::Arc;

use kv_client::command::{KeyValue, RangeQuery, SortBy};
use tokio::task::spawn_blocking;

use crate::limits::{MAX_QUICKLY_MEASURED_KEYS, MAX_RANGE_KEYS_PER_TURN, MAX_RANGE_PAGE_BYTES};
use crate::protobuf;
use crate::server::rpc::Api;
use crate::server::rpc::call::unexpected;
use crate::server::rpc::responses::ResponseSender;
use crate::server::rpc::status::Status;
use crate::service::{Share, Use, Work};
use crate::store::{QUICK_KEYS, Sorted, Store, prefetch_values};

/// The keys of a range that were not sent yet.
pub(super) struct Pages {
    api: Arc<Api>,
    store: Store,
    /// The query, at a fixed revision. Its `after` is the last key that was sent.
    query: RangeQuery,
    /// Unless the range is sorted by key: its keys in order, and the memory reserved for them.
    sorted: Option<(Sorted, Share)>,
    /// The maximum number of keys in the response.
    limit: usize,
    sent: usize,
}

/// What a response says about its keys.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) keys: usize,
    /// Whether the limit has excluded keys.
    pub(super) more: bool,
}

/// How a pass over the remaining keys has ended.
enum Visit {
    /// The range has no further key.
    Finished,
    /// The visitor or the response's limit stopped the pass before the end of the range.
    MoreKeys,
    /// The pass has looked at as many keys as it may. What the visitor has collected is incomplete.
    TooLong,
}

/// Encodes a page. The last page comes with the totals of the response.
pub(super) trait Encode: FnMut(&[KeyValue<'_>], Option<Totals>) -> Vec<u8> + Send + 'static {}

impl<F: FnMut(&[KeyValue<'_>], Option<Totals>) -> Vec<u8> + Send + 'static> Encode for F {}

impl Pages {
    pub(super) async fn new(
        api: Arc<Api>,
        store: Store,
        query: RangeQuery,
        limit: usize,
    ) -> Result<Self, Status> {
        let pages = Self { api, store, query, sorted: None, limit, sent: 0 };
        if pages.query.order.by == SortBy::Key {
            return Ok(pages);
        }
        let (mut pages, sorted) =
            pages.long_read(|pages| pages.store.sorted(&pages.query, pages.limit)).await?;
        // Charge the sorted keys to the budget for open streams (`Use::Open`). If they counted as response memory, they
        // could use up the budget that this range needs to send its pages.
        let memory = pages.api.reserve(Use::Open, sorted.len() * size_of::<usize>())?;
        pages.sorted = Some((sorted, memory));
        Ok(pages)
    }

    /// Runs `read` on its own thread.
    async fn long_read<T: Send + 'static>(
        mut self,
        read: impl FnOnce(&mut Self) -> T + Send + 'static,
    ) -> Result<(Self, T), Status> {
        let permit = self.api.service.permit(&self.api.client, Work::LongRead).await;
        // The closure owns the permit, so that the permit is held until the work ends, even if the client cancels the call.
        let run = move || {
            let _permit = permit;
            let result = read(&mut self);
            (self, result)
        };
        spawn_blocking(run).await.map_err(|_panicked| unexpected())
    }

    /// Passes the keys that were not sent yet to `visit`, until it breaks or the response's limit is reached. Keys that
    /// the query skips count towards `max_visits` too.
    fn visit<'a>(
        &'a self,
        max_visits: usize,
        mut visit: impl FnMut(KeyValue<'a>) -> ControlFlow<()>,
    ) -> Visit {
        let mut allowed = self.limit - self.sent;
        let within_limit = |pair| {
            if allowed == 0 {
                return ControlFlow::Break(());
            }
            allowed -= 1;
            visit(pair)
        };
        let Some((sorted, _)) = &self.sorted else {
            return match self.store.visit_range(&self.query, max_visits, within_limit) {
                Some(ControlFlow::Continue(())) => Visit::Finished,
                Some(ControlFlow::Break(())) => Visit::MoreKeys,
                None => Visit::TooLong,
            };
        };
        let mut keys = sorted.records(&self.query, self.sent).take(max_visits);
        if keys.try_for_each(within_limit).is_break() {
            Visit::MoreKeys
        } else if sorted.len() - self.sent > max_visits {
            Visit::TooLong
        } else if sorted.has_more() {
            // The sorted keys end at the response's limit, but the range does not.
            Visit::MoreKeys
        } else {
            Visit::Finished
        }
    }

    /// Returns the totals of the response, and the length of its keys in Protobuf.
    pub(super) async fn measure(self) -> Result<(Self, (Totals, usize)), Status> {
        let permit = self.api.service.permit(&self.api.client, Work::Read).await;
        if let Some(measured) = self.measure_within(MAX_QUICKLY_MEASURED_KEYS) {
            return Ok((self, measured));
        }
        drop(permit);
        let (pages, measured) = self.long_read(|pages| pages.measure_within(usize::MAX)).await?;
        Ok((pages, measured.ok_or_else(unexpected)?))
    }

    /// Returns `None` if the visit is [too long](Visit::TooLong).
    fn measure_within(&self, max_visits: usize) -> Option<(Totals, usize)> {
        let mut keys = 0;
        let mut length = 0;
        let visit = self.visit(max_visits, |pair| {
            keys += 1;
            length += protobuf::field_len(&pair);
            ControlFlow::Continue(())
        });
        match visit {
            Visit::Finished => Some((Totals { keys, more: false }, length)),
            Visit::MoreKeys => Some((Totals { keys, more: true }, length)),
            Visit::TooLong => None,
        }
    }

    /// Reads each page only when the client is ready for it, so no page stays in memory while waiting.
    pub(super) async fn send(
        mut self,
        responses: &ResponseSender,
        mut encode: impl Encode,
    ) -> Result<(), Status> {
        loop {
            responses.ready_or_stalled(MAX_RANGE_PAGE_BYTES).await?;
            let permit = self.api.service.permit(&self.api.client, Work::Read).await;
            let Some(reserved) = responses.backpressure().try_reserve(MAX_RANGE_PAGE_BYTES) else { continue };
            let mut page = self.next(QUICK_KEYS, &mut encode);
            if page.is_none() {
                // The page is too long to read in place. Hold no permit or memory while waiting for a thread.
                drop((permit, reserved));
                let backpressure = responses.backpressure().clone();
                let read = move |pages: &mut Self| {
                    let reserved = backpressure.try_reserve(MAX_RANGE_PAGE_BYTES);
                    (reserved.and_then(|_memory| pages.next(usize::MAX, &mut encode)), encode)
                };
                (self, (page, encode)) = self.long_read(read).await?;
            }
            let Some(Page { bytes, is_last }) = page else { continue };
            responses.send_part(bytes);
            if is_last {
                return Ok(());
            }
        }
    }

    /// Encodes the next page and moves past it. If the visit is [too long](Visit::TooLong), returns `None` and stays.
    fn next(&mut self, max_visits: usize, encode: &mut impl Encode) -> Option<Page> {
        let mut pairs = Vec::with_capacity(MAX_RANGE_KEYS_PER_TURN);
        let mut length = 0;
        let visit = self.visit(max_visits, |pair| {
            length += pair.encoded_len();
            if pairs.len() == MAX_RANGE_KEYS_PER_TURN || (length > MAX_RANGE_PAGE_BYTES && !pairs.is_empty())
            {
                return ControlFlow::Break(());
            }
            pairs.push(pair);
            ControlFlow::Continue(())
        });
        let more = match visit {
            Visit::Finished => false,
            Visit::MoreKeys => true,
            Visit::TooLong => return None,
        };
        prefetch_values(&pairs);
        let sent = self.sent + pairs.len();
        let is_last = !more || sent == self.limit;
        let bytes = encode(&pairs, is_last.then_some(Totals { keys: sent, more }));
        self.query.after = pairs.last().map(|last| last.key.to_vec()).unwrap_or_default();
        self.sent = sent;
        Some(Page { bytes, is_last })
    }
}

struct Page {
    bytes: Vec<u8>,
    is_last: bool,
}
