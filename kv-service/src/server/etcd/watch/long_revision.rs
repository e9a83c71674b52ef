//! Sends a revision that is too long for one read of the store.
//!
//! The watch reads the revision in parts from a copy of the store, so a compaction cannot interrupt it. The node
//! sends each part when the client has read the earlier ones. So a watch needs the memory of one part, even if all
//! parts form one response. For such a response the watch reads the copy twice, first to determine the length.
//!
//! Invariant (no deadlock): a watch holds no part and no reservation while it waits for memory.

use std::mem;

use bytes::Bytes;
use kv_client::etcd::etcdserverpb::WatchResponse;
use kv_client::etcd::mvccpb::Event;
use kv_client::protocol::WatchQuery;
use prost::Message;
use tokio::task::yield_now;

use super::events;
use crate::limits::{DECODED_COST_PER_RECORD_BYTE, JSON_EVENT_COST_BYTES, MAX_DECODED_PART_BYTES};
use crate::server::rpc::Api;
use crate::server::rpc::call::unexpected;
use crate::server::rpc::framing::{Encoding, prefix};
use crate::server::rpc::responses::ResponseSender;
use crate::server::rpc::status::{Code, Status};
use crate::service::{Share, Use, Work};
use crate::store::{Events, Feed, Held};

/// gRPC clients refuse a longer message. A longer revision has fragments, even if the client has not asked for them.
const MAX_UNFRAGMENTED_BYTES: usize = i32::MAX as usize - 1024;

/// One revision of a watch.
pub(super) struct LongRevision {
    pub(super) feed: Feed,
    pub(super) copy: Held,
    /// The query from the start of the revision.
    pub(super) query: WatchQuery,
    /// See [`Feed::events`].
    pub(super) compacted: u64,
}

/// Reads the events of the revision in parts.
struct Parts<'a> {
    long: &'a LongRevision,
    api: &'a Api,
    /// The number of changes before the next part, or `None` after the last part.
    visited: Option<u64>,
    /// The stream whose client must have read the earlier parts, if the parts are sent one by one.
    answers: Option<&'a ResponseSender>,
    /// Whether the caller has reserved memory. Otherwise each part waits for its own.
    is_reserved: bool,
}

impl Parts<'_> {
    /// Returns the next events, or `None` after the last ones.
    async fn next(&mut self) -> Result<Option<Vec<Event>>, Status> {
        let account = &self.api.client.memory;
        while let Some(visited) = self.visited {
            if let Some(answers) = self.answers {
                wait_for_client(answers).await?;
            }
            let (records, following) = self.read(visited).await?;
            let bytes = records.len()
                + (DECODED_COST_PER_RECORD_BYTE - 1) * records.len().min(MAX_DECODED_PART_BYTES);
            let memory = match self.is_reserved {
                true => Some(Share::none()),
                false => account.try_take(Use::Encoding, bytes),
            };
            let Some(memory) = memory else {
                drop(records);
                account.poll_until(|| account.admits(Use::Encoding, bytes).then_some(())).await;
                continue;
            };
            self.visited = following;
            let events = self.decode(&memory.attach(records))?;
            if !events.is_empty() {
                return Ok(Some(events));
            }
        }
        Ok(None)
    }

    /// Whether [`next`](Self::next) returns events. It keeps none of them, so it waits for no memory.
    async fn has_next(&mut self) -> Result<bool, Status> {
        while let Some(visited) = self.visited {
            let (records, following) = self.read(visited).await?;
            if !self.decode(&records)?.is_empty() {
                return Ok(true);
            }
            self.visited = following;
        }
        Ok(false)
    }

    /// Returns the records after `visited` changes, and the position of the following part.
    async fn read(&self, visited: u64) -> Result<(Bytes, Option<u64>), Status> {
        let LongRevision { feed, query, compacted, .. } = self.long;
        let _permit = self.api.service.permit(&self.api.client, Work::Watch).await;
        yield_now().await;
        let Events { records, next, visited } =
            feed.events(query, visited, *compacted).ok_or_else(unexpected)?;
        Ok((records.into(), (next == query.revision).then_some(visited)))
    }

    /// Decodes the records, without those of later revisions.
    fn decode(&self, records: &Bytes) -> Result<Vec<Event>, Status> {
        events::before(records, self.long.query.revision + 1)
    }
}

impl LongRevision {
    fn parts<'a>(&'a self, api: &'a Api, answers: Option<&'a ResponseSender>) -> Parts<'a> {
        Parts { long: self, api, visited: Some(0), answers, is_reserved: false }
    }

    /// Sends the events in responses like `head`. Returns whether the revision has any events for the watch.
    pub(super) async fn send(
        &self,
        api: &Api,
        answers: &ResponseSender,
        head: WatchResponse,
        accepts_fragments: bool,
    ) -> Result<bool, Status> {
        wait_for_client(answers).await?;
        let (length, events) = if accepts_fragments { (usize::MAX, 0) } else { self.measure(api).await? };
        match answers.encoding() {
            _ if length == 0 => return Ok(false),
            _ if length > MAX_UNFRAGMENTED_BYTES => return self.send_fragments(api, answers, head).await,
            Encoding::Grpc => self.send_grpc(api, answers, &head, length).await?,
            Encoding::Json => {
                // Base64 adds a third.
                let estimate = length + length / 3 + events * JSON_EVENT_COST_BYTES;
                self.send_json(api, answers, &head, estimate).await?;
            }
        }
        Ok(true)
    }

    /// The length of all events in a Protobuf response in bytes, and their number.
    async fn measure(&self, api: &Api) -> Result<(usize, usize), Status> {
        let (mut parts, mut length, mut count) = (self.parts(api, None), 0, 0);
        while let Some(events) = parts.next().await? {
            count += events.len();
            length += WatchResponse { events, ..Default::default() }.encoded_len();
        }
        Ok((length, count))
    }

    async fn send_fragments(
        &self,
        api: &Api,
        answers: &ResponseSender,
        head: WatchResponse,
    ) -> Result<bool, Status> {
        let mut parts = self.parts(api, Some(answers));
        loop {
            let Some(events) = parts.next().await? else { return Ok(false) };
            let fragment = parts.has_next().await?;
            answers.send(&WatchResponse { events, fragment, ..head.clone() });
            if !fragment {
                return Ok(true);
            }
        }
    }

    async fn send_grpc(
        &self,
        api: &Api,
        answers: &ResponseSender,
        head: &WatchResponse,
        length: usize,
    ) -> Result<(), Status> {
        answers.begin_message();
        // Protobuf decodes concatenated messages as one merged message.
        answers.send_part(prefix(head.encoded_len() + length));
        answers.send_part(head.encode_to_vec());
        let mut parts = self.parts(api, Some(answers));
        while let Some(events) = parts.next().await? {
            answers.send_part(WatchResponse { events, ..Default::default() }.encode_to_vec());
        }
        answers.end_message();
        Ok(())
    }

    async fn send_json(
        &self,
        api: &Api,
        answers: &ResponseSender,
        head: &WatchResponse,
        estimate: usize,
    ) -> Result<(), Status> {
        let (mut text, mut parts) = (br#"{"result":"#.to_vec(), self.parts(api, Some(answers)));
        Encoding::Json.write(head, &mut text);
        text.pop();
        text.extend_from_slice(br#","events":["#);
        // Clients such as etcd3gw need each response in one HTTP chunk. Such a response stays in memory until it is read,
        // so it gets only spare memory. The other watches of the revision must not run out of memory for their parts.
        let memory = &api.client.memory;
        let whole = memory.has_spare_memory().then(|| memory.try_take(Use::Encoding, estimate)).flatten();
        if whole.is_some() {
            (parts.answers, parts.is_reserved) = (None, true);
            text.reserve_exact(estimate);
        }
        while let Some(events) = parts.next().await? {
            for event in events {
                Encoding::Json.write(&event, &mut text);
                text.push(b',');
            }
            if whole.is_none() {
                // The comma remains, because the end of the response replaces the last one.
                let comma = text.split_off(text.len() - 1);
                text.shrink_to_fit();
                answers.begin_message();
                answers.send_part(mem::replace(&mut text, comma));
            }
        }
        text.pop();
        text.extend_from_slice(b"]}}\n");
        text.shrink_to_fit();
        answers.send_part(text);
        answers.end_message();
        Ok(())
    }
}

/// Waits until the client has read enough. If it reads nothing for a long time, the stream ends, and releases its copy
/// of the store. The code of the error makes the client resume its watches.
async fn wait_for_client(answers: &ResponseSender) -> Result<(), Status> {
    answers.ready_or_stalled(0).await.map_err(|status| Status { code: Code::Unavailable, ..status })
}
