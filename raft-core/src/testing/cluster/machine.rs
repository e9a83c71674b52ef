//! The state machine of a simulated node: a hash of all applied entries, and a session for each client.
//!
//! The payload of a command starts with the id (`Ticket`) of its proposal, followed by padding or by a
//! command of the [`Application`](super::Application). All nodes share an [`ApplyHistory`], which maps
//! tickets to commands, and checks the entries that each state machine applies.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Command;
use super::application::REFUSED;
use super::apply_history::{AppliedEntry, ApplyHistory};
use crate::block::{Block, EntryKind, EntryRef};
use crate::raft::input::Ticket;
use crate::snapshot::SnapshotView;
use crate::state_machine::{ApplyError, LONG_COST, StateMachine};
use crate::testing::hash::TraceHash;
use crate::testing::single_entry_block;
use crate::types::{EntryId, LogIndex};

pub(super) struct SimMachine {
    pub(super) applied: LogIndex,
    state: u64,
    /// Sessions, indexed by client id.
    sessions: Vec<Session>,
    application: Option<Box<dyn StateMachine<Reply = u64>>>,
    history: Arc<Mutex<ApplyHistory>>,
    disk: Option<StateDisk>,
}

/// The state that survives a crash: the last applied entry and a serialized snapshot.
pub(super) type StateDisk = Arc<Mutex<(EntryId, Vec<u8>)>>;

/// The last command of a client, and the reply to it.
#[derive(Clone, Copy, Debug, Default)]
struct Session {
    seq: u32,
    reply: u64,
}

impl SimMachine {
    pub(super) const fn new(
        application: Option<Box<dyn StateMachine<Reply = u64>>>,
        history: Arc<Mutex<ApplyHistory>>,
    ) -> Self {
        Self { applied: LogIndex::ZERO, state: 0, sessions: Vec::new(), application, history, disk: None }
    }

    /// Loads the state from `disk`, and saves future states there.
    pub(super) fn open(&mut self, disk: &StateDisk) -> Result<(), ApplyError> {
        self.disk = Some(Arc::clone(disk));
        let (applied, bytes) = &*disk.lock();
        if *applied == EntryId::ZERO { Ok(()) } else { self.restore(&mut &bytes[..]) }
    }

    /// Saves the state on only about a third of the calls, so that the saved state is often behind the log, and
    /// sometimes even behind the newest snapshot.
    fn save(&self, applied: EntryId) -> io::Result<()> {
        let Some(disk) = self.disk.as_ref().filter(|_| self.state.is_multiple_of(3)) else { return Ok(()) };
        let mut bytes = Vec::new();
        self.freeze().write_to(&mut bytes)?;
        *disk.lock() = (applied, bytes);
        Ok(())
    }

    /// Executes a command and returns the reply. A retry gets the original reply. A command gets [`REFUSED`]
    /// if the machine has already executed a later command of the same client.
    fn execute(&mut self, Command { client, seq, .. }: Command) -> u64 {
        if client == 0 {
            return self.state;
        }
        let slot = usize::from(client);
        if self.sessions.len() <= slot {
            self.sessions.resize(slot + 1, Session::default());
        }
        let session = &mut self.sessions[slot];
        if seq > session.seq {
            *session = Session { seq, reply: self.state };
        }
        if seq < session.seq { REFUSED } else { session.reply }
    }
}

fn split_ticket<'a>(entry: &EntryRef<'a>) -> (Option<Ticket>, &'a [u8]) {
    match entry.payload.split_first_chunk() {
        Some((ticket, rest)) if entry.kind == EntryKind::Normal => {
            (Some(Ticket(u64::from_le_bytes(*ticket))), rest)
        }
        _ => (None, entry.payload),
    }
}

impl StateMachine for SimMachine {
    type Reply = u64;

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<u64>) -> Result<(), ApplyError> {
        let mut app_replies = Vec::new();
        if let Some(application) = &mut self.application {
            let without_ticket =
                |entry: EntryRef<'_>| single_entry_block(entry.id, entry.kind, split_ticket(&entry).1);
            let commands: Vec<_> = batch.iter().flat_map(Block::entries).map(without_ticket).collect();
            application.apply(&commands, &mut app_replies)?;
        }
        let mut app_replies = app_replies.into_iter();
        let history = Arc::clone(&self.history);
        let mut history = history.lock();
        for entry in batch.iter().flat_map(Block::entries) {
            let (ticket, _) = split_ticket(&entry);
            let EntryRef { id, kind, crc, .. } = entry;
            let mut state = TraceHash::default();
            state.add_all([self.state, id.term.0, id.index.0, u64::from(crc)]);
            self.state = state.value();
            let sim_reply = ticket.map_or(REFUSED, |ticket| self.execute(history.proposal(ticket).command));
            let reply = app_replies.next().unwrap_or(sim_reply);
            history.record_applied(self.applied, AppliedEntry { id, kind, crc, reply }, ticket)?;
            self.applied = id.index;
            replies.push(reply);
        }
        Ok(batch.last().map_or(Ok(()), |block| self.save(block.last_id()))?)
    }

    fn durably_applied(&self) -> Option<EntryId> {
        self.disk.as_ref().map(|disk| disk.lock().0)
    }

    /// Reports about one in 32 entries as expensive, so that nodes often apply entries in the background.
    fn cost(&self, entry: &EntryRef<'_>) -> u64 {
        let command = EntryRef { payload: split_ticket(entry).1, ..*entry };
        let sim_cost = if entry.crc.is_multiple_of(32) { LONG_COST } else { 1 };
        self.application.as_ref().map_or(sim_cost, |application| application.cost(&command).max(sim_cost))
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        let sessions = self.sessions.iter().flat_map(|session| [u64::from(session.seq), session.reply]);
        let head = [self.applied.0, self.state, self.sessions.len() as u64];
        let application = self.application.as_ref().map(|application| application.freeze());
        Box::new(Frozen { numbers: head.into_iter().chain(sessions).collect(), application })
    }

    fn restore(&mut self, reader: &mut dyn io::Read) -> Result<(), ApplyError> {
        let mut read_u64 = || -> io::Result<u64> {
            let mut bytes = [0; 8];
            reader.read_exact(&mut bytes)?;
            Ok(u64::from_le_bytes(bytes))
        };
        (self.applied, self.state) = (LogIndex(read_u64()?), read_u64()?);
        self.sessions.clear();
        for _ in 0..read_u64()? {
            self.sessions.push(Session { seq: u32::try_from(read_u64()?)?, reply: read_u64()? });
        }
        self.application.as_mut().map_or(Ok(()), |application| application.restore(reader))
    }
}

struct Frozen {
    numbers: Vec<u64>,
    application: Option<Box<dyn SnapshotView>>,
}

impl SnapshotView for Frozen {
    fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
        self.numbers.iter().try_for_each(|number| out.write_all(&number.to_le_bytes()))?;
        self.application.as_ref().map_or(Ok(()), |application| application.write_to(out))
    }
}

/// The state machine of an application, with each reply converted to a number.
pub(super) struct Numbered<M: StateMachine> {
    pub(super) machine: M,
    pub(super) number: fn(&M::Reply) -> u64,
}

impl<M: StateMachine> StateMachine for Numbered<M> {
    type Reply = u64;

    fn apply(&mut self, batch: &[Block], numbers: &mut Vec<u64>) -> Result<(), ApplyError> {
        let mut replies = Vec::new();
        self.machine.apply(batch, &mut replies)?;
        numbers.extend(replies.iter().map(self.number));
        Ok(())
    }

    fn cost(&self, entry: &EntryRef<'_>) -> u64 {
        self.machine.cost(entry)
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        self.machine.freeze()
    }

    fn restore(&mut self, reader: &mut dyn io::Read) -> Result<(), ApplyError> {
        self.machine.restore(reader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::state_machine_suite::check_state_machine;

    /// Three clients send commands, and repeat some of them.
    #[test]
    fn passes_state_machine_suite() {
        let history = Arc::new(Mutex::new(ApplyHistory::default()));
        let command = |number: u64| {
            let seq = if number.is_multiple_of(7) { number / 2 } else { number } as u32;
            let command = Command { client: (1 + number % 3) as u16, seq, ..Command::default() };
            history.lock().proposal(Ticket(number)).command = command;
            number.to_le_bytes().to_vec()
        };
        let fresh = || SimMachine::new(None, Arc::clone(&history));
        check_state_machine(fresh, command).unwrap_or_else(|failure| panic!("{failure}"));
    }
}
