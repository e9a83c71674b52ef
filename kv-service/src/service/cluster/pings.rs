//! Pings the peers, to measure their round-trip times and to compare their clocks with this node's.
//!
//! A clock that is steadily wrong passes every local check, and a leader would write its times into the history.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kv_client::protocol::decode_head;
use raft_core::types::NodeId;
use raft_net::PeerStatistics;
use tokio::time::{Instant, sleep};

use crate::limits::PEER_PING_INTERVAL;
use crate::service::peers::{PeerRequest, decode_response};
use crate::service::{Service, ServiceResponse};

impl Service {
    /// Runs until the node stops. An election or a membership change starts a round at once, because this node may be
    /// about to timestamp writes.
    pub(crate) async fn ping_peers(&self) {
        let mut observed = self.observe();
        loop {
            let configuration = observed.borrow_and_update().configuration.clone();
            let members = configuration.iter().flat_map(|configuration| configuration.members());
            let members: Vec<_> = members.map(|member| member.id).collect();
            let round = async {
                self.ping_all(&members).await;
                sleep(PEER_PING_INTERVAL).await;
            };
            tokio::select! {
                biased;
                changed = observed.changed() => if changed.is_err() { return },
                () = round => {}
            }
        }
    }

    async fn ping_all(&self, members: &[NodeId]) {
        let peers = self.parts.forwarder.peers.all();
        let peers = peers.iter().filter(|(id, _)| members.contains(id));
        let mut pings: FuturesUnordered<_> =
            peers.map(|(id, statistics)| self.ping(*id, statistics)).collect();
        let mut leads = Vec::new();
        if members.contains(&self.parts.local.node_id) {
            leads.push(0..=0);
        }
        // A member that is down must not delay the verdict of the others.
        loop {
            if let Some(correction_ms) = self.parts.shared.clock.wall().record_members(&leads, members.len())
            {
                log_correction(correction_ms);
            }
            let Some(lead) = pings.next().await else { return };
            leads.extend(lead);
        }
    }

    /// Returns the bounds of how far the peer's clock is ahead of this node's, in milliseconds.
    async fn ping(&self, peer: NodeId, statistics: &PeerStatistics) -> Option<RangeInclusive<i64>> {
        let calls = &self.parts.forwarder.calls;
        let call =
            || calls.call(peer, None, PeerRequest::Ping.encode(Bytes::new()), sleep(PEER_PING_INTERVAL));
        // Do not time the first ping, which may have to open the stream.
        call().await.ok()?;
        let began = Instant::now();
        let response = call().await.ok()?;
        let own_ms = self.parts.shared.clock.wall().own_ms();
        let round_trip = began.elapsed();
        statistics.round_trips.record(round_trip);
        let peer_ms: u64 = decode_head(&decode_response(response.message)?.data).ok()?;
        let lead = peer_ms.checked_signed_diff(own_ms)?;
        Some(lead..=lead.saturating_add_unsigned(round_trip.as_millis() as u64))
    }

    pub(in crate::service) fn ping_response(&self) -> ServiceResponse {
        self.response_with(&self.parts.shared.clock.wall().own_ms())
    }
}

fn log_correction(correction_ms: i64) {
    if correction_ms == 0 {
        tracing::info!("this machine's clock agrees with most members again");
        return;
    }
    let seconds = Duration::from_millis(correction_ms.unsigned_abs()).as_secs_f64().round();
    let direction = if correction_ms > 0 { "behind" } else { "ahead of" };
    tracing::warn!(
        "this machine's clock is {seconds} s {direction} most members, so timestamps follow their clocks: \
         synchronise the clocks of all members"
    );
}
