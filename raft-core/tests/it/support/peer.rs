//! Runs one [`Raft`] with a disk, a clock and a state machine that the test controls.

mod accessors;
mod inputs;
mod stores;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft_core::snapshot::SnapshotInfo;
use raft_core::storage::{ReadRequest, Write};
use raft_core::{
    Block, Configuration, Effect, EntryId, Halt, Input, LogIndex, Message, NodeId, Options, Raft, ReadError,
    RoleName, Term, Ticket, Time,
};

use super::{Disk, ELECTION_TIMEOUT, id, options, voters};

/// One node under test: a [`Raft`] with a simulated disk, clock and state machine.
#[derive(Clone)]
pub(crate) struct Peer {
    pub(crate) raft: Raft,
    pub(crate) disk: Disk,
    /// The current time of the node's clock.
    pub(crate) now: Time,
    number: u64,
    options: Options,
    seed: u64,
    outbox: Vec<(u64, Message)>,
    pending_writes: VecDeque<Write>,
    disk_stalls: bool,
    pending_reads: VecDeque<ReadRequest>,
    reads_stall: bool,
    applying_stalls: bool,
    publishing_stalls: bool,
    publishing: Option<SnapshotInfo>,
    applied: Vec<EntryId>,
    last_ticket: u64,
    read_outcomes: BTreeMap<Ticket, Result<LogIndex, ReadError>>,
    /// The effects since the last call of [`effects`](Self::effects).
    effects: Vec<Effect>,
    halt: Option<Halt>,
}

impl Peer {
    /// Starts node `number` on `disk`.
    pub(crate) fn start(number: u64, options: Options, disk: Disk) -> Self {
        let now = Time::ZERO + Duration::from_secs(1_000);
        let raft = boot(number, &options, number, now, &disk);
        Self {
            raft,
            now,
            number,
            seed: number,
            options,
            outbox: Vec::new(),
            pending_writes: VecDeque::new(),
            disk_stalls: false,
            pending_reads: VecDeque::new(),
            reads_stall: false,
            applying_stalls: false,
            publishing_stalls: false,
            publishing: None,
            applied: initially_applied(&disk),
            disk,
            last_ticket: 0,
            read_outcomes: BTreeMap::new(),
            effects: Vec::new(),
            halt: None,
        }
    }

    /// Node 1 of three voters, one election timeout after its start. `terms` has the term of each log entry.
    pub(crate) fn with_log(terms: &[u64]) -> Self {
        Self::member_of(&voters(1..=3), terms)
    }

    /// Node 1 of a cluster with this configuration, one election timeout after its start.
    pub(crate) fn member_of(configuration: &Configuration, terms: &[u64]) -> Self {
        let mut peer = Self::start(1, options(), Disk::with_log(configuration, terms));
        peer.time_passes(ELECTION_TIMEOUT);
        peer
    }

    /// Restarts the node in `term`. The node has not voted in this term.
    pub(crate) fn in_term(mut self, term: u64) -> Self {
        self.disk.log.hard_state.current_term = Term(term);
        self.disk.log.hard_state.voted_for = None;
        self.restarts();
        self.time_passes(ELECTION_TIMEOUT);
        self
    }

    /// Restarts the node as if it had voted for node `number` in its current term.
    pub(crate) fn having_voted_for(mut self, number: u64) -> Self {
        self.disk.log.hard_state.voted_for = Some(id(number));
        self.restarts();
        self.time_passes(ELECTION_TIMEOUT);
        self
    }

    /// Restarts with other options.
    pub(crate) fn with_options(mut self, options: Options) -> Self {
        self.restarts_with(options);
        self
    }

    /// Restarts with other options, and waits for an election timeout.
    pub(crate) fn restarts_with(&mut self, options: Options) {
        self.options = options;
        self.restarts();
        self.time_passes(ELECTION_TIMEOUT);
    }

    /// Receives a heartbeat from node 2, the leader of `term`.
    pub(crate) fn following_2_in_term(mut self, term: u64) -> Self {
        self.receives(2, super::heartbeat(term, 0));
        self.sent();
        self
    }

    /// Wins a pre-vote and campaigns for the next term. Drops the messages that the node has sent.
    pub(crate) fn campaigning(mut self) -> Self {
        self.times_out();
        for voter in self.other_voters() {
            if self.role() == RoleName::PreCandidate {
                let term = self.term() + 1;
                self.receives(voter, super::pre_vote_response(term, true));
            }
        }
        assert_eq!(self.role(), RoleName::Candidate);
        self.sent();
        self
    }

    /// Wins an election. Drops the messages that the node has sent.
    pub(crate) fn elected(mut self) -> Self {
        self = self.campaigning();
        for voter in self.other_voters() {
            if self.role() == RoleName::Candidate {
                let term = self.term();
                self.receives(voter, super::vote(term, true));
            }
        }
        assert_eq!(self.role(), RoleName::Leader);
        self.sent();
        self
    }

    fn other_voters(&self) -> Vec<u64> {
        let configuration = self.raft.configuration().expect("a member of a cluster");
        let voters = configuration.quorum().voters();
        voters.into_iter().map(NodeId::get).filter(|&number| number != self.number).collect()
    }

    /// Carries out all effects until [`Raft`] returns no more.
    pub(crate) fn settles(&mut self) {
        for _ in 0..10_000 {
            let mut effects = Vec::new();
            self.raft.drain(&mut effects);
            if effects.is_empty() {
                return;
            }
            for effect in effects {
                self.effects.push(effect.clone());
                self.perform(effect);
            }
        }
        panic!("the node never stops producing effects");
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Write(write) => {
                self.pending_writes.push_back(write);
                if !self.disk_stalls
                    && let Some(newest) = self.flush_writes()
                {
                    self.step_without_effects(Input::Durable(newest));
                }
            }
            Effect::Send { to, message } => self.outbox.push((to.get(), message)),
            Effect::Read(request) => {
                if self.reads_stall {
                    self.pending_reads.push_back(request);
                } else {
                    let answer = self.disk.log.read(&request);
                    self.step_without_effects(Input::LogRead { id: request.id, answer });
                }
            }
            Effect::Apply(blocks) => self.apply(&blocks),
            Effect::Restore(at) => self.applied = vec![at],
            Effect::Compact { through } => self.disk.log.compact(through),
            Effect::ReadReady { ticket, outcome } => {
                let before = self.read_outcomes.insert(ticket, outcome);
                assert_eq!(before, None, "a read is answered once");
            }
            Effect::PublishSnapshot(info) => {
                if self.publishing_stalls {
                    self.publishing = Some(info);
                } else {
                    self.disk.snapshot = info.meta.clone();
                    self.step_without_effects(Input::SnapshotPublished(Some(info)));
                }
            }
            Effect::Halt(halt) => self.halt = Some(halt),
            Effect::LogDamaged { .. }
            | Effect::PeerLostEntries { .. }
            | Effect::SendSnapshot { .. }
            | Effect::CreateSnapshot { .. }
            | Effect::AcceptSnapshot { .. }
            | Effect::RefuseSnapshot { .. } => {}
        }
    }

    fn apply(&mut self, blocks: &[Block]) {
        for entry in blocks.iter().flat_map(Block::entries) {
            assert_eq!(entry.id.index, self.last_applied().next(), "entries are applied in order, once each");
            self.applied.push(entry.id);
        }
        if !self.applying_stalls {
            self.step_without_effects(Input::Applied(self.last_applied()));
        }
    }
}

fn boot(number: u64, options: &Options, seed: u64, now: Time, disk: &Disk) -> Raft {
    let recovered = disk.log.recovered();
    Raft::new(id(number), options.clone(), seed, now, recovered, disk.snapshot.clone())
        .expect("the options are valid")
}

/// The initial list of applied entries: the last entry of the snapshot on `disk`, or nothing if there is no
/// snapshot.
fn initially_applied(disk: &Disk) -> Vec<EntryId> {
    let last = disk.snapshot.last;
    if last == EntryId::ZERO { Vec::new() } else { vec![last] }
}
