//! Reads a call's request messages from the HTTP body.
//!
//! Memory is reserved as bytes arrive. If the connection's budget is exhausted, the request is rejected, because
//! partially received requests could deadlock if they waited for each other's memory. Under memory pressure, a large
//! request reserves its full size up front, so it is delayed instead of rejected.
//!
//! Executing a request takes more memory. A small request (at most `MAX_SMALL_MESSAGE_BYTES`) waits until that memory
//! is available. A large request starts immediately if it has an up-front reservation. Otherwise it waits until the
//! connection's running requests hold only a small part of the budget.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::body::Incoming;
use super::errors::{invalid, malformed, too_many_requests};
use super::framing::{Encoding, PREFIX_BYTES, frame_len, is_compressed, is_single_uncompressed, too_long};
use super::gzip::Gunzip;
use super::status::{Code, Status};
use super::{Api, json};
use crate::limits::{
    DEFAULT_EXPECTED_REQUEST_BYTES, MAX_INLINE_JSON_BYTES, MAX_JSON_STREAM_MESSAGE_BYTES,
    MAX_SMALL_MESSAGE_BYTES, MAX_UNCHARGED_REQUEST_BYTES, MAX_UNRESERVED_REQUEST_BYTES,
    MIN_MESSAGE_PROGRESS_BYTES, PARTIAL_MESSAGE_TIMEOUT, REQUEST_ARRIVAL_TIMEOUT, REQUEST_COST_BYTES,
};
use crate::server::placement::leave_consensus_thread;
use crate::service::{Account, Share, Use};

/// Reads a call's requests. Only [`decode`] is generic over the message type, so the reader is compiled once.
pub(crate) struct Requests {
    body: Incoming,
    encoding: Encoding,
    account: Arc<Account>,
    /// The memory reserved for `buffer`.
    reserved: Share,
    /// The up-front reservation for the first request in `buffer`. Only made under memory pressure.
    upfront: Option<Share>,
    /// The bytes that have arrived, but are not decoded yet.
    buffer: BytesMut,
    /// The maximum length of a request, before and after its decompression.
    max_bytes: usize,
    /// The budget category that an incomplete request is charged to.
    partial_request_use: Use,
    /// The decompression state of the first request in `buffer`, if it is compressed.
    gunzip: Option<Box<Gunzip>>,
    is_eof: bool,
}

impl Requests {
    pub(crate) fn new(body: Incoming, encoding: Encoding, api: &Api) -> Self {
        let limits = api.service.parts().request_limits;
        Self {
            body,
            encoding,
            account: Arc::clone(&api.client.memory),
            reserved: api.client.memory.charge(api.partial_request_use, 0),
            upfront: None,
            buffer: BytesMut::new(),
            max_bytes: if encoding == Encoding::Json { limits.json_bytes() } else { limits.message_bytes() },
            partial_request_use: api.partial_request_use,
            gunzip: None,
            is_eof: false,
        }
    }

    pub(crate) async fn read_single<M: Message + Default + DeserializeOwned>(
        self,
    ) -> Result<(M, Share), Status> {
        let encoding = self.encoding;
        let (bytes, share) = self.read_single_encoded().await?;
        Ok((decode(encoding, bytes)?, share))
    }

    pub(super) async fn read_single_encoded(mut self) -> Result<(Bytes, Share), Status> {
        if self.encoding == Encoding::Grpc
            && let Poll::Ready(Some(mut data)) =
                self.body.poll_data(&mut Context::from_waker(Waker::noop()))?
        {
            // Fast path: most requests have fully arrived by the time their handler starts.
            if is_single_uncompressed(&data, self.max_bytes)
                && let Some(share) = self.account.try_take(Use::Running, running_bytes(data.len()))
            {
                data.advance(PREFIX_BYTES);
                return Ok((data, share));
            }
            self.append(&data)?;
        }
        Box::pin(self.read_single_slow()).await
    }

    async fn read_single_slow(mut self) -> Result<(Bytes, Share), Status> {
        let read = async {
            match self.encoding {
                Encoding::Grpc => {
                    self.next_encoded().await?.ok_or_else(|| invalid("the call contains no request"))
                }
                Encoding::Json => self.read_json_body().await,
            }
        };
        with_timeout(REQUEST_ARRIVAL_TIMEOUT, read).await
    }

    /// Reads the next request of a stream, or `None` after the last one. Cancel-safe.
    pub(crate) async fn next<M: Message + Default + DeserializeOwned>(
        &mut self,
    ) -> Result<Option<(M, Share)>, Status> {
        let Some((bytes, share)) = self.next_encoded().await? else { return Ok(None) };
        Ok(Some((decode(self.encoding, bytes)?, share)))
    }

    async fn next_encoded(&mut self) -> Result<Option<(Bytes, Share)>, Status> {
        loop {
            let next = match self.encoding {
                Encoding::Grpc => self.next_grpc().await?,
                Encoding::Json => self.next_json().await?,
            };
            if next.is_some() {
                return Ok(next);
            }
            let Some(data) = self.read_chunk().await? else {
                return match self.buffer.trim_ascii().is_empty() {
                    true => Ok(None),
                    false => Err(invalid("the stream ended in the middle of a request")),
                };
            };
            self.append(&data)?;
        }
    }

    /// Reads the next gRPC message. Once the prefix has arrived, fails if the upload stalls for
    /// [`PARTIAL_MESSAGE_TIMEOUT`].
    async fn next_grpc(&mut self) -> Result<Option<(Bytes, Share)>, Status> {
        let Some(length) = frame_len(&self.buffer, self.max_bytes)? else { return Ok(None) };
        while self.buffer.len() < length {
            let goal = length.min(self.buffer.len() + MIN_MESSAGE_PROGRESS_BYTES);
            let part = async {
                while self.buffer.len() < goal {
                    self.reserve_upfront(length).await;
                    self.read_more().await?;
                }
                Ok::<_, Status>(())
            };
            with_timeout(PARTIAL_MESSAGE_TIMEOUT, part).await?;
        }
        let (share, message) = if is_compressed(&self.buffer) {
            let message = self.decompress(length).await?;
            (self.reserve_running(message.len()).await, message)
        } else {
            // Copy the message, because a slice would keep the whole buffer alive.
            (self.reserve_running(length).await, Bytes::copy_from_slice(&self.buffer[PREFIX_BYTES..length]))
        };
        self.gunzip = None;
        self.upfront = None;
        self.buffer.advance(length);
        self.shrink();
        Ok(Some((message, share)))
    }

    /// Decompresses the first request in `buffer`. Runs on a worker, because even a small request can be slow to
    /// decompress.
    async fn decompress(&mut self, length: usize) -> Result<Bytes, Status> {
        loop {
            if let Some(gunzip) = &mut self.gunzip {
                if let Some(message) = gunzip.step(&self.buffer[PREFIX_BYTES..length])? {
                    return Ok(message);
                }
            } else {
                self.gunzip = Some(Box::new(Gunzip::new(
                    self.max_bytes,
                    self.account.charge(self.partial_request_use, 0),
                )));
            }
            leave_consensus_thread().await;
        }
    }

    /// Reads the next request of a JSON stream. Once a request exceeds `MAX_SMALL_MESSAGE_BYTES`, the rest of
    /// it must arrive within [`PARTIAL_MESSAGE_TIMEOUT`].
    async fn next_json(&mut self) -> Result<Option<(Bytes, Share)>, Status> {
        if self.buffer.is_empty() {
            return Ok(None);
        }
        let mut share = self.reserve_running(0).await;
        let read = async {
            loop {
                let before = self.buffer.len();
                match json::take_next(&mut self.buffer)? {
                    None if self.buffer.len() > MAX_JSON_STREAM_MESSAGE_BYTES => {
                        return Err(too_long(self.buffer.len(), MAX_JSON_STREAM_MESSAGE_BYTES));
                    }
                    None if self.buffer.len() > MAX_SMALL_MESSAGE_BYTES => self.read_more().await?,
                    message => {
                        share.resize(running_bytes(before - self.buffer.len()));
                        return Ok(message);
                    }
                }
            }
        };
        let message = with_timeout(PARTIAL_MESSAGE_TIMEOUT, read).await?;
        self.shrink();
        Ok(message.map(|message| (message, share)))
    }

    /// Under memory pressure, reserves a large request's memory up front, waiting if necessary.
    async fn reserve_upfront(&mut self, length: usize) {
        if length > MAX_UNRESERVED_REQUEST_BYTES && self.upfront.is_none() && self.account.is_under_pressure()
        {
            self.upfront = Some(self.account.reserve_upfront(running_bytes(length)).await);
        }
    }

    /// Waits for more bytes of an incomplete request.
    async fn read_more(&mut self) -> Result<(), Status> {
        let data = self.read_chunk().await?;
        self.append(&data.ok_or_else(|| invalid("the stream ended in the middle of a request"))?)
    }

    async fn read_json_body(&mut self) -> Result<(Bytes, Share), Status> {
        let content_length = self.body.content_length().map(|exact| exact as usize);
        let length = content_length.unwrap_or(self.max_bytes);
        if length > self.max_bytes {
            return Err(too_long(length, self.max_bytes));
        }
        while let Some(data) = self.read_chunk().await? {
            self.append(&data)?;
            if self.buffer.len() > self.max_bytes {
                return Err(too_long(self.buffer.len(), self.max_bytes));
            }
            if self.buffer.len() > MAX_UNRESERVED_REQUEST_BYTES {
                self.reserve_upfront(content_length.unwrap_or(DEFAULT_EXPECTED_REQUEST_BYTES)).await;
            }
        }
        let share = self.reserve_running(self.buffer.len()).await;
        if self.buffer.len() > MAX_INLINE_JSON_BYTES {
            leave_consensus_thread().await;
        }
        Ok((self.buffer.split().freeze(), share))
    }

    /// Reads the next bytes of the body. Returns `None` at the end of the body.
    async fn read_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        if self.is_eof {
            return Ok(None);
        }
        let data = poll_fn(|context| self.body.poll_data(context)).await?;
        self.is_eof = data.is_none();
        Ok(data)
    }

    /// Buffers received bytes. Fails if the connection's budget is exhausted.
    fn append(&mut self, data: &[u8]) -> Result<(), Status> {
        let length = self.buffer.len() + data.len();
        if !self.reserved.try_resize(length.saturating_sub(MAX_UNCHARGED_REQUEST_BYTES)) {
            return Err(too_many_requests());
        }
        if length > self.buffer.capacity() {
            // Grow by a quarter, because doubling could allocate twice the reserved memory.
            let mut larger = BytesMut::with_capacity(length + self.buffer.len() / 4);
            larger.extend_from_slice(&self.buffer);
            self.buffer = larger;
        }
        self.buffer.extend_from_slice(data);
        Ok(())
    }

    /// Shrinks the buffer and its reservation once at least half has been consumed.
    fn shrink(&mut self) {
        if self.buffer.len() <= self.reserved.bytes() / 2 {
            self.buffer = BytesMut::from(&self.buffer[..]);
            self.reserved.resize(self.buffer.len().saturating_sub(MAX_UNCHARGED_REQUEST_BYTES));
        }
    }

    /// Reserves the memory to execute a fully received request.
    async fn reserve_running(&self, length: usize) -> Share {
        match length {
            ..=MAX_SMALL_MESSAGE_BYTES => self.account.take(Use::Running, running_bytes(length)).await,
            _ if self.upfront.is_some() => self.account.charge(Use::Running, running_bytes(length)),
            _ => self.account.start_large_request(running_bytes(length)).await,
        }
    }
}

pub(super) fn decode<M: Message + Default + DeserializeOwned>(
    encoding: Encoding,
    bytes: Bytes,
) -> Result<M, Status> {
    match encoding {
        Encoding::Grpc => M::decode(bytes).map_err(|error| malformed(&error)),
        Encoding::Json => json::read(&bytes),
    }
}

async fn with_timeout<T>(
    limit: Duration,
    read: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let timed_out = |_elapsed| Status::new(Code::DeadlineExceeded, "the request did not arrive in time");
    timeout(limit, read).await.map_err(timed_out)?
}

/// The memory cost of executing a request of this length, which covers both the request and the command built from it.
const fn running_bytes(length: usize) -> usize {
    REQUEST_COST_BYTES + 2 * length
}
