//! A `RawNode` with its log and its state machine.

use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Message, MessageType, Snapshot};
use raft::{Config, GetEntriesContext, RaftState, RawNode, StateRole, Storage, StorageError};
use slog::{Discard, Logger, o};

use crate::workload::{COMMAND_BYTES, ELECTION_TIMEOUT, HEARTBEAT_INTERVAL, LOG_CAPACITY, Tally};

pub(super) const LEADER: usize = 0;

/// An in-memory log. Unlike raft-rs's `MemStorage`, it takes no lock and does not clone appended entries.
struct MemoryLog {
    hard_state: HardState,
    /// Indexed by log index, so element 0 is a placeholder.
    entries: Vec<Entry>,
}

impl Storage for MemoryLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), ConfState::from((vec![1, 2, 3], vec![]))))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        // All commands have the same size, so the log need not compute the size of each entry.
        let fitting = max_size.into().unwrap_or(u64::MAX) / COMMAND_BYTES as u64;
        let end = high.min(low + fitting.max(1));
        Ok(self.entries[low as usize..end as usize].to_vec())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.entries.get(index as usize) {
            Some(entry) => Ok(entry.term),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.entries.len() as u64 - 1)
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        unreachable!("snapshots are off")
    }
}

/// Receives a member's outgoing messages and replies.
pub(super) trait Output {
    /// Sends a message to the member at index `to`.
    fn send(&mut self, to: usize, message: Message);

    /// Called with each command's reply, in log order.
    fn reply(&mut self, reply: usize);
}

pub(super) struct Member {
    raft: RawNode<MemoryLog>,
    pub(super) tally: Tally,
}

impl Member {
    /// Creates the member at index `at`. The member at [`LEADER`] campaigns immediately.
    pub(super) fn new(at: usize) -> Self {
        let config = Config {
            id: at as u64 + 1,
            heartbeat_tick: 1,
            election_tick: ELECTION_TIMEOUT.div_duration_f64(HEARTBEAT_INTERVAL) as usize,
            batch_append: true,
            // The remaining values match TiKV's.
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 256,
            max_committed_size_per_ready: 16 << 20,
            skip_bcast_commit: true,
            pre_vote: true,
            check_quorum: true,
            ..Config::default()
        };
        let mut entries = Vec::with_capacity(LOG_CAPACITY);
        entries.push(Entry::default());
        let log = MemoryLog { hard_state: HardState::default(), entries };
        let mut raft =
            RawNode::new(&config, log, &Logger::root(Discard, o!())).expect("a valid configuration");
        if at == LEADER {
            raft.campaign().expect("a voter can campaign");
        }
        Self { raft, tally: Tally::default() }
    }

    pub(super) fn leads(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    pub(super) fn tick(&mut self) {
        self.raft.tick();
    }

    pub(super) fn receive(&mut self, message: Message) {
        self.raft.step(message).expect("a peer's message");
    }

    /// Proposes all commands in one message. `RawNode::propose` would append and broadcast each one separately.
    pub(super) fn propose(&mut self, commands: impl Iterator<Item = Vec<u8>>) {
        let entries = commands.map(|command| Entry { data: command.into(), ..Entry::default() });
        let proposal = Message {
            msg_type: MessageType::MsgPropose,
            from: self.raft.raft.id,
            entries: entries.collect(),
            ..Message::default()
        };
        self.raft.step(proposal).expect("the leader accepts each command");
    }

    /// Processes each pending `Ready`: sends messages, stores entries and applies them. Writes are treated as durable
    /// immediately.
    pub(super) fn flush(&mut self, output: &mut impl Output) {
        while self.raft.has_ready() {
            let mut ready = self.raft.ready();
            send(ready.take_messages(), output);
            self.apply(ready.committed_entries(), output);
            let log = self.raft.mut_store();
            if let Some(first) = ready.entries().first() {
                assert_eq!(first.index, log.entries.len() as u64, "the benchmark has no failures");
                log.entries.append(&mut ready.take_entries());
            }
            if let Some(hard_state) = ready.hs() {
                log.hard_state.clone_from(hard_state);
            }
            send(ready.take_persisted_messages(), output);
            let mut light = self.raft.advance_append(ready);
            send(light.take_messages(), output);
            self.apply(light.committed_entries(), output);
            self.raft.advance_apply();
        }
    }

    fn apply(&mut self, entries: &[Entry], output: &mut impl Output) {
        for entry in entries {
            if entry.entry_type == EntryType::EntryNormal && !entry.data.is_empty() {
                output.reply(self.tally.apply(&entry.data));
            }
        }
    }
}

fn send(messages: Vec<Message>, output: &mut impl Output) {
    for message in messages {
        output.send(message.to as usize - 1, message);
    }
}
