//! Serves `Range` and `RangeStream` calls, which read one key or a range of keys.
//!
//! The store returns a range in pages, but etcd clients expect one message. If the range has several pages, the node
//! copies the store, which takes constant time. It reads the pages of the copy twice: first to determine the length of
//! the message, and then to send the message. `RangeStream` reads the pages once, and sends each as its own message.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use hyper::Response;
use kv_client::Record;
use kv_client::command::{KeyRange, KeyValues, Keys, Outcome, Query, RangeQuery, SortBy};
use kv_client::etcd::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader};
use kv_client::etcd::mvccpb::KeyValue;
use kv_client::protocol::{Answer, Body, Consistency};
use prost::Message;
use tokio::task::spawn_blocking;

use super::{key_value, operation};
use crate::limits::{MAX_RANGE_KEYS_PER_TURN, MAX_RANGE_PAGE_BYTES};
use crate::server::rpc::call::{Call, Served, unexpected, with_deadline};
use crate::server::rpc::exchange::Exchange;
use crate::server::rpc::framing::{Encoding, prefix};
use crate::server::rpc::responses::{Outgoing, ResponseSender, spawn_handler, unless_too_large};
use crate::server::rpc::retries::Retries;
use crate::server::rpc::status::{Code, Status};
use crate::server::rpc::{Api, errors};
use crate::service::{Share, Use, Work};
use crate::store::{Sorted, Store};

/// The maximum length of a gRPC message, in bytes.
const MAX_GRPC_MESSAGE_BYTES: usize = u32::MAX as usize;

/// A range that does not fit into one page.
struct Paged {
    api: Arc<Api>,
    store: Store,
    /// The query for the whole range, at a fixed revision.
    query: RangeQuery,
    /// The maximum number of keys in the response.
    limit: usize,
    /// The number of keys in the range, if a limit or revision bounds can exclude some of them from the response.
    total: Option<i64>,
    /// The response without its keys.
    head: RangeResponse,
}

/// The result of a read: a complete response, or a range whose pages are read while the node sends
/// the response.
enum RangeResult {
    Complete(RangeResponse),
    Paged(Box<Paged>),
}

/// Handles a `Range` call.
pub(crate) async fn range(exchange: Exchange) -> Response<Outgoing> {
    let (api, encoding, expires) = (Arc::clone(&exchange.api), exchange.encoding, exchange.expires);
    match receive_and_read(exchange).await {
        Ok(RangeResult::Complete(response)) => {
            let mut bytes = Vec::new();
            encoding.write(&response, &mut bytes);
            encoding.unary_response(api.client.memory.charge_response(bytes))
        }
        Ok(RangeResult::Paged(paged)) => encoding.stream(&api.client.memory, |responses| {
            spawn_handler(api.service.workers(), with_deadline(expires, paged.send(encoding, responses)))
        }),
        Err(status) => encoding.error_response(&status),
    }
}

/// Handles a `RangeStream` call. Merging its messages yields the `Range` response.
pub(crate) async fn stream(exchange: Exchange) -> Response<Outgoing> {
    let (api, encoding, expires) = (Arc::clone(&exchange.api), exchange.encoding, exchange.expires);
    match receive_and_read(exchange).await {
        Ok(RangeResult::Complete(response)) => {
            encoding.unary_response(api.client.memory.charge_response(encode_chunk(response)))
        }
        Ok(RangeResult::Paged(paged)) => encoding.stream(&api.client.memory, |responses| {
            spawn_handler(api.service.workers(), with_deadline(expires, paged.send_chunks(responses)))
        }),
        Err(status) => encoding.error_response(&status),
    }
}

async fn receive_and_read(exchange: Exchange) -> Result<RangeResult, Status> {
    let (mut call, request): (_, RangeRequest) = exchange.read_single().await?;
    if call.api.detect_health_check(&request.key) {
        call.retries = Retries::Nothing;
    }
    read(call, request).await
}

/// Encodes one message of `RangeStream`.
fn encode_chunk(response: RangeResponse) -> Vec<u8> {
    let mut bytes = Vec::new();
    Encoding::Grpc.write(&RangeStreamResponse { range_response: Some(response) }, &mut bytes);
    bytes
}

async fn read(mut call: Call, request: RangeRequest) -> Result<RangeResult, Status> {
    if call.api.service.parts().profile.follows_etcd_rules && operation::truncates_before_sorting(&request) {
        return Box::pin(super::range_in_transaction(call, request)).await.map(RangeResult::Complete);
    }
    let query = operation::query(&request)?;
    let consistency =
        if request.serializable { Consistency::Serializable } else { Consistency::Linearizable };
    let body = Body::Read { consistency, min_revision: 0, query: query.clone() };
    let Served { answer, data, header } = call.request(body).await?;
    let (mut query, more, total) = match (query, answer) {
        (Query::Get { .. }, Answer::Value(meta)) => {
            let found = meta.map(|meta| Record { key: request.key.clone(), value: data, meta });
            let response = operation::single_key_response(&request, found);
            return Ok(RangeResult::Complete(RangeResponse { header: Some(header), ..response }));
        }
        (Query::Range(query), Answer::Page { more, total, .. }) => (query, more, total.cast_signed()),
        _ => return Err(unexpected()),
    };
    let header = Some(header);
    let head = RangeResponse { header, kvs: Vec::new(), more: false, count: total };
    if request.count_only {
        return Ok(RangeResult::Complete(head));
    }
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
    let kvs = decode_key_values(&data)?;
    if !more || limit.is_some_and(|limit| kvs.len() >= limit) {
        let count = if query.total { total } else { kvs.len() as i64 };
        return Ok(RangeResult::Complete(RangeResponse { kvs, more, count, ..head }));
    }
    drop((kvs, data));
    // The range has several pages, so it is read again from a copy of the store. The copy may be
    // newer than the page that was read above, so the response reports the revision of the copy.
    let mut store = call.api.service.clone_store().await.map_err(|refusal| errors::refused(&refusal))?;
    let rights = store.access_for_reads().rights(call.api.user);
    let keys = Keys::Range(KeyRange { start: &query.start, end: &query.end });
    rights.and_then(|rights| rights.read(keys)).map_err(errors::access)?;
    let stats = store.stats();
    let mut total = mem::take(&mut query.total).then_some(total);
    if query.revision == 0 {
        query.revision = stats.revision;
        total = total.map(|_outdated| store.count_current(&query).cast_signed());
    } else if query.revision < stats.oldest_revision {
        return Err(errors::outcome(Outcome::Compacted { oldest: stats.oldest_revision }));
    }
    if query.revision == stats.revision {
        store.forget_history();
    }
    let header = header.map(|header| ResponseHeader { revision: stats.revision.cast_signed(), ..header });
    let (limit, head) = (limit.unwrap_or(usize::MAX), RangeResponse { header, ..head });
    let api = Arc::clone(&call.api);
    Ok(RangeResult::Paged(Box::new(Paged { api, store, query, limit, total, head })))
}

fn decode_key_values(page: &Bytes) -> Result<Vec<KeyValue>, Status> {
    let pair = |found: kv_client::command::KeyValue<'_>| {
        key_value(page.slice_ref(found.key), page.slice_ref(found.value), found.meta)
    };
    KeyValues::new(page).map(|found| found.map(pair).map_err(|_incomplete| unexpected())).collect()
}

impl Paged {
    /// Reads all pages. Sets `more` and `count` in `head`, and returns the encoded length of all pages,
    /// without the head.
    fn measure(&mut self, mut pages: Pages) -> Result<usize, Status> {
        let (mut length, mut count, mut has_more) = (0, 0, false);
        while let Some((kvs, more)) = pages.next(Work::LongRead)? {
            (count, has_more) = (count + kvs.len() as i64, more);
            length += page_response(kvs).encoded_len();
        }
        self.head.more = has_more;
        self.head.count = self.total.unwrap_or(count);
        Ok(length)
    }

    /// Sends one message per page. The fields of `head` go into the last page instead of a separate final message,
    /// because Kubernetes stops reading once it reaches its key limit.
    async fn send_chunks(self: Box<Self>, responses: ResponseSender) -> Result<(), Status> {
        unless_too_large(&self.store.register_copy(), self.send_pages(responses)).await
    }

    async fn send(self: Box<Self>, encoding: Encoding, responses: ResponseSender) -> Result<(), Status> {
        unless_too_large(&self.store.register_copy(), self.send_as_one_message(encoding, responses)).await
    }

    async fn send_pages(self: Box<Self>, responses: ResponseSender) -> Result<(), Status> {
        responses.ready_or_stalled(0).await?;
        let permit = self.api.service.permit(&self.api.client, Work::LongRead).await;
        let prepare = move || {
            let _permit = permit;
            (Pages::new(&self), self.total, self.head)
        };
        let (pages, total, head) = spawn_blocking(prepare).await.map_err(|_panicked| unexpected())?;
        let mut count = 0;
        let encode = |kvs: Vec<KeyValue>, end: Option<LastPage>| {
            count += kvs.len() as i64;
            match end {
                None => encode_chunk(page_response(kvs)),
                Some(LastPage { more }) => encode_chunk(RangeResponse {
                    header: head.header,
                    kvs,
                    more,
                    count: total.unwrap_or(count),
                }),
            }
        };
        pages?.send(&responses, encode).await
    }

    async fn send_as_one_message(
        mut self: Box<Self>,
        encoding: Encoding,
        responses: ResponseSender,
    ) -> Result<(), Status> {
        responses.ready_or_stalled(0).await?;
        let permit = self.api.service.permit(&self.api.client, Work::LongRead).await;
        let measure = move || {
            let pages = Pages::new(&self)?;
            let length = self.measure(pages.clone())?;
            // The closure owns the permit, so that the permit is held until the work ends, even if
            // the client cancels the call.
            drop(permit);
            Ok::<_, Status>((self.head, pages, length))
        };
        let (head, pages, length) = spawn_blocking(measure).await.map_err(|_panicked| unexpected())??;
        if encoding == Encoding::Json {
            return send_json(&head, pages, &responses).await;
        }
        let length = head.encoded_len() + length;
        if length > MAX_GRPC_MESSAGE_BYTES {
            let text = format!(
                "the range response is too large ({length} bytes, maximum {MAX_GRPC_MESSAGE_BYTES}): set a limit \
                 to read the range in pages"
            );
            return Err(Status::new(Code::ResourceExhausted, text));
        }
        // The head and the pages can be encoded separately, because Protobuf decodes concatenated
        // messages as one merged message.
        responses.begin_message();
        responses.send_part(prefix(length));
        responses.send_part(head.encode_to_vec());
        pages.send(&responses, |kvs, _end| page_response(kvs).encode_to_vec()).await?;
        responses.end_message();
        Ok(())
    }
}

const fn page_response(kvs: Vec<KeyValue>) -> RangeResponse {
    RangeResponse { header: None, kvs, more: false, count: 0 }
}

async fn send_json(head: &RangeResponse, pages: Pages, responses: &ResponseSender) -> Result<(), Status> {
    let mut text = Vec::new();
    Encoding::Json.write(head, &mut text);
    text.pop();
    text.extend_from_slice(br#","kvs":["#);
    let mut is_first = true;
    let encode = move |kvs, _end| {
        for pair in kvs {
            if !mem::take(&mut is_first) {
                text.push(b',');
            }
            Encoding::Json.write(&pair, &mut text);
        }
        mem::take(&mut text)
    };
    responses.begin_message();
    pages.send(responses, encode).await?;
    responses.send_part("]}");
    responses.end_message();
    Ok(())
}

struct LastPage {
    /// Whether the limit has excluded keys.
    more: bool,
}

/// Reads the pages of a range one after the other. A clone takes constant time.
#[derive(Clone)]
struct Pages {
    api: Arc<Api>,
    store: Store,
    query: Arc<RangeQuery>,
    /// The position of the next page, or `None` after the last page.
    cursor: Option<Cursor>,
    /// The number of keys that the limit still allows.
    remaining: usize,
}

/// The keys of the range that were not read yet.
#[derive(Clone)]
enum Cursor {
    /// All keys that follow this one, if the range is sorted by key.
    After(Vec<u8>),
    /// For any other sort order: the sorted keys, the memory reserved for them, and the index of the next key.
    Sorted(Arc<(Sorted, Share)>, usize),
}

impl Pages {
    fn new(Paged { api, store, query, limit, .. }: &Paged) -> Result<Self, Status> {
        let cursor = if query.order.by == SortBy::Key {
            Cursor::After(Vec::new())
        } else {
            let sorted = store.sorted(query, *limit);
            // Charge the sorted keys to the budget for open streams (`Use::Open`). If they counted as response memory,
            // they could use up the budget that this range needs to send its pages.
            let memory = api.reserve(Use::Open, sorted.len() * size_of::<usize>())?;
            Cursor::Sorted(Arc::new((sorted, memory)), 0)
        };
        Ok(Self {
            api: Arc::clone(api),
            store: store.clone(),
            query: Arc::new(query.clone()),
            cursor: Some(cursor),
            remaining: *limit,
        })
    }

    /// Reads each page only when the client is ready for it, so no page stays in memory while waiting.
    async fn send(
        mut self,
        responses: &ResponseSender,
        mut encode: impl FnMut(Vec<KeyValue>, Option<LastPage>) -> Vec<u8>,
    ) -> Result<(), Status> {
        let mut work = Work::Read;
        while self.cursor.is_some() {
            responses.ready_or_stalled(MAX_RANGE_PAGE_BYTES).await?;
            let permit = self.api.service.permit(&self.api.client, work).await;
            let Some(_reserved) = responses.backpressure().try_reserve(MAX_RANGE_PAGE_BYTES) else {
                continue;
            };
            let page;
            if work == Work::Read {
                page = self.next(work);
            } else {
                let read = spawn_blocking(move || (self.next(work), self, permit));
                (page, self, _) = read.await.map_err(|_panicked| unexpected())?;
            }
            work = match page? {
                Some((kvs, more)) => {
                    responses.send_part(encode(kvs, self.cursor.is_none().then_some(LastPage { more })));
                    Work::Read
                }
                // Retry as a long read: with a filter or an old revision, one page may scan any number of keys.
                None => Work::LongRead,
            };
        }
        Ok(())
    }

    /// Returns the next page's keys, and whether more follow. Returns `None` after the last page, or if `work` is
    /// `Work::Read` and the page is so expensive that it needs a `Work::LongRead`.
    fn next(&mut self, work: Work) -> Result<Option<(Vec<KeyValue>, bool)>, Status> {
        let limit = u32::try_from(self.remaining).unwrap_or(u32::MAX).min(MAX_RANGE_KEYS_PER_TURN);
        let (kvs, cursor) = match self.cursor.take() {
            None => return Ok(None),
            Some(Cursor::After(after)) => {
                let query = RangeQuery { after, limit, ..(*self.query).clone() };
                let Some(page) =
                    self.store.range_with_byte_limit(&query, MAX_RANGE_PAGE_BYTES, work == Work::Read)
                else {
                    self.cursor = Some(Cursor::After(query.after));
                    return Ok(None);
                };
                let kvs = decode_key_values(&page.records.into())?;
                let last = kvs.last().filter(|_| page.more).map(|last| Cursor::After(last.key.to_vec()));
                (kvs, last)
            }
            Some(Cursor::Sorted(keys, at)) => {
                let kvs = self.sorted_page(&keys.0, at, limit as usize);
                let next = at + kvs.len();
                (kvs, (next < keys.0.len() || keys.0.has_more()).then_some(Cursor::Sorted(keys, next)))
            }
        };
        self.remaining -= kvs.len();
        let more = cursor.is_some();
        self.cursor = cursor.filter(|_| self.remaining > 0);
        Ok(Some((kvs, more)))
    }

    /// Copies one page of `keys`, starting at index `first`.
    fn sorted_page(&self, keys: &Sorted, first: usize, limit: usize) -> Vec<KeyValue> {
        let (mut kvs, mut bytes) = (Vec::new(), 0);
        while let Some(found) =
            keys.get(first + kvs.len()).filter(|_| kvs.len() < limit && bytes <= MAX_RANGE_PAGE_BYTES)
        {
            let value = if self.query.keys_only { &[] } else { found.value };
            bytes += found.key.len() + value.len();
            kvs.push(key_value(Bytes::copy_from_slice(found.key), Bytes::copy_from_slice(value), found.meta));
        }
        kvs
    }
}
