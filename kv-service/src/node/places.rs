//! Persists what the transport knows about members that changed address, and about clones (nodes started from a copy of
//! a member's data directory), so that a detected clone is still rejected after a restart.

use std::time::Duration;

use raft_net::Lineage;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::data_dir::{SideFiles, SmallFile};

/// A hanging disk must not delay a shutdown for longer.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a channel with the contents of the file, and stores its changes until the transport ends.
pub(super) fn keep<T>(files: SideFiles, file: SmallFile) -> watch::Sender<T>
where
    T: Clone + Default + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    let (sender, mut receiver) = watch::channel(files.load::<T>(file).unwrap_or_default());
    tokio::spawn(async move {
        while receiver.changed().await.is_ok() {
            let value = receiver.borrow_and_update().clone();
            files.update(file, (value != T::default()).then_some(value)).await;
        }
    });
    sender
}

/// Records a clean shutdown, after which this directory may move even to an address where a clone was detected.
pub(crate) async fn record_clean_stop(files: &SideFiles) {
    let files = files.clone();
    let record = spawn_blocking(move || {
        let mut lineage: Lineage = files.load(SmallFile::Lineage).unwrap_or_default();
        lineage.record_stop();
        files.store(SmallFile::Lineage, &lineage);
    });
    _ = timeout(RECORD_TIMEOUT, record).await;
}
