//! Detects divergence by comparing the members' state digests (hashes).
//!
//! In each *round*, the leader picks a log index, every member computes its digest at exactly that index, and the leader
//! broadcasts the result. Nothing is written to the log. An idle cluster uses its last index. Under load, the leader
//! picks a future index, and increases the margin whenever a member has already applied past it.
//!
//! Every replica also runs a round at startup and at shutdown. Otherwise a fast rolling upgrade could replace all old
//! binaries before the leader's next round.

mod round;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use raft_core::RoleName;
use raft_core::configuration::Configuration;
use raft_core::node::NodeHandle;
use raft_core::state_machine::StateMachine;
use raft_core::types::{EntryId, LogIndex, NodeId};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::fingerprint::{BYTE_ORDER_ADVICE, Fingerprint};
use super::proof::{Replay, ReplayCheck};
use super::protocol::{Difference, DigestRequest, Request};
use super::{lock, versions};
use crate::node::calls::forward::Forwarder;
use round::Answer;
pub(super) use round::Round;

/// How long a member waits for the requested index to be applied.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the leader waits for a member's digest. Generous, to allow for large states.
const DIGEST_TIMEOUT: Duration = Duration::from_mins(5);

/// How long the final round may delay shutdown.
const SHUTDOWN_ROUND_TIMEOUT: Duration = Duration::from_millis(250);

/// Polling interval while waiting for a leader at startup.
const START_PAUSE: Duration = Duration::from_millis(50);

/// Maximum number of attempts for the startup round.
const FIRST_ATTEMPTS: u32 = 3;

/// The minimum delay between rounds, as a multiple of the slowest member's digest time.
const PAUSE_FACTOR: u32 = 100;

pub(super) struct Comparison<M: StateMachine> {
    node: NodeHandle<M>,
    forwarder: Forwarder,
    /// `None` if comparison is disabled on this replica.
    interval: Option<Duration>,
    pub(super) replay_check: ReplayCheck,
    state: Mutex<State>,
    /// Held while a digest runs, so that at most one copy of the state exists for digests.
    digests: Arc<tokio::sync::Mutex<()>>,
    byte_order_warning: Once,
}

#[derive(Default)]
struct State {
    /// Caches the latest digest, so that an idle replica does not recompute it.
    known: Option<(DigestRequest, Fingerprint)>,
    /// How long that digest took.
    took: Duration,
    /// Added to the last log index to choose the next round's index.
    distance: u64,
    difference: Option<Difference>,
}

impl<M: StateMachine> Comparison<M> {
    pub(super) fn new(
        node: NodeHandle<M>,
        forwarder: Forwarder,
        interval: Option<Duration>,
        replay_check: ReplayCheck,
    ) -> Self {
        Self {
            node,
            forwarder,
            interval,
            replay_check,
            state: Mutex::default(),
            digests: Arc::default(),
            byte_order_warning: Once::new(),
        }
    }

    pub(super) const fn is_enabled(&self) -> bool {
        self.interval.is_some()
    }

    /// Runs a final round, if digests are fast, so that the next replay check covers the latest commands.
    pub(super) async fn before_stop(self: &Arc<Self>) {
        let is_fast = lock(&self.state).took < SHUTDOWN_ROUND_TIMEOUT;
        let last_round = async {
            let applied = self.node.status().await?.applied.index;
            (applied > self.replay_check.covers()).then_some(())?;
            self.compare().await
        };
        if self.is_enabled() && is_fast {
            drop(timeout(SHUTDOWN_ROUND_TIMEOUT, last_round).await);
        }
    }

    /// Waits for any digest in progress, because it may hold database files open.
    pub(super) async fn finish(&self) {
        drop(self.digests.lock().await);
        self.replay_check.close().await;
    }

    pub(super) fn difference(&self) -> Option<Difference> {
        lock(&self.state).difference.clone()
    }

    /// Why the state of this replica may be wrong.
    pub(super) fn problem(&self) -> Option<String> {
        self.difference().map(|found| found.to_string()).or_else(|| self.replay_check.problem())
    }

    /// Records and logs a round's result, unless the same split between members was already reported.
    pub(super) fn record(&self, found: Option<Difference>) {
        let known = &mut lock(&self.state).difference;
        match (&*known, &found) {
            (Some(known), Some(found)) if known.groups == found.groups => return,
            (_, Some(found)) => tracing::error!("{found}"),
            (Some(_), None) => tracing::info!("all replicas have the same state again"),
            (None, None) => {}
        }
        *known = found;
    }

    /// Stores this replica's digest for the replay check, provided it matches the majority's. The two can differ if this
    /// replica restarted with another binary during the round. `is_trusted` is [`Round::is_trusted`], if known.
    pub(super) async fn record_agreement(
        &self,
        question: DigestRequest,
        agreed: Fingerprint,
        is_trusted: bool,
    ) {
        let own = self.known(question).filter(|own| !own.differs_from(agreed));
        // Store nothing during a known divergence: the majority may be wrong, with the correct member down.
        if let Some(fingerprint) = own.filter(|_| self.difference().is_none()) {
            self.replay_check.record(question, fingerprint, is_trusted).await;
        }
    }

    fn known(&self, question: DigestRequest) -> Option<Fingerprint> {
        lock(&self.state).known.filter(|(asked, _)| *asked == question).map(|(_, fingerprint)| fingerprint)
    }

    /// Serves a digest request. Returns `None` if the replica cannot do so right now.
    pub(super) async fn answer(&self, question: DigestRequest) -> Option<Answer> {
        let running = Arc::clone(&self.digests).lock_owned().await;
        let (DigestRequest { at, version }, status) = (question, self.node.status().await?);
        let known = self.known(question);
        let is_trusted = self.replay_check.has_passed();
        if known.is_some() || !self.is_enabled() {
            return Some(Answer { applied: at, fingerprint: known, took: Duration::ZERO, is_trusted });
        }
        // Decline during a snapshot, to avoid holding two copies of the state.
        if status.is_creating_snapshot {
            return None;
        }
        let prepare = move |state: &M, applied: EntryId| {
            let began = Instant::now();
            (applied.index, began, (applied.index == at).then(|| state.prepare_digest(version)).flatten())
        };
        let prepared = tokio::select! {
            biased;
            prepared = self.node.read_in_background(at, prepare) => prepared.ok()?,
            Err(_elapsed) = timeout(ENTRY_TIMEOUT, self.node.wait_applied(at)) => return None,
        };
        let (applied, began, Some(digester)) = prepared else {
            return Some(Answer { applied: prepared.0, fingerprint: None, took: Duration::ZERO, is_trusted });
        };
        let (fingerprint, _running) =
            spawn_blocking(move || (Fingerprint::compute(digester), running)).await.ok()?;
        let mut state = lock(&self.state);
        state.known = fingerprint.map(|fingerprint| (question, fingerprint));
        state.took = began.elapsed();
        Some(Answer { applied, fingerprint, took: state.took, is_trusted })
    }

    async fn check_replay(&self, replay: Replay) {
        let mut replayed = None;
        if let Ok(digester) = replay.await {
            let running = Arc::clone(&self.digests).lock_owned().await;
            let computed = spawn_blocking(move || (Fingerprint::compute(digester), running)).await;
            replayed = computed.ok().and_then(|(fingerprint, _)| fingerprint);
        }
        self.replay_check.check(replayed).await;
    }

    /// Runs a round at startup, then periodically while this replica is the leader or its replay check has failed.
    pub(super) async fn run(self: Arc<Self>, replay: Replay) -> Option<()> {
        self.check_replay(replay).await;
        let (interval, mut observed) = (self.interval?, self.node.observe());
        let (mut pause, mut attempts) = (interval, 0..FIRST_ATTEMPTS);
        while self.node.read_index().await.is_err() {
            observed.has_changed().ok()?;
            sleep(START_PAUSE).await;
        }
        loop {
            if attempts.next().is_none() {
                sleep(pause).await;
                let has_alarm = !self.replay_check.has_passed();
                observed.wait_for(|seen| seen.role == RoleName::Leader || has_alarm).await.ok()?;
            }
            let round = self.compare().await?;
            pause = self.pause_after(&round);
            if round.verdict().is_some() {
                attempts = 0..0;
            }
        }
    }

    pub(super) fn pause_after(&self, round: &Round) -> Duration {
        round.slowest().saturating_mul(PAUSE_FACTOR).max(self.interval.unwrap_or_default())
    }

    /// Runs one round and broadcasts the result. Returns `None` if the node has stopped or is not in a cluster.
    pub(super) async fn compare(self: &Arc<Self>) -> Option<Round> {
        let round = self.round(None).await?;
        if round.has_other_byte_orders() {
            self.byte_order_warning.call_once(|| {
                tracing::warn!(
                    "the replicas' states differ only in the order of the bytes within a byte string. \
                     {BYTE_ORDER_ADVICE}"
                );
            });
        }
        let mut told = JoinSet::new();
        let mut tell = |request: &dyn Fn() -> Request| {
            for id in round.answering().filter(|id| *id != self.forwarder.id) {
                told.spawn(request().ask(self.forwarder.clone(), id, DIGEST_TIMEOUT));
            }
        };
        if let Some(found) = round.verdict() {
            self.record(found.clone());
            tell(&|| Request::Compared(found.clone()));
        }
        if let Some(agreed) = round.agreed() {
            tell(&|| Request::Agreed(round.question, agreed));
            self.record_agreement(round.question, agreed, round.is_trusted()).await;
        }
        while told.join_next().await.is_some() {}
        Some(round)
    }

    /// Requests every member's digest in the format of `version`, which defaults to the cluster's version.
    pub(super) async fn round(self: &Arc<Self>, version: Option<u32>) -> Option<Round> {
        let members = self.node.observe().borrow().configuration.clone()?;
        let last = self.node.status().await?.raft.last.index;
        let distance = lock(&self.state).distance;
        let at = LogIndex(last.0 + distance);
        let question = DigestRequest { at, version: version.or(versions::of(&members)).unwrap_or(1) };
        let answers = self.ask(&members, question).await;
        lock(&self.state).distance = match answers.values().map(|answer| answer.applied).max() {
            Some(furthest) if furthest > at => 2 * (distance + furthest.0 - at.0),
            Some(_) => distance,
            None => 0,
        };
        Some(Round { question, members, answers })
    }

    async fn ask(
        self: &Arc<Self>,
        members: &Configuration,
        question: DigestRequest,
    ) -> BTreeMap<NodeId, Answer> {
        let mut asked = JoinSet::new();
        for id in members.members().iter().map(|member| member.id) {
            let this = Arc::clone(self);
            asked.spawn(async move {
                if id == this.forwarder.id {
                    return Some((id, this.answer(question).await?));
                }
                let head = Request::Digest(question).ask(this.forwarder.clone(), id, DIGEST_TIMEOUT).await?;
                Some((id, Answer::decode(&head)?))
            });
        }
        let mut answers = BTreeMap::new();
        while let Some(answer) = asked.join_next().await {
            answers.extend(answer.ok().flatten());
        }
        answers
    }
}
