use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::node::Submitted;
use raft_net::connector::{Listener, MemoryNetwork};
use raft_net::handshake::{self, AnswerBody, Lane, ProtocolRange};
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
        cluster_id: None,
        join: Vec::new(),
    }
}

fn message(text: &'static str) -> Message {
    Message { head: text.into(), tail: text.repeat(100_000).into() }
}

/// Returns each request as its answer, except for the request "hold".
#[derive(Default)]
struct Echo(Mutex<Vec<Responder>>);

impl Handler for Echo {
    fn call(self: &Arc<Self>, _: Origin, request: Message, responder: Responder) -> Submitted {
        match &request.head[..] {
            b"hold" => self.0.lock().unwrap().push(responder),
            _ => responder.send(Verdict::Done { committed: None }, request),
        }
        Submitted::done()
    }
}

/// Starts the transport of node 2. Returns it with the streams that it accepts, and the caller of node 1.
fn connect() -> (NetTransport, mpsc::Receiver<raft_net::PeerStream>, Calls) {
    let (network, (sender, streams), mut extra) =
        (MemoryNetwork::new(), mpsc::channel(4), ExtraOptions::default());
    extra.streams = Some(sender);
    let (listener, connector) = (Box::new(network.listen("n2")), Arc::new(network));
    let transport = NetTransport::start_with(
        local(2),
        Options::default(),
        extra,
        connector.clone(),
        listener,
        mpsc::channel(4).0,
    );
    (transport, streams, Calls::new(local(1), connector))
}

#[tokio::test(start_paused = true)]
async fn a_slow_call_delays_no_other_call_and_does_not_end_the_stream() {
    let ((_transport, streams, calls), echo) = (connect(), Arc::<Echo>::default());
    tokio::spawn(serve(streams, Arc::clone(&echo)));
    let others = async {
        assert_eq!(calls.call("n2", None, message("a"), pending()).await.unwrap().message, message("a"));
        sleep(Duration::from_secs(60)).await;
        echo.0.lock().unwrap()[0].send(Verdict::Unknown, Message::default());
    };
    let (held, ()) = tokio::join!(calls.call("n2", None, message("hold"), pending()), others);
    assert_eq!(held.unwrap().verdict, Verdict::Unknown);
}

#[tokio::test(start_paused = true)]
async fn a_caller_learns_whether_its_request_was_sent() {
    let (_transport, _unread, calls) = connect();
    assert_eq!(calls.call("nowhere", None, message("a"), pending()).await.unwrap_err(), CallError::NotSent);
    assert_eq!(calls.call("n2", None, message("a"), async {}).await.unwrap_err(), CallError::NotSent);
    assert_eq!(calls.call("n2", None, message("a"), pending()).await.unwrap_err(), CallError::Lost);
}

#[tokio::test(start_paused = true)]
async fn a_node_of_protocol_1_gets_no_request() {
    let network = MemoryNetwork::new();
    let mut listener = network.listen("n2");
    tokio::spawn(async move {
        let mut stream = listener.accept().await.unwrap().stream;
        let mut hello = local(2).hello(Lane::Greeting, None);
        hello.opening.protocol = ProtocolRange { oldest: 1, newest: 1 };
        let body = AnswerBody::Welcome { hello: hello.body, objection: None };
        let mut out = raft_net::frame::WriteBuffer::new(handshake::HELLO_LIMITS);
        out.push_raw(b"RFT\x01");
        handshake::Answer { opening: hello.opening, body }.encode(&mut out).unwrap();
        stream.write_all_buf(&mut out).await.unwrap();
        pending::<()>().await;
    });
    let calls = Calls::new(local(1), Arc::new(network));
    assert_eq!(calls.call("n2", None, message("a"), pending()).await.unwrap_err(), CallError::OldPeer);
}
