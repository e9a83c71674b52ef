//! A node in the model checker: the real [`Raft`], a simulated disk, and a clock.
//!
//! The clock advances only in steps of two sizes. A short step is a heartbeat interval. A long step exceeds
//! every timeout. No search goes deep enough for the heartbeat intervals to add up to a timeout. Time
//! therefore affects a node only through a few flags, for example whether a timer is overdue. The fingerprint
//! contains these flags instead of the time.

use std::collections::VecDeque;
use std::time::Duration;

use super::action::Event;
use super::tables::Interned;
use crate::block::{Block, BlockBuilder, EntryKind};
use crate::fingerprint::{IdMapping, Mixer};
use crate::membership::configuration::MemberChange;
use crate::options::Options;
use crate::raft::effect::Effect;
use crate::raft::input::{Input, Ticket};
use crate::raft::message::{Message, ReadProof};
use crate::raft::{Raft, RoleName};
use crate::snapshot::SnapshotMeta;
use crate::storage::Write;
use crate::testing::rules::durability::{MustPersist, Sender, check_applied, describe_disk};
use crate::testing::rules::{Rule, Violation, check_apply_order, check_read, halted, name, not_started};
use crate::testing::sim_log::{LogImage, Part};
use crate::time::Time;
use crate::types::{EntryId, HardState, LogIndex, NodeId, Term};

const ELECTION_TIMEOUT: Duration = Duration::from_secs(3600);
const HEARTBEAT: Duration = Duration::from_nanos(1);

/// Longer than any election timeout, including the extra delay on a node with a slow disk.
const LONG_WAIT: Duration = ELECTION_TIMEOUT.saturating_mul(13);

/// The term and kind of a log entry, which distinguish it from other entries at the same index. The payload is omitted,
/// because the model checker proposes only empty commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tag {
    pub(super) term: Term,
    pub(super) kind: EntryKind,
}

fn tags(disk: &LogImage) -> Vec<Tag> {
    let entries = disk.blocks().flat_map(Block::entries);
    entries.map(|entry| Tag { term: entry.id.term, kind: entry.kind }).collect()
}

/// Applies `write` with each entry in a block of its own, so that equal logs have equal fingerprints.
fn apply_write(disk: &mut LogImage, write: &Write) {
    let blocks = write.append.iter();
    let entries = blocks.flat_map(|block| block.entries().map(move |entry| (block, entry.id.index)));
    let append = entries.map(|(block, index)| block.slice(index, index)).collect();
    disk.apply(&Write { append, ..write.clone() });
}

/// A message in flight.
#[derive(Clone, Debug)]
pub(super) struct Envelope {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) message: Message,
}

#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) id: NodeId,
    raft: Option<Raft>,
    clock: Time,
    pub(super) disk: LogImage,
    /// Writes that are not durable, oldest first.
    queue: VecDeque<Write>,
    applied: LogIndex,
    /// The number of times that the node has started.
    incarnation: u64,
    syncs_at_once: bool,
    /// The log in memory after the last event.
    pub(super) log: Vec<Tag>,
    /// The log on disk after the last event.
    pub(super) log_on_disk: Vec<Tag>,
}

impl Node {
    pub(super) fn start(id: NodeId, disk: LogImage, syncs_at_once: bool) -> Result<Self, Violation> {
        let mut node = Self {
            id,
            raft: None,
            clock: Time::ZERO,
            disk,
            queue: VecDeque::new(),
            applied: LogIndex::ZERO,
            incarnation: 0,
            syncs_at_once,
            log: Vec::new(),
            log_on_disk: Vec::new(),
        };
        node.restart()?;
        Ok(node.with_logs())
    }

    /// The node after an event, and the messages that it sends.
    ///
    /// # Errors
    /// The rule that the node breaks. `PathHistory` checks the rules that concern several nodes.
    pub(super) fn after_event(
        &self,
        event: Event,
        messages: &Interned<Envelope>,
        changes: &[Vec<MemberChange>],
    ) -> Result<(Self, Vec<Envelope>), Violation> {
        let mut node = self.clone();
        let mut sent = Vec::new();
        match event {
            Event::Deliver(message) => node.deliver(messages.get(message), &mut sent)?,
            Event::Timeout => {
                // Advance the clock past the timeout, unless the timer is already overdue and a write is pending: a
                // further delay would then make the node consider its disk stalled.
                if node.queue.is_empty() || !node.is_overdue() {
                    node.clock = node.clock + LONG_WAIT;
                }
                // Tick twice, because a node campaigns only at the second tick after its timeout. Discard any
                // messages from the first tick.
                node.step(Input::Tick, &mut Vec::new())?;
                node.clock = node.clock + HEARTBEAT;
                node.step(Input::Tick, &mut sent)?;
            }
            Event::Overdue => node.clock = node.clock + LONG_WAIT,
            Event::Heartbeat => {
                node.clock = node.clock + HEARTBEAT;
                node.step(Input::Tick, &mut sent)?;
            }
            Event::Sync => node.sync(&mut sent)?,
            Event::Crash { kept_writes, torn } => node.crash(usize::from(kept_writes), torn),
            Event::Restart => node.restart()?,
            Event::Propose => {
                let mut entries = BlockBuilder::new();
                entries.push(EntryKind::Normal, &[]);
                node.call(&mut sent, |raft, now| raft.propose(now, entries))?;
            }
            Event::Read(min_index) => {
                // The ticket carries the index that the read must see, for the check on `Effect::ReadReady`.
                let (ticket, proof) = (Ticket(min_index.0), ReadProof::Quorum);
                node.step(Input::Read { ticket, proof }, &mut sent)?;
            }
            Event::ChangeMembers(change) => {
                let changes = &changes[usize::from(change)];
                node.call(&mut sent, |raft, now| raft.change_members(now, changes))?;
            }
        }
        Ok((node.with_logs(), sent))
    }

    /// Delivers a message. Before a vote request, the clock advances past the election timeout, because a
    /// follower that has recently heard from a leader refuses to vote. Such refusals matter only for stable
    /// leadership and leases, which the exploration does not cover.
    fn deliver(&mut self, envelope: &Envelope, sent: &mut Vec<Envelope>) -> Result<(), Violation> {
        if matches!(envelope.message, Message::RequestVote(_)) && !self.leads() {
            self.clock = self.clock + LONG_WAIT;
        }
        let (from, mut message) = (envelope.from, envelope.message.clone());
        // `TimeoutNow` never expires in the exploration.
        if let Message::TimeoutNow(timeout_now) = &mut message {
            timeout_now.expires_at = Time::MAX;
        }
        self.step(Input::Message { from, message }, sent)
    }

    fn sync(&mut self, sent: &mut Vec<Envelope>) -> Result<(), Violation> {
        let Some(write) = self.queue.pop_front() else { return Ok(()) };
        apply_write(&mut self.disk, &write);
        self.step(Input::Durable(write.id), sent)
    }

    fn crash(&mut self, kept_writes: usize, torn: bool) {
        self.raft = None;
        self.applied = LogIndex::ZERO;
        let queue = std::mem::take(&mut self.queue);
        for write in queue.iter().take(kept_writes) {
            apply_write(&mut self.disk, write);
        }
        if let Some(write) = queue.get(kept_writes).filter(|_| torn) {
            self.disk.apply_part(write, Part::HardState);
        }
    }

    fn restart(&mut self) -> Result<(), Violation> {
        let options = Options {
            election_timeout: ELECTION_TIMEOUT,
            heartbeat_interval: HEARTBEAT,
            ..Options::default()
        };
        let recovered = self.disk.recovered();
        let raft = Raft::new(self.id, options, self.incarnation, self.clock, recovered, SnapshotMeta::NONE);
        self.raft = Some(raft.map_err(|reason| not_started(self.id, reason))?);
        self.incarnation += 1;
        Ok(())
    }

    fn step(&mut self, input: Input, sent: &mut Vec<Envelope>) -> Result<(), Violation> {
        self.call(sent, |raft, now| raft.step(now, input))
    }

    /// Calls `Raft`, and performs its effects. If `Raft` refuses a request, the node does not change.
    fn call<T>(
        &mut self,
        sent: &mut Vec<Envelope>,
        call: impl FnOnce(&mut Raft, Time) -> T,
    ) -> Result<(), Violation> {
        let Some(mut raft) = self.raft.take() else { return Ok(()) };
        let _outcome = call(&mut raft, self.clock);
        loop {
            let mut effects = Vec::new();
            raft.drain(&mut effects);
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                self.perform_effect(&mut raft, effect, sent)?;
            }
        }
        self.raft = Some(raft);
        Ok(())
    }

    fn perform_effect(
        &mut self,
        raft: &mut Raft,
        effect: Effect,
        sent: &mut Vec<Envelope>,
    ) -> Result<(), Violation> {
        let node = self.id;
        match effect {
            Effect::Write(write) if self.syncs_at_once => {
                apply_write(&mut self.disk, &write);
                raft.step(self.clock, Input::Durable(write.id));
            }
            Effect::Write(write) => self.queue.push_back(write),
            Effect::Send { to, message } => {
                MustPersist::for_message(node, to, &message).check(self, &message)?;
                sent.push(Envelope { from: node, to, message });
            }
            Effect::Read(request) => {
                let answer = self.disk.read(&request);
                raft.step(self.clock, Input::LogRead { id: request.id, answer });
            }
            Effect::Apply(blocks) => {
                self.apply(raft, &blocks)?;
                raft.step(self.clock, Input::Applied(self.applied));
            }
            Effect::ReadReady { ticket: Ticket(min_index), outcome: Ok(index) } => {
                check_read(node, index, LogIndex(min_index))?;
            }
            Effect::Halt(halt) => return Err(halted(node, halt)),
            // The other effects are client responses, or belong to features that are not modelled.
            _ => {}
        }
        Ok(())
    }

    fn apply(&mut self, raft: &Raft, blocks: &[Block]) -> Result<(), Violation> {
        for entry in blocks.iter().flat_map(Block::entries) {
            check_apply_order(self.applied, entry.id)?;
            let describe = || format!("{} applies entry {} before it is committed", name(self.id), entry.id);
            Rule::StateMachineSafety.require(entry.id.index <= raft.commit_index(), describe)?;
            check_applied(self, entry.id)?;
            self.applied = entry.id.index;
        }
        Ok(())
    }

    fn with_logs(mut self) -> Self {
        (self.log, self.log_on_disk) = (self.log_in_memory(), tags(&self.disk));
        self
    }

    /// The log in memory, which equals the log on disk after all pending writes.
    fn log_in_memory(&self) -> Vec<Tag> {
        let mut disk = self.disk.clone();
        self.queue.iter().for_each(|write| apply_write(&mut disk, write));
        tags(&disk)
    }

    pub(super) fn raft(&self) -> Option<&Raft> {
        self.raft.as_ref()
    }

    pub(super) fn term(&self) -> Term {
        self.raft().map_or(Term(0), |raft| raft.hard_state().current_term)
    }

    pub(super) fn leads(&self) -> bool {
        self.raft().is_some_and(|raft| raft.role() == RoleName::Leader)
    }

    pub(super) fn commit(&self) -> LogIndex {
        self.raft().map_or(LogIndex::ZERO, Raft::commit_index)
    }

    /// Whether the election timer is due but has not fired.
    pub(super) fn is_overdue(&self) -> bool {
        !self.leads() && self.raft().is_some_and(|raft| raft.next_deadline() <= self.clock)
    }

    pub(super) fn pending_writes(&self) -> usize {
        self.queue.len()
    }

    /// Whether a crash can tear the pending write at index `position`, so that only its hard state survives.
    pub(super) fn can_tear(&self, position: usize) -> bool {
        let is_tearable = |write: &Write| {
            write.hard_state.is_some() && (!write.append.is_empty() || write.truncate_from.is_some())
        };
        self.queue.get(position).is_some_and(is_tearable)
    }

    pub(super) fn fingerprint_as(&self, naming: &dyn IdMapping) -> u128 {
        let Self {
            id,
            raft,
            clock: _,
            disk,
            queue,
            applied,
            incarnation,
            syncs_at_once: _,
            log: _,
            log_on_disk: _,
        } = self;
        let mut mixer = Mixer::new(naming);
        mixer.node(*id);
        // The time affects the behaviour of the node only if a timer is overdue.
        mixer.flag(self.is_overdue());
        mixer.option(raft.as_ref(), |mixer, raft| {
            let fingerprint = raft.fingerprint_as(naming);
            mixer.add(fingerprint as u64);
            mixer.add((fingerprint >> 64) as u64);
        });
        mixer.hard_state(disk.hard_state);
        mixer.list(disk.blocks(), |mixer, block| block.mix(mixer));
        mixer.list(queue, |mixer, write| {
            let Write { id: _, hard_state, reset: _, truncate_from, append, fill: _ } = write;
            mixer.option(*hard_state, Mixer::hard_state);
            mixer.option(*truncate_from, Mixer::index);
            mixer.list(append, |mixer, block| block.mix(mixer));
        });
        mixer.index(*applied);
        mixer.add(*incarnation);
        mixer.finish()
    }
}

impl Sender for Node {
    fn id(&self) -> NodeId {
        self.id
    }

    fn disk_hard_state(&self) -> HardState {
        self.disk.hard_state
    }

    fn has_on_disk(&self, index: LogIndex) -> bool {
        let length = usize::try_from(index.0).expect("explored logs are short");
        let (disk, log) = (tags(&self.disk), self.log_in_memory());
        length <= disk.len() && disk.get(..length) == log.get(..length)
    }

    fn disk_holds(&self, entry: EntryId) -> bool {
        self.disk.term_at(entry.index) == Some(entry.term)
    }

    fn describe_disk(&self) -> String {
        describe_disk(self.disk.hard_state, self.disk.last())
    }
}

impl Envelope {
    pub(super) fn fingerprint_as(&self, naming: &dyn IdMapping) -> u128 {
        let Self { from, to, message } = self;
        let mut mixer = Mixer::new(naming);
        mixer.node(*from);
        mixer.node(*to);
        message.mix(&mut mixer);
        mixer.finish()
    }
}
