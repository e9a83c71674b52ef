//! Encodes messages into frames, and decodes them. A frame has two parts, the *head* and the *tail*:
//!
//! ```text
//! head  message header in postcard format, then for each block of entries: block header | table
//! tail  the payloads of all blocks, concatenated; or the bytes of a snapshot chunk
//! ```
//! Block headers and tables have the layout of [`raft_core::block`], which is also the layout on disk. A
//! decoded block shares the memory of the read buffer.
//!
//! The postcard format stores the number of the enum variant, and then the fields in order, without names. A
//! new field would therefore break older nodes, so do not add fields to a message. Add a variant at the end
//! of `Header` instead, and send it only if the protocol version of the connection allows it. Golden tests
//! detect any change of the encoded bytes.
//!
//! Invariant (checked-on-arrival): a decoded message contains valid, contiguous blocks whose payloads match
//! their checksums. A decoded chunk matches its checksum.

mod snapshot;
#[cfg(test)]
mod tests;

pub use snapshot::SnapshotMessage;

use bytes::Bytes;
use raft_core::block::{Block, BlockError, BlockHeader, Blocks, ROW_BYTES};
use raft_core::configuration::ConfigurationError;
use raft_core::message::{
    AppendEntries, AppendEntriesResponse, Committed, Heartbeat, HeartbeatResponse, Message, ReadIndex,
    ReadIndexResponse, Repair, RepairResponse, RequestVote, RequestVoteResponse, TimeoutNow,
};
use raft_core::time::Time;
use raft_core::types::{EntryId, LogIndex, Term};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::frame::{Frame, FramePart, TooLong, WriteBuffer};

/// A frame does not contain a valid message, or a message does not fit into a frame.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The header cannot be decoded with this protocol version.
    #[error("{what}: cannot decode the header with this protocol version")]
    Header {
        /// The expected kind of message.
        what: &'static str,
    },
    /// A field has an invalid value.
    #[error("{what}: invalid {field}")]
    Field {
        /// The kind of message.
        what: &'static str,
        /// Name of the field.
        field: &'static str,
    },
    /// A block is malformed, or its payload does not match its checksum.
    #[error(transparent)]
    Block(#[from] BlockError),
    /// A block does not start at the index after the preceding entry.
    #[error("entries: block starts at index {found} (expected {expected})")]
    Gap {
        /// First index of the block.
        found: LogIndex,
        /// The index after the preceding entry.
        expected: LogIndex,
    },
    /// The configuration in a snapshot offer is invalid.
    #[error(transparent)]
    Configuration(#[from] ConfigurationError),
    /// A snapshot chunk was corrupted in transit.
    #[error("snapshot chunk {number}: crc is {found:#010x} (expected {expected:#010x})")]
    Chunk {
        /// Number of the chunk.
        number: u64,
        /// CRC of the bytes that arrived.
        found: u32,
        /// CRC in the header.
        expected: u32,
    },
    /// The length of the frame's head or tail differs from the length in the header.
    #[error("{what}: frame {part} is {found} bytes long (expected {expected})")]
    Length {
        /// The kind of message.
        what: &'static str,
        /// The part with the wrong length.
        part: FramePart,
        /// Length that arrived, in bytes.
        found: usize,
        /// Length according to the header, in bytes. If extra bytes follow the message, `expected` is 0 and
        /// `found` counts the extra bytes.
        expected: usize,
    },
    /// The encoded message exceeds the frame limits of the connection. Set these limits above the size of the
    /// largest command.
    #[error("the message exceeds the frame limits: {0}")]
    TooLong(#[from] TooLong),
}

/// The message header at the start of each frame's head. The variant order is part of the protocol.
#[derive(Debug, Serialize, Deserialize)]
enum Header {
    RequestVote(RequestVote),
    RequestVoteResponse(RequestVoteResponse),
    AppendEntries(AppendHeader),
    AppendEntriesResponse(AppendEntriesResponse),
    Heartbeat(Heartbeat),
    HeartbeatResponse(HeartbeatResponse),
    TimeoutNow(TimeoutNow),
    ReadIndex(ReadIndex),
    ReadIndexResponse(ReadIndexResponse),
    Committed(Committed),
    Repair(Repair),
    RepairResponse { term: Term, blocks: u32 },
}

/// [`AppendEntries`] without its blocks.
#[derive(Debug, Serialize, Deserialize)]
struct AppendHeader {
    term: Term,
    prev_entry: EntryId,
    leader_commit: LogIndex,
    read_seq: u64,
    sent_at: Time,
    blocks: u32,
}

impl Header {
    fn from_message(message: &Message) -> Self {
        let blocks = u32::try_from(message.blocks().len()).expect("a message holds fewer than 2^32 blocks");
        match message {
            Message::RequestVote(message) => Self::RequestVote(*message),
            Message::RequestVoteResponse(message) => Self::RequestVoteResponse(*message),
            Message::AppendEntries(message) => Self::AppendEntries(AppendHeader {
                term: message.term,
                prev_entry: message.prev_entry,
                leader_commit: message.leader_commit,
                read_seq: message.read_seq,
                sent_at: message.sent_at,
                blocks,
            }),
            Message::AppendEntriesResponse(message) => Self::AppendEntriesResponse(*message),
            Message::Heartbeat(message) => Self::Heartbeat(*message),
            Message::HeartbeatResponse(message) => Self::HeartbeatResponse(*message),
            Message::TimeoutNow(message) => Self::TimeoutNow(*message),
            Message::ReadIndex(message) => Self::ReadIndex(*message),
            Message::ReadIndexResponse(message) => Self::ReadIndexResponse(*message),
            Message::Committed(message) => Self::Committed(*message),
            Message::Repair(message) => Self::Repair(*message),
            Message::RepairResponse(message) => Self::RepairResponse { term: message.term, blocks },
        }
    }
}

/// Encodes messages into frames. Reuses one buffer for the head of every frame.
#[derive(Debug, Default)]
pub struct Encoder {
    head: Vec<u8>,
}

impl Encoder {
    /// Appends the frame of `message` to `out`. Large payloads are not copied (see [`WriteBuffer::push`]).
    ///
    /// # Errors
    /// [`CodecError::TooLong`]: the message exceeds the frame limits of `out`, and nothing was appended.
    pub fn message(&mut self, message: &Message, out: &mut WriteBuffer) -> Result<(), CodecError> {
        self.start("message", &Header::from_message(message))?;
        let blocks = message.blocks();
        for block in blocks {
            block.header().encode(&mut self.head);
            self.head.extend_from_slice(block.table());
        }
        Ok(out.push(&self.head, blocks.iter().map(Block::payload))?)
    }

    fn start(&mut self, what: &'static str, header: &impl Serialize) -> Result<(), CodecError> {
        self.head.clear();
        postcard::serialize_with_flavor(header, &mut self.head).map_err(|_| CodecError::Header { what })
    }
}

/// Decodes the message in `frame`, and verifies the checksums of its payloads. The blocks share the frame's
/// memory.
///
/// # Errors
/// [`CodecError`]: the sender has a bug or uses another protocol. Close the connection.
pub fn decode_message(frame: Frame) -> Result<Message, CodecError> {
    let (header, mut head) = split_header::<Header>("message", &frame.head)?;
    let mut tail = frame.tail;
    let message = match header {
        Header::AppendEntries(AppendHeader {
            term,
            prev_entry,
            leader_commit,
            read_seq,
            sent_at,
            blocks,
        }) => {
            let blocks = take_blocks(blocks, Some(prev_entry.index.next()), &mut head, &mut tail)?;
            Message::AppendEntries(AppendEntries {
                term,
                prev_entry,
                blocks,
                leader_commit,
                read_seq,
                sent_at,
            })
        }
        Header::RequestVote(message) => Message::RequestVote(message),
        Header::RequestVoteResponse(message) => Message::RequestVoteResponse(message),
        Header::AppendEntriesResponse(message) => Message::AppendEntriesResponse(message),
        Header::Heartbeat(message) => Message::Heartbeat(message),
        Header::HeartbeatResponse(message) => Message::HeartbeatResponse(message),
        Header::TimeoutNow(message) => Message::TimeoutNow(message),
        Header::ReadIndex(message) => Message::ReadIndex(message),
        Header::ReadIndexResponse(message) => Message::ReadIndexResponse(message),
        Header::Committed(message) => Message::Committed(message),
        Header::Repair(message) => Message::Repair(message),
        Header::RepairResponse { term, blocks } => {
            let blocks = take_blocks(blocks, None, &mut head, &mut tail)?;
            Message::RepairResponse(RepairResponse { term, blocks })
        }
    };
    ensure_consumed("message", FramePart::Head, &head)?;
    ensure_consumed("message", FramePart::Tail, &tail)?;
    Ok(message)
}

/// Removes `count` contiguous blocks from the start of `head` and `tail`. If `next` is given, the first block must
/// start at this index.
fn take_blocks(
    count: u32,
    mut next: Option<LogIndex>,
    head: &mut Bytes,
    tail: &mut Bytes,
) -> Result<Blocks, CodecError> {
    const WHAT: &str = "entries";
    // The block count in the header is untrusted. So reserve memory only for as many blocks as fit into
    // `head`, where each block takes at least `ROW_BYTES`.
    let mut blocks = Blocks::with_capacity((count as usize).min(head.len() / ROW_BYTES));
    for _ in 0..count {
        let (block_header, length) = BlockHeader::decode(head)?;
        let _header = head.split_to(length);
        let table = take(WHAT, FramePart::Head, head, block_header.table_bytes())?;
        let payload = take(WHAT, FramePart::Tail, tail, block_header.payload_bytes as usize)?;
        let block = Block::from_parts(block_header, table, payload)?;
        let found = block.first_index();
        if let Some(expected) = next.filter(|expected| found != *expected) {
            return Err(CodecError::Gap { found, expected });
        }
        block.verify()?;
        next = Some(block.last_index().next());
        blocks.push(block);
    }
    Ok(blocks)
}

/// Decodes the postcard value at the start of `head`. Also returns the bytes after it.
fn split_header<T: DeserializeOwned>(what: &'static str, head: &Bytes) -> Result<(T, Bytes), CodecError> {
    let (header, rest) = postcard::take_from_bytes(head).map_err(|_| CodecError::Header { what })?;
    Ok((header, head.slice(head.len() - rest.len()..)))
}

fn take(
    what: &'static str,
    part: FramePart,
    bytes: &mut Bytes,
    expected: usize,
) -> Result<Bytes, CodecError> {
    match bytes.len() < expected {
        true => Err(CodecError::Length { what, part, found: bytes.len(), expected }),
        false => Ok(bytes.split_to(expected)),
    }
}

const fn ensure_consumed(what: &'static str, part: FramePart, bytes: &Bytes) -> Result<(), CodecError> {
    match bytes.len() {
        0 => Ok(()),
        found => Err(CodecError::Length { what, part, found, expected: 0 }),
    }
}
