//! Detects dead connections end to end. TCP keepalive is not enough: it reaches only the nearest proxy, and a custom
//! connector may not enable it.
//!
//! The accepting side of a control, append or greeting connection sends a [`Keepalive`] every second, which also keeps
//! NAT mappings alive. The connecting side closes the connection if the keepalives stop, or if they show that the data
//! it sends is no longer arriving. Neither symptom proves that the peer's process has exited, so the connecting side
//! simply reconnects. Snapshot transfers have their own keepalive.

use std::pin::{Pin, pin};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep, timeout};

use crate::frame::Frame;
use crate::transport::codec::CodecError;
use crate::transport::error::ConnectionError;
use crate::transport::framed_stream::FramedStream;

const INTERVAL: Duration = Duration::from_secs(1);

/// Minimum keepalive timeout. With 2 s of queueing delay, retransmitting a lost segment can stall a link for up to 7 s.
const MIN_TIMEOUT: Duration = Duration::from_secs(8);

/// The contents of a keepalive frame.
#[derive(Serialize, Deserialize)]
struct Keepalive {
    /// The bytes received on this connection, including those of an incomplete frame.
    received: u64,
    /// Whether the receiver has paused reading because its event channel is full.
    is_busy: bool,
}

const INVALID: CodecError = CodecError::Header { what: "keepalive" };

/// Reads an accepted connection, and sends keepalives.
pub(crate) struct KeepaliveSender {
    stream: FramedStream,
    ticks: Interval,
}

impl KeepaliveSender {
    /// Connections with the same `epoch` send keepalives simultaneously, so an idle node wakes only once per interval.
    pub(crate) fn new(stream: FramedStream, epoch: Instant) -> Self {
        let mut ticks = interval_at(epoch, INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Self { stream, ticks }
    }

    pub(crate) async fn next_frame(&mut self) -> Result<Frame, ConnectionError> {
        loop {
            tokio::select! {
                biased;
                _ = self.ticks.tick() => self.send(false).await,
                frame = self.stream.next_frame() => return frame,
            }
        }
    }

    /// Waits for the connection to close. Any data from the peer is an error.
    pub(crate) async fn ended(&mut self) -> ConnectionError {
        loop {
            tokio::select! {
                biased;
                error = self.stream.ended() => return error,
                _ = self.ticks.tick() => self.send(false).await,
            }
        }
    }

    /// Awaits `work` while sending keepalives, without reading from the connection.
    pub(crate) async fn while_busy<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                result = &mut work => return result,
                _ = self.ticks.tick() => self.send(true).await,
            }
        }
    }

    /// Sends a keepalive. Write errors are ignored: the read path reports them once buffered messages are delivered.
    async fn send(&mut self, is_busy: bool) {
        if self.stream.is_flushed() {
            let keepalive = Keepalive { received: self.stream.bytes_received(), is_busy };
            drop(self.stream.push(|_, out| {
                let head = postcard::to_vec(&keepalive).map_err(|_| INVALID)?;
                Ok(out.push(&head, [])?)
            }));
        }
        drop(timeout(INTERVAL / 2, self.stream.flush()).await);
    }
}

/// Checks the keepalives on a connection that this node has opened.
pub(crate) struct KeepaliveMonitor {
    timeout: Duration,
    /// The bytes that the peer has reported as received.
    acknowledged: u64,
    /// How long sent data has been outstanding without the peer receiving any more of it. Each keepalive that reports
    /// no progress adds one `INTERVAL`.
    stalled_for: Duration,
    /// How long the peer will have been silent when `timer` next fires. Summing timer intervals excludes any time that
    /// this process spends suspended, so on resuming it can read the waiting keepalives instead of timing out.
    silent_for: Duration,
    timer: Pin<Box<Sleep>>,
}

impl KeepaliveMonitor {
    /// The first timer interval after a keepalive. Long enough that the timer never fires on a healthy connection.
    const FIRST_STEP: Duration = Duration::from_secs(3);

    pub(crate) fn new(stall_timeout: Duration) -> Self {
        Self {
            timeout: MIN_TIMEOUT.max(stall_timeout / 2),
            acknowledged: 0,
            stalled_for: Duration::ZERO,
            silent_for: Self::FIRST_STEP,
            timer: Box::pin(sleep(Self::FIRST_STEP)),
        }
    }

    /// Waits until the connection has ended or is dead. Cancel-safe.
    pub(crate) async fn ended(&mut self, stream: &mut FramedStream) -> ConnectionError {
        let sent = stream.bytes_sent();
        loop {
            let checked = tokio::select! {
                biased;
                frame = stream.next_frame() => frame.and_then(|frame| self.on_keepalive(&frame, sent)),
                () = &mut self.timer => self.on_silence(),
            };
            if let Err(error) = checked {
                return error;
            }
        }
    }

    fn on_keepalive(&mut self, frame: &Frame, sent: u64) -> Result<(), ConnectionError> {
        let Keepalive { received, is_busy } = postcard::from_bytes(&frame.head).map_err(|_| INVALID)?;
        if is_busy || received > self.acknowledged || received >= sent {
            self.stalled_for = Duration::ZERO;
        } else {
            self.stalled_for += INTERVAL;
        }
        if self.stalled_for >= self.timeout {
            return Err(ConnectionError::Stalled(self.stalled_for));
        }
        self.acknowledged = received;
        self.silent_for = Self::FIRST_STEP;
        self.timer.as_mut().reset(Instant::now() + Self::FIRST_STEP);
        Ok(())
    }

    fn on_silence(&mut self) -> Result<(), ConnectionError> {
        if self.silent_for >= self.timeout {
            return Err(ConnectionError::Stalled(self.silent_for));
        }
        self.silent_for += INTERVAL;
        self.timer.as_mut().reset(Instant::now() + INTERVAL);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_of_a_keepalive_is_fixed() {
        let keepalive = Keepalive { received: 300, is_busy: true };
        assert_eq!(postcard::to_vec(&keepalive).unwrap(), [0xac, 0x02, 1]);
    }
}
