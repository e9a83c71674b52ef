//! Converts changes of the store to events of etcd.

use bytes::Bytes;
use kv_client::command::{ChangeRecord, ChangeRecords, KeyValue};
use kv_client::etcd::mvccpb::event::EventType;
use kv_client::etcd::mvccpb::{self, Event};

use crate::server::etcd::kv::key_value;
use crate::server::rpc::call::unexpected;
use crate::server::rpc::status::Status;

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

/// The revision of an event.
pub(crate) fn revision(event: &Event) -> u64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision.cast_unsigned())
}
