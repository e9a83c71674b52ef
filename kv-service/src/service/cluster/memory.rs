//! Cluster-wide memory control. The leader polls the members' memory reports, caps the store at what a quorum can hold,
//! and transfers leadership if it runs short of memory itself.

use std::time::Duration;

use kv_client::protocol::decode_head;
use tokio::time::{Instant, sleep};

use crate::memory::Reports;
use crate::node::poller::Poller;
use crate::service::Service;
use crate::service::peers::{PeerRequest, decode_response};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An upper bound on the store's growth rate.
const MAX_BYTES_PER_MICROSECOND: u64 = 500;

/// The delay before retrying a leadership transfer.
const TRANSFER_BACKOFF: Duration = Duration::from_secs(5);

impl Service {
    pub(crate) async fn run_memory_control(&self) -> ! {
        tokio::select! {
            biased;
            never = self.parts.memory.reclaim(&self.parts.node) => never,
            never = self.poll_members() => never,
        }
    }

    async fn poll_members(&self) -> ! {
        let (memory, id) = (&self.parts.memory, self.parts.local.node_id);
        if memory.limit().is_none() {
            std::future::pending::<!>().await;
        }
        let mut reports = Reports::default();
        let mut next_transfer_at = Instant::now();
        let mut was_refusing = false;
        let mut poller = Poller::new(&self.parts.node);
        loop {
            if memory.activity().memory.is_waiting() {
                self.estimate_need().await;
            }
            if self.is_follower() {
                memory.set_cluster_ceiling(u64::MAX, false);
                poller.wait(MIN_POLL_INTERVAL, false).await;
                continue;
            }
            self.update_reports(&mut reports).await;
            let members = self.observed.borrow().configuration.clone();
            let store = memory.activity().memory.footprint();
            if let Some(members) = members {
                let is_due = memory.is_under_pressure() && Instant::now() >= next_transfer_at;
                if let Some(successor) = reports.successor(&members, memory.report(id)).filter(|_| is_due) {
                    tracing::warn!(to = %successor, "transferring leadership, because this node is short of memory");
                    if let Err(error) = self.parts.node.transfer_leadership(Some(successor)).await {
                        tracing::debug!(%error, "cannot transfer leadership yet; retrying");
                        next_transfer_at = Instant::now() + TRANSFER_BACKOFF;
                    }
                }
                memory.set_cluster_ceiling(reports.ceiling(&members, store.live), !self.is_follower());
            }
            if was_refusing != memory.refuses_writes() {
                was_refusing = !was_refusing;
                match self.memory_full_message() {
                    Some(text) => tracing::warn!("{text}"),
                    None => tracing::info!("this node no longer refuses writes for lack of memory"),
                }
            }
            let headroom = memory.ceiling().saturating_sub(store.size());
            sleep(
                Duration::from_micros(headroom / MAX_BYTES_PER_MICROSECOND)
                    .clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL),
            )
            .await;
        }
    }

    async fn update_reports(&self, reports: &mut Reports) {
        let responses = self.call_members(&PeerRequest::Memory).await.into_iter();
        let others = responses.filter_map(|response| decode_head(&decode_response(response)?.data).ok());
        reports.update(others.chain([self.parts.memory.report(self.parts.local.node_id)]));
    }

    /// Whether this node, as the leader, would hold back writes or hand leadership to a member with more memory.
    /// Pressure alone proves neither, because it is normal on a node whose history fills its memory.
    pub(in crate::service) async fn lacks_memory_to_lead(&self) -> bool {
        let memory = &self.parts.memory;
        if memory.is_too_small() || memory.is_at_ceiling() {
            return true;
        }
        if !memory.is_under_pressure() {
            return false;
        }
        let mut reports = Reports::default();
        self.update_reports(&mut reports).await;
        let local = memory.report(self.parts.local.node_id);
        let members = self.observed.borrow().configuration.clone();
        members.is_some_and(|members| reports.successor(&members, local).is_some())
    }

    /// Estimates the memory needed to finish loading the snapshot and applying the log.
    async fn estimate_need(&self) {
        let memory = &self.parts.memory;
        let Some(status) = self.parts.node.status().await else { return };
        let snapshot = status.raft.snapshot.index;
        let last = status.raft.last.index.0;
        let entries = last.saturating_sub(snapshot.0).max(self.parts.log.entries.get());
        let log_bytes = self.parts.log.bytes_recovered.get() + self.parts.log.bytes_written.get();
        let unapplied = last.saturating_sub(status.applied.index.max(snapshot).0);
        let unapplied_bytes = unapplied * (log_bytes / entries.max(1));
        let snapshot_bytes = status.uncompressed_snapshot_bytes;
        if status.applied.index < snapshot {
            let loaded = memory.activity().memory.loaded_bytes();
            memory.estimate_need(loaded, snapshot_bytes.saturating_sub(loaded) + unapplied_bytes);
        } else {
            let applied_bytes = status.next_snapshot_bytes.saturating_sub(status.snapshot_bytes);
            memory.estimate_need(snapshot_bytes + applied_bytes, unapplied_bytes);
        }
    }

    pub(in crate::service) fn memory_full_message(&self) -> Option<String> {
        let memory = &self.parts.memory;
        if !memory.refuses_writes() {
            return None;
        }
        let mut text = "the keys fill the memory on this leader or on a majority of members, so the cluster refuses writes \
             that make the store larger: delete keys, or give the members more memory"
            .to_owned();
        let consumers = memory.other_consumers().join(" and ");
        if !consumers.is_empty() {
            text += &format!(". On this leader, {consumers} leave less memory for keys: reduce those first");
        }
        Some(text)
    }

    /// The error message to return if the store does not fit in this node's memory.
    pub(crate) fn memory_shortage(&self) -> Option<String> {
        self.parts.memory.is_too_small().then(|| self.parts.memory.shortage_message())
    }
}
