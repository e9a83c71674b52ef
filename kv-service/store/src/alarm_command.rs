//! Encodes the alarm commands. They are separate from [`Command`](kv_client::command::Command), so that no session can send them.
//! Their kind numbers do not overlap with those of `Command`.
//!
//! ```text
//! command   version u8 = 1 | kind u8 | body
//!   14 raise alarm   alarm
//!   15 clear alarm   alarm
//! alarm     kind u8 (1: no space, 2: corrupt) | member u64 | automatic u8
//! ```

use kv_client::command::Envelope;
use kv_client::layout::Reader;

use super::{Alarm, entry};

const VERSION: u8 = 1;
const RAISE_ALARM: u8 = 14;
const CLEAR_ALARM: u8 = 15;

/// An alarm command, added in cluster version 3. It requires root permissions, and is not part of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmCommand {
    /// An operator's alarm replaces an automatic one, but not the reverse.
    RaiseAlarm(Alarm),
    /// With `is_automatic` set, this does not clear an alarm raised by an operator.
    ClearAlarm(Alarm),
}

impl AlarmCommand {
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (kind, alarm) = match self {
            Self::RaiseAlarm(alarm) => (RAISE_ALARM, alarm),
            Self::ClearAlarm(alarm) => (CLEAR_ALARM, alarm),
        };
        out.extend_from_slice(&[VERSION, kind]);
        alarm.encode(out);
    }

    /// Decodes an alarm command. Returns `None` for other commands, which are left to `Command`'s decoder.
    pub fn parse(command: &[u8]) -> Option<Self> {
        let [VERSION, kind @ (RAISE_ALARM | CLEAR_ALARM), body @ ..] = command else { return None };
        let mut reader = Reader::new(body);
        let alarm = Alarm::read(&mut reader).filter(|_| reader.rest().is_empty())?;
        Some(if *kind == RAISE_ALARM { Self::RaiseAlarm(alarm) } else { Self::ClearAlarm(alarm) })
    }

    pub fn parse_entry(payload: &[u8]) -> Option<(Envelope, Self)> {
        let command = Self::parse(entry::command_of(payload)?)?;
        Some((entry::split(payload).ok()?.0, command))
    }
}
