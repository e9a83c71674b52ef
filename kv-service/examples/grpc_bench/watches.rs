//! Creates many watches on one connection, and receives their events.

use anyhow::{Context, Result, ensure};
use bytes::BytesMut;
use kv_client::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_client::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use prost::Message;

use crate::endpoint::Endpoint;
use crate::testkit::http2::{Connection, encode};
use crate::testkit::requests::{WATCH, prefix_end};

/// The maximum number of watches on one stream.
const STREAM_WATCHES: usize = 1000;

pub(crate) struct Watches(Connection<()>);

pub(crate) fn of_prefix(prefix: &'static str) -> WatchCreateRequest {
    WatchCreateRequest { key: prefix.into(), range_end: prefix_end(prefix), ..WatchCreateRequest::default() }
}

impl Watches {
    /// Returns when the node has confirmed all watches. Their keys must not change until then.
    pub(crate) async fn create(
        node: &Endpoint,
        mut watches: impl ExactSizeIterator<Item = WatchCreateRequest>,
    ) -> Result<Self> {
        let mut new = Self(node.open().await?);
        while let count @ 1.. = watches.len().min(STREAM_WATCHES) {
            let mut batch = BytesMut::new();
            for watch in watches.by_ref().take(count) {
                let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) };
                batch.extend_from_slice(&encode(&request));
            }
            new.0.stream((), WATCH, [batch.freeze()]);
            let mut created = 0;
            while created < count {
                created += usize::from(new.next().await.context("cannot create a watch")?.created);
            }
        }
        Ok(new)
    }

    pub(crate) async fn next(&mut self) -> Result<WatchResponse> {
        let ((), message) = self.0.next().await?;
        let answer = WatchResponse::decode(message.context("the node closed a watch stream")?)?;
        ensure!(!answer.canceled, "the node cancelled a watch: {}", answer.cancel_reason);
        Ok(answer)
    }
}
