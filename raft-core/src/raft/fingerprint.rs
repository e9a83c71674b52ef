//! A hash of the state that determines what a node does next.
//!
//! If two nodes have the same options and the same fingerprint, they react in the same way to the same
//! inputs. Only the exact times of their reactions can differ. The fingerprint contains no clock readings,
//! only facts derived from them, for example whether a lease has expired. States that differ only in exact
//! times therefore share a fingerprint, so an exhaustive test can examine every state of a small cluster.
//!
//! The fingerprint also omits the measured latencies and the recent leadership transfers. They affect only when a node
//! campaigns or starts a transfer, and which successor it prefers. No safety rule depends on these choices.

mod values;

use std::time::Duration;

use crate::fingerprint::{IdMapping, IdentityMapping, Mixer, TimeContext};
use crate::raft::Raft;
use crate::raft::candidate::PreCandidate;
use crate::raft::follower::{Echo, Follower};
use crate::raft::leader::Leader;
use crate::raft::leader::snapshot_refresh::Renewal;
use crate::raft::leader::transfer::Transfer;
use crate::raft::role::Role;
use crate::raft::server::Server;
use crate::raft::server::fetch::Fetch;

impl Raft {
    /// The fingerprint of the current state. The fingerprint does not depend on how or when the node has
    /// reached this state. Different states have different fingerprints, except for accidental collisions of
    /// the 128-bit hash. Effects are not included, so call [`drain`](Self::drain) first.
    ///
    /// Versions of this crate can have different fingerprints for the same state, so do not store
    /// fingerprints.
    #[must_use]
    pub fn fingerprint(&self) -> u128 {
        self.fingerprint_as(&IdentityMapping)
    }

    /// The fingerprint that this node would have if all node ids and request ids were translated by `mapping`.
    pub(crate) fn fingerprint_as(&self, mapping: &dyn IdMapping) -> u128 {
        let mut mixer = Mixer::new(mapping);
        self.mix(&mut mixer);
        mixer.finish()
    }

    /// When the election timer expires next. A leader does not use this timer.
    #[must_use]
    pub const fn election_timer_expires_at(&self) -> crate::time::Time {
        self.server.election_timer.expires_at()
    }

    /// The id of the next request for a read index.
    pub(crate) const fn next_request(&self) -> u64 {
        self.server.next_request
    }

    fn mix(&self, mixer: &mut Mixer<'_>) {
        let Server {
            id,
            options,
            rng: _,
            now,
            hard_state,
            terms,
            cache,
            sizes: _,
            writes,
            corruption,
            held,
            history,
            commit_index,
            applying,
            fetches: _,
            next_fetch: _,
            next_request,
            disk_is_full,
            starts_peers_from_snapshot: _,
            snapshot,
            previous_snapshot: _,
            snapshot_bytes: _,
            snapshot_is_outdated,
            installing,
            election_timer,
            leader_contact,
            refuses_votes_until,
            outcomes_expire_at: _,
            transfers: _,
            last_step_down: _,
            campaigned_at: _,
            late_vote_delay: _,
            effects: _,
            founding_term: _,
            halted,
        } = &self.server;
        let election_timeout = options.election_timeout;
        let lease = options.lease.map_or(Duration::ZERO, |lease| lease.duration(election_timeout));
        let time = TimeContext { now: *now, election_timeout, lease };
        mixer.node(*id);
        mixer.hard_state(*hard_state);
        self.role.mix(mixer, time);
        terms.mix(mixer);
        cache.mix(mixer);
        writes.mix(mixer, time);
        corruption.mix(mixer, |write| writes.age(write));
        held.mix(mixer, |write| writes.age(write));
        history.mix(mixer);
        mixer.index(*commit_index);
        applying.mix(mixer);
        self.mix_fetches(mixer);
        mixer.request(*next_request);
        mixer.flag(*disk_is_full);
        snapshot.mix(mixer);
        mixer.flag(*snapshot_is_outdated);
        mixer.option(installing.as_ref(), |mixer, installing| installing.mix(mixer));
        let is_leader = matches!(self.role, Role::Leader(_));
        mixer.flag(!is_leader && time.is_past(election_timer.expires_at()));
        mixer.flag(!is_leader && election_timer.in_second_stage());
        mixer.flag(leader_contact.is_some_and(|at| time.is_recent(at)));
        mixer.flag(!time.is_past(*refuses_votes_until));
        mixer.flag(*halted);
    }

    fn mix_fetches(&self, mixer: &mut Mixer<'_>) {
        mixer.list(&self.server.fetches, |mixer, (id, fetch)| {
            mixer.add(self.server.next_fetch.saturating_sub(*id));
            if let Fetch::Peer(peer) | Fetch::Repair(peer, _) = fetch {
                mixer.node(*peer);
            }
            if let Fetch::Repair(_, from) = fetch {
                mixer.index(*from);
            }
            // Hashes whether the result of this log read will be used. Of the reads started for one peer, the
            // leader uses only the newest.
            let is_used = match (fetch, &self.role) {
                (Fetch::Peer(peer), Role::Leader(leader)) => {
                    leader.progress.get(*peer).is_some_and(|progress| progress.fetching == Some(*id))
                }
                (Fetch::Peer(_), _) => false,
                (Fetch::Apply | Fetch::Repair(..), _) => true,
            };
            mixer.flag(is_used);
        });
    }
}

impl Role {
    fn mix(&self, mixer: &mut Mixer<'_>, time: TimeContext) {
        match self {
            Self::Follower(follower) => {
                mixer.add(0);
                follower.mix(mixer, time);
            }
            Self::PreCandidate(PreCandidate { campaign, follower }) => {
                mixer.add(1);
                campaign.mix(mixer, time);
                follower.mix(mixer, time);
            }
            Self::Candidate(campaign) => {
                mixer.add(2);
                campaign.mix(mixer, time);
            }
            Self::Leader(leader) => {
                mixer.add(3);
                leader.mix(mixer, time);
            }
        }
    }
}

impl Follower {
    fn mix(&self, mixer: &mut Mixer<'_>, time: TimeContext) {
        let Self { leader, matched, leader_commit, acknowledged, pending_ack, forwarded } = self;
        mixer.option(*leader, Mixer::node);
        mixer.index(*matched);
        // `leader_commit` affects future behaviour only if it exceeds `matched`, so lower values hash as `matched`.
        mixer.index(*leader_commit.max(matched));
        mixer.index(*acknowledged);
        // The hash omits `sent_at`, because the follower only echoes this time to the leader.
        mixer.option(*pending_ack, |mixer, Echo { read_seq, sent_at: _ }| mixer.add(read_seq));
        forwarded.mix(mixer, time);
    }
}

impl Leader {
    fn mix(&self, mixer: &mut Mixer<'_>, time: TimeContext) {
        let Self {
            term_start,
            progress,
            reads,
            admission,
            heartbeat_at,
            transfer,
            renewal,
            lease_disabled,
            final_heartbeat_at,
            disk_hung,
            announce_at,
            latency: _,
            measured_through: _,
        } = self;
        mixer.index(*term_start);
        mixer.set(progress.iter(), |mixer, (peer, progress)| {
            mixer.node(peer);
            progress.mix(mixer, time);
        });
        reads.mix(mixer, time);
        admission.mix(mixer);
        mixer.flag(time.is_past(*heartbeat_at));
        mixer.option(*transfer, |mixer, Transfer { to, deadline, expires_at, timeout_now_sent }| {
            mixer.node(to);
            mixer.flag(time.is_past(deadline));
            mixer.flag(expires_at.is_some());
            mixer.flag(timeout_now_sent);
        });
        mixer.option(*renewal, |mixer, Renewal { entry, commit_deadline }| {
            mixer.index(entry);
            mixer.flag(time.is_past(commit_deadline));
        });
        mixer.flag(*lease_disabled);
        mixer.flag(*disk_hung);
        mixer.flag(announce_at.is_some_and(|at| time.is_past(at)));
        mixer.option(*final_heartbeat_at, |mixer, sent_at| {
            mixer.set(progress.iter(), |mixer, (peer, progress)| {
                mixer.node(peer);
                mixer.flag(progress.heard_at < sent_at);
            });
        });
    }
}
