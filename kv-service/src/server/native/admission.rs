//! Reserves memory for each frame before its body is read. A reservation is a [`Share`] of the [`Account`].
//!
//! The memory is released when the node no longer needs the request. If not enough memory is free,
//! the connection waits and reads nothing more from its client.
//!
//! Invariant (no hold and wait): while a connection waits for memory, it holds reservations only
//! for fully received requests. Those requests are always answered and release their memory, so the
//! wait cannot deadlock.

use std::future::{Future, pending};
use std::pin::Pin;
use std::sync::Arc;

use raft_net::frame::HEADER_BYTES;
use tokio::time::Instant;

use crate::limits::REQUEST_COST_BYTES;
use crate::service::{Account, Share, Use};

/// Reserves memory for the frames of one connection, one frame after the other.
pub(crate) struct Admission {
    account: Arc<Account>,
    partial_frame_use: Use,
    max_frame_bytes: usize,
    state: State,
}

enum State {
    /// No frame has started.
    Idle,
    /// The frame's length is known, but there is not enough free memory for it yet.
    Waiting(Pin<Box<dyn Future<Output = Share> + Send>>),
    /// Memory is reserved for the frame, so it can be read. The second field is the time of the reservation.
    Admitted(Share, Instant),
}

impl Admission {
    pub(crate) const fn new(account: Arc<Account>, partial_frame_use: Use, max_frame_bytes: usize) -> Self {
        Self { account, partial_frame_use, max_frame_bytes, state: State::Idle }
    }

    /// Whether the first frame in `inbox` can be read and decoded. If not, the caller must wait for
    /// [`granted`](Self::granted).
    pub(crate) fn admits(&mut self, inbox: &[u8]) -> bool {
        if let State::Idle = self.state {
            // Two cases need no reservation: the header is still incomplete, or it announces an
            // oversized frame, which the decoder refuses.
            let Some(bytes) = frame_len(inbox).filter(|bytes| *bytes <= self.max_frame_bytes) else {
                return true;
            };
            let purpose = if inbox.len() < bytes { self.partial_frame_use } else { Use::Running };
            let bytes = (bytes + REQUEST_COST_BYTES).min(self.max_frame_bytes);
            self.state = match self.account.try_take(purpose, bytes) {
                Some(share) => State::Admitted(share, Instant::now()),
                None => {
                    let account = Arc::clone(&self.account);
                    State::Waiting(Box::pin(async move { account.take(purpose, bytes).await }))
                }
            };
        }
        !self.is_waiting()
    }

    /// Whether a frame is waiting for memory.
    pub(crate) const fn is_waiting(&self) -> bool {
        matches!(self.state, State::Waiting(_))
    }

    /// Returns when memory has been reserved for the waiting frame. Never returns if no frame
    /// waits. Cancel-safe.
    pub(crate) async fn granted(&mut self) {
        match &mut self.state {
            State::Waiting(share) => self.state = State::Admitted(share.await, Instant::now()),
            State::Idle | State::Admitted(..) => pending().await,
        }
    }

    /// The time at which memory was reserved for the current frame.
    pub(crate) const fn admitted_at(&self) -> Option<Instant> {
        match self.state {
            State::Admitted(_, admitted_at) => Some(admitted_at),
            State::Idle | State::Waiting(_) => None,
        }
    }

    /// Restarts the timeout for receiving the current frame. Called when the node resumes reading,
    /// because the pause was not the client's fault.
    pub(crate) fn restart_timeout(&mut self) {
        if let State::Admitted(_, admitted_at) = &mut self.state {
            *admitted_at = Instant::now();
        }
    }

    /// Returns the memory reservation of the frame that was just decoded.
    pub(crate) fn take(&mut self) -> Share {
        match std::mem::replace(&mut self.state, State::Idle) {
            State::Admitted(mut share, _) => {
                share.set_purpose(Use::Running);
                share
            }
            State::Idle | State::Waiting(_) => {
                unreachable!("a frame is decoded only after its memory is reserved")
            }
        }
    }
}

/// The length of the first frame in `inbox`, if its header is complete. The module
/// [`raft_net::frame`] documents the format.
fn frame_len(inbox: &[u8]) -> Option<usize> {
    let header = inbox.first_chunk::<HEADER_BYTES>()?;
    let length = |at: usize| header[at..].first_chunk().map(|bytes| u32::from_le_bytes(*bytes) as usize);
    Some(HEADER_BYTES + length(0)? + length(4)?)
}

#[cfg(test)]
mod tests {
    use bytes::{Buf, Bytes};
    use raft_net::frame::WriteBuffer;

    use super::*;
    use crate::limits::REQUEST_FRAME_LIMITS;

    #[test]
    fn the_header_contains_the_length_of_the_frame() {
        let mut out = WriteBuffer::new(REQUEST_FRAME_LIMITS);
        out.push(b"head", [&Bytes::from_static(b"a tail")]).unwrap();
        let frame = out.copy_to_bytes(out.remaining());
        assert_eq!(frame_len(&frame), Some(frame.len()));
        assert_eq!(frame_len(&frame[..HEADER_BYTES]), Some(frame.len()));
        assert_eq!(frame_len(&frame[..HEADER_BYTES - 1]), None);
    }
}
