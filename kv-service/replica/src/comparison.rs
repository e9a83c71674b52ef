//! Detects divergence by comparing the members' state digests (hashes).
//!
//! In each *round*, the leader picks a log index, every member computes its digest at exactly that index, and the
//! leader broadcasts the result. Nothing is written to the log. In an idle cluster, the leader picks its last index.
//! Under load it adds a margin to that index, and increases the margin whenever a member has already applied past the
//! chosen index.
//!
//! Rounds can overlap, but a member computes one digest at a time. An ordinary round claims the member only once its
//! entry is applied, so a round that waits never delays another. The round before an upgrade needs every member's
//! digest, so it claims each member in advance, and waits for members that lag.
//!
//! A round that finds a new mismatch is repeated as an audit, see `sample`, and only that result counts.
//!
//! Every replica also runs a round at startup and at shutdown. Otherwise a fast rolling upgrade could replace all old
//! binaries before the leader's next round.

mod digests;
mod round;
pub(super) mod sample;
mod verdicts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Once};
use std::time::Duration;

use kv_service_node::calls::forward::Forwarder;
use kv_service_node::catch_up::catch_up;
use kv_service_node::data_dir::DataDirectory;
use parking_lot::Mutex;
use raft_core::RoleName;
use raft_core::configuration::Configuration;
use raft_core::node::{Hooks, NodeHandle};
use raft_core::state_machine::StateMachine;
use raft_core::types::{LogIndex, NodeId};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::fingerprint::{BYTE_ORDER_ADVICE, Fingerprint};
use super::proof::{Replay, ReplayCheck};
use super::protocol::{Difference, DigestRequest, Purpose, Request};
use super::standing::Standing;
use super::{ExtraOptions, versions};
use round::DigestResponse;
pub(super) use round::Round;
pub(super) use verdicts::Verdicts;

/// How long the leader waits for a member's digest. Generous, to allow for large states.
const DIGEST_TIMEOUT: Duration = Duration::from_mins(5);

/// How long the final round may delay shutdown.
const SHUTDOWN_ROUND_TIMEOUT: Duration = Duration::from_millis(250);

const STARTUP_ROUND_ATTEMPTS: u32 = 3;

/// The minimum delay between rounds, as a multiple of the slowest member's digest time.
const DELAY_FACTOR: u32 = 100;

pub(super) struct Comparison<M: StateMachine> {
    node: NodeHandle<M>,
    forwarder: Forwarder,
    /// `None` if comparison is disabled on this replica.
    interval: Option<Duration>,
    /// Checks at startup that replaying the log reproduces the last agreed digest.
    pub(super) replay_check: ReplayCheck,
    verdicts: Verdicts,
    pub(super) standing: Standing,
    /// Notified when another member's round has found a new difference.
    new_difference: Notify,
    state: Mutex<State>,
    /// Held while a digest runs, so that at most one copy of the state exists for digests.
    digest_lock: Arc<tokio::sync::Mutex<()>>,
    byte_order_warning: Once,
}

#[derive(Default)]
struct State {
    /// Caches the latest digest, so that an idle replica does not recompute it.
    cached_digest: Option<(DigestRequest, Fingerprint)>,
    /// The versions whose digest has failed an audit.
    unreliable: BTreeSet<u32>,
    /// The groups of the last mismatch that has persisted in this replica's own audit.
    audited_groups: Vec<Vec<String>>,
    digest_time: Duration,
    /// Added to the last log index to choose the next round's index. An upgrade's rounds need a margin of their own,
    /// so the key is the digest's version.
    index_margins: BTreeMap<u32, u64>,
    difference: Option<Difference>,
}

/// What earlier runs have recorded about this replica's state. It must guard the node from its first moment.
pub(super) struct OwnChecks {
    replay_check: ReplayCheck,
    verdicts: Verdicts,
    standing: Standing,
}

impl OwnChecks {
    /// Adds the replay check and the snapshot guard to `hooks`. `version` is the cluster's version.
    pub(super) fn load<M: StateMachine>(
        directory: &DataDirectory,
        node: NodeId,
        extra: &ExtraOptions,
        version: u32,
        is_on_disk: bool,
        hooks: &mut Hooks<M>,
    ) -> (Self, Replay) {
        let verdicts = Verdicts::load(directory.side_files(), node, extra, is_on_disk);
        let replay_check = ReplayCheck::load(directory.side_files(), node);
        let replay = replay_check.prepare(version, hooks);
        let standing = Standing::new(verdicts.soundness(&replay_check), hooks);
        (Self { replay_check, verdicts, standing }, replay)
    }
}

impl<M: StateMachine> Comparison<M> {
    pub(super) fn new(
        node: NodeHandle<M>,
        forwarder: Forwarder,
        interval: Option<Duration>,
        OwnChecks { replay_check, verdicts, standing }: OwnChecks,
    ) -> Self {
        verdicts.set_old_alarm(interval.is_some() && replay_check.problem().is_some());
        Self {
            node,
            forwarder,
            interval,
            replay_check,
            verdicts,
            standing,
            new_difference: Notify::new(),
            state: Mutex::default(),
            digest_lock: Arc::default(),
            byte_order_warning: Once::new(),
        }
    }

    pub(super) const fn is_enabled(&self) -> bool {
        self.interval.is_some()
    }

    /// Runs a final round, if digests are fast, so that the next replay check covers the latest commands.
    pub(super) async fn before_stop(self: &Arc<Self>) {
        let is_fast = self.state.lock().digest_time < SHUTDOWN_ROUND_TIMEOUT;
        let last_round = async {
            let applied = self.node.status().await?.applied.index;
            (applied > self.replay_check.digest_index()).then_some(())?;
            self.compare().await
        };
        if self.is_enabled() && is_fast {
            drop(timeout(SHUTDOWN_ROUND_TIMEOUT, last_round).await);
        }
    }

    /// Waits for any digest in progress, because it may hold database files open.
    pub(super) async fn finish(&self) {
        drop(self.digest_lock.lock().await);
        self.replay_check.close().await;
        self.verdicts.close().await;
    }

    pub(super) fn difference(&self) -> Option<Difference> {
        let difference = self.state.lock().difference.clone();
        difference.filter(|_| self.digest_problem().is_none())
    }

    /// Why this replica takes part in no comparison. Unlike [`problem`](Self::problem), it does not block an upgrade, which
    /// may be the cure.
    pub(super) fn digest_problem(&self) -> Option<&'static str> {
        let members = self.node.observe().borrow().configuration.clone()?;
        let version = versions::application_version(&members).unwrap_or(1);
        self.state.lock().unreliable.contains(&version).then_some(sample::UNRELIABLE_DIGEST)
    }

    /// Why the state of this replica may be wrong.
    pub(super) fn problem(&self) -> Option<String> {
        let difference = self.difference().map(|difference| difference.to_string());
        let own = self.replay_check.problem().or_else(|| self.verdicts.problem());
        // A verdict may still be on its way to the disk. A caller that sees no problem must not be refused.
        self.update_standing();
        difference
            .into_iter()
            .chain(own)
            .reduce(|first, second| format!("{first}. On this replica, {second}"))
    }

    fn update_standing(&self) {
        self.standing.update(|facts| {
            facts.set_soundness(self.verdicts.soundness(&self.replay_check), self.node.applied_index());
        });
    }

    /// Whether this replica needs rounds of its own, to learn whether its state is wrong, or right again.
    fn is_in_doubt(&self) -> bool {
        let members = self.node.observe().borrow().configuration.clone();
        let is_in_minority = self.difference().zip(members).is_some_and(|(difference, members)| {
            let is_in = |group: &[String], id| members.member(id).is_some_and(|it| group.contains(&it.name));
            let own = difference.groups.iter().find(|group| is_in(group, self.forwarder.id));
            own.is_some_and(|group| !members.quorum().agrees(|id| is_in(group, id)))
        });
        is_in_minority || self.verdicts.is_outvoted() || !self.replay_check.has_passed()
    }

    /// Records and logs a round's result, unless the same split between members was already reported.
    pub(super) fn record(&self, difference: Option<Difference>) {
        let previous = &mut self.state.lock().difference;
        match (&*previous, &difference) {
            (Some(previous), Some(difference)) if previous.groups == difference.groups => return,
            (_, Some(difference)) => {
                tracing::error!("{difference}");
                self.new_difference.notify_one();
            }
            (Some(_), None) => tracing::info!("all replicas have the same state again"),
            (None, None) => {}
        }
        *previous = difference;
    }

    /// Stores this replica's digest for the replay check, provided it matches the majority's. The two can differ if this
    /// replica restarted with another binary during the round. `is_trusted` is [`Round::is_trusted`], if known.
    pub(super) async fn record_agreement(
        &self,
        request: DigestRequest,
        agreed: Fingerprint,
        is_trusted: bool,
    ) {
        let local = self.cached_fingerprint(request).filter(|local| !local.differs_from(agreed));
        // Store nothing while a divergence is unresolved. The members in this round may agree only because the one
        // member with the correct state is down.
        if let Some(fingerprint) = local.filter(|_| self.difference().is_none()) {
            self.replay_check.record(request, fingerprint, is_trusted).await;
            self.update_standing();
        }
    }

    /// Runs a round at startup, then periodically while this replica is the leader or its state is in doubt.
    pub(super) async fn run(self: Arc<Self>, replay: Replay) -> Option<()> {
        self.check_replay(replay).await;
        let (interval, mut observed) = (self.interval?, self.node.observe());
        let (mut delay, mut startup_attempts) = (interval, 0..STARTUP_ROUND_ATTEMPTS);
        catch_up(&self.node).await?;
        loop {
            if startup_attempts.next().is_none() {
                self.verdicts.set_old_alarm(false);
                self.update_standing();
                // Only the first difference cuts the delay short, so that digests stay rare while the groups change.
                match self.difference() {
                    None => _ = timeout(delay, self.new_difference.notified()).await,
                    Some(_) => sleep(delay).await,
                }
                while !self.is_in_doubt() && observed.borrow_and_update().role != RoleName::Leader {
                    tokio::select! {
                        changed = observed.changed() => changed.ok()?,
                        () = self.new_difference.notified() => {}
                    }
                }
            }
            let round = self.compare().await?;
            delay = self.delay_after(&round);
            if round.verdict().is_some() {
                startup_attempts = 0..0;
            }
        }
    }

    pub(super) fn delay_after(&self, round: &Round) -> Duration {
        round.slowest().saturating_mul(DELAY_FACTOR).max(self.interval.unwrap_or_default())
    }

    /// Runs one round and broadcasts the result. Returns `None` if the node has stopped or is not in a cluster.
    pub(super) async fn compare(self: &Arc<Self>) -> Option<Round> {
        let round = self.round(None).await?;
        if round.has_byte_order_mismatch() {
            self.byte_order_warning.call_once(|| {
                tracing::warn!(
                    "the replicas' states differ only in the order of the bytes within a byte string. \
                     {BYTE_ORDER_ADVICE}"
                );
            });
        }
        let stays_outvoted = self.verdicts.is_outvoted() && round.difference().is_some();
        let verdict = round.outvotes(self.forwarder.id).or_else(|| stays_outvoted.then_some(true));
        if verdict.is_some_and(|is_outvoted| self.verdicts.record(is_outvoted, round.request.at)) {
            self.update_standing();
            self.verdicts.store().await;
        }
        let mut notifications = JoinSet::new();
        let mut broadcast = |request: &dyn Fn() -> Request| {
            for id in round.responders().filter(|id| *id != self.forwarder.id) {
                notifications.spawn(request().query(self.forwarder.clone(), id, DIGEST_TIMEOUT));
            }
        };
        if let Some(difference) = round.verdict() {
            self.record(difference.clone());
            broadcast(&|| Request::Compared(difference.clone()));
        }
        if let Some(agreed) = round.agreed() {
            broadcast(&|| Request::Agreed(round.request, agreed));
            self.record_agreement(round.request, agreed, round.is_trusted()).await;
        }
        while notifications.join_next().await.is_some() {}
        Some(round)
    }

    /// Compares the members' digests, in the format of the cluster's version or of the version to `upgrade_to`.
    pub(super) async fn round(self: &Arc<Self>, upgrade_to: Option<u32>) -> Option<Round> {
        let first = self.request_digests(upgrade_to, false).await?;
        let Some(mismatch) = first.difference() else {
            if first.verdict().is_some() {
                self.state.lock().audited_groups.clear();
            }
            return Some(first);
        };
        if mismatch.groups == self.state.lock().audited_groups {
            return Some(first);
        }
        let mut audit = self.request_digests(upgrade_to, true).await?;
        match audit.difference() {
            Some(difference) => self.state.lock().audited_groups = difference.groups,
            // The members that have responded may agree only because the odd one has not.
            None if first.responders().any(|id| first.has_digest_of(id) && !audit.has_responded(id)) => {
                audit.responses.clear();
            }
            None => {}
        }
        Some(audit)
    }

    async fn request_digests(self: &Arc<Self>, upgrade_to: Option<u32>, is_audit: bool) -> Option<Round> {
        let members = self.node.observe().borrow().configuration.clone()?;
        let version = upgrade_to.or(versions::application_version(&members)).unwrap_or(1);
        let last = self.node.status().await?.raft.last.index;
        let margin = self.state.lock().index_margins.get(&version).copied().unwrap_or(0);
        let at = LogIndex(last.0 + margin);
        let request = DigestRequest { at, version };
        let (responses, is_near) = tokio::join!(
            self.collect_digests(&members, request, Purpose { is_upgrade: upgrade_to.is_some(), is_audit }),
            self.wait_for_entry(at, false)
        );
        let next_margin = match responses.values().map(|response| response.applied).max() {
            Some(furthest) if furthest > at => 2 * (margin + furthest.0 - at.0),
            _ if is_near => margin,
            _ => 0,
        };
        self.state.lock().index_margins.insert(version, next_margin);
        Some(Round { request, members, responses })
    }

    async fn collect_digests(
        self: &Arc<Self>,
        members: &Configuration,
        request: DigestRequest,
        purpose: Purpose,
    ) -> BTreeMap<NodeId, DigestResponse> {
        let mut tasks = JoinSet::new();
        for id in members.members().iter().map(|member| member.id) {
            let this = Arc::clone(self);
            tasks.spawn(async move {
                if id == this.forwarder.id {
                    return Some((id, this.serve_digest(request, purpose).await?));
                }
                let tail = purpose.encode();
                let response =
                    Request::Digest(request).send(tail, this.forwarder.clone(), id, DIGEST_TIMEOUT).await?;
                Some((id, DigestResponse::decode(&response.message.head)?))
            });
        }
        let mut responses = BTreeMap::new();
        while let Some(response) = tasks.join_next().await {
            responses.extend(response.ok().flatten());
        }
        responses
    }
}
