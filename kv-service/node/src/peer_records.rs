//! Persists two kinds of transport state: the addresses of members that have moved, and the records that detect clones.
//! A clone is a node started from a copy of a member's data directory, and must still be rejected after this node
//! restarts.

use std::time::Duration;

use raft_net::Lineage;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::data_dir::{SideFiles, SmallFile};

/// Limits how long a hung disk can delay shutdown.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Loads `file` into a watch channel, and writes every update back until the transport drops the sender.
pub(super) fn load_and_persist<T>(files: SideFiles, file: SmallFile) -> watch::Sender<T>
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

/// Records a clean shutdown. The node may then restart at any address, even one where a clone was detected.
pub async fn record_clean_stop(files: &SideFiles) {
    let files = files.clone();
    let record = spawn_blocking(move || {
        let mut lineage: Lineage = files.load(SmallFile::Lineage).unwrap_or_default();
        lineage.record_stop();
        files.store(SmallFile::Lineage, &lineage);
    });
    _ = timeout(RECORD_TIMEOUT, record).await;
}
