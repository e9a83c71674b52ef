//! Keeps what the transport has learned about moved members and their copies across restarts.

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::data_folder::{SideFiles, SmallFile};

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
