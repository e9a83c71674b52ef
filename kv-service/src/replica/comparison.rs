//! Compares the digests of the states of all members.
//!
//! The leader names an entry, each member computes its digest exactly there, and the leader tells all of them the result.
//! That writes nothing to the log. In an idle cluster the entry is the last one. Under load it is a future one, and its
//! distance grows until the members get the request in time.
//!
//! A replica also does that after its start. In a quick upgrade, the replicas with the old program are gone before the
//! leader's next comparison.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raft_core::RoleName;
use raft_core::configuration::Configuration;
use raft_core::node::NodeHandle;
use raft_core::state_machine::StateMachine;
use raft_core::types::{EntryId, LogIndex, NodeId};
use serde::{Deserialize, Serialize};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::protocol::{Difference, Question, Request};
use super::versions;
use crate::node::calls::forward::Forwarder;

/// A member waits this long for the entry.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(2);

/// The leader waits this long for the digest of a large state.
const DIGEST_TIMEOUT: Duration = Duration::from_mins(5);

/// The pause while a starting replica waits for a leader.
const START_PAUSE: Duration = Duration::from_millis(50);

/// The number of attempts to compare after the start.
const FIRST_ATTEMPTS: u32 = 3;

/// The pause after a comparison is at least this multiple of the time that the slowest digest took.
const PAUSE_FACTOR: u32 = 100;

/// The order of the fields is part of the protocol.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Answer {
    /// The entry that the member has reached. It has a digest only if that is the entry of the question.
    applied: LogIndex,
    digest: Option<u64>,
    took: Duration,
}

pub(super) struct Comparison<M: StateMachine> {
    node: NodeHandle<M>,
    /// `None` if this replica takes no part.
    interval: Option<Duration>,
    state: Mutex<State>,
    /// Held while a digest runs, so that at most one copy of the state exists for digests.
    digests: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct State {
    /// The newest digest, so that an idle replica computes it only once.
    known: Option<(Question, u64)>,
    difference: Option<Difference>,
}

impl<M: StateMachine> Comparison<M> {
    pub(super) fn new(node: NodeHandle<M>, interval: Option<Duration>) -> Self {
        Self { node, interval, state: Mutex::default(), digests: Arc::default() }
    }

    /// Waits for a running digest, which can have the files of a state on disk open.
    pub(super) async fn finish(&self) {
        drop(self.digests.lock().await);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic never leaves the state invalid, so a poisoned lock is safe to use.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn difference(&self) -> Option<Difference> {
        self.state().difference.clone()
    }

    /// Keeps the result of a comparison. While the groups stay the same, the first report stands.
    pub(super) fn record(&self, found: Option<Difference>) {
        let known = &mut self.state().difference;
        match (&*known, &found) {
            (Some(known), Some(found)) if known.groups == found.groups => return,
            (_, Some(found)) => tracing::error!("{found}"),
            (Some(_), None) => tracing::info!("all replicas have the same state again"),
            (None, None) => {}
        }
        *known = found;
    }

    pub(super) async fn answer(&self, question: Question) -> Option<Answer> {
        let running = Arc::clone(&self.digests).lock_owned().await;
        let (Question { at, version }, status) = (question, self.node.status().await?);
        let known = self.state().known.filter(|(asked, _)| *asked == question);
        if let Some((_, digest)) = known {
            return Some(Answer { applied: at, digest: Some(digest), took: Duration::ZERO });
        }
        // A snapshot and a digest together would need two copies of the state.
        if self.interval.is_none() || status.is_creating_snapshot {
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
            return Some(Answer { applied: prepared.0, ..Answer::default() });
        };
        let (digest, _running) = spawn_blocking(move || (digester(), running)).await.ok()?;
        self.state().known = digest.map(|digest| (question, digest));
        Some(Answer { applied, digest, took: began.elapsed() })
    }

    /// Compares the states after the start, and whenever this replica leads, until the node stops.
    pub(super) async fn run(self: Arc<Self>, forwarder: Forwarder) -> Option<()> {
        let (interval, mut observed) = (self.interval?, self.node.observe());
        let (mut pause, mut distance, mut attempts) = (interval, 0, 0..FIRST_ATTEMPTS);
        while self.node.read_index().await.is_err() {
            observed.has_changed().ok()?;
            sleep(START_PAUSE).await;
        }
        loop {
            if attempts.next().is_none() {
                sleep(pause).await;
                observed.wait_for(|seen| seen.role == RoleName::Leader).await.ok()?;
            }
            let members = observed.borrow().configuration.clone()?;
            if members.members().len() == 1 {
                self.record(None);
                continue;
            }
            let at = LogIndex(self.node.status().await?.raft.last.index.0 + distance);
            let version = versions::of(&members).unwrap_or(1);
            let answers = self.ask(&forwarder, &members, Question { at, version }).await;
            pause = answers
                .values()
                .map(|answer| answer.took.saturating_mul(PAUSE_FACTOR))
                .fold(interval, Duration::max);
            distance = match answers.values().map(|answer| answer.applied).max() {
                Some(furthest) if furthest > at => 2 * (distance + furthest.0 - at.0),
                Some(_) => distance,
                None => 0,
            };
            if let Some(found) = judge(&members, at, &answers) {
                attempts = 0..0;
                self.record(found.clone());
                let others = answers.keys().filter(|id| **id != forwarder.id);
                let told = others.map(|id| call(forwarder.clone(), *id, Request::Compared(found.clone())));
                told.collect::<JoinSet<_>>().join_all().await;
            }
        }
    }

    async fn ask(
        self: &Arc<Self>,
        forwarder: &Forwarder,
        members: &Configuration,
        question: Question,
    ) -> BTreeMap<NodeId, Answer> {
        let mut asked = JoinSet::new();
        for id in members.members().iter().map(|member| member.id) {
            let (this, forwarder) = (Arc::clone(self), forwarder.clone());
            asked.spawn(async move {
                if id == forwarder.id {
                    return Some((id, this.answer(question).await?));
                }
                // An earlier release of this crate answers without a head.
                Some((id, postcard::from_bytes(&call(forwarder, id, Request::Digest(question)).await?).ok()?))
            });
        }
        let mut answers = BTreeMap::new();
        while let Some(answer) = asked.join_next().await {
            answers.extend(answer.ok().flatten());
        }
        answers
    }
}

/// Returns the head of the answer.
async fn call(forwarder: Forwarder, to: NodeId, request: Request) -> Option<Bytes> {
    let cluster = forwarder.observed.borrow().cluster_id;
    let answer = forwarder.calls.call(to, cluster, request.encode(Bytes::new()), sleep(DIGEST_TIMEOUT)).await;
    answer.ok().map(|answer| answer.message.head)
}

/// Returns `None` if the digests are equal, but one is missing. That member could be the different one.
fn judge(
    members: &Configuration,
    index: LogIndex,
    answers: &BTreeMap<NodeId, Answer>,
) -> Option<Option<Difference>> {
    let mut groups = BTreeMap::<u64, Vec<String>>::new();
    for member in members.members() {
        if let Some(digest) = answers.get(&member.id).and_then(|answer| answer.digest) {
            groups.entry(digest).or_default().push(member.name.clone());
        }
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.iter_mut().for_each(|names| names.sort());
    groups.sort_by(|one, other| other.len().cmp(&one.len()).then_with(|| one.cmp(other)));
    match &groups[..] {
        [_, _, ..] => Some(Some(Difference { index, groups })),
        [all] if all.len() == members.members().len() => Some(None),
        _ => None,
    }
}
