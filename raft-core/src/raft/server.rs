//! The state that a node has in every role, and the rules that all roles share.
//! `[Raft Figure 2, State]`

pub(super) mod apply;
pub(super) mod fetch;
pub(super) mod held;
pub(super) mod reader;
mod readiness;
pub(super) mod snapshots;
mod step_down;
pub(super) mod timer;
pub(super) mod transfers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::block::{Block, EntryKind};
use crate::error::Halt;
use crate::membership::configuration::Configuration;
use crate::membership::history::ConfigurationHistory;
use crate::options::Options;
use crate::raft::effect::Effect;
use crate::raft::log::cache::Cache;
use crate::raft::log::corruption::Corruption;
use crate::raft::log::sizes::LogSizes;
use crate::raft::log::terms::LogTerms;
use crate::raft::log::writes::Writes;
use crate::raft::message::Message;
use crate::raft::server::apply::Applying;
use crate::raft::server::fetch::Fetch;
use crate::raft::server::held::HeldMessages;
use crate::raft::server::snapshots::Installing;
use crate::raft::server::step_down::StepDown;
use crate::raft::server::timer::ElectionTimer;
use crate::raft::server::transfers::Transfers;
use crate::rng::Rng;
use crate::snapshot::SnapshotMeta;
use crate::time::Time;
use crate::types::{EntryId, HardState, LogIndex, NodeId, Term};

/// The most election timeouts by which slow disks can extend an election, and so delay the retry after a split vote.
const MAX_ELECTION_EXTENSION: u32 = 10;

/// The state that all roles share.
#[derive(Clone, Debug)]
pub(super) struct Server {
    pub(super) id: NodeId,
    pub(super) options: Options,
    pub(super) rng: Rng,
    /// The time of the latest input.
    pub(super) now: Time,
    /// The term, vote and cluster id in memory. Only [`set_hard_state`](Self::set_hard_state) changes them.
    pub(super) hard_state: HardState,
    /// The terms of all entries of the log. Only [`append_to_log`](Self::append_to_log) adds entries.
    pub(super) terms: LogTerms,
    pub(super) cache: Cache,
    pub(super) sizes: LogSizes,
    pub(super) writes: Writes,
    pub(super) corruption: Corruption,
    /// Messages that wait until a vote is durable.
    pub(super) held: HeldMessages,
    pub(super) history: ConfigurationHistory,
    /// The highest index that is known to be committed. It never decreases.
    pub(super) commit_index: LogIndex,
    pub(super) applying: Applying,
    /// The purpose of each pending log read, by id.
    pub(super) fetches: BTreeMap<u64, Fetch>,
    pub(super) next_fetch: u64,
    /// The id for this node's next `ReadIndex` request.
    pub(super) next_request: u64,
    /// Whether the disk that holds the log is full or nearly full.
    pub(super) disk_is_full: bool,
    /// Whether a peer with an empty log gets the snapshot, even if the log still starts at the first entry.
    pub(super) starts_peers_from_snapshot: bool,
    /// The current term once this node has created a cluster.
    pub(super) founding_term: Term,
    /// The newest snapshot that the snapshot store has published (made durable and available).
    pub(super) snapshot: SnapshotMeta,
    /// The last index of the snapshot before `snapshot`, or zero if none was published since this node started.
    pub(super) previous_snapshot: LogIndex,
    /// The size of `snapshot`, or 0 if the driver has not reported it.
    pub(super) snapshot_bytes: u64,
    /// See [`Input::SnapshotOutdated`](crate::Input::SnapshotOutdated).
    pub(super) snapshot_is_outdated: bool,
    pub(super) installing: Option<Installing>,
    /// Starts a campaign when this node has not heard from a leader for long enough. A leader does not use
    /// this timer.
    pub(super) election_timer: ElectionTimer,
    /// When this node last became a candidate.
    pub(super) campaigned_at: Time,
    /// How long a vote took that arrived after its election had timed out. Zero again once there is a leader.
    pub(super) late_vote_delay: Duration,
    /// When this node last received a message from a leader. Reset to `None` when the node starts, campaigns,
    /// or learns that the leader's process has ended.
    pub(super) leader_contact: Option<Time>,
    /// Until this time, the node refuses all vote requests, except in a leadership transfer. A leader may
    /// hold a lease until then, and lease reads are safe only while no other leader is elected.
    /// `[Ongaro §6.4.1]`
    pub(super) refuses_votes_until: Time,
    /// The time at which this node, having lost leadership, fails its pending proposals with `Unknown`.
    /// `None` if the node leads, or has not led since it started.
    pub(super) outcomes_expire_at: Option<Time>,
    pub(super) transfers: Transfers,
    pub(super) last_step_down: Option<StepDown>,
    pub(super) effects: Vec<Effect>,
    pub(super) halted: bool,
}

impl Server {
    /// Changes the term, vote or cluster id. All changes go through this method.
    pub(super) fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
        self.writes.set_hard_state(hard_state);
    }

    /// Appends entries to the log. All new entries go through this method.
    pub(super) fn append_to_log(&mut self, block: Block) {
        self.terms.append(&block);
        self.sizes.append(block.last_index(), block.encoded_bytes());
        self.cache.push(block.clone());
        self.writes.append(block);
    }

    /// Decodes and records the configuration entries in `block`. They take effect without waiting for a
    /// commit. `[Raft §6]`
    pub(super) fn adopt_configurations(&mut self, block: &Block) -> Result<(), Halt> {
        if !block.holds_configuration() {
            return Ok(());
        }
        for entry in block.entries().filter(|entry| entry.kind == EntryKind::Configuration) {
            let configuration = Configuration::decode(entry.payload)
                .map_err(|source| Halt::Configuration { id: entry.id, source })?;
            self.history.insert(entry.id.index, Arc::new(configuration));
        }
        Ok(())
    }

    pub(super) fn halt(&mut self, halt: Halt) {
        self.halted = true;
        self.effects.push(Effect::Halt(halt));
    }

    /// Builds the error for a fatal conflict: `leader` has the entry `found` at an index where this node has
    /// committed a different entry.
    pub(super) fn conflict_error(&self, leader: NodeId, found: EntryId) -> Halt {
        let committed = EntryId::new(self.terms.term_at(found.index).unwrap_or_default(), found.index);
        let term = self.hard_state.current_term;
        Halt::CommittedEntryContradicted { leader, term, committed, found: found.term }
    }

    pub(super) fn send(&mut self, to: NodeId, message: Message) {
        self.effects.push(Effect::Send { to, message });
    }

    /// The configuration in effect: the newest one in the log, committed or not.
    pub(super) fn configuration(&self) -> Option<&Arc<Configuration>> {
        self.history.latest()
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        self.configuration().is_some_and(|configuration| configuration.quorum().voters() == [self.id])
    }

    pub(super) fn is_voter(&self) -> bool {
        self.configuration().is_some_and(|configuration| configuration.quorum().contains(self.id))
    }

    /// Restarts the election timer with a random delay of one to two timeouts, to avoid repeated split votes.
    pub(super) fn restart_election_timer(&mut self) {
        self.start_election_timer(self.options.election_timeout);
    }

    /// Restarts a candidate's election timer when its vote requests leave, with extra time for the voters to finish one
    /// write and store their votes. Their disks are assumed to be like this node's, unless a late vote has shown more.
    pub(super) fn await_votes(&mut self) {
        let timeout = self.options.election_timeout;
        let write_time = self.writes.last_duration().max(self.late_vote_delay);
        if !write_time.is_zero() {
            let extension = (write_time * 2).min(timeout * MAX_ELECTION_EXTENSION);
            let start = self.now + self.campaign_delay().max(extension);
            self.election_timer = ElectionTimer::randomized(start, timeout, &self.options, &mut self.rng);
        }
    }

    /// Restarts the election timer after a message from the leader. Voters refuse to vote for one election timeout
    /// after such a message, and the timer expires shortly after that. The jitter is small, so several followers may
    /// campaign at once. `Raft::yields_to` breaks the tie.
    pub(super) fn await_next_heartbeat(&mut self) {
        self.late_vote_delay = Duration::ZERO;
        self.start_election_timer(self.follower_jitter());
    }

    fn follower_jitter(&self) -> Duration {
        self.options.election_timeout / 10
    }

    fn start_election_timer(&mut self, max_jitter: Duration) {
        let start = self.now + self.campaign_delay();
        self.election_timer = ElectionTimer::randomized(start, max_jitter, &self.options, &mut self.rng);
    }

    /// Extra delay before campaigning, so that a node with a better disk or network can win first. This node must still
    /// campaign eventually, because it may be the only one whose log is up-to-date enough to win.
    pub(super) fn campaign_delay(&self) -> Duration {
        if self.disk_is_full || self.failed_to_replicate() {
            self.options.election_timeout * 2
        } else if self.transfers.disk_was_slow(self.now) || self.disk_is_slow() {
            // Long enough for the other followers to send their vote requests and retry once.
            self.follower_jitter() + self.options.heartbeat_interval
        } else {
            Duration::ZERO
        }
    }

    pub(super) fn term_is_durable(&self) -> bool {
        self.writes.durable_hard_state().current_term == self.hard_state.current_term
    }

    /// Whether the current term and vote are durable.
    pub(super) fn vote_is_durable(&self) -> bool {
        self.writes.durable_hard_state() == self.hard_state
    }

    /// The first corrupt or possibly lost entry.
    pub(super) fn first_hole(&self) -> Option<LogIndex> {
        self.corruption.first_hole(self.terms.last())
    }

    /// The last entry that this node may acknowledge, count towards a commit quorum, or apply. All entries
    /// through it are durable and not corrupt.
    pub(super) fn intact_through(&self) -> LogIndex {
        let durable = self.writes.durable_last();
        // Enforces invariant `no-ack-over-hole`: the result is before the first lost entry.
        self.first_hole().map_or(durable, |hole| durable.min(hole.prev()))
    }

    /// Whether the disk hangs: it has completed no write for an election timeout, although one was pending.
    pub(super) fn disk_hangs(&self) -> bool {
        self.disk_stalled_for(self.options.election_timeout)
    }

    /// Whether the last or current write has taken at least a heartbeat interval.
    fn disk_is_slow(&self) -> bool {
        let limit = self.options.heartbeat_interval;
        self.writes.last_duration() >= limit || self.disk_stalled_for(limit)
    }

    fn disk_stalled_for(&self, duration: Duration) -> bool {
        self.writes.busy_since().is_some_and(|at| self.now >= at + duration)
    }
}
