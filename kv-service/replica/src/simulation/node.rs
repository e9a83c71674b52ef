//! Runs the application in the nodes of raft-core's simulator.
//!
//! A simulated entry holds only a command number, and a simulated snapshot holds only the number of commands applied.
//! The `oracle` module keeps the real bytes. A run's schedule therefore does not depend on the application, not even on
//! its command sizes or hash map order.

use std::sync::Arc;
use std::{fmt, io};

use raft_core::block::{Block, EntryKind};
use raft_core::snapshot::SnapshotView;
use raft_core::state_machine::{ApplyError, StateMachine};
use raft_core::testing::cluster::{self, Command, REFUSED, Request, Service, Started, View};
use raft_core::types::LogIndex;

/// The command generator and application factory shared by all nodes in a run.
pub(super) trait Observer: Send + Sync {
    /// Generates a command, and returns its number.
    fn generate(&self) -> u64;

    /// Creates the application instance for a newly started process.
    fn start(self: Arc<Self>) -> Box<dyn Process>;
}

/// The application instance in one simulated process. `position` is the number of commands applied so far.
pub(super) trait Process: Send {
    fn apply(&mut self, position: usize, command: usize, index: LogIndex) -> Result<(), ApplyError>;
    fn freeze(&self, position: usize);
    fn restore(&mut self, position: usize) -> Result<(), ApplyError>;
}

pub(super) struct Nodes(Arc<dyn Observer>);

impl Nodes {
    pub(super) fn checked_by(observer: Arc<impl Observer + 'static>) -> Self {
        Self(observer)
    }

    /// Creates nodes that produce the same traffic as `checked_by`, without running the application.
    pub(super) fn unchecked() -> Self {
        Self(Arc::new(Unchecked::default()))
    }
}

impl fmt::Debug for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Nodes")
    }
}

impl cluster::Application for Nodes {
    fn start(&self) -> Started {
        let machine = Machine { process: Arc::clone(&self.0).start(), position: 0 };
        // Report `REFUSED` to bypass the simulator's duplicate check, since every proposal here is a new command.
        Started::new(machine, |()| REFUSED, Box::new(Self(Arc::clone(&self.0))))
    }
}

impl Service for Nodes {
    fn encode(&mut self, _: View, command: Command, _: Option<LogIndex>) -> Vec<u8> {
        let mut bytes = self.0.generate().to_le_bytes().to_vec();
        bytes.resize(bytes.len() + usize::from(command.padding), 0);
        bytes
    }

    fn step(&mut self, _: View, _: Vec<(u64, bool)>, _: &mut Vec<Request>) -> Result<(), String> {
        Ok(())
    }

    fn is_idle(&self) -> bool {
        true
    }
}

struct Machine {
    process: Box<dyn Process>,
    position: usize,
}

impl StateMachine for Machine {
    type Reply = ();

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<()>) -> Result<(), ApplyError> {
        for entry in batch.iter().flat_map(Block::entries) {
            if let (EntryKind::Normal, Some(number)) = (entry.kind, entry.payload.first_chunk()) {
                self.process.apply(self.position, u64::from_le_bytes(*number).try_into()?, entry.id.index)?;
                self.position += 1;
            }
            replies.push(());
        }
        Ok(())
    }

    /// Reports a version above 1, so that new members start from a snapshot.
    fn application_version(&self) -> u32 {
        2
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        self.process.freeze(self.position);
        Box::new(Position(self.position as u64))
    }

    fn restore(&mut self, reader: &mut dyn io::Read) -> Result<(), ApplyError> {
        let mut bytes = [0; 8];
        reader.read_exact(&mut bytes)?;
        self.position = u64::from_le_bytes(bytes).try_into()?;
        self.process.restore(self.position)
    }
}

struct Position(u64);

impl SnapshotView for Position {
    fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }
}

#[derive(Default)]
struct Unchecked(std::sync::atomic::AtomicU64);

impl Observer for Unchecked {
    fn generate(&self) -> u64 {
        self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
    }

    fn start(self: Arc<Self>) -> Box<dyn Process> {
        Box::new(Self::default())
    }
}

impl Process for Unchecked {
    fn apply(&mut self, _: usize, _: usize, _: LogIndex) -> Result<(), ApplyError> {
        Ok(())
    }

    fn freeze(&self, _: usize) {}

    fn restore(&mut self, _: usize) -> Result<(), ApplyError> {
        Ok(())
    }
}
