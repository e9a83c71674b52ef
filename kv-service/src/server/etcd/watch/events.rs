//! Converts the store's change records to etcd watch events, and batches their gRPC responses.

use bytes::Bytes;
use kv_client::command::{ChangeRecord, ChangeRecords, KeyValue};
use kv_client::etcd::etcdserverpb::{ResponseHeader, WatchResponse};
use kv_client::etcd::mvccpb::event::EventType;
use kv_client::etcd::mvccpb::{self, Event};
use prost::Message;
use prost::encoding::{int32, int64};

use crate::protobuf::{begin_field, delimited_field_len, encode_as_field, field_len};
use crate::server::etcd::kv::key_value;
use crate::server::rpc::Api;
use crate::server::rpc::call::unexpected;
use crate::server::rpc::framing::{PREFIX_BYTES, prefix};
use crate::server::rpc::responses::ResponseSender;
use crate::server::rpc::status::Status;
use crate::store::Encoded;

/// Protobuf field numbers of `WatchResponse`.
const WATCH_ID: u32 = 2;
const EVENTS: u32 = 11;

/// Protobuf field numbers of `Event`.
const TYPE: u32 = 1;
const KV: u32 = 2;
const PREV_KV: u32 = 3;

/// A batch of gRPC responses for one stream's watches, which are written together.
pub(super) struct Responses {
    bytes: Vec<u8>,
}

impl Responses {
    /// Allocates space for the responses from [`encode`], with one watch id each.
    pub(super) fn new<'a>(encoded: impl Iterator<Item = &'a [u8]>) -> Self {
        let id_bytes = int64::encoded_len(WATCH_ID, &-1);
        let length = encoded.flat_map(messages).map(|message| PREFIX_BYTES + message.len() + id_bytes).sum();
        Self { bytes: Vec::with_capacity(length) }
    }

    /// Adds the responses from [`encode`] for one watch.
    pub(super) fn add(&mut self, watch_id: i64, encoded: &[u8]) {
        for message in messages(encoded) {
            self.bytes.extend_from_slice(&prefix(message.len() + int64::encoded_len(WATCH_ID, &watch_id)));
            self.bytes.extend_from_slice(message);
            int64::encode(WATCH_ID, &watch_id, &mut self.bytes);
        }
    }

    pub(super) fn send(self, sender: &ResponseSender) {
        if !self.bytes.is_empty() {
            sender.send_part(self.bytes);
        }
    }
}

/// Converts the changes in a response of the store. The events refer to the memory of `data`, so keys and values are
/// not copied.
pub(crate) fn events(data: &Bytes) -> Result<Vec<Event>, Status> {
    let pair = |found: KeyValue<'_>| -> mvccpb::KeyValue {
        key_value(data.slice_ref(found.key), data.slice_ref(found.value), found.meta)
    };
    let event = |change: ChangeRecord<'_>| Event {
        r#type: if change.is_deletion() { EventType::Delete } else { EventType::Put }.into(),
        kv: Some(pair(change.new)),
        prev_kv: change.previous.map(pair),
    };
    ChangeRecords::new(data).map(|change| change.map(event).map_err(|_incomplete| unexpected())).collect()
}

/// Like [`events`], for the revisions before `next`.
pub(super) fn decode_before(records: &Bytes, next: u64) -> Result<Vec<Event>, Status> {
    let mut events = events(records)?;
    events.truncate(events.partition_point(|event| revision(event) < next));
    Ok(events)
}

/// Returns one response for each revision before `next`, with that revision in its header and without a watch id.
pub(super) fn responses(
    api: &Api,
    records: &Bytes,
    next: u64,
) -> Result<impl Iterator<Item = (u64, WatchResponse)>, Status> {
    let mut events = decode_before(records, next)?.into_iter().peekable();
    let header = super::header(api, 0);
    Ok(std::iter::from_fn(move || {
        let first = revision(events.peek()?);
        let events = std::iter::from_fn(|| events.next_if(|event| revision(event) == first)).collect();
        let header = Some(ResponseHeader { revision: first.cast_signed(), ..header });
        Some((first, WatchResponse { header, events, ..Default::default() }))
    }))
}

/// Encodes the [`responses`] as gRPC messages, straight from the records.
pub(super) fn encode(api: &Api, records: &[u8], next: u64) -> Result<Encoded, Status> {
    let changes: Result<Vec<_>, _> = ChangeRecords::new(records).collect();
    let mut changes = changes.map_err(|_incomplete| unexpected())?;
    changes.truncate(changes.partition_point(|change| change.new.meta.mod_revision < next));
    let header = super::header(api, 0);
    let revisions = changes.chunk_by(|left, right| left.new.meta.mod_revision == right.new.meta.mod_revision);
    let messages = revisions.map(|changes| {
        let revision = changes[0].new.meta.mod_revision.cast_signed();
        let head =
            WatchResponse { header: Some(ResponseHeader { revision, ..header }), ..Default::default() };
        let events = changes.iter().map(|change| delimited_field_len(event_len(change)));
        (head.encoded_len() + events.sum::<usize>(), head, changes)
    });
    let mut bytes = Vec::with_capacity(messages.clone().map(|(length, ..)| PREFIX_BYTES + length).sum());
    for (length, head, changes) in messages {
        bytes.extend_from_slice(&prefix(length));
        head.encode_raw(&mut bytes);
        changes.iter().for_each(|change| encode_event(change, &mut bytes));
    }
    let last = changes.last().map(|change| change.new.meta.mod_revision);
    Ok(Encoded { bytes: bytes.into(), last, next })
}

fn event_len(change: &ChangeRecord<'_>) -> usize {
    let kind = if change.is_deletion() { int32::encoded_len(TYPE, &EventType::Delete.into()) } else { 0 };
    kind + field_len(&change.new) + change.previous.as_ref().map_or(0, field_len)
}

fn encode_event(change: &ChangeRecord<'_>, out: &mut Vec<u8>) {
    begin_field(EVENTS, event_len(change), out);
    if change.is_deletion() {
        int32::encode(TYPE, &EventType::Delete.into(), out);
    }
    encode_as_field(KV, &change.new, out);
    change.previous.iter().for_each(|previous| encode_as_field(PREV_KV, previous, out));
}

/// Splits the result of [`encode`] into its messages, without their prefixes.
fn messages(mut encoded: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (&[_compressed, length @ ..], rest) = encoded.split_first_chunk::<PREFIX_BYTES>()?;
        let (message, rest) = rest.split_at(u32::from_be_bytes(length) as usize);
        encoded = rest;
        Some(message)
    })
}

fn revision(event: &Event) -> u64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision.cast_unsigned())
}
