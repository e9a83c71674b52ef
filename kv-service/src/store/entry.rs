//! Decodes the payload of a log entry.
//!
//! From cluster version 2 on, the envelope has one flag, `WHOLE_RESULTS`. [`Envelope`] cannot get a field
//! for it (ADR 0020), so this module sets and reads the flag.

use kv_client::command::{Command, CommandError, ENVELOPE_BYTES, Envelope};

/// The position of the flags in an encoded envelope.
const FLAGS_AT: usize = 1;

/// The client needs each range of a transaction in one piece, and accepts long results.
const WHOLE_RESULTS: u8 = 1;

/// The lowest cluster version that knows the flags.
pub(crate) const VERSION_2: u32 = 2;

/// The lowest cluster version with wide transactions, the order of changes, and alarms.
pub(crate) const VERSION_3: u32 = 3;

/// A decoded entry.
pub(crate) struct Entry<'a> {
    pub(crate) envelope: Envelope,
    pub(crate) wants_whole_results: bool,
    pub(crate) is_wide: bool,
    pub(crate) command: Command<'a>,
}

impl<'a> Entry<'a> {
    pub(crate) fn parse(payload: &'a [u8]) -> Result<Self, CommandError> {
        let (envelope, wants_whole_results, command) = split(payload)?;
        Ok(Self {
            envelope,
            wants_whole_results,
            is_wide: Command::is_wide(command),
            command: Command::parse_wide(command)?,
        })
    }
}

/// Returns the envelope, whether it has the flag, and the encoded command.
pub(super) fn split(payload: &[u8]) -> Result<(Envelope, bool, &[u8]), CommandError> {
    match payload.split_first_chunk::<ENVELOPE_BYTES>() {
        Some((flagged, command)) if flagged[FLAGS_AT] == WHOLE_RESULTS => {
            let mut plain = *flagged;
            plain[FLAGS_AT] = 0;
            Ok((Envelope::split(&plain)?.0, true, command))
        }
        _ => Envelope::split(payload).map(|(envelope, command)| (envelope, false, command)),
    }
}

/// Encodes an envelope with its flag.
pub(crate) fn encode_envelope(envelope: &Envelope, wants_whole_results: bool) -> [u8; ENVELOPE_BYTES] {
    let mut bytes = envelope.to_bytes();
    if wants_whole_results {
        bytes[FLAGS_AT] = WHOLE_RESULTS;
    }
    bytes
}

/// Whether an encoded command is a transaction. The check is much faster than parsing the command.
pub(super) const fn is_transaction(command: &[u8]) -> bool {
    // The second byte is the kind: a single operation, or a whole transaction.
    matches!(command, [_, 1 | 2, ..]) || Command::is_wide(command)
}

/// Returns the command of an entry, unless it is a transaction.
pub(crate) fn other_command(payload: &[u8]) -> Option<Command<'_>> {
    let (_, _, command) = split(payload).ok()?;
    if is_transaction(command) { None } else { Command::parse(command).ok() }
}
