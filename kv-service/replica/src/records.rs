//! A small metadata file in the data directory, such as the stored digest. Serializes writes from concurrent tasks, and
//! blocks further writes after shutdown.

use std::path::PathBuf;
use std::sync::Arc;

use kv_service_node::data_dir::{SideFiles, SmallFile};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

pub(super) struct RecordFile {
    files: SideFiles,
    name: SmallFile,
    /// Whether the replica still owns the directory. The lock is held during each write.
    is_open: Arc<Mutex<bool>>,
}

impl RecordFile {
    pub(super) fn new(files: SideFiles, name: SmallFile) -> Self {
        Self { files, name, is_open: Arc::new(Mutex::new(true)) }
    }

    pub(super) fn path(&self) -> PathBuf {
        self.files.path(self.name)
    }

    pub(super) fn load<T: DeserializeOwned>(&self) -> Option<T> {
        self.files.load(self.name)
    }

    /// Writes the value from `current_value`, which is called under the lock so that a stale value never overwrites a newer one.
    pub(super) async fn store<T: Serialize + Send + 'static>(&self, current_value: impl FnOnce() -> T) {
        let name = self.name;
        let prepare = || {
            let value = current_value();
            move |files: &SideFiles| files.store(name, &value)
        };
        self.write(prepare).await;
    }

    pub(super) async fn remove(&self) {
        let name = self.name;
        self.write(|| move |files: &SideFiles| files.remove(name)).await;
    }

    async fn write<W: FnOnce(&SideFiles) + Send + 'static>(&self, prepare: impl FnOnce() -> W) {
        let is_open = Arc::clone(&self.is_open).lock_owned().await;
        if !*is_open {
            return;
        }
        let files = self.files.clone();
        let write = prepare();
        // The task fails only if the runtime stops.
        _ = spawn_blocking(move || {
            write(&files);
            drop(is_open);
        })
        .await;
    }

    /// Waits for a running write, and prevents later ones.
    pub(super) async fn close(&self) {
        *self.is_open.lock().await = false;
    }
}
