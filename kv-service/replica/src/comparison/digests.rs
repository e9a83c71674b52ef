//! Computes this replica's digests, for the members' rounds and for its own replay check.

use std::sync::Arc;
use std::time::Duration;

use kv_service_node::catch_up::catch_up;
use raft_core::state_machine::StateMachine;
use raft_core::types::{EntryId, LogIndex};
use tokio::sync::OwnedMutexGuard;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::Comparison;
use super::round::DigestResponse;
use super::sample::{self, AUDIT_COPIES, UNRELIABLE_DIGEST};
use crate::fingerprint::Fingerprint;
use crate::proof::Replay;
use crate::protocol::{DigestRequest, Purpose};

/// How long a member waits for the requested index to be applied.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(2);

/// How many times the wait is repeated for an upgrade, as long as new entries are committed.
const UPGRADE_ENTRY_WAITS: u64 = 4;

/// A digest this fast is always checked against a few decoded copies, so that an unreliable one is reported early.
const FAST_DIGEST: Duration = Duration::from_millis(5);
const QUICK_COPIES: u32 = 2;

impl<M: StateMachine> Comparison<M> {
    pub(super) fn cached_fingerprint(&self, request: DigestRequest) -> Option<Fingerprint> {
        self.state
            .lock()
            .cached_digest
            .filter(|(cached_request, _)| *cached_request == request)
            .map(|(_, fingerprint)| fingerprint)
    }

    /// Returns `None` if the replica cannot compute the digest right now.
    pub(crate) async fn serve_digest(
        &self,
        request: DigestRequest,
        purpose: Purpose,
    ) -> Option<DigestResponse> {
        // An audit waits for its turn, because a verdict depends on it.
        let must_respond = purpose.is_upgrade || purpose.is_audit;
        if !must_respond && let Some(response) = self.try_digest(request, None, purpose).await {
            return Some(response);
        }
        // Decline only after the running digest, so that competing rounds restart together and one wins every member.
        let guard = Arc::clone(&self.digest_lock).lock_owned().await;
        let is_available =
            self.node.applied_index() == request.at || self.cached_fingerprint(request).is_some();
        (must_respond || is_available).then_some(())?;
        self.try_digest(request, Some(guard), purpose).await
    }

    /// Without a `guard` of the digest lock, fails if the lock is taken when the entry is applied.
    async fn try_digest(
        &self,
        request: DigestRequest,
        guard: Option<OwnedMutexGuard<()>>,
        purpose: Purpose,
    ) -> Option<DigestResponse> {
        let DigestRequest { at, version } = request;
        let is_trusted = self.replay_check.has_passed() && !self.verdicts.is_outvoted();
        let response =
            |applied, fingerprint, took| Some(DigestResponse { applied, fingerprint, took, is_trusted });
        let status = self.node.status().await?;
        if !self.is_enabled() || self.state.lock().unreliable.contains(&version) {
            return response(at, None, Duration::ZERO);
        }
        if let Some(cached) = self.cached_fingerprint(request).filter(|_| !purpose.is_audit) {
            return response(at, Some(cached), Duration::ZERO);
        }
        // Decline during a snapshot, to avoid holding two copies of the state.
        if status.is_creating_snapshot {
            return None;
        }
        // The closure must not own `guard`, because the node keeps an abandoned read until its entry is applied.
        let needed_lock = guard.is_none().then(|| Arc::clone(&self.digest_lock));
        let prepare = move |state: &M, applied: EntryId| {
            let start = Instant::now();
            let is_on_time = applied.index == at;
            let claimed =
                needed_lock.filter(|_| is_on_time).map(|lock| lock.try_lock_owned()).transpose().ok()?;
            let mut sample = is_on_time.then(|| sample::take(state, version)).flatten();
            if let Some(sample) = sample.as_mut().filter(|_| purpose.is_audit) {
                sample.begin_audit();
            }
            Some((applied.index, start, sample, claimed))
        };
        let (applied, start, sample, claimed) = tokio::select! {
            biased;
            prepared = self.node.read_in_background(at, prepare) => prepared.ok()??,
            false = self.wait_for_entry(at, purpose.is_upgrade) => return None,
        };
        let Some(mut sample) = sample else { return response(applied, None, Duration::ZERO) };
        let compute = move || {
            let fingerprint = sample.fingerprint();
            let took = start.elapsed();
            let copies = if purpose.is_audit {
                AUDIT_COPIES
            } else if took < FAST_DIGEST {
                QUICK_COPIES
            } else {
                0
            };
            (fingerprint, took, sample.is_repeatable(copies), guard.or(claimed))
        };
        let (fingerprint, took, is_repeatable, _guard) = spawn_blocking(compute).await.ok()?;
        if !is_repeatable {
            self.distrust_digest(version);
            // An alarm has passed an audit of its own.
            if self.replay_check.problem().is_none() {
                self.replay_check.discard().await;
            }
            return response(applied, None, took);
        }
        let mut state = self.state.lock();
        state.cached_digest = fingerprint.map(|fingerprint| (request, fingerprint));
        state.digest_time = took;
        response(applied, fingerprint, took)
    }

    fn distrust_digest(&self, version: u32) {
        let mut state = self.state.lock();
        state.cached_digest = None;
        if state.unreliable.insert(version) {
            tracing::error!(version, "{UNRELIABLE_DIGEST}");
        }
    }

    /// Returns whether the entry `at` was applied in time.
    pub(super) async fn wait_for_entry(&self, at: LogIndex, is_upgrade: bool) -> bool {
        // An upgrade's margin may have to cover another round's digest.
        let repeats =
            if is_upgrade { UPGRADE_ENTRY_WAITS + self.state.lock().digest_time.as_secs() } else { 0 };
        let expired = async {
            let mut before = self.node.applied_index();
            sleep(ENTRY_TIMEOUT).await;
            for _ in 0..repeats {
                // The read waits until this replica has caught up, so its own lag does not count.
                let Some(applied) = self.node.read_index().await.ok().filter(|now| *now > before) else {
                    break;
                };
                before = applied;
                sleep(ENTRY_TIMEOUT).await;
            }
        };
        tokio::select! {
            biased;
            applied = self.node.wait_applied(at) => applied.is_ok(),
            () = expired => false,
        }
    }

    pub(super) async fn check_replay(&self, replay: Replay) {
        let replayed = self.replayed_fingerprint(replay).await;
        self.replay_check.check(replayed).await;
        self.update_standing();
    }

    /// Returns `None` if the replay has no digest, or one that proves nothing.
    async fn replayed_fingerprint(&self, replay: Replay) -> Option<Fingerprint> {
        let (mut sample, version) = replay.await.ok()?;
        let guard = Arc::clone(&self.digest_lock).lock_owned().await;
        let (fingerprint, sample, _) =
            spawn_blocking(move || (sample.fingerprint(), sample, guard)).await.ok()?;
        // A database serves until the alarm is raised, so that must not wait.
        if !self.replay_check.contradicts(fingerprint?) || !sample.can_be_copied() {
            // Freeing a large state is slow.
            spawn_blocking(move || drop(sample));
            return fingerprint;
        }
        // The stored digest may include later commands, if clones share data. Those then change this clone too.
        catch_up(&self.node).await;
        if spawn_blocking(move || sample.is_repeatable(AUDIT_COPIES)).await.ok()? {
            return fingerprint;
        }
        self.distrust_digest(version);
        self.replay_check.discard().await;
        None
    }
}
