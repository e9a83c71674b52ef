//! The access file, which persists the latest applied users and roles across a restart.
//!
//! After a restart, a node serves its snapshot state until a leader tells it which later entries are committed. Without
//! the access file, it could accept a deleted user or run with authentication disabled during that window.

use raft_core::storage::{Recovered, VoteFloor};
use raft_core::types::LogIndex;

use crate::config::Config;
use crate::node::data_dir::{SideFiles, SmallFile};
use crate::store::{SavedAccess, SharedAccess};

pub(super) fn load(files: SideFiles, log: &Recovered, config: &Config) -> SharedAccess {
    let mut saved = files.load(SmallFile::Access).map(SavedAccess::into_parts);
    // In release 0.1.4, a restore left the old access file behind. That file's log index is beyond the end of the new
    // log, so it would take precedence over later changes to users and roles unless it is removed.
    if saved.take_if(|(index, _)| !may_have_applied(log, *index)).is_some() {
        tracing::warn!(
            "removing {}, which holds users and roles left over from an earlier Raft log: the cluster's users \
             and roles apply from now on",
            files.path(SmallFile::Access).display()
        );
        files.remove(SmallFile::Access);
    }
    SharedAccess::durable(saved, config.service.initial_root.is_some(), move |index, access| {
        files.store(SmallFile::Access, &SavedAccess::new(index, access))
    })
}

/// Whether this node could have applied entry `index`. A node applies only entries that are durable in its own log, so
/// the entry must either still be in the log or have been lost from it, as recorded by `log.floor`.
fn may_have_applied(log: &Recovered, index: LogIndex) -> bool {
    match log.floor {
        VoteFloor::LastEntry => index <= log.last.index,
        VoteFloor::Entry(lost) => index <= lost.index.max(log.last.index),
        VoteFloor::Unknown => true,
    }
}
