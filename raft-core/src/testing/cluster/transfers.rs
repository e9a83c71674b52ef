//! The snapshot transfers of a simulated cluster. Each link has at most one transfer at a time.

use crate::snapshot::{ChunkSink, ChunkSource, SnapshotInfo, SnapshotOffer};
use crate::transport::TransferId;

pub(super) struct Transfer {
    pub(super) id: TransferId,
    pub(super) offer: SnapshotOffer,
    pub(super) source: Box<dyn ChunkSource>,
    pub(super) state: TransferState,
    /// `true` until the first chunk arrives.
    pub(super) fresh: bool,
    /// Recorded when the transfer begins, to detect a restart of the sender.
    pub(super) sender_incarnation: u64,
}

pub(in crate::testing) enum TransferState {
    /// The offer is in transit.
    Offered,
    /// The offer has arrived, but the receiver has not responded yet.
    Deciding,
    /// The receiver accepted the offer and is receiving chunks.
    Accepted(Box<dyn ChunkSink>),
    /// The transfer has ended for the receiver, but the sender has not been notified yet.
    Ended { complete: bool },
}

/// Copies up to `limit` missing chunks. Returns whether the file is complete, or `None` if the transfer has
/// failed.
pub(super) fn copy_chunks(
    info: &SnapshotInfo,
    source: &mut dyn ChunkSource,
    sink: &mut dyn ChunkSink,
    limit: u64,
    fresh: bool,
) -> Option<bool> {
    let received = sink.have().ok()?;
    if (1..info.chunk_count()).any(|number| received.contains(number)) && fresh {
        mark!(TransferResumed);
    }
    let mut missing = (0..info.chunk_count()).filter(|number| !received.contains(*number));
    for number in missing.by_ref().take(usize::try_from(limit).unwrap_or(usize::MAX)) {
        let chunk = source.read_chunk(number).ok()?;
        sink.write_chunk(number, &chunk).ok()?;
    }
    if missing.next().is_some() {
        return Some(false);
    }
    sink.finish().ok()?;
    Some(true)
}
