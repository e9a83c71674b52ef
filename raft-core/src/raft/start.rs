//! Starts a node from the state that its stores have recovered, and creates new clusters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::block::{BlockBuilder, EntryKind};
use crate::error::{ProposeError, StartError};
use crate::membership::configuration::Configuration;
use crate::membership::history::ConfigurationHistory;
use crate::options::Options;
use crate::raft::Raft;
use crate::raft::follower::Follower;
use crate::raft::log::cache::Cache;
use crate::raft::log::corruption::Corruption;
use crate::raft::log::sizes::LogSizes;
use crate::raft::log::terms::LogTerms;
use crate::raft::log::writes::Writes;
use crate::raft::role::Role;
use crate::raft::server::Server;
use crate::raft::server::apply::Applying;
use crate::raft::server::held::HeldMessages;
use crate::raft::server::timer::ElectionTimer;
use crate::raft::server::transfers::Transfers;
use crate::rng::Rng;
use crate::snapshot::SnapshotMeta;
use crate::storage::{Recovered, VoteFloor};
use crate::time::Time;
use crate::types::{EntryId, HardState, LogIndex, NodeId, Term};

impl Raft {
    /// Creates the consensus state of node `id` from the state that its stores have recovered. A new node
    /// starts with [`Recovered::default`] and [`SnapshotMeta::NONE`]. The election timeouts are random, and
    /// depend only on `seed` and `id`.
    ///
    /// `snapshot` is the newest published snapshot. The recovered log must contain the last entry of the
    /// snapshot, or start after it. If entries are missing between the two, the node waits for a snapshot
    /// from the leader.
    ///
    /// # Errors
    /// [`StartError`]: the options are invalid, the stores contradict each other, or data is lost that no
    /// other node can replace.
    pub fn new(
        id: NodeId,
        options: Options,
        seed: u64,
        now: Time,
        recovered: Recovered,
        snapshot: SnapshotMeta,
    ) -> Result<Self, StartError> {
        options.validate()?;
        let terms = LogTerms::new(recovered.base, &recovered.runs, recovered.last.index);
        check_recovered(recovered.hard_state.current_term, &terms, recovered.floor, snapshot.last)?;
        let first_lost = recovered.starts_after(snapshot.last).then(|| snapshot.last.index.next());
        // If entries are missing between the snapshot and the log, they may have changed the configuration.
        // The node then ignores the snapshot's configuration, which may be outdated.
        let config_source = if first_lost.is_some() { &SnapshotMeta::NONE } else { &snapshot };
        let (is_partial, hard_state) = (recovered.is_partly_initialized(id, &snapshot), recovered.hard_state);
        let history = configuration_history(config_source, recovered.configurations);
        let hard_state = if is_partial { HardState::default() } else { hard_state };
        // Enforces invariant `promise-kept`: before restarting, this node may have promised a leader to vote
        // for no other candidate. Promises are not stored, so it refuses votes for one election timeout.
        let may_have_promised = hard_state.current_term > Term(0);
        let refuses_votes_until = if may_have_promised { now + options.election_timeout } else { Time::ZERO };
        let mut rng = Rng::new(Rng::new(seed).next_u64() ^ id.get());
        let server = Server {
            id,
            // Enforces invariant `request-once`: a random first `ReadIndex` id avoids reuse after a restart.
            next_request: rng.next_u64(),
            disk_is_full: false,
            starts_peers_from_snapshot: false,
            founding_term: Term(1),
            rng,
            now,
            hard_state,
            writes: Writes::new(hard_state, terms.last().index),
            corruption: Corruption::new(first_lost.into_iter().chain(recovered.damaged), recovered.floor),
            // The entries through `base` are committed, because compaction removes only committed entries.
            commit_index: snapshot.last.index.max(terms.base().index),
            terms,
            cache: Cache::default(),
            sizes: LogSizes::default(),
            held: HeldMessages::default(),
            history,
            applying: Applying::new(snapshot.last.index),
            fetches: BTreeMap::new(),
            next_fetch: 1,
            snapshot,
            previous_snapshot: LogIndex::ZERO,
            snapshot_bytes: 0,
            snapshot_is_outdated: false,
            installing: None,
            election_timer: ElectionTimer::at(now),
            leader_contact: None,
            refuses_votes_until,
            outcomes_expire_at: None,
            transfers: Transfers::default(),
            last_step_down: None,
            effects: Vec::new(),
            campaigned_at: Time::ZERO,
            late_vote_delay: Duration::ZERO,
            halted: false,
            options,
        };
        Self::start_as_follower(server)
    }

    fn start_as_follower(mut server: Server) -> Result<Self, StartError> {
        if server.corruption.last_hole_through(server.snapshot.last.index).is_some() {
            server.compact(None);
        }
        // The initial timer expires at once, so that a sole voter campaigns without delay. The node uses a
        // normal timeout if it is not the sole voter, or if a former leader may still hold a lease.
        if !server.is_sole_voter() || server.old_lease_may_be_valid() {
            server.restart_election_timer();
        }
        if server.is_sole_voter() && !server.corruption.is_intact(server.terms.last()) {
            let index = server.first_hole().unwrap_or(server.terms.last().index.next());
            return Err(StartError::DamagedAlone { index });
        }
        Ok(Self { server, role: Role::Follower(Follower::new(None)) })
    }

    /// Resumes applying after `applied`, for a state machine that persists across restarts. Call before the first step.
    /// The commit index is unchanged, so it may trail `applied` until this node hears from a leader.
    pub(crate) fn resume_after(&mut self, applied: EntryId) -> Result<(), StartError> {
        let is_before_corruption = self.server.first_hole().is_none_or(|hole| applied.index < hole);
        let Server { terms, corruption, applying, .. } = &mut self.server;
        // A corrupt log may be missing `applied`. That is not an error, because a peer will resend the entry.
        let is_in_log_range = (terms.base().index..=terms.last().index).contains(&applied.index);
        let can_verify = corruption.is_intact(terms.last()) || is_before_corruption && is_in_log_range;
        if can_verify && !terms.contains(applied) {
            return Err(StartError::StateNotInLog { applied, last: terms.last() });
        }
        *applying = Applying::new(applied.index);
        Ok(())
    }

    /// Makes this node, as leader, send the latest snapshot to any peer whose log is empty, instead of the whole log.
    pub(crate) const fn start_peers_from_snapshot(&mut self) {
        self.server.starts_peers_from_snapshot = true;
    }

    /// Makes the first election of a cluster that this node creates follow `term`. Terms need not be consecutive, and the
    /// first entry keeps term 1.
    #[cfg(feature = "node")]
    pub(crate) fn set_founding_term(&mut self, term: Term) {
        self.server.founding_term = term.max(Term(1));
    }

    /// Creates a cluster with this first configuration. The node must not belong to a cluster yet. Returns
    /// the id of the entry that contains the configuration.
    ///
    /// # Errors
    /// [`ProposeError`]: nothing has changed.
    pub fn initialize(&mut self, now: Time, configuration: Configuration) -> Result<EntryId, ProposeError> {
        if !self.advance_to(now) {
            return Err(ProposeError::NotLeader { leader: None });
        }
        let server = &mut self.server;
        let last = server.terms.last();
        if last != EntryId::ZERO || server.hard_state != HardState::default() {
            return Err(ProposeError::AlreadyInitialized { cluster_id: server.hard_state.cluster_id, last });
        }
        let (id, joint) = (server.id, configuration.is_joint());
        if joint || !configuration.quorum().contains(id) {
            return Err(ProposeError::InvalidFirstConfiguration { id, joint });
        }
        let payload = configuration.encoded();
        let (found, limit) = (payload.len(), server.options.max_entry_bytes);
        if found > limit {
            return Err(ProposeError::TooLarge { found, limit });
        }
        let cluster_id = Some(configuration.cluster_id());
        server.set_hard_state(HardState { cluster_id, current_term: server.founding_term, voted_for: None });
        let mut entries = BlockBuilder::new();
        entries.push(EntryKind::Configuration, &[&payload]);
        let block = entries.finish(LogIndex(1), Term(1)).expect("the builder holds one entry");
        server.append_to_log(block);
        server.history.push(LogIndex(1), Arc::new(configuration));
        server.election_timer = ElectionTimer::at(server.now);
        Ok(server.terms.last())
    }
}

impl Server {
    /// Whether a former leader may still hold a lease, although this node is now the only voter. This can happen if
    /// that leader removed itself from the cluster. It cannot happen if the cluster still has its first configuration
    /// (index 1) or does not use leases.
    ///
    /// While an operator is changing the lease option, leases may be disabled here but enabled on the former leader.
    /// The node therefore relies on its own setting only if it was itself a candidate in the current term.
    fn old_lease_may_be_valid(&self) -> bool {
        let has_no_leases = self.options.lease.is_none() && self.hard_state.voted_for == Some(self.id);
        self.now < self.refuses_votes_until && self.history.latest_index() > LogIndex(1) && !has_no_leases
    }
}

/// Returns the snapshot's configuration, followed by any later configurations in the log.
fn configuration_history(
    snapshot: &SnapshotMeta,
    in_log: Vec<(LogIndex, Configuration)>,
) -> ConfigurationHistory {
    let mut history = ConfigurationHistory::new(snapshot.configuration_index, snapshot.configuration.clone());
    for (index, configuration) in in_log {
        if index > snapshot.configuration_index {
            history.push(index, Arc::new(configuration));
        }
    }
    history
}

/// Invariant (stores-agree): the log contains the snapshot's last entry or starts after it, and no entry has
/// a later term than the stored `current_term`. The second condition holds even after a crash, because a node
/// stores a leader's term before it stores entries or a snapshot from that leader.
fn check_recovered(
    current_term: Term,
    terms: &LogTerms,
    floor: VoteFloor,
    snapshot: EntryId,
) -> Result<(), StartError> {
    let (base, last) = (terms.base(), terms.last());
    let precedes_log = snapshot.index < base.index && snapshot.term <= base.term;
    if !precedes_log && !terms.contains(snapshot) {
        let found = terms.term_at(snapshot.index);
        return Err(StartError::SnapshotNotInLog { snapshot, base, last, found });
    }
    let acknowledged = match floor {
        VoteFloor::Entry(floor) => last.max(floor),
        VoteFloor::LastEntry | VoteFloor::Unknown => last,
    };
    if acknowledged.term > current_term {
        return Err(StartError::TermLost { current_term, entry: acknowledged });
    }
    Ok(())
}
