//! Decides when a node that has started may serve reads from its own state.
//!
//! A restarted node begins at its last snapshot, and learns only from a leader how much of its log is committed. A client
//! that read from it before the restart could therefore see older data afterwards.
//!
//! Invariant (never back in time): local reads wait until the node has applied every entry that was committed when it
//! started. Those include all that it served before.

use std::time::Duration;

use raft_core::node::NodeHandle;
use raft_core::state_machine::StateMachine;
use tokio::time::sleep;

const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Waits until the node has applied every entry that is committed now. Returns `None` if the node stops first.
pub async fn catch_up<M: StateMachine>(node: &NodeHandle<M>) -> Option<()> {
    let mut observed = node.observe();
    loop {
        observed.wait_for(|now| now.leader.is_some()).await.ok()?;
        // The leader confirms its commit index with a quorum, and the node applies up to it. `[Ongaro §6.4]`
        if node.read_index().await.is_ok() {
            return Some(());
        }
        observed.has_changed().ok()?;
        sleep(RETRY_DELAY).await;
    }
}
