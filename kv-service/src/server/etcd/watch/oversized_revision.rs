//! Sends a revision whose events are too large for a single store read.
//!
//! The watch reads the revision in chunks from a copy of the store, so compaction cannot interrupt it. Each chunk is sent
//! once the client has read the previous ones, so only one is in memory at a time. If the chunks must form a single
//! response, the watch makes an extra pass first to compute its length.
//!
//! Invariant (no deadlock): a watch holds neither a chunk nor a reservation while it waits for memory.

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
use crate::store::{CopyGuard, Events, Feed};

/// The largest message that gRPC clients accept. Larger revisions are fragmented even if the client did not opt in.
const MAX_UNFRAGMENTED_BYTES: usize = i32::MAX as usize - 1024;

/// An oversized revision that a watch needs to send.
pub(super) struct OversizedRevision {
    pub(super) feed: Feed,
    pub(super) copy: CopyGuard,
    /// The watch's query, positioned at the start of the revision.
    pub(super) query: WatchQuery,
    /// The compaction revision if the watch started at it, or else 0. See [`Feed::events`].
    pub(super) compacted: u64,
}

/// Reads the revision's events in chunks.
struct Chunks<'a> {
    revision: &'a OversizedRevision,
    api: &'a Api,
    /// The number of changes already read, or `None` after the last chunk.
    visited: Option<u64>,
    /// If set, wait for this stream's client to catch up before reading each chunk.
    sender: Option<&'a ResponseSender>,
    /// Whether the caller has already reserved memory. Otherwise it is reserved per chunk.
    is_reserved: bool,
}

impl Chunks<'_> {
    /// Returns the next events, or `None` after the last ones.
    async fn next(&mut self) -> Result<Option<Vec<Event>>, Status> {
        let account = &self.api.client.memory;
        while let Some(visited) = self.visited {
            if let Some(sender) = self.sender {
                wait_for_client(sender).await?;
            }
            let (records, next_position) = self.read(visited).await?;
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
            self.visited = next_position;
            let events = self.decode(&memory.attach(records))?;
            if !events.is_empty() {
                return Ok(Some(events));
            }
        }
        Ok(None)
    }

    /// Whether [`next`](Self::next) would return events. Discards what it reads, so it never waits for memory.
    async fn has_next(&mut self) -> Result<bool, Status> {
        while let Some(visited) = self.visited {
            let (records, next_position) = self.read(visited).await?;
            if !self.decode(&records)?.is_empty() {
                return Ok(true);
            }
            self.visited = next_position;
        }
        Ok(false)
    }

    /// Returns the records that follow the first `visited` changes, and the position of the next chunk.
    async fn read(&self, visited: u64) -> Result<(Bytes, Option<u64>), Status> {
        let OversizedRevision { feed, query, compacted, .. } = self.revision;
        let _permit = self.api.service.permit(&self.api.client, Work::Watch).await;
        yield_now().await;
        let Events { records, next, visited } =
            feed.events(query, visited, *compacted).ok_or_else(unexpected)?;
        Ok((records.into(), (next == query.revision).then_some(visited)))
    }

    /// Decodes the records, dropping any from later revisions.
    fn decode(&self, records: &Bytes) -> Result<Vec<Event>, Status> {
        events::decode_before(records, self.revision.query.revision + 1)
    }
}

impl OversizedRevision {
    fn chunks<'a>(&'a self, api: &'a Api, sender: Option<&'a ResponseSender>) -> Chunks<'a> {
        Chunks { revision: self, api, visited: Some(0), sender, is_reserved: false }
    }

    /// Sends the events, using `head` as the response template. Returns whether any events matched the watch.
    pub(super) async fn send(
        &self,
        api: &Api,
        sender: &ResponseSender,
        head: WatchResponse,
        accepts_fragments: bool,
    ) -> Result<bool, Status> {
        wait_for_client(sender).await?;
        let (length, events) = if accepts_fragments { (usize::MAX, 0) } else { self.measure(api).await? };
        match sender.encoding() {
            _ if length == 0 => return Ok(false),
            _ if length > MAX_UNFRAGMENTED_BYTES => return self.send_fragments(api, sender, head).await,
            Encoding::Grpc => self.send_grpc(api, sender, &head, length).await?,
            Encoding::Json => {
                // Base64 makes keys and values a third larger.
                let estimate = length + length / 3 + events * JSON_EVENT_COST_BYTES;
                self.send_json(api, sender, &head, estimate).await?;
            }
        }
        Ok(true)
    }

    /// Returns the events' total Protobuf size in bytes, and their count.
    async fn measure(&self, api: &Api) -> Result<(usize, usize), Status> {
        let (mut chunks, mut length, mut count) = (self.chunks(api, None), 0, 0);
        while let Some(events) = chunks.next().await? {
            count += events.len();
            length += WatchResponse { events, ..Default::default() }.encoded_len();
        }
        Ok((length, count))
    }

    async fn send_fragments(
        &self,
        api: &Api,
        sender: &ResponseSender,
        head: WatchResponse,
    ) -> Result<bool, Status> {
        let mut chunks = self.chunks(api, Some(sender));
        loop {
            let Some(events) = chunks.next().await? else { return Ok(false) };
            let fragment = chunks.has_next().await?;
            sender.send(&WatchResponse { events, fragment, ..head.clone() });
            if !fragment {
                return Ok(true);
            }
        }
    }

    async fn send_grpc(
        &self,
        api: &Api,
        sender: &ResponseSender,
        head: &WatchResponse,
        length: usize,
    ) -> Result<(), Status> {
        sender.begin_message();
        // Protobuf decodes concatenated messages as one merged message.
        sender.send_part(prefix(head.encoded_len() + length));
        sender.send_part(head.encode_to_vec());
        let mut chunks = self.chunks(api, Some(sender));
        while let Some(events) = chunks.next().await? {
            sender.send_part(WatchResponse { events, ..Default::default() }.encode_to_vec());
        }
        sender.end_message();
        Ok(())
    }

    async fn send_json(
        &self,
        api: &Api,
        sender: &ResponseSender,
        head: &WatchResponse,
        estimate: usize,
    ) -> Result<(), Status> {
        let (mut text, mut chunks) = (br#"{"result":"#.to_vec(), self.chunks(api, Some(sender)));
        Encoding::Json.write(head, &mut text);
        text.pop();
        text.extend_from_slice(br#","events":["#);
        // Clients such as etcd3gw need each response in one HTTP chunk, which means buffering all of it. Do so only if
        // there is spare memory, to avoid starving other watches that are sending this revision.
        let memory = &api.client.memory;
        let full_reservation =
            memory.has_spare_memory().then(|| memory.try_take(Use::Encoding, estimate)).flatten();
        if full_reservation.is_some() {
            (chunks.sender, chunks.is_reserved) = (None, true);
            text.reserve_exact(estimate);
        }
        while let Some(events) = chunks.next().await? {
            for event in events {
                Encoding::Json.write(&event, &mut text);
                text.push(b',');
            }
            if full_reservation.is_none() {
                // Hold back the trailing comma, because it must be dropped after the last event.
                let comma = text.split_off(text.len() - 1);
                text.shrink_to_fit();
                sender.begin_message();
                sender.send_part(mem::replace(&mut text, comma));
            }
        }
        text.pop();
        text.extend_from_slice(b"]}}\n");
        text.shrink_to_fit();
        sender.send_part(text);
        sender.end_message();
        Ok(())
    }
}

/// Waits for the client to catch up. If it stalls, the stream ends and releases its copy of the store. The error code is
/// `Unavailable`, so that the client resumes its watches.
async fn wait_for_client(sender: &ResponseSender) -> Result<(), Status> {
    sender.ready_or_stalled(0).await.map_err(|status| Status { code: Code::Unavailable, ..status })
}
