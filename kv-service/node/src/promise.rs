//! Keeps lease reads safe when a node restarts with a shorter election timeout.
//!
//! With lease reads, a follower promises not to vote for one election timeout after it hears from the leader. These
//! promises are not persisted, so a node also withholds its vote for one election timeout after a restart. That is too
//! short if the previous run had a longer timeout, so in that case startup first sleeps for the previous timeout.
//! `[Ongaro §6.4.1]`

use std::time::Duration;

use raft_core::Options;
use tokio::time::sleep;

use super::data_dir::{SideFiles, SmallFile};

/// Waits out the previous run's election timeout if necessary, and records the current one. Call it before the node
/// starts.
pub async fn wait_out_previous_lease(files: &SideFiles, options: &Options) {
    let previous: Option<Duration> = files.load(SmallFile::Promise);
    let current = options.lease.map(|_| options.election_timeout);
    if let Some(previous) = previous.filter(|previous| Some(*previous) > current) {
        tracing::info!(
            "waiting for {previous:?}, because a leader may still hold a lease granted before this node restarted"
        );
        sleep(previous).await;
    }
    if previous != current {
        files.update(SmallFile::Promise, current).await;
    }
}
