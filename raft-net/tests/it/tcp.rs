//! Tests over loopback TCP, in real time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raft_core::transport::{SendError, Transport};
use raft_net::connector::{TcpConnector, TcpListener};
use raft_net::internal::split_host_port;
use raft_net::{BackoffBounds, LaneBounds, Local, NetTransport, Options};
use tokio::sync::mpsc;

use crate::support::{Node, RawPeer, append, configuration, heartbeat, id, local, options};

/// Listens on `address`. Port 0 selects a free port.
async fn listen(address: &str) -> (TcpListener, String) {
    let listener = TcpListener::bind(address).await.unwrap();
    let address: SocketAddr = listener.local_addr().unwrap();
    (listener, format!("localhost:{}", address.port()))
}

fn start(local: Local, listener: TcpListener, options: Options) -> Node {
    let (sender, events) = mpsc::channel(1024);
    let transport = NetTransport::start(local, options, Arc::new(TcpConnector), Box::new(listener), sender);
    Node { transport, events }
}

#[tokio::test]
async fn three_nodes_exchange_messages_and_reconnect_to_a_restarted_one() {
    let mut listeners = Vec::new();
    let mut locals = Vec::new();
    // A bound socket reserves the port while its node is stopped.
    let reserved = [(); 3].map(|()| tokio::net::TcpSocket::new_v4().unwrap());
    for (bits, socket) in (1..=3).zip(&reserved) {
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let (listener, peer_address) = listen(&socket.local_addr().unwrap().to_string()).await;
        listeners.push(listener);
        locals.push(Local { peer_address, ..local(bits) });
    }
    let configuration = configuration(&locals);
    let mut nodes: Vec<_> = locals
        .iter()
        .cloned()
        .zip(listeners)
        .map(|(local, listener)| {
            let mut node = start(local, listener, options());
            node.transport.set_configuration(&configuration);
            node
        })
        .collect();
    let payload = vec![3; 700_000];
    for (node, from) in nodes.iter_mut().zip(1..) {
        for to in (1..=3).filter(|&to| to != from) {
            node.send(to, append(from, &payload));
            node.send(to, heartbeat(from));
        }
    }
    for node in &mut nodes {
        for _ in 0..4 {
            let (from, message) = node.message().await;
            let expected = [append(from, &payload), heartbeat(from)];
            assert!(expected.contains(&message), "from {from}");
        }
    }

    let mut three = nodes.pop().unwrap();
    let [mut one, mut two] = <[_; 2]>::try_from(nodes).map_err(|_| "two nodes are left").unwrap();
    drop(three);
    one.wait_for_unreachable(3).await;
    let (listener, _) = listen(&locals[2].peer_address).await;
    three = start(locals[2].clone(), listener, options());
    three.transport.set_configuration(&configuration);
    one.send_until_received(3, &mut three, heartbeat(7)).await;
    three.send_until_received(2, &mut two, heartbeat(8)).await;
}

/// The transport reports that a peer's process has ended when the connection is closed and the address
/// refuses a new one. Followers use this report to replace their leader without waiting for a timeout.
#[tokio::test]
async fn a_peer_whose_process_ends_is_reported_gone() {
    let ((first, first_address), (second, second_address)) =
        (listen("127.0.0.1:0").await, listen("127.0.0.1:0").await);
    let locals = [
        Local { peer_address: first_address, ..local(1) },
        Local { peer_address: second_address, ..local(2) },
    ];
    // The transport reconnects quickly only if the last connection lasted for at least `shortest`. Make
    // `shortest` tiny, so that every connection qualifies.
    let backoff = BackoffBounds { shortest: Duration::from_nanos(2), longest: Duration::from_millis(50) };
    let options = Options { backoff, ..options() };
    let mut one = start(locals[0].clone(), first, options.clone());
    let mut two = start(locals[1].clone(), second, options);
    for node in [&mut one, &mut two] {
        node.transport.set_configuration(&configuration(&locals));
    }
    one.send_until_received(2, &mut two, heartbeat(1)).await;
    drop(two);
    one.wait_for_gone(2).await;
}

#[tokio::test]
async fn a_peer_that_accepts_connections_and_then_hangs_is_reported() {
    let (mut listener, peer_address) = listen("127.0.0.1:0").await;
    let hung = Local { peer_address, ..local(2) };
    let (local_listener, _) = listen("127.0.0.1:0").await;
    let append_bounds = LaneBounds { messages: 64, bytes: 1 << 20 };
    let short_stall =
        Options { append: append_bounds, stall_timeout: Duration::from_millis(300), ..options() };
    let mut one = start(local(1), local_listener, short_stall);
    one.transport.set_configuration(&configuration(&[local(1), hung.clone()]));
    let mut connections = Vec::new();
    for _lane in 0..2 {
        let (mut raw, hello) = RawPeer::accept(&mut listener).await;
        raw.welcome(hung.hello(hello.body.lane, Some(id(1)))).await;
        connections.push(raw);
    }
    let payload = vec![0; 60_000];
    let statistics = one.transport.statistics();
    while one.transport.send(id(2), append(0, &payload)).is_ok() || statistics.messages_sent.get() == 0 {
        tokio::task::yield_now().await;
    }
    assert_eq!(one.transport.send(id(2), append(0, &payload)), Err(SendError::Unavailable { to: id(2) }));
    one.wait_for_unreachable(2).await;
    assert!(statistics.messages_dropped.get() > 0);
}

#[tokio::test]
async fn a_port_in_use_is_an_error() {
    let (_listener, address) = listen("127.0.0.1:0").await;
    let port = split_host_port(&address).unwrap().1;
    let error = TcpListener::bind(&format!("127.0.0.1:{port}")).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse);
}
