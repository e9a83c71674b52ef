mod checksums;
mod slow_links;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::node::Submitted;
use raft_core::transport::Transport;
use raft_core::types::NodeId;
use raft_net::connector::MemoryNetwork;
use raft_net::{ExtraOptions, Local, NetTransport, Options};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::*;

fn local(id: u64) -> Local {
    let (name, node_id) = (format!("n{id}"), NodeId::new(id).unwrap());
    Local {
        node_id,
        peer_address: name.clone(),
        client_address: String::new(),
        name,
        cluster_id: Some(ClusterId(1)),
        join: Vec::new(),
    }
}

fn message(text: &'static str) -> Message {
    Message { head: text.into(), tail: text.repeat(100_000).into() }
}

/// Echoes each request, except that it stores the responder of a "hold" request for the test to use.
#[derive(Default)]
struct Echo(Mutex<Vec<Responder>>);

impl Handler for Echo {
    fn call(self: &Arc<Self>, _: Origin, request: Message, responder: Responder) -> Submitted {
        match &request.head[..] {
            b"hold" => self.0.lock().push(responder),
            _ => responder.send(Verdict::Done { committed: None }, request),
        }
        Submitted::done()
    }
}

const N2: NodeId = NodeId::new(2).unwrap();
/// A member whose configured address is that of node 2.
const MOVED: NodeId = NodeId::new(3).unwrap();

/// Starts the transport of a node. Returns it with the streams that it accepts.
fn start(network: &MemoryNetwork, id: u64) -> (NetTransport, mpsc::Receiver<raft_net::PeerStream>) {
    let ((sender, streams), mut extra) = (mpsc::channel(4), ExtraOptions::default());
    extra.streams = Some(sender);
    let (listener, connector) =
        (Box::new(network.listen(&local(id).peer_address)), Arc::new(network.clone()));
    let (options, events) = (Options::default(), mpsc::channel(4).0);
    (NetTransport::start_with(local(id), options, extra, connector, listener, events), streams)
}

/// Starts node 1. Returns its transport and its RPC client.
fn caller(network: &MemoryNetwork) -> (NetTransport, Calls) {
    let member = |id: NodeId| Member {
        id,
        role: MemberRole::Voter,
        newest_version: 1,
        name: id.to_string(),
        peer_address: "n2".to_owned(),
        client_address: String::new(),
    };
    let (mut transport, _) = start(network, 1);
    transport.set_configuration(&Arc::new(Configuration::new(1, vec![member(N2), member(MOVED)]).unwrap()));
    let calls = Calls::new(transport.peers());
    (transport, calls)
}

/// Returns the transports, the streams that node 2 accepts, and node 1's RPC client.
fn connect() -> ([NetTransport; 2], mpsc::Receiver<raft_net::PeerStream>, Calls) {
    let network = MemoryNetwork::new();
    let ((second, streams), (first, calls)) = (start(&network, 2), caller(&network));
    ([first, second], streams, calls)
}

#[tokio::test(start_paused = true)]
async fn a_node_at_the_address_of_another_member_gets_no_request() {
    let (_transports, streams, calls) = connect();
    let _server = Server::start(streams, Arc::<Echo>::default());
    assert_eq!(calls.call(MOVED, None, message("a"), pending()).await.unwrap_err(), CallError::NotSent);
}

#[tokio::test(start_paused = true)]
async fn a_slow_call_delays_no_other_call_and_does_not_end_the_stream() {
    let ((_transport, streams, calls), echo) = (connect(), Arc::<Echo>::default());
    let _server = Server::start(streams, Arc::clone(&echo));
    let others = async {
        assert_eq!(calls.call(N2, None, message("a"), pending()).await.unwrap().message, message("a"));
        sleep(Duration::from_secs(60)).await;
        echo.0.lock()[0].send(Verdict::Unknown, Message::default());
    };
    let (held, ()) = tokio::join!(calls.call(N2, None, message("hold"), pending()), others);
    assert_eq!(held.unwrap().verdict, Verdict::Unknown);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_closes_answers_the_running_calls_and_starts_no_others() {
    let ((_transport, streams, calls), echo) = (connect(), Arc::<Echo>::default());
    let mut server = Server::start(streams, Arc::clone(&echo));
    let others = async {
        calls.call(N2, None, message("a"), pending()).await.unwrap();
        let during = async {
            let refused = calls.call(N2, None, message("a"), pending()).await;
            assert_eq!(refused.unwrap().verdict, Verdict::Retry);
            echo.0.lock().remove(0).send(Verdict::Done { committed: None }, Message::default());
            echo.0.lock().clear();
        };
        tokio::join!(biased; server.close(), during);
    };
    let hold = || calls.call(N2, None, message("hold"), pending());
    let (answered, dropped, ()) = tokio::join!(biased; hold(), hold(), others);
    assert_eq!(answered.unwrap().verdict, Verdict::Done { committed: None });
    assert_eq!(dropped.unwrap_err(), CallError::Lost, "the node has started this request");
    assert_eq!(hold().await.unwrap_err(), CallError::NotSent);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_races_with_goodbye_is_reported_as_not_sent() {
    let (_transport, mut streams, calls) = connect();
    let stopping = async {
        let stream = streams.recv().await.unwrap();
        let mut wire = wire::Wire::new(stream, wire::REQUEST_LIMITS, wire::RESPONSE_LIMITS);
        wire.transfer().await.unwrap();
        wire.push(&GOODBYE, &Message { head: vec![0; 8].into(), ..Message::default() }).unwrap();
        wire.finish().await.unwrap();
    };
    let (result, ()) = tokio::join!(calls.call(N2, None, message("a"), pending()), stopping);
    assert_eq!(result.unwrap_err(), CallError::NotSent);
}

#[tokio::test(start_paused = true)]
async fn a_caller_learns_whether_its_request_was_sent() {
    let (_transport, _unread, calls) = connect();
    assert_eq!(
        calls.call(NodeId::new(9).unwrap(), None, message("a"), pending()).await.unwrap_err(),
        CallError::NotSent
    );
    assert_eq!(calls.call(N2, None, message("a"), async {}).await.unwrap_err(), CallError::NotSent);
    assert_eq!(calls.call(N2, None, message("a"), pending()).await.unwrap_err(), CallError::Lost);
}
