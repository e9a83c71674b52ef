//! Converts changes of the store to events of etcd.

use bytes::Bytes;
use kv_client::command::{ChangeRecord, ChangeRecords, KeyValue};
use kv_client::etcd::etcdserverpb::WatchResponse;
use kv_client::etcd::mvccpb::event::EventType;
use kv_client::etcd::mvccpb::{self, Event};
use prost::Message;

use crate::server::etcd::kv::key_value;
use crate::server::rpc::call::unexpected;
use crate::server::rpc::status::Status;
use crate::store::Encoded;

/// Converts the changes in an answer of the store. The events refer to the memory of `data`, so
/// keys and values are not copied.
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
pub(super) fn before(records: &Bytes, next: u64) -> Result<Vec<Event>, Status> {
    let mut events = events(records)?;
    events.truncate(events.partition_point(|event| revision(event) < next));
    Ok(events)
}

/// Encodes the events before the revision `next` as the field of a gRPC response.
pub(super) fn encode(records: &Bytes, next: u64) -> Result<Encoded, Status> {
    let events = before(records, next)?;
    let last = events.last().map(revision);
    Ok(Encoded { bytes: WatchResponse { events, ..Default::default() }.encode_to_vec().into(), last, next })
}

/// The revision of an event.
pub(crate) fn revision(event: &Event) -> u64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision.cast_unsigned())
}
