//! Checks the log while another thread loads and verifies the newest snapshot.
//!
//! The check needs the snapshot's last entry, which it takes from the file's name. It changes nothing, so if the snapshot
//! then proves corrupt, the log is simply checked again for an older one.

use raft_core::fs::Fs;
use raft_core::types::EntryId;
use raft_log::internal::Checked;
use raft_log::{LogOptions, OpenError};
use raft_snapshot::internal::{Verification, newest_entry};

use super::{DataDirectory, SNAPSHOTS};

/// What [`DataDirectory::open_for_start`] need not read again. The default is nothing.
pub struct HeadStart<F: Fs> {
    pub(super) verification: Option<Verification<F>>,
    pub(super) log: Option<EarlyCheck<F>>,
}

impl<F: Fs> Default for HeadStart<F> {
    fn default() -> Self {
        Self { verification: None, log: None }
    }
}

pub(super) struct EarlyCheck<F: Fs> {
    floor: EntryId,
    result: Result<Checked<F>, OpenError>,
}

impl<F: Fs> EarlyCheck<F> {
    /// Returns `None`, and unlocks the log, if the check assumed another snapshot. An I/O error counts for any snapshot,
    /// because a failed fsync must not be retried.
    pub(super) fn result_for(self, floor: EntryId) -> Option<Result<Checked<F>, OpenError>> {
        (self.floor == floor || matches!(self.result, Err(OpenError::Io(_)))).then_some(self.result)
    }
}

impl<F: Fs> DataDirectory<F> {
    /// Checks the log, and then waits for `verification`, which must be running in the background.
    pub async fn head_start(
        &self,
        options: &LogOptions,
        raft: &raft_core::Options,
        verification: impl Future<Output = Option<Verification<F>>>,
    ) -> HeadStart<F> {
        let options = *options;
        let raft = raft.clone();
        let check = move |directory: &Self| {
            let floor = newest_entry(&directory.path.join(SNAPSHOTS), &directory.fs)?;
            let result = directory.check_log(&directory.fit_to_disk(&options), floor, Some(&raft));
            Some(EarlyCheck { floor, result })
        };
        let log = self.run_blocking(check).await;
        HeadStart { verification: verification.await, log }
    }
}
