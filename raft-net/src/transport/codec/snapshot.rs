//! The messages of a snapshot transfer. They are sent in this order: `Offer`, `Have`, any number of `Chunk` and
//! `Credit` messages, `Done`, `Finished`.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::configuration::Configuration;
use raft_core::snapshot::{ChunkSet, SnapshotInfo, SnapshotMeta, SnapshotOffer};
use raft_core::types::{EntryId, LogIndex, Term};
use serde::{Deserialize, Serialize};

use super::{CodecError, Encoder, ensure_consumed, split_header};
use crate::frame::{Frame, FramePart, WriteBuffer};

const WHAT: &str = "snapshot message";

/// A message between the sender and the receiver of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotMessage {
    /// From the sender: describes the snapshot.
    Offer(SnapshotOffer),
    /// From the receiver: accepts the snapshot.
    Have {
        /// Chunks that the receiver already has. The sender skips them.
        chunks: ChunkSet,
        /// Number of chunks that the sender may send before it receives more credit.
        credit: u32,
    },
    /// From the receiver: rejects the snapshot.
    Refuse,
    /// From the sender: one chunk, which uses one credit.
    Chunk {
        /// Number of the chunk.
        number: u64,
        /// Bytes of the chunk. Their CRC is in the header.
        bytes: Bytes,
    },
    /// From the receiver: allows the sender to send more chunks.
    Credit {
        /// Number of additional chunks.
        chunks: u32,
    },
    /// From the sender: all chunks have been sent.
    Done,
    /// From the receiver: a keepalive while its disk is busy, so that the sender does not time out.
    Working,
    /// From the receiver: the result. The transfer ends here.
    Finished {
        /// Whether the receiver has the complete file, verified and durable.
        complete: bool,
    },
}

/// The first part (the head) of a snapshot message's frame. A chunk's bytes follow in the frame's tail. The variant
/// order is part of the protocol.
#[derive(Debug, Serialize, Deserialize)]
enum Header {
    Offer(OfferHeader),
    Have { chunks: ChunkSet, credit: u32 },
    Refuse,
    Chunk { number: u64, crc: u32 },
    Credit { chunks: u32 },
    Done,
    Working,
    Finished { complete: bool },
}

/// A [`SnapshotOffer`] as it is sent over the network. `configuration` contains the encoded configuration.
#[derive(Debug, Serialize, Deserialize)]
struct OfferHeader {
    term: Term,
    last: EntryId,
    configuration_index: LogIndex,
    configuration: Option<Vec<u8>>,
    length: u64,
    chunk_bytes: u32,
    digest: [u8; 32],
}

impl Encoder {
    /// Appends the frame of a snapshot message to `out`. Does not copy a chunk's bytes.
    ///
    /// # Errors
    /// [`CodecError::TooLong`]: the message exceeds the frame limits of `out`, and nothing was appended.
    pub fn snapshot(&mut self, message: &SnapshotMessage, out: &mut WriteBuffer) -> Result<(), CodecError> {
        self.start(WHAT, &Header::from_message(message))?;
        let tail = match message {
            SnapshotMessage::Chunk { bytes, .. } => Some(bytes),
            _ => None,
        };
        Ok(out.push(&self.head, tail)?)
    }
}

impl SnapshotMessage {
    /// Decodes the snapshot message in `frame`. Verifies the checksum of a chunk. The chunk shares the
    /// frame's memory.
    ///
    /// # Errors
    /// [`CodecError`]: the sender has a bug or uses another protocol. Close the connection.
    pub fn decode(frame: Frame) -> Result<Self, CodecError> {
        let (header, rest) = split_header::<Header>(WHAT, &frame.head)?;
        ensure_consumed(WHAT, FramePart::Head, &rest)?;
        let message = match header {
            Header::Chunk { number, crc: expected } => {
                let found = crc32fast::hash(&frame.tail);
                if found != expected {
                    return Err(CodecError::Chunk { number, found, expected });
                }
                return Ok(Self::Chunk { number, bytes: frame.tail });
            }
            Header::Offer(header) => Self::Offer(header.try_into()?),
            Header::Have { chunks, credit } => Self::Have { chunks, credit },
            Header::Refuse => Self::Refuse,
            Header::Credit { chunks } => Self::Credit { chunks },
            Header::Done => Self::Done,
            Header::Working => Self::Working,
            Header::Finished { complete } => Self::Finished { complete },
        };
        ensure_consumed(WHAT, FramePart::Tail, &frame.tail)?;
        Ok(message)
    }
}

impl Header {
    fn from_message(message: &SnapshotMessage) -> Self {
        match message {
            SnapshotMessage::Offer(offer) => Self::Offer(offer.into()),
            SnapshotMessage::Have { chunks, credit } => {
                Self::Have { chunks: chunks.clone(), credit: *credit }
            }
            SnapshotMessage::Refuse => Self::Refuse,
            SnapshotMessage::Chunk { number, bytes } => {
                Self::Chunk { number: *number, crc: crc32fast::hash(bytes) }
            }
            SnapshotMessage::Credit { chunks } => Self::Credit { chunks: *chunks },
            SnapshotMessage::Done => Self::Done,
            SnapshotMessage::Working => Self::Working,
            SnapshotMessage::Finished { complete } => Self::Finished { complete: *complete },
        }
    }
}

impl From<&SnapshotOffer> for OfferHeader {
    fn from(offer: &SnapshotOffer) -> Self {
        let SnapshotInfo { meta, length, chunk_bytes, digest } = &offer.info;
        let configuration = meta.configuration.as_ref().map(|configuration| {
            let mut bytes = Vec::new();
            configuration.encode(&mut bytes);
            bytes
        });
        Self {
            term: offer.term,
            last: meta.last,
            configuration_index: meta.configuration_index,
            configuration,
            length: *length,
            chunk_bytes: *chunk_bytes,
            digest: *digest,
        }
    }
}

impl TryFrom<OfferHeader> for SnapshotOffer {
    type Error = CodecError;

    fn try_from(header: OfferHeader) -> Result<Self, CodecError> {
        if header.chunk_bytes == 0 {
            return Err(CodecError::Field { what: "snapshot offer", field: "chunk length: 0 bytes" });
        }
        let configuration = header.configuration.as_deref().map(Configuration::decode).transpose()?;
        let meta = SnapshotMeta {
            last: header.last,
            configuration_index: header.configuration_index,
            configuration: configuration.map(Arc::new),
        };
        let OfferHeader { term, length, chunk_bytes, digest, .. } = header;
        Ok(Self { term, info: SnapshotInfo { meta, length, chunk_bytes, digest } })
    }
}
