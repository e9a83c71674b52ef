//! Loads the store from the newest snapshot in the background. The same pass verifies the file, so a start reads it once.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use raft_core::fs::Fs;
use raft_core::types::EntryId;
use raft_snapshot::internal::Verification;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::memory::{Memory, Prefaulting};
use crate::node::bootstrap::WaitReasonSender;
use crate::node::data_dir::{DataDirectory, Opened, SNAPSHOTS};
use crate::store::Preloaded;

/// How often to check whether the load is waiting for memory.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The load of the newest snapshot.
pub(super) enum Preload<F: Fs> {
    /// No load was started, or it has failed.
    Nothing,
    Running(oneshot::Receiver<Option<(Preloaded, Verification<F>)>>),
    /// The state, and the last entry of its snapshot.
    Loaded(Preloaded, EntryId),
}

impl<F: Fs> Preload<F> {
    /// Starts the load.
    ///
    /// A load can only be cancelled by exiting the process, so this does nothing for an embedded node. Such a node is
    /// recognised by having no memory limit.
    pub(super) fn start(directory: &DataDirectory<F>, memory: &Arc<Memory>) -> Self {
        if memory.limit().is_none() {
            return Self::Nothing;
        }
        let dir = directory.path().join(SNAPSHOTS);
        let fs = directory.fs().clone();
        let memory = Arc::clone(memory);
        let (done, result) = oneshot::channel();
        let load = move || {
            let options = raft_snapshot::Options::default();
            let loaded = raft_snapshot::internal::load_newest(&dir, &fs, options, |body| {
                Preloaded::read(&mut Prefaulting::new(body, &memory), memory.activity())
            });
            drop(done.send(loaded));
        };
        // If the thread cannot start, the dropped sender reports a failed load.
        drop(thread::Builder::new().name("kv-load".into()).spawn(load));
        Self::Running(result)
    }

    /// Waits until the load has verified the snapshot. Returns `None` early if the load has to wait for memory, so that
    /// startup can open the log and tell the operator how much memory is needed.
    pub(super) async fn verification(&mut self, memory: &Memory) -> Option<Verification<F>> {
        tokio::select! {
            biased;
            verification = self.wait() => verification,
            () = wait_for_shortage(memory) => None,
        }
    }

    /// Returns the state of the snapshot that `opened` has selected. If the state does not fit in memory, waits for a
    /// higher limit and reports the reason to probes and clients.
    pub(super) async fn finish(
        mut self,
        directory: &DataDirectory<F>,
        opened: &Opened<F>,
        memory: &Arc<Memory>,
        wait_reason: &WaitReasonSender,
    ) -> Option<Preloaded> {
        let selected = opened.newest_snapshot.last;
        let load = async {
            self.wait().await;
            if let Some(state) = self.into_state(selected) {
                return Some(state);
            }
            // The newest snapshot was corrupt, or a recovery has replaced it.
            let mut second = (selected != EntryId::ZERO).then(|| Self::start(directory, memory))?;
            second.wait().await;
            second.into_state(selected)
        };
        let total_bytes = opened.replay_bytes();
        let report_shortage = async {
            wait_for_shortage(memory).await;
            let loaded = memory.activity().memory.loaded_bytes();
            memory.estimate_need(loaded, total_bytes.saturating_sub(loaded));
            tracing::error!("{}", memory.shortage_message());
            wait_reason.send_replace(Some(memory.shortage_message()));
            std::future::pending().await
        };
        let state = tokio::select! {
            biased;
            state = load => state,
            never = report_shortage => never,
        };
        wait_reason.send_replace(None);
        state
    }

    /// Waits for a running load. Cancel-safe.
    async fn wait(&mut self) -> Option<Verification<F>> {
        let Self::Running(result) = self else { return None };
        let Ok(Some((state, verification))) = result.await else {
            *self = Self::Nothing;
            return None;
        };
        *self = Self::Loaded(state, verification.last());
        Some(verification)
    }

    fn into_state(self, snapshot: EntryId) -> Option<Preloaded> {
        match self {
            Self::Loaded(state, last) if last == snapshot => Some(state),
            _ => None,
        }
    }
}

async fn wait_for_shortage(memory: &Memory) {
    while !memory.activity().memory.is_waiting() {
        sleep(MEMORY_POLL_INTERVAL).await;
    }
}
