//! Serves `Range` and `RangeStream` calls, which read one key or a range of keys.
//!
//! The store returns a range in pages, but etcd clients expect one message. If the range has several pages, the node
//! copies the store, which takes constant time. It reads the pages of the copy twice: first to determine the length of
//! the message, and then to send the message. `RangeStream` reads the pages once, and sends each as its own message.

mod pages;

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use hyper::Response;
use kv_client::Record;
use kv_client::command::{KeyRange, KeyValue, KeyValues, Keys, Outcome, Query, RangeQuery};
use kv_client::etcd::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use kv_client::protocol::{Answer, Body, Consistency};
use prost::Message;

use super::{key_value, operation};
use crate::protobuf::{begin_field, encode_as_field, field_len};
use crate::server::rpc::call::{Call, Served, unexpected, with_deadline};
use crate::server::rpc::exchange::Exchange;
use crate::server::rpc::framing::{Encoding, prefix};
use crate::server::rpc::responses::{Outgoing, ResponseSender, spawn_handler, unless_too_large};
use crate::server::rpc::retries::Retries;
use crate::server::rpc::status::{Code, Status};
use crate::server::rpc::{Api, errors};
use crate::store::Store;
use pages::{Pages, Totals};

/// The maximum length of a gRPC message, in bytes.
const MAX_GRPC_MESSAGE_BYTES: usize = u32::MAX as usize;

/// Protobuf field numbers of `RangeResponse.kvs` and `RangeStreamResponse.range_response`.
const KVS: u32 = 2;
const RANGE_RESPONSE: u32 = 1;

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
    header: Option<ResponseHeader>,
}

/// The result of a read: a complete response, or a range whose pages are read while the node sends
/// the response.
enum RangeResult {
    Complete(RangeResponse),
    /// A response without its keys, and the one page of records that holds them.
    Page(RangeResponse, Bytes),
    Paged(Box<Paged>),
}

/// Handles a `Range` call.
pub(crate) async fn range(exchange: Exchange) -> Response<Outgoing> {
    let (api, encoding, expires) = (Arc::clone(&exchange.api), exchange.encoding, exchange.expires);
    match receive_and_read(exchange).await {
        Ok(RangeResult::Complete(response)) => respond(&api, encoding, Ok(encode(encoding, &response))),
        Ok(RangeResult::Page(head, records)) => {
            respond(&api, encoding, encode_with_records(encoding, head, records))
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
        Ok(RangeResult::Complete(response)) => respond(&api, encoding, Ok(encode_chunk(&response, &[]))),
        Ok(RangeResult::Page(head, records)) => {
            let bytes = parse(&records).map(|pairs| encode_chunk(&head, &pairs));
            drop(records);
            respond(&api, encoding, bytes)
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

fn respond(api: &Api, encoding: Encoding, bytes: Result<Vec<u8>, Status>) -> Response<Outgoing> {
    match bytes {
        Ok(bytes) => encoding.unary_response(api.client.memory.charge_response(bytes)),
        Err(status) => encoding.error_response(&status),
    }
}

fn encode(encoding: Encoding, response: &RangeResponse) -> Vec<u8> {
    let mut bytes = Vec::new();
    encoding.write(response, &mut bytes);
    bytes
}

fn encode_with_records(encoding: Encoding, head: RangeResponse, records: Bytes) -> Result<Vec<u8>, Status> {
    let pairs = parse(&records)?;
    Ok(match encoding {
        Encoding::Grpc => {
            let head = head.encode_to_vec();
            let length = head.len() + pairs.iter().map(field_len).sum::<usize>();
            encode_page(&[&prefix(length), &head[..]].concat(), &pairs)
        }
        Encoding::Json => {
            let share = |pair: &KeyValue<'_>| {
                key_value(records.slice_ref(pair.key), records.slice_ref(pair.value), pair.meta)
            };
            encode(encoding, &RangeResponse { kvs: pairs.iter().map(share).collect(), ..head })
        }
    })
}

/// Encodes one message of `RangeStream`, which merges `head` and `pairs`.
fn encode_chunk(head: &RangeResponse, pairs: &[KeyValue<'_>]) -> Vec<u8> {
    let head = head.encode_to_vec();
    let length = head.len() + pairs.iter().map(field_len).sum::<usize>();
    let mut field = Vec::new();
    begin_field(RANGE_RESPONSE, length, &mut field);
    encode_page(&[&prefix(field.len() + length), &field[..], &head].concat(), pairs)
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
    let (mut query, found, more, total) = match (query, answer) {
        (Query::Get { .. }, Answer::Value(meta)) => {
            let found = meta.map(|meta| Record { key: request.key.clone(), value: data, meta });
            let response = operation::single_key_response(&request, found);
            return Ok(RangeResult::Complete(RangeResponse { header: Some(header), ..response }));
        }
        (Query::Range(query), Answer::Page { count, more, total }) => {
            (query, count, more, total.cast_signed())
        }
        _ => return Err(unexpected()),
    };
    let header = Some(header);
    let head = RangeResponse { header, kvs: Vec::new(), more: false, count: total };
    if request.count_only {
        return Ok(RangeResult::Complete(head));
    }
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
    if !more || limit.is_some_and(|limit| found as usize >= limit) {
        let count = if query.total { total } else { found.into() };
        return Ok(RangeResult::Page(RangeResponse { more, count, ..head }, data));
    }
    drop(data);
    // The range has several pages, so it is read again from a copy of the store. The copy may be
    // newer than the page that was read above, so the response reports the revision of the copy.
    let mut store = call.api.service.clone_store().await.map_err(|refusal| errors::refused(&refusal))?;
    let rights = store.access_for_reads().rights(call.api.user);
    let keys = Keys::Range(KeyRange { start: &query.start, end: &query.end });
    rights
        .and_then(|rights| rights.read(keys))
        .map_err(errors::access)
        .inspect_err(|status| call.api.log_if_denied(status, "read", Some(keys)))?;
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
    let limit = limit.unwrap_or(usize::MAX);
    let api = Arc::clone(&call.api);
    Ok(RangeResult::Paged(Box::new(Paged { api, store, query, limit, total, header })))
}

fn parse(records: &[u8]) -> Result<Vec<KeyValue<'_>>, Status> {
    KeyValues::new(records).collect::<Result<_, _>>().map_err(|_incomplete| unexpected())
}

impl Paged {
    /// Sends one message per page. The fields of `head` go into the last page instead of a separate final message,
    /// because Kubernetes stops reading once it reaches its key limit.
    async fn send_chunks(self: Box<Self>, responses: ResponseSender) -> Result<(), Status> {
        unless_too_large(&self.store.register_copy(), self.send_pages(responses)).await
    }

    async fn send(self: Box<Self>, encoding: Encoding, responses: ResponseSender) -> Result<(), Status> {
        unless_too_large(&self.store.register_copy(), self.send_as_one_message(encoding, responses)).await
    }

    async fn send_pages(self: Box<Self>, responses: ResponseSender) -> Result<(), Status> {
        let Self { api, store, query, limit, total, header } = *self;
        responses.ready_or_stalled(0).await?;
        let encode = move |pairs: &[KeyValue<'_>], totals: Option<Totals>| {
            encode_chunk(&totals.map(|totals| head(header, total, totals)).unwrap_or_default(), pairs)
        };
        Pages::new(api, store, query, limit).await?.send(&responses, encode).await
    }

    async fn send_as_one_message(
        self: Box<Self>,
        encoding: Encoding,
        responses: ResponseSender,
    ) -> Result<(), Status> {
        let Self { api, store, query, limit, total, header } = *self;
        responses.ready_or_stalled(0).await?;
        let (pages, (totals, length)) = Pages::new(api, store, query, limit).await?.measure().await?;
        let head = head(header, total, totals);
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
        let mut start = [&prefix(length), &head.encode_to_vec()[..]].concat();
        responses.begin_message();
        let encode = move |pairs: &[KeyValue<'_>], _totals| encode_page(&mem::take(&mut start), pairs);
        pages.send(&responses, encode).await?;
        responses.end_message();
        Ok(())
    }
}

/// The response without its keys. See [`Paged::total`].
fn head(header: Option<ResponseHeader>, total: Option<i64>, Totals { keys, more }: Totals) -> RangeResponse {
    RangeResponse { header, kvs: Vec::new(), more, count: total.unwrap_or(keys as i64) }
}

/// Returns `start`, followed by the pairs as fields of a `RangeResponse`.
fn encode_page(start: &[u8], pairs: &[KeyValue<'_>]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(start.len() + pairs.iter().map(field_len).sum::<usize>());
    bytes.extend_from_slice(start);
    pairs.iter().for_each(|pair| encode_as_field(KVS, pair, &mut bytes));
    bytes
}

async fn send_json(head: &RangeResponse, pages: Pages, responses: &ResponseSender) -> Result<(), Status> {
    let mut text = Vec::new();
    Encoding::Json.write(head, &mut text);
    text.pop();
    text.extend_from_slice(br#","kvs":["#);
    let mut is_first = true;
    let encode = move |pairs: &[KeyValue<'_>], _totals| {
        for KeyValue { key, value, meta } in pairs {
            if !mem::take(&mut is_first) {
                text.push(b',');
            }
            let pair = key_value(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value), *meta);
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
