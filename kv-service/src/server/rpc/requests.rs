//! Reads the requests of a call from the body of an HTTP request.
//!
//! The node reserves memory for a long request as its bytes arrive, and refuses the request if no memory is
//! free. The node does not wait for memory, because waiting could deadlock. The unread bytes of a waiting
//! request would fill the HTTP/2 flow-control window of the connection. Other requests on that connection
//! could then never arrive in full, and would never release their memory.
//!
//! A short request (at most `SHORT_BYTES`) is received in full first, and then waits for memory. In
//! a JSON stream, short requests reserve no memory at all.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Incoming};
use prost::Message;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::errors::{invalid, too_many_requests};
use super::framing::{Encoding, MOST_BYTES, PREFIX_BYTES, announced, complete, too_long};
use super::status::{Code, Status};
use super::{Api, json};
use crate::service::{Budget, Share};

/// The maximum length of a request in a JSON stream, in bytes.
const MOST_STREAM_BYTES: usize = 64 << 10;

/// The node copies requests that are shorter than this number of bytes, so that they do not keep
/// the whole read buffer in memory.
const COPY_BELOW: usize = 4096;

/// Requests up to this length reserve no memory before they are complete.
const SHORT_BYTES: usize = 4096;

/// The time in which the rest of a request must arrive, once its length is known.
const REST_TIMEOUT: Duration = Duration::from_secs(20);

/// The time limit for the arrival of the request, if a call has only one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A check that returns true if the node must refuse a message without decoding it.
pub(crate) type Check = fn(Encoding, &[u8]) -> bool;

/// Reads and decodes the requests of one call.
pub(crate) struct Requests<M> {
    body: Incoming,
    encoding: Encoding,
    budget: Budget,
    /// See [`Api::arriving`].
    arriving: Budget,
    /// The memory reserved from `budget` and from `arriving` for a partly received long request.
    reserved: (Share, Share),
    /// The bytes that have arrived, but are not decoded yet.
    rest: BytesMut,
    is_over: bool,
    is_refused: Check,
    message: PhantomData<fn() -> M>,
}

impl<M: Message + Default + DeserializeOwned> Requests<M> {
    pub(crate) fn new(body: Incoming, encoding: Encoding, api: &Api) -> Self {
        Self {
            body,
            encoding,
            budget: api.budget.clone(),
            arriving: api.arriving.clone(),
            reserved: (Share::none(), Share::none()),
            rest: BytesMut::new(),
            is_over: false,
            is_refused: |_, _| false,
            message: PhantomData,
        }
    }

    /// Refuses messages for which `is_refused` returns true, before they are decoded.
    pub(crate) fn refusing(self, is_refused: Check) -> Self {
        Self { is_refused, ..self }
    }

    /// Reads the request of a call that has exactly one request.
    pub(crate) async fn only(mut self) -> Result<(M, Share), Status> {
        if self.encoding == Encoding::Grpc
            && let Some(data) = self.arrived()
        {
            // Fast path: most requests arrive completely in the first frame of the body.
            if let Some(length) = complete(&data)
                && let Some(share) = self.budget.try_take(bytes(length))
            {
                let message = data.slice(PREFIX_BYTES..length);
                let is_short = length < COPY_BELOW;
                let own = if is_short { Bytes::copy_from_slice(&message) } else { message };
                return Ok((self.decode(own)?, share));
            }
            self.rest.extend_from_slice(&data);
        }
        Box::pin(self.rest_of_only()).await
    }

    async fn rest_of_only(mut self) -> Result<(M, Share), Status> {
        let read = async {
            match self.encoding {
                Encoding::Grpc => self.next().await?.ok_or_else(|| invalid("the call contains no request")),
                Encoding::Json => self.text().await,
            }
        };
        within(REQUEST_TIMEOUT, read).await
    }

    /// Reads the next request of a stream. Returns `None` after the last request. If the caller
    /// drops the future, no request is lost: the next call continues to read it.
    pub(crate) async fn next(&mut self) -> Result<Option<(M, Share)>, Status> {
        loop {
            let next = match self.encoding {
                Encoding::Grpc => self.next_message().await?,
                Encoding::Json => self.next_text().await?,
            };
            if next.is_some() {
                return Ok(next);
            }
            let Some(data) = self.data().await? else {
                return match self.rest.trim_ascii().is_empty() {
                    true => Ok(None),
                    false => Err(invalid("the call ends within a request")),
                };
            };
            self.rest.extend_from_slice(&data);
        }
    }

    /// Reads the next gRPC message. After its length prefix, the rest must arrive within [`REST_TIMEOUT`].
    async fn next_message(&mut self) -> Result<Option<(M, Share)>, Status> {
        let Some(length) = announced(&self.rest)? else { return Ok(None) };
        let rest = async {
            while self.rest.len() < length {
                self.continue_request().await?;
            }
            Ok::<_, Status>(())
        };
        within(REST_TIMEOUT, rest).await?;
        let share = self.share(length).await?;
        let message = self.rest.split_to(length).freeze();
        if length > SHORT_BYTES {
            // Moves the remaining bytes to a new buffer. An open stream would otherwise keep the
            // large buffer alive after its memory reservation (`share`) is released.
            self.rest = BytesMut::from(&self.rest[..]);
        }
        Ok(Some((self.decode(message.slice(PREFIX_BYTES..))?, share)))
    }

    /// Reads the next request of a JSON stream. Once a request exceeds `SHORT_BYTES`, the rest of
    /// it must arrive within [`REST_TIMEOUT`].
    async fn next_text(&mut self) -> Result<Option<(M, Share)>, Status> {
        let is_long = self.rest.len() > SHORT_BYTES;
        let read = async {
            loop {
                match json::read_next(&mut self.rest)? {
                    None if self.rest.len() > MOST_STREAM_BYTES => {
                        return Err(too_long(self.rest.len(), MOST_STREAM_BYTES));
                    }
                    None if self.rest.len() > SHORT_BYTES => self.continue_request().await?,
                    message => return Ok(message),
                }
            }
        };
        let message = within(REST_TIMEOUT, read).await?;
        if is_long && self.rest.len() <= SHORT_BYTES {
            self.rest = BytesMut::from(&self.rest[..]);
            self.reserved = (Share::none(), Share::none());
        }
        Ok(message.map(|message| (message, Share::none())))
    }

    /// Reserves memory for an incomplete request, and waits for more of its bytes.
    async fn continue_request(&mut self) -> Result<(), Status> {
        self.reserve(self.rest.len())?;
        let data = self.data().await?;
        self.rest.extend_from_slice(&data.ok_or_else(|| invalid("the call ends within a request"))?);
        Ok(())
    }

    async fn text(&mut self) -> Result<(M, Share), Status> {
        let length = self.body.size_hint().exact().map_or(MOST_BYTES, |exact| exact as usize);
        if length > MOST_BYTES {
            return Err(too_long(length, MOST_BYTES));
        }
        while let Some(data) = self.data().await? {
            self.rest.extend_from_slice(&data);
            if self.rest.len() > MOST_BYTES {
                return Err(too_long(self.rest.len(), MOST_BYTES));
            }
            self.reserve(self.rest.len())?;
        }
        let share = self.share(self.rest.len()).await?;
        self.check(&self.rest)?;
        Ok((json::read(&self.rest)?, share))
    }

    /// Returns the next bytes of the body if they have already arrived.
    fn arrived(&mut self) -> Option<Bytes> {
        let frame = Pin::new(&mut self.body).poll_frame(&mut Context::from_waker(Waker::noop()));
        match frame {
            Poll::Ready(Some(Ok(frame))) => frame.into_data().ok(),
            _ => None,
        }
    }

    /// Reads the next bytes of the body. Returns `None` at the end of the body.
    async fn data(&mut self) -> Result<Option<Bytes>, Status> {
        while !self.is_over {
            match poll_fn(|context| Pin::new(&mut self.body).poll_frame(context)).await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
                Some(Err(error)) => {
                    return Err(Status::new(
                        Code::Unavailable,
                        format!("the request cannot be read: {error}"),
                    ));
                }
                None => self.is_over = true,
            }
        }
        Ok(None)
    }

    fn check(&self, message: &[u8]) -> Result<(), Status> {
        match (self.is_refused)(self.encoding, message) {
            true => Err(invalid("etcdserver: too many operations in txn request")),
            false => Ok(()),
        }
    }

    fn decode(&self, message: Bytes) -> Result<M, Status> {
        self.check(&message)?;
        M::decode(message).map_err(|error| invalid(format!("the request is not valid: {error}")))
    }

    /// Reserves memory for the `length` bytes of a request that have arrived, if they exceed `SHORT_BYTES`.
    fn reserve(&mut self, length: usize) -> Result<(), Status> {
        let (share, arriving) = &mut self.reserved;
        let fits = length <= SHORT_BYTES
            || (self.arriving.try_extend(arriving, bytes(length))
                && self.budget.try_extend(share, bytes(length)));
        fits.then_some(()).ok_or_else(too_many_requests)
    }

    /// Returns the memory reservation for a fully received request.
    async fn share(&mut self, length: usize) -> Result<Share, Status> {
        if length <= SHORT_BYTES {
            return Ok(match self.budget.try_take(bytes(length)) {
                Some(share) => share,
                None => self.budget.clone().take(bytes(length)).await,
            });
        }
        self.reserve(length)?;
        Ok(mem::replace(&mut self.reserved, (Share::none(), Share::none())).0)
    }
}

/// Runs `read`, and fails if it takes longer than `limit`.
async fn within<T>(limit: Duration, read: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_elapsed| Status::new(Code::DeadlineExceeded, "the request did not arrive in time");
    timeout(limit, read).await.map_err(late)?
}

/// Returns the number of bytes to reserve for a request of this length.
fn bytes(length: usize) -> u32 {
    u32::try_from(length).expect("the limits are a few MiB")
}
