//! A state machine that records all commands.

use std::io::{self, Read, Write};

use raft_core::block::EntryRef;
use raft_core::snapshot::SnapshotView;
use raft_core::state_machine::{ApplyError, StateMachine};
use raft_core::{Block, EntryKind};

/// `Ledger` fails to apply this command.
pub(crate) const POISON: &str = "poison";

/// `Ledger` returns no reply for this command, and so violates the contract of [`StateMachine`].
pub(crate) const NO_REPLY: &str = "mute";

/// `Ledger` reports that this command takes 256 times as long to apply as any other.
pub(crate) const COSTLY: &str = "costly";

/// `Ledger` requests a background thread for this command, and then panics.
pub(crate) const PANIC: &str = "panic";

/// `Ledger` does not record a command that starts with this, so the command enlarges the log but not the snapshot.
const TRANSIENT: &str = "~";

/// A command of length `bytes` that `Ledger` does not record.
pub(crate) fn transient(bytes: usize) -> String {
    TRANSIENT.repeat(bytes)
}

/// This command removes all recorded commands.
pub(crate) const CLEAR: &str = "clear";

/// Records all commands in order. The reply to an entry is the number of commands applied so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ledger {
    pub(crate) commands: Vec<String>,
}

impl StateMachine for Ledger {
    type Reply = usize;

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<usize>) -> Result<(), ApplyError> {
        for entry in batch.iter().flat_map(Block::entries) {
            assert_ne!(entry.payload, PANIC.as_bytes());
            if entry.payload == POISON.as_bytes() {
                return Err("poisoned".into());
            }
            if entry.payload == NO_REPLY.as_bytes() {
                continue;
            }
            if entry.payload == CLEAR.as_bytes() {
                self.commands.clear();
            } else if entry.kind == EntryKind::Normal && !entry.payload.starts_with(TRANSIENT.as_bytes()) {
                self.commands.push(String::from_utf8(entry.payload.to_vec())?);
            }
            replies.push(self.commands.len());
        }
        Ok(())
    }

    fn cost(&self, entry: &EntryRef<'_>) -> u64 {
        match str::from_utf8(entry.payload) {
            Ok(COSTLY) => 256,
            Ok(PANIC) => u64::MAX,
            _ => 1,
        }
    }

    fn state_bytes(&self) -> u64 {
        self.commands.iter().map(|command| command.len() as u64).sum()
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        Box::new(Frozen(self.commands.join("\n")))
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
        let mut text = String::new();
        reader.read_to_string(&mut text)?;
        self.commands = text.lines().map(str::to_owned).collect();
        if self.commands.iter().any(|command| command == "unloadable") {
            return Err("not a ledger".into());
        }
        Ok(())
    }
}

struct Frozen(String);

impl SnapshotView for Frozen {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(self.0.as_bytes())
    }
}
