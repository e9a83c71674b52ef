//! The envelope that the server adds before a command. The envelope contains the session tag, the
//! user and the cluster time.
//! ```text
//! version u8 = 1 | flags u8 = 0 | session u64 | sequence u64 | distance u16 | user u64
//! | cluster time u64 (µs)
//! ```
//! All numbers are little-endian. `distance` is `sequence` minus the tag's `lowest_unacknowledged`. Without a session,
//! `session`, `sequence` and `distance` are 0. `Envelope` supports only `flags = 0`. Cluster version 2 introduced one
//! flag, which is handled in the server's own code.

use serde::{Deserialize, Serialize};

use super::{CommandError, Field, SESSION_WINDOW, UserId};
use crate::layout::Reader;

/// The length of an encoded envelope, in bytes.
pub const ENVELOPE_BYTES: usize = 36;

const VERSION: u8 = 1;

/// Identifies one request of a session. With this tag, the store applies a request at most once,
/// even if the client sends it several times. `[Ongaro §6.3]`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionTag {
    /// The id of the session, which is the index of the entry that opened it. A session id is never
    /// 0.
    pub session: u64,
    /// The sequence number of the request. The client increases this number with each new request.
    pub sequence: u64,
    /// The lowest sequence number whose reply the client still waits for. The store removes the
    /// replies to requests with lower sequence numbers, and never applies these requests again.
    pub lowest_unacknowledged: u64,
}

impl SessionTag {
    /// Checks that the session id is not 0, and that `sequence` is one of the [`SESSION_WINDOW`] numbers
    /// starting at `lowest_unacknowledged`. This check bounds the replies that the store keeps per session.
    ///
    /// # Errors
    /// [`CommandError::SessionTag`]: the server must refuse the request.
    pub const fn check(self) -> Result<Self, CommandError> {
        let Self { session, sequence, lowest_unacknowledged } = self;
        let distance = sequence.checked_sub(lowest_unacknowledged);
        match distance {
            Some(0..SESSION_WINDOW) if session != 0 => Ok(self),
            _ => Err(CommandError::SessionTag { session, sequence, lowest_unacknowledged }),
        }
    }
}

/// The part of a log entry before its command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Envelope {
    /// The session and the sequence number of the request. Without a tag, the store cannot detect
    /// duplicates: a command that is in the log twice is applied twice.
    pub tag: Option<SessionTag>,
    /// The user who sent the request.
    pub user: UserId,
    /// The cluster time in microseconds when the leader proposed the entry. The cluster time is the
    /// replicated clock by which sessions and leases expire. The store uses the highest timestamp of all
    /// applied entries, so this clock never goes backwards.
    pub cluster_time_micros: u64,
}

impl Envelope {
    /// Encodes the envelope.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; ENVELOPE_BYTES] {
        let (session, sequence, distance) = self.tag.map_or((0, 0, 0), |tag| {
            // A valid tag is within the session window, so the difference fits into 16 bits.
            (tag.session, tag.sequence, tag.sequence.wrapping_sub(tag.lowest_unacknowledged) as u16)
        });
        let mut bytes = [0; ENVELOPE_BYTES];
        bytes[0] = VERSION;
        bytes[2..10].copy_from_slice(&session.to_le_bytes());
        bytes[10..18].copy_from_slice(&sequence.to_le_bytes());
        bytes[18..20].copy_from_slice(&distance.to_le_bytes());
        bytes[20..28].copy_from_slice(&self.user.0.to_le_bytes());
        bytes[28..].copy_from_slice(&self.cluster_time_micros.to_le_bytes());
        bytes
    }

    /// Splits the payload of an entry into its envelope and its command.
    ///
    /// # Errors
    /// [`CommandError::Newer`] if the envelope may come from a newer release. All other errors mean
    /// that the bytes are not an envelope.
    pub fn split(entry: &[u8]) -> Result<(Self, &[u8]), CommandError> {
        let mut reader = Reader::new(entry);
        let truncated = CommandError::Truncated { field: Field::Envelope };
        match reader.u8() {
            Some(VERSION) => {}
            Some(found) => return Err(CommandError::Newer { field: Field::EnvelopeVersion, found }),
            None => return Err(truncated),
        }
        match reader.u8() {
            Some(0) => {}
            Some(found) => return Err(CommandError::Newer { field: Field::EnvelopeFlags, found }),
            None => return Err(truncated),
        }
        let mut read_fields = || {
            let (session, sequence, distance) = (reader.u64()?, reader.u64()?, reader.u16()?);
            Some((session, sequence, distance, UserId(reader.u64()?), reader.u64()?))
        };
        let (session, sequence, distance, user, cluster_time_micros) = read_fields().ok_or(truncated)?;
        let tag = match (session, sequence, distance) {
            (0, 0, 0) => None,
            _ => {
                let lowest_unacknowledged = sequence.wrapping_sub(distance.into());
                Some(SessionTag { session, sequence, lowest_unacknowledged }.check()?)
            }
        };
        Ok((Self { tag, user, cluster_time_micros }, reader.rest()))
    }
}
