//! Decodes the payload of a log entry.
//!
//! ```text
//! payload  envelope | wall-clock time (optional) | command
//! ```
//! The wall-clock time is present only if the envelope has the flag `WALL_TIME`. It is a little-endian u64, in
//! milliseconds since 1970.
//!
//! The flag `WHOLE_RESULTS` requires cluster version 2, `WALL_TIME` version 5, `PROPOSAL_TAG` version 6, and `STAMPED`
//! version 8. Clients never set them, so they are not part of [`Envelope`].

use std::ops::Range;

use kv_client::Trigger;
use kv_client::command::{Command, CommandError, ENVELOPE_BYTES, Envelope, Field, Target, UserId};
use raft_core::block::{EntryKind, EntryRef};
use smallvec::SmallVec;

/// The position of the flags in an encoded envelope.
const FLAGS_OFFSET: usize = 1;

/// Flag: the client accepts large results, and needs each range in the transaction returned in full.
const WHOLE_RESULTS: u8 = 1;

/// Flag: the entry carries the wall-clock time of its proposal, for stamps and the continuous backup.
const WALL_TIME: u8 = 2;

/// Flag: the entry has no session. Instead, [`TAG_RANGE`] holds the tag by which the node that accepted the write
/// recognises the entry. The store ignores the tag.
const PROPOSAL_TAG: u8 = 4;

/// Flag: the leader records the time and the user of revisions. Version 8 also has logs without stamps, and a replay of
/// those must reach the hashes that their backups have recorded.
const STAMPED: u8 = 8;

const KNOWN_FLAGS: u8 = WHOLE_RESULTS | WALL_TIME | PROPOSAL_TAG | STAMPED;

/// The position of the session id and sequence number in an encoded envelope.
const TAG_RANGE: Range<usize> = 2..18;

/// The maximum size of the payload header that precedes the command.
pub const MAX_HEADER_BYTES: usize = ENVELOPE_BYTES + size_of::<u64>();

/// The first cluster version that supports envelope flags.
pub const VERSION_2: u32 = 2;

/// The first cluster version that supports alarms and [wide](Command::is_wide) transactions, and that records a
/// transaction's changes in the order of its operations.
pub const VERSION_3: u32 = 3;

/// The first cluster version with wall-clock timestamps in entries, and with continuous backup format 2.
pub const VERSION_5: u32 = 5;

/// The first cluster version with proposal tags in entries.
pub const VERSION_6: u32 = 6;

/// The first cluster version with limits for roles, and in which a lease records its granter.
pub const VERSION_7: u32 = 7;

/// The first cluster version that records the certificates of users, and the time and user of each revision.
pub const VERSION_8: u32 = 8;

/// A decoded entry.
pub struct Entry<'a> {
    pub envelope: Envelope,
    pub wants_whole_results: bool,
    pub is_wide: bool,
    pub is_stamped: bool,
    /// The leader's wall-clock time, in milliseconds since 1970.
    pub wall_ms: Option<u64>,
    pub command: Command<'a>,
}

impl<'a> Entry<'a> {
    pub fn parse(payload: &'a [u8]) -> Result<Self, CommandError> {
        let (envelope, wants_whole_results, command) = split(payload)?;
        Ok(Self {
            envelope,
            wants_whole_results,
            is_wide: Command::is_wide(command),
            is_stamped: payload[FLAGS_OFFSET] & STAMPED != 0,
            wall_ms: wall_ms_of(payload),
            command: Command::parse_wide(command)?,
        })
    }
}

/// Returns the envelope, whether it has the flag `WHOLE_RESULTS`, and the encoded command.
pub(super) fn split(payload: &[u8]) -> Result<(Envelope, bool, &[u8]), CommandError> {
    match payload.split_first_chunk::<ENVELOPE_BYTES>() {
        Some((flagged, _)) if (1..=KNOWN_FLAGS).contains(&flagged[FLAGS_OFFSET]) => {
            let mut plain = *flagged;
            plain[FLAGS_OFFSET] = 0;
            if flagged[FLAGS_OFFSET] & PROPOSAL_TAG != 0 {
                plain[TAG_RANGE].fill(0);
            }
            let (envelope, _) = Envelope::split(&plain)?;
            let command = command_of(payload).ok_or(CommandError::Truncated { field: Field::Envelope })?;
            Ok((envelope, flagged[FLAGS_OFFSET] & WHOLE_RESULTS != 0, command))
        }
        _ => Envelope::split(payload).map(|(envelope, command)| (envelope, false, command)),
    }
}

/// Returns the encoded command. Unlike [`split`], it does not decode the envelope.
pub(super) fn command_of(payload: &[u8]) -> Option<&[u8]> {
    payload.get(if payload.get(FLAGS_OFFSET)? & WALL_TIME == 0 { ENVELOPE_BYTES } else { MAX_HEADER_BYTES }..)
}

/// Encodes the payload header that precedes the command.
pub fn encode_header(
    envelope: &Envelope,
    wants_whole_results: bool,
    wall_ms: Option<u64>,
) -> SmallVec<u8, 48> {
    let mut bytes = SmallVec::from(&envelope.to_bytes());
    if wants_whole_results {
        bytes[FLAGS_OFFSET] |= WHOLE_RESULTS;
    }
    if let Some(wall_ms) = wall_ms {
        bytes[FLAGS_OFFSET] |= WALL_TIME;
        bytes.extend_from_slice_copy(&wall_ms.to_le_bytes());
    }
    bytes
}

/// Makes an encoded header ask for a stamp.
pub const fn set_stamped(header: &mut [u8]) {
    header[FLAGS_OFFSET] |= STAMPED;
}

/// Adds a proposal tag to an encoded header without a session.
pub fn set_tag(header: &mut [u8], tag: [u8; 16]) {
    debug_assert_eq!(header[TAG_RANGE], [0; 16], "the tag would overwrite a session");
    header[FLAGS_OFFSET] |= PROPOSAL_TAG;
    header[TAG_RANGE].copy_from_slice(&tag);
}

pub fn tag_of(payload: &[u8]) -> Option<&[u8; 16]> {
    if payload.get(FLAGS_OFFSET)? & PROPOSAL_TAG == 0 {
        return None;
    }
    payload.get(TAG_RANGE)?.first_chunk()
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timestamps {
    /// The cluster time, or 0 if the entry has none.
    pub cluster_micros: u64,
    pub wall_ms: Option<u64>,
}

pub fn timestamps_of(entry: &EntryRef<'_>) -> Timestamps {
    let Some((envelope, _, _)) = split(entry.payload).ok().filter(|_| entry.kind == EntryKind::Normal) else {
        return Timestamps::default();
    };
    Timestamps { cluster_micros: envelope.cluster_time_micros, wall_ms: wall_ms_of(entry.payload) }
}

/// The payload must have a valid envelope.
fn wall_ms_of(payload: &[u8]) -> Option<u64> {
    let time = payload[ENVELOPE_BYTES..].first_chunk().filter(|_| payload[FLAGS_OFFSET] & WALL_TIME != 0);
    time.map(|bytes| u64::from_le_bytes(*bytes))
}

/// What causes the revision of a command.
pub fn trigger_of(user: UserId, command: &Command<'_>) -> Trigger {
    match command {
        Command::ExpireLeases { .. } => Trigger::Expire,
        Command::RevokeLease { .. } => Trigger::Revoke,
        // The leader deletes the keys of a large lease in parts, each on condition that it still has that lease.
        Command::Transaction(part)
            if user == UserId::CLUSTER
                && part.compare.iter().any(|key| matches!(key.target, Target::Lease(_))) =>
        {
            Trigger::Expire
        }
        _ => Trigger::Write,
    }
}

/// Whether an encoded command is a transaction. The check is much faster than parsing the command.
pub(super) const fn is_transaction(command: &[u8]) -> bool {
    // The second byte is the kind: a single operation, or a whole transaction.
    matches!(command, [_, 1 | 2, ..]) || Command::is_wide(command)
}

pub fn non_transaction_command(payload: &[u8]) -> Option<Command<'_>> {
    let (_, _, command) = split(payload).ok()?;
    if is_transaction(command) { None } else { Command::parse(command).ok() }
}
