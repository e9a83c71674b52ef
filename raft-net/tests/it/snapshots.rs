use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use raft_core::snapshot::{ChunkSet, SnapshotOffer};
use raft_core::transport::{TransferId, Transport, TransportEvent};
use raft_net::Options;
use raft_net::codec::SnapshotMessage;
use raft_net::connector::MemoryListener;
use raft_net::handshake::Lane;

use crate::support::files::{CHUNK_BYTES, Fault, Received, Sink, Source, chunk, content, offer, source};
use crate::support::{Node, RawPeer, Traces, Wires, configuration, heartbeat, id, local, options};

async fn wait_for_offer(node: &mut Node, from: u64) -> (TransferId, SnapshotOffer) {
    node.event_where(|event| match event {
        TransportEvent::SnapshotOffered { from: found, transfer, offer } => {
            assert_eq!(found, id(from));
            Some((transfer, offer))
        }
        _ => None,
    })
    .await
}

/// Waits for the end of the transfer to `to`. Returns whether it was complete.
async fn wait_until_sent(node: &mut Node, to: u64) -> bool {
    node.event_where(|event| match event {
        TransportEvent::SnapshotSent { to: found, complete, .. } if found == id(to) => Some(complete),
        _ => None,
    })
    .await
}

/// Waits for the end of an accepted transfer. Returns whether it was complete.
async fn wait_until_received(node: &mut Node) -> bool {
    node.event_where(|event| match event {
        TransportEvent::SnapshotReceived { complete, .. } => Some(complete),
        _ => None,
    })
    .await
}

/// Transfers the snapshot of `source` from node 1 to `sink` on node 2. Returns whether the sender and the
/// receiver each report success, and the received file.
async fn transfer(source: Box<Source>, sink: Sink) -> (bool, bool, Arc<Mutex<Received>>) {
    let wires = Wires::default();
    let [mut one, mut two] = Node::start_cluster(&wires);
    let offer = source.offer.clone();
    let file = Arc::clone(&sink.received);
    one.transport.send_snapshot(id(2), offer.clone(), source);
    let (transfer, got) = wait_for_offer(&mut two, 1).await;
    assert_eq!(got, offer);
    two.transport.accept_snapshot(transfer, Box::new(sink));
    let outcome = (wait_until_sent(&mut one, 2).await, wait_until_received(&mut two).await, file);
    assert!(outcome.2.lock().unwrap().dropped, "the sink is dropped before the final event");
    one.send_until_received(2, &mut two, heartbeat(1)).await;
    outcome
}

#[tokio::test(start_paused = true)]
async fn snapshots_of_any_length_arrive_complete() {
    for length in [0, 1, CHUNK_BYTES as u64, 20 * CHUNK_BYTES as u64 + 7] {
        let offer = offer(length);
        let (sent, received, file) = transfer(source(&offer), Sink::new(&offer)).await;
        assert!(sent && received);
        let file = file.lock().unwrap();
        assert!(file.finished);
        assert_eq!(file.bytes, content(&offer));
    }
}

#[tokio::test(start_paused = true)]
async fn chunks_that_the_receiver_already_has_are_not_sent() {
    let offer = offer(9 * CHUNK_BYTES as u64 + 1);
    let mut sink = Sink::new(&offer);
    for number in [0, 3, 4, 9] {
        sink.have.insert(number);
    }
    let (sent, received, file) = transfer(source(&offer), sink).await;
    assert!(sent && received);
    let written: BTreeSet<_> = file.lock().unwrap().written.iter().copied().collect();
    assert_eq!(written, BTreeSet::from([1, 2, 5, 6, 7, 8]));
}

#[tokio::test(start_paused = true)]
async fn a_source_that_fails_ends_the_transfer_on_both_sides() {
    let traces = Traces::record();
    let offer = offer(9 * CHUNK_BYTES as u64);
    let broken = Box::new(Source { offer: offer.clone(), broken: Some(4) });
    let (sent, received, file) = transfer(broken, Sink::new(&offer)).await;
    assert!(!sent && !received);
    assert!(!file.lock().unwrap().finished);
    traces.assert_once(&["snapshot not sent", "chunk 4", "the file is damaged"]);
    traces.assert_once(&["snapshot not received"]);
}

#[tokio::test(start_paused = true)]
async fn a_sink_that_fails_ends_the_transfer_on_both_sides() {
    for fault in [Fault::Have, Fault::Write(0), Fault::Write(7), Fault::Finish] {
        let traces = Traces::record();
        let offer = offer(9 * CHUNK_BYTES as u64);
        let mut sink = Sink::new(&offer);
        sink.fault = Some(fault);
        let (sent, received, file) = transfer(source(&offer), sink).await;
        assert!(!sent && !received, "{fault:?}");
        assert!(!file.lock().unwrap().finished, "{fault:?}");
        traces.assert_once(&["snapshot not received", "disk full"]);
        traces.assert_once(&["snapshot not sent", "receiver aborted"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_sender_can_offer_a_rejected_snapshot_again() {
    let wires = Wires::default();
    let [mut one, mut two] = Node::start_cluster(&wires);
    let offer = offer(5000);
    for _ in 0..2 {
        one.transport.send_snapshot(id(2), offer.clone(), source(&offer));
        let (transfer, _) = wait_for_offer(&mut two, 1).await;
        two.transport.refuse_snapshot(transfer);
        assert!(!wait_until_sent(&mut one, 2).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_transfer_to_the_same_peer_and_one_to_an_unknown_node_fail_at_once() {
    let wires = Wires::default();
    let [mut one, mut two] = Node::start_cluster(&wires);
    let (first, second) = (offer(5000), offer(7000));
    one.transport.send_snapshot(id(2), first.clone(), source(&first));
    one.transport.send_snapshot(id(2), second.clone(), source(&second));
    assert!(!wait_until_sent(&mut one, 2).await, "the second one fails at once");
    one.transport.send_snapshot(id(9), second.clone(), source(&second));
    assert!(!wait_until_sent(&mut one, 9).await);
    let (transfer, got) = wait_for_offer(&mut two, 1).await;
    assert_eq!(got, first);
    two.transport.accept_snapshot(transfer, Box::new(Sink::new(&first)));
    assert!(wait_until_sent(&mut one, 2).await);
}

#[tokio::test(start_paused = true)]
async fn a_transfer_fails_on_both_sides_after_the_stall_timeout() {
    let wires = Wires::default();
    let [mut one, mut two] = Node::start_cluster(&wires);
    let offer = offer(100 * CHUNK_BYTES as u64);
    one.transport.send_snapshot(id(2), offer.clone(), source(&offer));
    let (transfer, _) = wait_for_offer(&mut two, 1).await;
    wires.freeze("n2:1");
    two.transport.accept_snapshot(transfer, Box::new(Sink::new(&offer)));
    assert!(!wait_until_sent(&mut one, 2).await);
    assert!(!wait_until_received(&mut two).await, "the receiver also gives up");
}

#[tokio::test(start_paused = true)]
async fn a_transfer_that_is_accepted_after_the_sender_has_left_gets_its_final_event() {
    let wires = Wires::default();
    let mut two = Node::start(&wires, local(2), options());
    let (mut raw, _) = RawPeer::handshake(&wires, "n2:1", &local(1).hello(Lane::Snapshot, Some(id(2)))).await;
    let offer = offer(5000);
    raw.send_snapshot_message(&SnapshotMessage::Offer(offer.clone())).await;
    let (transfer, _) = wait_for_offer(&mut two, 1).await;
    drop(raw);
    let sink = Sink::new(&offer);
    let file = Arc::clone(&sink.received);
    two.transport.accept_snapshot(transfer, Box::new(sink));
    assert!(!wait_until_received(&mut two).await);
    assert!(file.lock().unwrap().dropped);
}

#[tokio::test(start_paused = true)]
async fn a_transfer_that_is_accepted_while_its_connection_is_closed_gets_its_final_event() {
    let wires = Wires::default();
    let mut two = Node::start(&wires, local(2), options());
    two.transport.set_configuration(&configuration(&[local(1), local(2)]));
    let (mut raw, _) = RawPeer::handshake(&wires, "n2:1", &local(1).hello(Lane::Snapshot, Some(id(2)))).await;
    let offer = offer(5000);
    raw.send_snapshot_message(&SnapshotMessage::Offer(offer.clone())).await;
    let (transfer, _) = wait_for_offer(&mut two, 1).await;
    let sink = Sink::new(&offer);
    let file = Arc::clone(&sink.received);
    two.transport.accept_snapshot(transfer, Box::new(sink));
    two.transport.set_configuration(&configuration(&[local(2)]));
    assert!(!wait_until_received(&mut two).await);
    assert!(file.lock().unwrap().dropped);
    raw.closed().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_transfer_from_the_same_leader_replaces_the_older_one() {
    let wires = Wires::default();
    let mut two = Node::start(&wires, local(2), options());
    let offer = offer(3 * CHUNK_BYTES as u64);
    let hello = local(1).hello(Lane::Snapshot, Some(id(2)));
    let (mut older, _) = RawPeer::handshake(&wires, "n2:1", &hello).await;
    older.send_snapshot_message(&SnapshotMessage::Offer(offer.clone())).await;
    let (transfer, _) = wait_for_offer(&mut two, 1).await;
    two.transport.accept_snapshot(transfer, Box::new(Sink::new(&offer)));
    assert_matches!(older.snapshot_message().await, SnapshotMessage::Have { .. });
    let (mut newer, _) = RawPeer::handshake(&wires, "n2:1", &hello).await;
    older.closed().await;
    assert!(!wait_until_received(&mut two).await);
    newer.send_snapshot_message(&SnapshotMessage::Offer(offer.clone())).await;
    let (transfer, _) = wait_for_offer(&mut two, 1).await;
    two.transport.accept_snapshot(transfer, Box::new(Sink::new(&offer)));
    assert_matches!(newer.snapshot_message().await, SnapshotMessage::Have { .. });
}

#[tokio::test(start_paused = true)]
async fn a_transfer_to_a_removed_member_ends() {
    let wires = Wires::default();
    let [mut one, mut two] = Node::start_cluster(&wires);
    let offer = offer(5000);
    one.transport.send_snapshot(id(2), offer.clone(), source(&offer));
    wait_for_offer(&mut two, 1).await;
    one.transport.set_configuration(&configuration(&[local(1)]));
    assert!(!wait_until_sent(&mut one, 2).await);
}

#[tokio::test(start_paused = true)]
async fn the_sender_never_sends_more_chunks_than_it_has_credit_for() {
    let wires = Wires::default();
    let (mut one, mut listener, offer) = start_sender(&wires, 6);
    let mut raw = receive_offer(&mut listener, &offer).await;
    raw.send_snapshot_message(&SnapshotMessage::Have { chunks: ChunkSet::default(), credit: 2 }).await;
    let chunk = |number| SnapshotMessage::Chunk { number, bytes: chunk(&offer, number) };
    assert_eq!(raw.snapshot_message().await, chunk(0));
    assert_eq!(raw.snapshot_message().await, chunk(1));
    let more = tokio::time::timeout(options().stall_timeout / 2, raw.snapshot_message()).await;
    assert!(more.is_err(), "{more:?}");
    raw.send_snapshot_message(&SnapshotMessage::Credit { chunks: 3 }).await;
    for number in 2..5 {
        assert_eq!(raw.snapshot_message().await, chunk(number));
    }
    raw.send_snapshot_message(&SnapshotMessage::Credit { chunks: 1 }).await;
    assert_eq!(raw.snapshot_message().await, chunk(5));
    assert_eq!(raw.snapshot_message().await, SnapshotMessage::Done);
    raw.send_snapshot_message(&SnapshotMessage::Finished { complete: true }).await;
    assert!(wait_until_sent(&mut one, 2).await);
}

/// Accepts the next snapshot connection of node 1, and reads its offer.
async fn receive_offer(listener: &mut MemoryListener, offer: &SnapshotOffer) -> RawPeer {
    let mut raw = loop {
        let (mut raw, hello) = RawPeer::accept(listener).await;
        raw.welcome(local(2).hello(hello.body.lane, Some(id(1)))).await;
        if hello.body.lane == Lane::Snapshot {
            break raw;
        }
    };
    assert_eq!(raw.snapshot_message().await, SnapshotMessage::Offer(offer.clone()));
    raw
}

/// Accepts the next offer, and tells the sender that the chunks before `first` have already arrived. Reads
/// the chunk `first`, and returns the connection.
async fn receive_one_chunk(listener: &mut MemoryListener, offer: &SnapshotOffer, first: u64) -> RawPeer {
    let mut raw = receive_offer(listener, offer).await;
    let mut chunks = ChunkSet::default();
    for number in 0..first {
        chunks.insert(number);
    }
    raw.send_snapshot_message(&SnapshotMessage::Have { chunks, credit: 1 }).await;
    let bytes = chunk(offer, first);
    assert_eq!(raw.snapshot_message().await, SnapshotMessage::Chunk { number: first, bytes });
    raw
}

/// Starts node 1, which sends a snapshot with `chunks` chunks to the returned listener.
fn start_sender(wires: &Wires, chunks: u64) -> (Node, MemoryListener, SnapshotOffer) {
    let (listener, offer) = (wires.network.listen("n2:1"), offer(chunks * CHUNK_BYTES as u64));
    let mut one = Node::start(wires, local(1), options());
    one.transport.set_configuration(&configuration(&[local(1), local(2)]));
    one.transport.send_snapshot(id(2), offer.clone(), source(&offer));
    (one, listener, offer)
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_transfer_continues_with_the_same_file() {
    let wires = Wires::default();
    let (mut one, mut listener, offer) = start_sender(&wires, 3);
    for first in 0..2 {
        drop(receive_one_chunk(&mut listener, &offer, first).await);
        // The receiver restarts.
        drop(listener);
        tokio::time::sleep(options().stall_timeout * 2 / 3).await;
        listener = wires.network.listen("n2:1");
    }
    let mut raw = receive_one_chunk(&mut listener, &offer, 2).await;
    assert_eq!(raw.snapshot_message().await, SnapshotMessage::Done);
    raw.send_snapshot_message(&SnapshotMessage::Finished { complete: true }).await;
    assert!(wait_until_sent(&mut one, 2).await, "the node sees one successful transfer");
}

/// The receiver has no chunks at the start of the second connection, but then receives some. That connection
/// lasts longer than `stall_timeout`, the time limit for reconnecting. The sender must still reconnect.
#[tokio::test(start_paused = true)]
async fn a_transfer_continues_after_each_connection_that_delivered_chunks() {
    let wires = Wires::default();
    let (_one, mut listener, offer) = start_sender(&wires, 4);
    drop(receive_one_chunk(&mut listener, &offer, 0).await);
    let mut raw = receive_one_chunk(&mut listener, &offer, 0).await;
    for number in 1..3 {
        tokio::time::sleep(options().stall_timeout * 2 / 3).await;
        raw.send_snapshot_message(&SnapshotMessage::Credit { chunks: 1 }).await;
        let bytes = chunk(&offer, number);
        assert_eq!(raw.snapshot_message().await, SnapshotMessage::Chunk { number, bytes });
    }
    drop(raw);
    let resumed = receive_one_chunk(&mut listener, &offer, 2);
    tokio::time::timeout(options().stall_timeout, resumed).await.expect("the sender reconnects");
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_transfer_fails_if_the_receiver_does_not_return() {
    let wires = Wires::default();
    let (mut one, mut listener, offer) = start_sender(&wires, 3);
    drop(receive_one_chunk(&mut listener, &offer, 0).await);
    drop(listener);
    assert!(!wait_until_sent(&mut one, 2).await);
}

#[tokio::test(start_paused = true)]
async fn a_transfer_fails_if_the_receiver_keeps_losing_its_chunks() {
    let wires = Wires::default();
    let (mut one, mut listener, offer) = start_sender(&wires, 3);
    let mut attempts = 0;
    let lose_chunks = async {
        while attempts < 50 {
            drop(receive_one_chunk(&mut listener, &offer, 0).await);
            attempts += 1;
        }
    };
    tokio::select! {
        complete = wait_until_sent(&mut one, 2) => assert!(!complete),
        () = lose_chunks => panic!("the sender neither backs off nor gives up"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_receiver_that_is_not_ready_after_an_interruption_gets_the_offer_again() {
    let wires = Wires::default();
    let [mut one, mut two] = Node::start_cluster(&wires);
    let offer = offer(1000 * CHUNK_BYTES as u64);
    one.transport.send_snapshot(id(2), offer.clone(), source(&offer));
    let (transfer, _) = wait_for_offer(&mut two, 1).await;
    let sink = Sink::new(&offer);
    let file = Arc::clone(&sink.received);
    two.transport.accept_snapshot(transfer, Box::new(sink));
    while file.lock().unwrap().written.is_empty() {
        tokio::task::yield_now().await;
    }
    wires.cut("n2:1");
    assert!(!wait_until_received(&mut two).await);
    tokio::time::sleep(options().stall_timeout / 2).await;
    wires.repair("n2:1");
    let (transfer, _) = wait_for_offer(&mut two, 1).await;
    two.transport.refuse_snapshot(transfer);
    let (transfer, again) = wait_for_offer(&mut two, 1).await;
    assert_eq!(again, offer);
    two.transport.accept_snapshot(transfer, Box::new(Sink::new(&offer)));
    assert!(wait_until_sent(&mut one, 2).await && wait_until_received(&mut two).await);
}

#[tokio::test(start_paused = true)]
async fn a_corrupted_chunk_is_not_written() {
    let traces = Traces::record();
    let wires = Wires::default();
    let mut two = Node::start(&wires, local(2), options());
    let (mut raw, _) = RawPeer::handshake(&wires, "n2:1", &local(1).hello(Lane::Snapshot, Some(id(2)))).await;
    let offer = offer(5000);
    raw.send_snapshot_message(&SnapshotMessage::Offer(offer.clone())).await;
    let (transfer, _) = wait_for_offer(&mut two, 1).await;
    let sink = Sink::new(&offer);
    let file = Arc::clone(&sink.received);
    two.transport.accept_snapshot(transfer, Box::new(sink));
    assert_matches!(raw.snapshot_message().await, SnapshotMessage::Have { .. });
    let message = SnapshotMessage::Chunk { number: 3, bytes: chunk(&offer, 3) };
    raw.send_corrupt(|encoder, out| encoder.snapshot(&message, out)).await;
    assert!(!wait_until_received(&mut two).await);
    assert!(file.lock().unwrap().written.is_empty());
    traces.assert_once(&["snapshot not received", "snapshot chunk 3: crc is"]);
}

#[tokio::test(start_paused = true)]
async fn the_receiver_sends_keepalives_while_a_chunk_arrives_slowly() {
    let wires = Wires::default();
    let mut two = Node::start(&wires, local(2), options());
    let (mut raw, _) = RawPeer::handshake(&wires, "n2:1", &local(1).hello(Lane::Snapshot, Some(id(2)))).await;
    let offer = offer(10);
    raw.send_snapshot_message(&SnapshotMessage::Offer(offer.clone())).await;
    let (transfer, _) = wait_for_offer(&mut two, 1).await;
    two.transport.accept_snapshot(transfer, Box::new(Sink::new(&offer)));
    assert_matches!(raw.snapshot_message().await, SnapshotMessage::Have { .. });
    let message = SnapshotMessage::Chunk { number: 0, bytes: chunk(&offer, 0) };
    for byte in RawPeer::encoded(|encoder, out| encoder.snapshot(&message, out)) {
        raw.write(&[byte]).await;
        let keepalive = tokio::time::timeout(options().stall_timeout / 2, raw.snapshot_message()).await;
        assert_matches!(keepalive, Ok(SnapshotMessage::Working | SnapshotMessage::Credit { .. }));
    }
    raw.send_snapshot_message(&SnapshotMessage::Done).await;
    assert!(wait_until_received(&mut two).await);
}

/// This test runs in real time, because tokio's paused clock does not advance while a background thread
/// works.
#[tokio::test]
async fn a_transfer_survives_a_receivers_disk_that_is_busy_for_longer_than_the_stall_timeout() {
    let wires = Wires::default();
    let short_stall = Options { stall_timeout: Duration::from_secs(1), ..options() };
    let mut two = Node::start(&wires, local(2), short_stall);
    let (mut raw, _) = RawPeer::handshake(&wires, "n2:1", &local(1).hello(Lane::Snapshot, Some(id(2)))).await;
    let offer = offer(10);
    raw.send_snapshot_message(&SnapshotMessage::Offer(offer.clone())).await;
    let (transfer, _) = wait_for_offer(&mut two, 1).await;
    let (release, released) = mpsc::channel();
    let mut sink = Sink::new(&offer);
    sink.finishing = Box::new(move || released.recv().unwrap());
    two.transport.accept_snapshot(transfer, Box::new(sink));
    raw.send_snapshot_message(&SnapshotMessage::Chunk { number: 0, bytes: chunk(&offer, 0) }).await;
    raw.send_snapshot_message(&SnapshotMessage::Done).await;
    let mut keepalives = 0;
    loop {
        match raw.snapshot_message().await {
            SnapshotMessage::Working => keepalives += 1,
            SnapshotMessage::Finished { complete } => {
                assert!(complete);
                break;
            }
            _ => {}
        }
        // The receiver sends four `Working` keepalives per stall timeout. After six, the disk has been busy
        // for longer than the timeout.
        if keepalives == 6 {
            release.send(()).unwrap();
        }
    }
    assert!(wait_until_received(&mut two).await);
}

/// The store keeps a finished file until the node publishes it, so the node must learn that the file is complete.
#[tokio::test]
async fn a_snapshot_is_complete_even_if_the_sender_leaves_during_the_verification() {
    let wires = Wires::default();
    let stall_timeout = Duration::from_secs(1);
    let mut two = Node::start(&wires, local(2), Options { stall_timeout, ..options() });
    let (mut raw, _) = RawPeer::handshake(&wires, "n2:1", &local(1).hello(Lane::Snapshot, Some(id(2)))).await;
    let offer = offer(10);
    raw.send_snapshot_message(&SnapshotMessage::Offer(offer.clone())).await;
    let (transfer, _) = wait_for_offer(&mut two, 1).await;
    let (start, mut started) = tokio::sync::mpsc::unbounded_channel();
    let mut sink = Sink::new(&offer);
    sink.finishing = Box::new(move || {
        start.send(()).unwrap();
        std::thread::sleep(stall_timeout);
    });
    two.transport.accept_snapshot(transfer, Box::new(sink));
    raw.send_snapshot_message(&SnapshotMessage::Chunk { number: 0, bytes: chunk(&offer, 0) }).await;
    raw.send_snapshot_message(&SnapshotMessage::Done).await;
    started.recv().await;
    drop(raw);
    assert!(wait_until_received(&mut two).await);
}
