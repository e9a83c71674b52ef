//! Converts the store's change records to etcd watch events, and batches their gRPC responses.

use bytes::Bytes;
use kv_client::command::{ChangeRecord, ChangeRecords, KeyValue};
use kv_client::etcd::etcdserverpb::{ResponseHeader, WatchResponse};
use kv_client::etcd::mvccpb::event::EventType;
use kv_client::etcd::mvccpb::{self, Event};
use prost::Message;
use prost::encoding::int64;

use crate::server::etcd::kv::key_value;
use crate::server::rpc::call::unexpected;
use crate::server::rpc::framing::{PREFIX_BYTES, prefix};
use crate::server::rpc::responses::ResponseSender;
use crate::server::rpc::status::Status;
use crate::store::Encoded;

/// Protobuf field number of `WatchResponse.watch_id`.
const WATCH_ID: u32 = 2;

/// A batch of gRPC responses for one stream's watches. They share a header and are written together.
pub(super) struct Responses {
    header: Vec<u8>,
    bytes: Vec<u8>,
}

impl Responses {
    /// Allocates space for one response per item in `events`.
    pub(super) fn new<'a>(header: Option<ResponseHeader>, events: impl Iterator<Item = &'a [u8]>) -> Self {
        let header = WatchResponse { header, ..Default::default() }.encode_to_vec();
        let overhead = PREFIX_BYTES + header.len() + int64::encoded_len(WATCH_ID, &-1);
        Self { bytes: Vec::with_capacity(events.map(|events| overhead + events.len()).sum()), header }
    }

    /// Adds a response with events from [`encode`].
    pub(super) fn add(&mut self, watch_id: i64, events: &[u8]) {
        let length = self.header.len() + int64::encoded_len(WATCH_ID, &watch_id) + events.len();
        self.bytes.extend_from_slice(&prefix(length));
        self.bytes.extend_from_slice(&self.header);
        int64::encode(WATCH_ID, &watch_id, &mut self.bytes);
        self.bytes.extend_from_slice(events);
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

/// Encodes the events before revision `next` as the `events` field of a gRPC response.
pub(super) fn encode(records: &Bytes, next: u64) -> Result<Encoded, Status> {
    let events = decode_before(records, next)?;
    let last = events.last().map(revision);
    Ok(Encoded { bytes: WatchResponse { events, ..Default::default() }.encode_to_vec().into(), last, next })
}

pub(crate) fn revision(event: &Event) -> u64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision.cast_unsigned())
}
