//! Keeps the newest users and roles across a restart.
//!
//! A restarted node has the state of its snapshot until a leader tells it which later entries are committed. Without
//! this file, it would serve a deleted user meanwhile, or serve without authentication.

use raft_core::storage::{Recovered, VoteFloor};
use raft_core::types::LogIndex;

use crate::node::data_dir::{SideFiles, SmallFile};
use crate::store::{Access, SharedAccess};

pub(super) fn load(files: SideFiles, log: &Recovered) -> SharedAccess {
    let mut saved: Option<(LogIndex, Access)> = files.load(SmallFile::Access);
    // Release 0.1.4 leaves the file of an earlier log behind in a restore. It would outrank all later entries.
    if saved.take_if(|(index, _)| !may_have_applied(log, *index)).is_some() {
        tracing::warn!(
            "removing {}, which is left over from an earlier log: the cluster's users and roles apply from now on",
            files.path(SmallFile::Access).display()
        );
        files.remove(SmallFile::Access);
    }
    SharedAccess::durable(saved, move |index, access| files.store(SmallFile::Access, &(index, access)))
}

/// A node applies only entries that are durable in its own log.
fn may_have_applied(log: &Recovered, index: LogIndex) -> bool {
    match log.floor {
        VoteFloor::LastEntry => index <= log.last.index,
        VoteFloor::Entry(lost) => index <= lost.index.max(log.last.index),
        VoteFloor::Unknown => true,
    }
}
