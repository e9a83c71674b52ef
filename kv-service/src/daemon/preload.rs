//! Loads the store from the newest snapshot in the background, while startup verifies the snapshot and the log.
//!
//! The loader only checks page checksums. The whole-file digest is checked by the startup verification.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use raft_core::fs::Fs;
use raft_core::types::EntryId;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::probes::ProbeResponder;
use crate::memory::Memory;
use crate::node::data_dir::{DataDirectory, Opened, SNAPSHOTS};
use crate::store::Preloaded;

/// How often to check whether the load is waiting for memory.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A running load of the newest snapshot.
pub(super) struct Preload {
    /// The last entry that the snapshot covers.
    last: EntryId,
    state: oneshot::Receiver<Option<Preloaded>>,
}

impl Preload {
    /// Starts the load, or returns `None` if there is no snapshot.
    ///
    /// A load can only be cancelled by exiting the process, so this also returns `None` for an embedded node. Such a
    /// node is recognised by having no memory limit.
    pub(super) fn start(directory: &DataDirectory<impl Fs>, memory: &Memory) -> Option<Self> {
        memory.limit()?;
        let dir = directory.path().join(SNAPSHOTS);
        let (last, mut reader) =
            raft_snapshot::preview_pages(&dir, directory.fs(), raft_snapshot::Options::default())?;
        let (done, state) = oneshot::channel();
        let activity = Arc::clone(memory.activity());
        let load = move || drop(done.send(Preloaded::read(&mut *reader, &activity)));
        thread::Builder::new().name("kv-load".into()).spawn(load).ok()?;
        Some(Self { last, state })
    }

    /// Returns the loaded state if it came from the snapshot that `opened` verified. If the state does not fit in
    /// memory, waits for a higher limit and reports the reason to probes and clients.
    pub(super) async fn finish(
        self,
        opened: &Opened<impl Fs>,
        memory: &Memory,
        probes: &mut ProbeResponder<'_>,
    ) -> Option<Preloaded> {
        let verified = opened.newest_snapshot.last;
        let total_bytes = opened.replay_bytes();
        let wait_reason = probes.wait_reason;
        let report_shortage = async {
            while !memory.activity().memory.is_waiting() {
                sleep(MEMORY_POLL_INTERVAL).await;
            }
            let loaded = memory.activity().memory.loaded_bytes();
            memory.estimate_need(loaded, total_bytes.saturating_sub(loaded));
            tracing::error!("{}", memory.shortage_message());
            wait_reason.send_replace(Some(memory.shortage_message()));
            probes.run().await
        };
        let state = tokio::select! {
            biased;
            state = self.state => state,
            never = report_shortage => match never {},
        };
        wait_reason.send_replace(None);
        state.ok()?.filter(|_| self.last == verified)
    }
}
