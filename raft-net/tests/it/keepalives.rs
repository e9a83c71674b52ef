//! Tests keepalives through a buffering proxy. Writes to the proxy succeed, so only the peer can confirm delivery.

use std::assert_matches;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use raft_core::transport::{Transport, TransportEvent};
use raft_net::connector::{BoxStream, Connector};
use raft_net::{ConnectionError, NetTransport, greet};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, duplex, split};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::support::{Node, WAIT_TIMEOUT, Wires, append, configuration, heartbeat, local, options};

const SECOND: Duration = Duration::from_secs(1);

/// Passes 100 kB/s to the receiver.
#[derive(Clone, Default)]
struct Proxy {
    wires: Wires,
    /// Whether a large write blocks its direction of the connection.
    has_wrong_mtu: Arc<AtomicBool>,
    refuses: Arc<AtomicBool>,
}

#[async_trait]
impl Connector for Proxy {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        if self.refuses.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let (mut from_receiver, mut to_receiver) = split(self.wires.connect(address).await?);
        let (near, middle) = duplex(16 << 20);
        let (mut from_caller, mut to_caller) = split(middle);
        tokio::spawn(async move { copy(&mut from_receiver, &mut to_caller).await });
        let has_wrong_mtu = Arc::clone(&self.has_wrong_mtu);
        tokio::spawn(async move {
            let mut part = vec![0; 2000];
            while let Ok(count @ 1..) = from_caller.read(&mut part).await {
                let is_dropped = count > 1400 && has_wrong_mtu.load(Ordering::Relaxed);
                if is_dropped || to_receiver.write_all(&part[..count]).await.is_err() {
                    break;
                }
                sleep(SECOND / 50).await;
            }
        });
        Ok(Box::new(near))
    }
}

/// Node 1 reaches node 2 through the proxy. Node 2 stops reading after one unread event.
async fn start() -> (Proxy, Node, Node) {
    let proxy = Proxy::default();
    let two = Node::start_with_events(&proxy.wires, local(2), options(), 1);
    let (sender, events) = mpsc::channel(1024);
    let listener = Box::new(proxy.wires.network.listen("n1:1"));
    let mut transport = NetTransport::start(local(1), options(), Arc::new(proxy.clone()), listener, sender);
    transport.set_configuration(&configuration(&[local(1), local(2)]));
    sleep(SECOND * 3 / 2).await;
    (proxy, Node { transport, events }, two)
}

#[tokio::test(start_paused = true)]
async fn blackholed_idle_connections_are_replaced_without_reporting_the_peer_gone() {
    let (proxy, mut one, mut two) = start().await;
    proxy.wires.freeze("n2:1");
    sleep(SECOND).await;
    proxy.wires.repair("n2:1");
    sleep(7 * SECOND).await;
    for message in [heartbeat(1), append(1, b"entry")] {
        one.send(2, message.clone());
        assert_eq!(two.message().await, (1, message));
    }
    while let Ok(event) = one.events.try_recv() {
        assert_matches!(event, TransportEvent::Unreachable { .. });
    }
}

#[tokio::test(start_paused = true)]
async fn an_mtu_black_hole_and_each_failed_reconnect_are_reported() {
    let (proxy, mut one, mut two) = start().await;
    proxy.has_wrong_mtu.store(true, Ordering::Relaxed);
    proxy.refuses.store(true, Ordering::Relaxed);
    let began = Instant::now();
    one.send(2, append(1, &[0; 5000]));
    one.wait_for_unreachable(2).await;
    assert!((7 * SECOND..9 * SECOND).contains(&began.elapsed()), "{:?}", began.elapsed());
    for _ in 0..5 {
        one.wait_for_unreachable(2).await;
    }
    one.send(2, heartbeat(1));
    assert_eq!(two.message().await, (1, heartbeat(1)));
}

#[tokio::test(start_paused = true)]
async fn idle_time_a_slow_link_and_a_busy_receiver_cause_no_reconnect() {
    let (_proxy, mut one, mut two) = start().await;
    sleep(WAIT_TIMEOUT).await;
    let message = |number| append(number, &vec![0; 1_040_000]);
    (0..4).for_each(|number| one.send(2, message(number)));
    sleep(WAIT_TIMEOUT).await;
    for number in 0..4 {
        assert!(two.message().await == (1, message(number)));
    }
    assert_eq!(one.transport.statistics().connects.get(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_blackholed_greeting_times_out() {
    let wires = Wires::default();
    let _two = Node::start(&wires, local(2), options());
    let mut greeting = greet(&wires, "n2:1", &local(1), SECOND).await.unwrap();
    sleep(WAIT_TIMEOUT).await;
    assert!(timeout(WAIT_TIMEOUT, greeting.ended()).await.is_err());
    wires.freeze("n2:1");
    let error = timeout(9 * SECOND, greeting.ended()).await.unwrap();
    assert_matches!(error, ConnectionError::Stalled(_));
}
