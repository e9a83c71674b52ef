//! The replay check: verifies at startup that replaying the log reproduces the state from before the restart.
//!
//! Comparing the members with each other cannot detect a change to `apply` if all of them restart with the changed
//! code. Each replica therefore stores the last state digest that a majority agreed on, and recomputes it when replay
//! reaches the same log index. A mismatch raises a persistent *replay alarm*.
//!
//! Invariant (an alarm ends on evidence): the alarm clears only when a restart reproduces the digest, or when the state
//! matches that of a majority of members without alarms. Weaker conditions are unsafe: restarting from a later snapshot
//! bypasses the check but keeps the wrong state, and replicas with the same bug agree with each other.

use kv_service_node::data_dir::{SideFiles, SmallFile};
use parking_lot::Mutex;
use raft_core::node::Hooks;
use raft_core::state_machine::StateMachine;
use raft_core::types::{EntryId, LogIndex, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};

use super::comparison::sample::{self, Sample};
use super::fingerprint::{BYTE_ORDER_ADVICE, Fingerprint};
use super::protocol::DigestRequest;
use super::records::RecordFile;

/// The stored digest. Field order is part of the file format.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Agreed {
    /// Detects a file left behind by an earlier node in this directory.
    node: NodeId,
    /// The log index and application version at which the digest was computed.
    question: DigestRequest,
    fingerprint: Fingerprint,
    /// Whether the replay alarm is raised.
    replay_differs: bool,
}

pub(super) struct ReplayCheck {
    node: NodeId,
    file: RecordFile,
    agreed: Mutex<Option<Agreed>>,
    is_checked: watch::Sender<bool>,
}

/// Receives the state and its version when replay reaches the stored digest's index. Closed if replay skips that index.
pub(super) type Replay = oneshot::Receiver<(Box<dyn Sample>, u32)>;

impl ReplayCheck {
    pub(super) fn load(files: SideFiles, node: NodeId) -> Self {
        let file = RecordFile::new(files, SmallFile::Digest);
        let agreed = file.load::<Agreed>().filter(|agreed| agreed.node == node);
        Self { node, file, agreed: Mutex::new(agreed), is_checked: watch::Sender::new(false) }
    }

    /// Called after a field's type has changed between `String` and `Bytes`. Removes the stored digest if that change
    /// would cause a false mismatch, but keeps it if the replay alarm is already raised.
    pub(super) fn discard_if_text_sensitive(files: &SideFiles) {
        let agreed = files.load::<Agreed>(SmallFile::Digest);
        if agreed.is_some_and(|agreed| agreed.fingerprint.is_text_sensitive() && !agreed.replay_differs) {
            tracing::info!(
                "replay check skipped, because a type changed between string and bytes after the state digest \
                 was stored"
            );
            files.remove(SmallFile::Digest);
        }
    }

    /// Registers a hook that captures the state at the stored digest's index. `version` is the cluster's version.
    pub(super) fn prepare<M: StateMachine>(&self, version: u32, parts: &mut Hooks<M>) -> Replay {
        let (sender, replay) = oneshot::channel();
        let request = self.agreed.lock().map(|agreed| agreed.question);
        if let Some(DigestRequest { at, .. }) = request.filter(|request| request.version == version) {
            let hook = move |state: &M, applied: EntryId| {
                if applied.index == at
                    && let Some(mut sample) = sample::take(state, version)
                {
                    sample.begin_audit();
                    drop(sender.send((sample, version)));
                }
            };
            parts.initial_read = Some((at, Box::new(hook)));
        }
        replay
    }

    pub(super) fn contradicts(&self, replayed: Fingerprint) -> bool {
        self.agreed.lock().is_some_and(|stored| stored.fingerprint.differs_from(replayed))
    }

    /// Forgets a digest that proves nothing, and any alarm that rests on it.
    pub(super) async fn discard(&self) {
        *self.agreed.lock() = None;
        self.file.remove().await;
    }

    /// Compares `replayed` with the stored digest and updates the alarm. `None` means no digest could be computed.
    pub(super) async fn check(&self, replayed: Option<Fingerprint>) {
        let stored = *self.agreed.lock();
        if let Some((stored, replayed)) = stored.zip(replayed) {
            if stored.fingerprint.differs_only_in_byte_order(replayed) {
                tracing::warn!(
                    "the bytes within a byte string in the state are in a different order after the restart. \
                     {BYTE_ORDER_ADVICE}"
                );
            }
            self.replace(Agreed { replay_differs: stored.fingerprint.differs_from(replayed), ..stored })
                .await;
        }
        if let Some(problem) = self.problem() {
            tracing::error!("{problem}");
        }
        self.is_checked.send_replace(true);
    }

    pub(super) async fn wait_checked(&self) {
        drop(self.is_checked.subscribe().wait_for(|is_checked| *is_checked).await);
    }

    pub(super) fn has_passed(&self) -> bool {
        self.is_checked() && self.problem().is_none()
    }

    pub(super) fn is_checked(&self) -> bool {
        *self.is_checked.borrow()
    }

    pub(super) fn digest_index(&self) -> LogIndex {
        self.agreed.lock().map_or(LogIndex::ZERO, |agreed| agreed.question.at)
    }

    /// Stores an agreed digest. Clears an alarm only if `is_trusted`, meaning that an alarm-free majority agreed on it.
    pub(super) async fn record(&self, question: DigestRequest, fingerprint: Fingerprint, is_trusted: bool) {
        self.wait_checked().await;
        if (is_trusted || self.has_passed()) && question.at >= self.digest_index() {
            self.replace(Agreed { node: self.node, question, fingerprint, replay_differs: false }).await;
        }
    }

    async fn replace(&self, agreed: Agreed) {
        let before = self.agreed.lock().replace(agreed);
        if before != Some(agreed) {
            self.file.store(|| self.agreed.lock().unwrap_or(agreed)).await;
        }
    }

    pub(super) fn problem(&self) -> Option<String> {
        let agreed = self.agreed.lock().filter(|agreed| agreed.replay_differs)?;
        Some(format!(
            "replaying the log up to entry {} did not reproduce the state that the members had agreed on: \
             `apply`, the initial state or the digest has changed without a version check, or is not \
             deterministic. The replica serves no reads or commands. Roll back to the previous binary, or fix this binary. To accept the new state, remove \
             {} while the replica is stopped",
            agreed.question.at,
            self.file.path().display()
        ))
    }

    pub(super) async fn close(&self) {
        self.file.close().await;
    }
}
