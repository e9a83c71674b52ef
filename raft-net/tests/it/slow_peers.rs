//! Tests peers that are slow or briefly unreachable, but alive.

use std::assert_matches;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use raft_core::transport::TransportEvent;
use raft_net::ExtraOptions;
use raft_net::connector::{BoxStream, Connector};
use tokio::time::{Instant, sleep};

use crate::addresses::start_member_with;
use crate::support::{Node, Wires, heartbeat, local, options};

/// Keeps both ends of each new connection waiting, as a TLS handshake does on a starved CPU.
struct SlowHandshakes(Wires);

#[async_trait]
impl Connector for SlowHandshakes {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let stream = self.0.connect(address).await?;
        sleep(3 * options().handshake_timeout).await;
        Ok(stream)
    }
}

#[tokio::test(start_paused = true)]
async fn peers_connect_although_every_handshake_exceeds_the_timeout() {
    let wires = Wires::default();
    let slow = Arc::new(SlowHandshakes(wires.clone()));
    let mut one = start_member_with(&wires, local(1), ExtraOptions::default(), slow);
    let mut two = Node::start(&wires, local(2), options());
    one.send_until_received(2, &mut two, heartbeat(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_whose_proxy_restarts_is_not_gone_and_is_reconnected_promptly() {
    let wires = Wires::default();
    let [mut one, mut two] = Node::start_cluster(&wires);
    for outage_ms in [300, 500, 800] {
        sleep(Duration::from_secs(1)).await;
        wires.cut("n2:1");
        sleep(Duration::from_millis(outage_ms)).await;
        wires.repair("n2:1");
        sleep(options().backoff.shortest).await;
        while let Ok(event) = one.events.try_recv() {
            assert_matches!(event, TransportEvent::Unreachable { .. });
        }
        one.send(2, heartbeat(1));
        assert_eq!(two.message().await, (1, heartbeat(1)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusing_peer_is_gone_as_soon_as_its_own_connection_closes() {
    let wires = Wires::default();
    let [mut one, two] = Node::start_cluster(&wires);
    sleep(Duration::from_secs(1)).await;
    wires.cut("n2:1");
    sleep(Duration::from_millis(10)).await;
    drop(two);
    let closed_at = Instant::now();
    one.wait_for_gone(2).await;
    assert_eq!(closed_at.elapsed(), Duration::ZERO);
}
