//! Keeps what the transport has learned about moved members and their copies across restarts.

use raft_net::Places;
use tokio::sync::watch;

use super::data_folder::{SideFiles, SmallFile};

/// Returns the channel for the transport, and a task that stores its changes until the transport ends.
pub(super) fn keep(files: SideFiles) -> (watch::Sender<Places>, impl Future<Output = ()>) {
    let (sender, mut receiver) =
        watch::channel(files.load::<Places>(SmallFile::Addresses).unwrap_or_default());
    let storing = async move {
        while receiver.changed().await.is_ok() {
            let places = receiver.borrow_and_update().clone();
            files.update(SmallFile::Addresses, (places != Places::default()).then_some(places)).await;
        }
    };
    (sender, storing)
}
